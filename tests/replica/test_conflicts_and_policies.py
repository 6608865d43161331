"""Conflicts are bounded and listed in one order everywhere; policies are valid when written."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any

import pytest

from crdtmem.api.session import MemoryBase
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.batch import decode_batch
from crdtmem.crdt.datatypes import DATATYPES, NESTED
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.crdt.resolvers import RESOLVERS
from crdtmem.crdt.version_vector import Observed
from crdtmem.engine import Engine
from crdtmem.errors import InvalidValue, SiblingLimit, UnknownName
from crdtmem.memory.memory import Memory
from crdtmem.replica import read_results
from crdtmem.replica.effects import Persist
from crdtmem.replica.paging import PART_BYTES
from crdtmem.replica.read_results import describe
from crdtmem.replica.replica import Identity
from crdtmem.replica.transaction import Operation, Options, Transaction
from tests.support.depth import quick_first
from tests.support.engines import SPACE, EngineNode, World
from tests.support.kernel_node import KernelNode, operation, settle
from tests.support.serving import Served, run

# --------------------------------------------------------------------- limit on siblings in maps


FOUR = Limits(siblings=4)


def crowded() -> KernelNode:
    """Return a node whose map has three crowded members, joined from others, and a free one."""
    nodes = [KernelNode(number, f"r{number}", FOUR) for number in range(1, 6)]
    for node in nodes:
        own = node.replica.identity.replica
        node.commit(operation("map", "m", "set", "x", own))
        node.commit(operation("map", "m", "set", ["a", "b"], own))
        node.commit(operation("map", "m", "apply", "choice", "multi_value", "set", own))
        node.commit(operation("map", "m", "apply", "hits", "counter", "increment", 1))
    nodes[0].commit(operation("map", "m", "set", "free", "nobody else"))
    settle(*nodes)
    assert nodes[0].value("m", "map")["hits"] == 5, "a join never refuses"
    return nodes[0]


BLIND: list[tuple[Any, ...]] = [
    ("set", "x", "blind"),
    ("set", ["a", "b"], "blind"),
    ("update", {"free": 1, "x": 2}),
    ("update", {"b": 1}, "a"),
    ("apply", "choice", "multi_value", "set", "blind"),
    ("apply", "choice", "multi_value", "delete"),
    ("delete", "x"),
    ("delete", "a"),
    ("delete",),
]


@pytest.mark.parametrize("arguments", BLIND, ids=str)
def test_blind_write_to_crowded_map_member_is_refused(
    arguments: tuple[Any, ...],
) -> None:
    """The limit on siblings did not bind map members: each blind write added one."""
    node = crowded()
    before = node.value("m", "map")
    with pytest.raises(SiblingLimit) as refused:
        node.commit(operation("map", "m", *arguments))
    assert len(refused.value.details["siblings"]) == 5
    assert str(refused.value).startswith("'m/")
    assert node.value("m", "map") == before
    with pytest.raises(SiblingLimit):
        node.commit(operation("map", "m", *arguments, observed=frozenset()))
    seen = node.read("m", "map").observed
    node.commit(operation("map", "m", *arguments, observed=seen.dots))
    assert node.value("m", "map") != before


def test_refusal_of_blind_write_carries_context_to_resolve_it() -> None:
    node = crowded()
    with pytest.raises(SiblingLimit) as refused:
        node.commit(operation("map", "m", "set", "x", "blind"))
    assert sorted(s["value"] for s in refused.value.details["siblings"]) == [1, 2, 3, 4, 5]
    seen = Observed.parse(refused.value.details["observed"])
    node.commit(operation("map", "m", "set", "x", "settled", observed=seen.dots))
    assert node.value("m", "map")["x"] == "settled"
    node.commit(operation("map", "m", "set", "x", "again"))
    assert node.value("m", "map")["x"] == "again"


def test_sibling_limit_spares_other_map_members() -> None:
    node = crowded()
    node.commit(operation("map", "m", "set", "free", 1))
    node.commit(operation("map", "m", "set", "new", 2))
    node.commit(operation("map", "m", "apply", "hits", "counter", "increment", 1))
    node.commit(operation("map", "m", "apply", "tags", "set", "add", "t"))
    shown = node.value("m", "map")
    assert (shown["free"], shown["new"], shown["hits"], shown["tags"]) == (1, 2, 6, ["t"])


# -------------------------------------------------------------------------- one order everywhere


KEYS = ["b", "a", "é", "z", "aa"]


def writes(node: EngineNode, random: Random) -> None:
    """Write the same places as the other replicas, in another order."""
    work: list[tuple[str, str, str, tuple[Any, ...]]] = []
    for key in KEYS:
        work += [
            ("register", key, "set", (node.name,)),
            ("multi_value", key, "set", ([node.name, {"k": 1}],)),
            ("map", key, "set", (["x", "y"], node.name)),
            ("map", key, "set", ("z", node.name)),
            ("set", key, "add", (node.name,)),
            ("counter", key, "increment", (1,)),
        ]
    random.shuffle(work)
    for datatype, key, name, arguments in work:
        node.operate(datatype, key, name, *arguments)


@pytest.mark.parametrize("seed", quick_first(range(3)))
def test_equal_replicas_list_conflicts_and_siblings_in_equal_order(seed: int) -> None:
    """Conflicts and siblings were listed in order of arrival, which differs by region."""
    world = World(seed)
    nodes = world.cluster("abc")
    for node in nodes:
        world.cut(node)
    for number, node in enumerate(nodes):
        writes(node, Random(seed * 10 + number))
    world.spend(1)
    a, b, c = nodes
    for initiator, acceptor in ((c, a), (b, c), (a, b)):
        world.link(initiator, acceptor)
    world.settle()
    listed = [list(n.engine.replica.conflicts(None, world.now_us)) for n in nodes]
    assert listed[0] == listed[1] == listed[2]
    assert len(listed[0]) == len(KEYS) * 4
    places = [(name, kind, key) for name, kind, key, *_ in listed[0]]
    assert [key for _, kind, key in places if kind == "register"] == sorted(KEYS)
    for siblings in (conflict[6] for conflict in listed[0]):
        assert len(siblings) == 3
    for code in (1, 2, 8, 10):
        for key in KEYS:
            readings = [n.engine.replica.read(SPACE, code, key, world.now_us) for n in nodes]
            assert len({str(reading.siblings) for reading in readings}) == 1
            assert len({reading.also for reading in readings}) == 1
            dots = [entry[0] for entry in readings[0].entries]
            assert dots == sorted(dots)


NOW_US = 1_700_000_000_000_000


def test_origin_keeps_metadata_in_encoded_order() -> None:
    """Replicas with equal vectors showed the same metadata in two orders after a rescue."""
    engine = Engine(Identity(1, "eu"))
    engine.start(NOW_US)
    (persist,) = engine.advance(NOW_US)
    assert isinstance(persist, Persist)
    engine.persisted(persist.flight, NOW_US)
    transaction = Transaction(author="x", trust=2, operation_id=b"once", metadata={"z": 1, "b": 2})
    options = Options(expires_at_us=NOW_US + 1, metadata={"v": "seen", "c": 0.5})
    for key, chosen in (("plain", None), ("more", options)):
        transaction.add(Operation(("s",), 1, key, "set", (key,), chosen))
    transaction.finalize(engine.limits)
    engine.submit(None, transaction, NOW_US)
    (persist,) = engine.advance(NOW_US)
    assert isinstance(persist, Persist)
    (batch,) = persist.flight.batches
    engine.persisted(persist.flight, NOW_US)
    sent: dict[str, list[str]] = {}
    for segment in decode_batch(batch.data, known_fields=NESTED).segments:
        sent |= {delta[1]: list(segment.stamp.metadata) for delta in segment.deltas()}
    held = {
        key: list(slot[2].metadata) for key, slot in engine.state.table(("s",), 1).slots.items()
    }
    assert held == sent
    assert sent == {"plain": ["b", "i", "z"], "more": ["b", "c", "i", "v", "z"]}


# ---------------------------------------------------------------------------- pages of conflicts


async def _contest(memory: MemoryBase, keys: list[str], value: Any) -> None:
    """Write two concurrent values under each key."""
    for _ in range(2):
        async with memory.transaction() as opened:
            for key in keys:
                opened.space("team").register(key).set(value, observed=Observed())


async def _pages(served: Served, limit: int, path: str = "/v1/conflicts") -> list[Any]:
    """Read all pages; each is bounded in number and in bytes."""
    pages, cursor = [], ""
    while True:
        answer = await served.ask("GET", f"{path}?limit={limit}{cursor}")
        assert answer.status == 200, answer
        pages.append(answer.value["conflicts"])
        assert int(answer.headers["content-length"]) < 2.5 * PART_BYTES
        assert len(pages[-1]) <= limit
        if answer.value["cursor"] is None:
            return pages
        assert pages[-1], "a page that leads on holds something"
        cursor = f"&cursor={answer.value['cursor']}"


def test_page_of_conflicts_describes_only_its_own_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every page described all conflicts."""
    described = []

    def count(entry: Any) -> Any:
        described.append(entry)
        return describe(entry)

    async def scene(served: Served) -> None:
        keys = [f"key-{number:03}" for number in range(300)]
        await _contest(served.node.memory, keys, "Rome")
        monkeypatch.setattr(read_results, "describe", count)
        pages = await _pages(served, 20)
        assert [len(page) for page in pages] == [20] * 15
        assert [one["key"] for page in pages for one in page] == keys
        # Two siblings each; and of the next page, the one that tells that there is one.
        assert len(described) == 2 * (300 + 14)

    run(tmp_path, scene)


