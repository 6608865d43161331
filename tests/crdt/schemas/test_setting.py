"""A policy's schema is checked when it is set, and is inherited, withdrawn and copied."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest

from crdtmem import ConditionFailed, InvalidValue, Memory, Merge, Policy, SyncMemory
from crdtmem.api.models import schema_text
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key
from crdtmem.crdt.policy_choices import CHOICES, as_stored
from crdtmem.membership.members import Epoch
from crdtmem.membership.upgrade import require_upgrade
from crdtmem.node.access.key_records import commit_as_node
from crdtmem.node.shards import catch_up
from crdtmem.node.shards.comparison import POLICY
from crdtmem.replica.transaction import Operation
from tests.support.inside import run
from tests.support.shard_fleet import fleet_of
from tests.support.store_commands import command


class Item(TypedDict):
    sku: str


class Cart(TypedDict):
    gift: Annotated[Item, Merge("atomic")]


CARTS = Policy(schema=schema_text(Cart))


@pytest.fixture
def memory() -> Iterator[SyncMemory]:
    with SyncMemory.open("memory:") as opened:
        yield opened


def test_new_store_takes_a_schema_which_spaces_below_inherit_until_they_choose(
    memory: SyncMemory,
) -> None:
    shop, carts = memory.space("shop"), memory.space("shop", "carts")
    shop.set_policy(CARTS)
    carts.set_policy(Policy(quota_keys=5))
    assert carts.policy() == replace(CARTS, quota_keys=5) == eval(repr(carts.policy()))
    carts.set_policy(Policy(schema=None))
    assert (shop.policy(), carts.policy()) == (CARTS, Policy(quota_keys=5))
    shop.set_policy(Policy(schema=None))
    assert shop.policy().schema is None


@pytest.mark.parametrize("schema", [{"x-merge": "sum"}, "cart.json", {"title": "a" * 70_000}])
def test_bad_schema_is_refused_with_all_that_is_set_beside_it(memory: SyncMemory, schema) -> None:
    shop = memory.space("shop")
    shop.set_policy(CARTS)
    with pytest.raises(InvalidValue, match="the schema"):
        shop.set_policy(Policy(schema=schema, quota_keys=5))
    assert shop.policy() == CARTS


def test_policy_that_was_read_brings_back_its_schema_or_the_lack_of_one(memory: SyncMemory) -> None:
    shop = memory.space("shop")
    shop.set_policy(Policy(quota_keys=5))
    without = shop.policy()
    shop.set_policy(CARTS)
    with_schema = shop.policy()
    for saved in (without, with_schema):
        shop.set_policy(Policy(schema=Item, quota_keys=6))
        shop.set_policy(saved)
        assert shop.policy() == saved


def test_same_model_is_written_once(memory: SyncMemory) -> None:
    shop = memory.space("shop")
    first = shop.set_policy(Policy(schema=Cart, history_days=7))
    held = memory.joined()
    for policy in (CARTS, Policy(schema=Cart, history_days=7)):
        assert shop.set_policy(policy).context >= first.context
    assert memory.joined() == held
    shop.set_policy(Policy(schema=Cart, history_days=8))
    memory.space("shop", "carts").set_policy(CARTS)
    shop.set_policy(Policy(schema=Item))
    assert memory.space("shop", "carts").policy() == replace(CARTS, history_days=8)


def test_undo_brings_back_the_former_schema(memory: SyncMemory) -> None:
    memory.space("shop").set_policy(CARTS)
    memory.session(author="agent").space("shop").set_policy(Policy(schema=Item))
    memory.undo(author="agent", since=datetime.now(UTC) - timedelta(hours=1))
    assert memory.space("shop").policy() == CARTS


@pytest.mark.parametrize(
    "later", ['{"x-merge":"new"}', "no JSON", json.dumps({"title": "a" * 70_000}), b"packed", 7],
    ids=["keyword", "text", "long", "bytes", "number"],
)  # fmt: skip
def test_schema_of_a_later_release_is_kept_and_blocks_nothing(later: Any) -> None:
    async def scenario(memory: Memory) -> None:
        stored = as_stored({"quota_keys": (1, 5), "schema": (1, later)})
        place, shop = (SYSTEM_SPACE, REGISTER, policy_key(("shop",))), memory.space("shop")
        await commit_as_node(memory, [Operation(*place, "set", (stored,))])
        await shop.put("cart", {"tea": 1})
        read = await shop.policy()
        assert read == memory.engine.replica.policy(("shop",))
        assert (read.quota_keys, "schema" in read.as_shown()) == (5, True)
        await shop.set_policy(replace(read, quota_keys=6))
        await shop.set_policy(Policy(history_days=7))
        assert await shop.policy() == replace(read, quota_keys=6, history_days=7)
        assert (await memory.read(*place)).value[CHOICES]["schema"] == [1, later]
        await shop.set_policy(read)
        assert (await shop.policy(), await shop.get("cart")) == (read, {"tea": 1})

    async def play() -> None:
        async with await Memory.open("memory:") as memory:
            await scenario(memory)

    run(play)


@pytest.mark.slow
def test_schema_is_exported_and_checked_when_it_is_imported(tmp_path: Path) -> None:
    source, target, export = (tmp_path / name for name in ("a.db", "b.db", "shop.jsonl"))
    for store, policy in ((source, CARTS), (target, Policy(quota_keys=5))):
        with SyncMemory.open(f"sqlite:///{store}") as memory:
            memory.space("shop").set_policy(policy)
    records = command(source, "export")
    export.write_text(records.replace("atomic", "sum"))
    assert "declares a sum" in command(target, "import", str(export), code=4)
    export.write_text(records)
    command(target, "import", str(export))
    with SyncMemory.open(f"sqlite:///{target}") as memory:
        assert memory.space("shop").policy() == CARTS


@pytest.mark.slow
def test_schema_reaches_each_shard_once_that_is_upgraded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(catch_up.UNDER_WAY_US, POLICY, 0)

    async def play() -> None:
        async with fleet_of({"": [0], "app": [0, 1]}) as fleet:
            app = (await fleet.client()).space("app")
            engines = [fleet.nodes[at, "eu"].memory.engine for at in range(2)]
            other = 1 - fleet.map.placement.owner(("app",))
            await app.set_policy(Policy(schema=Item))
            behind = {engines[other].epoch: Epoch(0)}
            monkeypatch.setattr(
                "crdtmem.memory.writes.require_upgrade",
                lambda epoch, form: require_upgrade(behind.get(epoch, epoch), form),
            )
            with pytest.raises(ConditionFailed, match="only some shards: a schema needs"):
                await app.set_policy(CARTS)
            assert (await fleet.compare(other))["lacks"] == 1
            assert engines[other].replica.policy(("app",)) == Policy(schema=schema_text(Item))
            behind.clear()
            await fleet.compare(other)
            assert [engine.replica.policy(("app",)) for engine in engines] == [CARTS, CARTS]

    run(play)
