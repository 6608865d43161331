"""An erasure that finds only ids that differ in case or blanks is refused, and names them."""

from __future__ import annotations

import pytest

from crdtmem import UnknownName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.pack_tables import pack_table
from tests.support.memories import fresh_url, with_memory


async def found(memory):
    return [one["found"] for one in await memory.erasures()]


@pytest.mark.parametrize("typed", ["Ann Lee", "ann lee ", "annlee", "ann\u00a0lee"])
@pytest.mark.parametrize("held", ["fact", "packed value", "event"])
def test_erasure_names_a_similar_id_and_leaves_its_data(typed, held):
    async def body(memory):
        space = memory.session(about="ann lee").space("s")
        if held == "fact":
            await memory.space("s").facts.add("Takes insulin.", user="ann lee")
        elif held == "event":
            await space.stream("e").publish("Takes insulin.")
            await memory.space("s").stream("e").publish("A later event.")
        else:
            await space.put("k", "Takes insulin.")
            for number in range(9):
                await memory.session(about=f"user {number}").space("s").put(str(number), 1)
            table = memory.engine.state.table(("s",), REGISTER)
            assert pack_table(table)
        places = await memory.mentions("insulin")
        with pytest.raises(UnknownName, match="some is about 'ann lee'") as error:
            await memory.erase(typed, reason="asked", places=places)
        assert list(error.value.details["similar"]) == ["ann lee"]
        assert await memory.erasures() == []
        other = await memory.erase(typed, reason="asked", keep_doubtful=True)
        assert (await memory.receipt(other))["found_nothing"]
        assert len(await memory.mentions("insulin")) == 1
        identity = await memory.erase("ann lee", reason="asked")
        assert "found_nothing" not in await memory.receipt(identity)
        assert (await found(memory), await memory.mentions("insulin")) == (["marks", "nothing"], [])

    with_memory(fresh_url(), body)


def test_erasure_of_one_of_two_similar_ids_succeeds_also_when_repeated():
    async def body(memory):
        for user in "ann", "Ann":
            await memory.space("s").facts.add(f"Secret of {user}.", user=user)
        for _ in range(2):
            await memory.erase("Ann", reason="asked")
        assert [one.text for one in await memory.mentions("Secret")] == ["Secret of ann."]
        assert await found(memory) == ["nothing", "marks"]

    with_memory(fresh_url(), body)


def test_erasure_names_no_id_whose_data_is_gone_and_counts_given_places():
    async def body(memory):
        await memory.session(about="ann").space("s").put("k", 1)
        await memory.space("s").delete("k")
        await memory.space("s").put("ticket", "Miller called")
        await memory.erase("Ann", reason="asked", places=await memory.mentions("Miller"))
        assert await found(memory) == ["places"]

    with_memory(fresh_url(), body)


def test_erasure_keeps_no_name_of_the_person_in_its_texts():
    async def body(memory):
        await memory.erase(
            "ann", reason="Ann's annual request", requested_by="A. Lee", replace=["a. lee"]
        )
        (listed,) = await memory.erasures()
        assert (listed["reason"], listed["requested_by"]) == (
            "[erased]'s annual request",
            "[erased]",
        )

    with_memory(fresh_url(), body)