def test_page_of_conflicts_is_bounded_in_bytes(tmp_path: Path) -> None:
    """A page was bounded in number only: a thousand large conflicts made gigabytes."""

    async def scene(served: Served) -> None:
        keys = [f"key-{number:02}" for number in range(12)]
        for key in keys:
            await _contest(served.node.memory, [key], "x" * 300_000)
        pages = await _pages(served, 1_000)
        assert len(pages) > 3
        assert [one["key"] for page in pages for one in page] == keys

    run(tmp_path, scene)


def test_conflicts_of_one_map_span_several_pages(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        trip = served.node.memory.space("team").map("trip")
        for number in range(6):
            for _ in range(2):
                await trip.set(f"stop-{number}", "x" * 300_000, observed=Observed())
        await _contest(served.node.memory, ["city"], "Rome")
        pages = await _pages(served, 1_000)
        assert len(pages) > 2
        found = [(one["datatype"], one["key"], str(one["field"])) for page in pages for one in page]
        assert len(found) == len(set(found)) == 7
        (whole,) = [page for page in await _pages(served, 1) if page[0]["key"] == "city"]
        assert len(whole) == 1
        assert sum(len(page) for page in await _pages(served, 1)) == 7

    run(tmp_path, scene)


def test_conflicts_can_be_listed_while_keys_change() -> None:
    async def scene() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            await _contest(memory, ["a", "b", "c"], "Rome")
            rows = memory.engine.replica.conflicts(None, now_us())
            assert next(rows)[2] == "a"
            await memory.space("team").register("b").delete()
            await memory.space("team").put("a", "Oslo")
            assert [row[2] for row in rows] == ["c"]
            assert [one.key for one in await memory.conflicts()] == ["c"]

    asyncio.run(scene())


# -------------------------------------------------------------------------------------- policies


_LATER = Policy(resolver="of-tomorrow", trust_ordered=True)


@pytest.mark.parametrize("policy", [_LATER, Policy("latest", 99), Policy(resolver="")])
def test_policy_with_unknown_resolver_is_refused(policy: Policy) -> None:
    """A misspelt resolver was accepted, and left all contested keys of its space unresolved."""

    async def scene() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            with pytest.raises(UnknownName) as refused:
                await memory.space("team").set_policy(policy)
            for name, _ in RESOLVERS:
                assert name in refused.value.hint
            opened = memory.transaction()
            opened.space("team").put("city", "Rome")
            opened.space("team").set_policy(policy)
            with pytest.raises(UnknownName):
                await memory.commit(opened.transaction)
            assert await memory.space("team").get("city") is None
            await memory.space("team").set_policy(Policy("majority"))

    asyncio.run(scene())


def test_policy_with_unknown_resolver_is_refused_over_http(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        path = "/v1/spaces/team/policy"
        refused = await served.ask("PUT", path, {"resolver": "of-tomorrow"})
        assert (refused.status, refused.code) == (404, "unknown_name")
        assert "majority" in refused.value["hint"]
        assert (await served.good("GET", path))["is_default"]

    run(tmp_path, scene)


def test_replicated_policy_with_unknown_resolver_is_kept() -> None:
    async def scene() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            # As the engine is handed what another replica has written: past this one's gate.
            code = DATATYPES["register"].code
            transaction = Transaction()
            value = _LATER.as_stored()
            transaction.add(Operation(SYSTEM_SPACE, code, policy_key(("team",)), "set", (value,)))
            transaction.finalize(memory.limits)
            ticket = memory.runtime.ticket()
            now = memory.runtime.steady_us()
            memory.runtime.queued(memory.engine.submit(ticket, transaction, now))
            await ticket
            assert memory.engine.replica.policy(("team",)) == _LATER.reading_by_trust()
            await memory.space("team").put("city", "Rome")
            assert (await memory.space("team").register("city").read()).unknown_resolver

    asyncio.run(scene())


_KEY = policy_key(("team",))
_WHOLE = Policy(quota_keys=3).as_value()


@pytest.mark.parametrize(
    ("datatype", "key", "name", "arguments"),
    [
        ("register", _KEY, "set", (5,)),
        ("register", _KEY, "set", ({"resolver": 7},)),
        ("register", _KEY, "set", ({**_WHOLE, "quota_keys": "many"},)),
        ("register", "policy:garbage", "set", (_WHOLE,)),
        ("register", 'policy:["team" ]', "set", (_WHOLE,)),
        ("register", "policy:[1]", "set", (_WHOLE,)),
        ("register", "policy:[[]]", "set", (_WHOLE,)),
        ("register", "member:1", "set", (_WHOLE,)),
        ("set", _KEY, "add", (1,)),
        ("map", _KEY, "set", ("resolver", "latest")),
    ],
)
def test_invalid_value_under_policy_key_is_refused(
    datatype: str, key: str, name: str, arguments: tuple[Any, ...]
) -> None:
    """Any value was accepted under a policy key, and the policy was unreadable from then on."""

    async def scene() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            transaction = Transaction()
            code = DATATYPES[datatype].code
            transaction.add(Operation(SYSTEM_SPACE, code, key, name, arguments))
            with pytest.raises(InvalidValue) as refused:
                await memory.commit(transaction)
            assert refused.value.hint
            assert await memory.keys(SYSTEM_SPACE, code, after="policy:") == []

    asyncio.run(scene())


def test_policy_can_be_written_and_deleted() -> None:
    async def scene() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            register = DATATYPES["register"].code
            for name, arguments, exists in (("set", (_WHOLE,), True), ("delete", (), False)):
                transaction = Transaction()
                transaction.add(Operation(SYSTEM_SPACE, register, _KEY, name, arguments))
                await memory.commit(transaction)
                reading = await memory.read(SYSTEM_SPACE, register, _KEY)
                assert reading.exists is exists

    asyncio.run(scene())
