"""A start decodes few tables of users, and finds their facts by the checksums in the checkpoint."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem import Memory, Policy
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.slices import finish
from crdtmem.replica.facts import users as fact_users

_APP = ("app",)
_NAMES = [f"user{number}" for number in range(12)]


def test_start_reads_the_ids_of_only_those_users_who_wrote_after_the_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, read = f"sqlite:///{tmp_path}/a.db", set[tuple[str, ...]]()
    keys_in = fact_users.keys_in
    monkeypatch.setattr(fact_users, "_FEW_SPACES", 0)
    monkeypatch.setattr(fact_users, "keys_in", lambda one: read.add(one.space) or keys_in(one))

    async def story() -> None:
        async with await Memory.open(url, unpacked_bytes=0) as memory:
            facts = memory.space(*_APP).facts
            await memory.space(*_APP).set_policy(Policy(facts_per_user=True))
            ids = {name: (await facts.of(user=name).add(f"{name} is here")).id for name in _NAMES}
            memory.engine.replica.packer.catch_up()
            await memory.runtime.perform(memory.runtime.checkpointer.checkpoint())
            later = await facts.of(user="user3").add("user3 came back")
        read.clear()
        async with await Memory.open(url, unpacked_bytes=0) as memory:
            replica, facts = memory.engine.replica, memory.space(*_APP).facts
            assert replica.state.table(user_space(_APP, "user3"), FACT).packed is not None
            finish(replica.facts.users.warm_up())
            assert read - {_APP} == {user_space(_APP, "user3")}
            assert str(await facts.get(later.id)) == "user3 came back"
            for name, identity in ids.items():
                assert str(await facts.get(identity)) == f"{name} is here"

    asyncio.run(story())


def test_start_keeps_the_tables_packed_that_precede_the_first_packed_one(tmp_path: Path) -> None:
    url, first = f"sqlite:///{tmp_path}/a.db", user_space(_APP, _NAMES[0])

    async def story() -> None:
        async with await Memory.open(url) as memory:
            facts = memory.space(*_APP).facts
            await memory.space(*_APP).set_policy(Policy(facts_per_user=True))

            for name in _NAMES:
                await facts.of(user=name).add(f"{name} is here" + "!" * 20_000)
            assert pack_table(memory.engine.state.table(user_space(_APP, _NAMES[-1]), FACT))
            await memory.runtime.perform(memory.runtime.checkpointer.checkpoint())
        async with await Memory.open(url) as memory:
            assert memory.engine.state.table(first, FACT).packed is not None
            assert await memory.space(*_APP).facts.of(user=_NAMES[0]).count() == 1

    asyncio.run(story())
