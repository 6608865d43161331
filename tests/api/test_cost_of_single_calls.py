"""Counts the work of single calls on an embedded memory."""

from __future__ import annotations

import inspect
from unittest.mock import patch

import pytest

from crdtmem import Policy
from crdtmem.errors import Closed, InvalidValue
from crdtmem.memory.memory import Memory
from tests.support.memories import fresh_url, with_memory


def test_local_write_creates_no_packer_and_skips_the_empty_inbox() -> None:
    async def body(memory: Memory) -> None:
        inbox = type(memory.engine.replica.inbox)
        with patch("msgpack.Packer") as packer, patch.object(inbox, "take_ready") as take_ready:
            await memory.space("s").put("city", "Rome")
        assert (packer.call_count, take_ready.call_count) == (0, 0)

    with_memory(fresh_url(), body)


def test_get_of_plain_value_builds_no_reading() -> None:
    async def body(memory: Memory) -> None:
        space = memory.space("s")
        await space.put("cities", ["Rome"])
        with patch("crdtmem.replica.reader.Reading") as reading:
            (await space.get("cities")).append("Oslo")
            assert (await space.get("cities"), await space.get("absent", 1)) == (["Rome"], 1)
        assert reading.call_count == 0

    # An earlier test may have set up tracing, and a traced read builds a reading for its span.
    with patch("crdtmem.memory.memory.tracer", return_value=None):
        with_memory(fresh_url(), body)


def test_get_follows_policy_unicode_forms_and_refusals_of_read() -> None:
    async def body(memory: Memory) -> None:
        space = memory.space("s")
        await space.set_policy(Policy(resolver="keep_all"))
        await space.put("caf\u00e9", 1)
        assert [await space.get(key) for key in ("caf\u00e9", "cafe\u0301")] == [[1], [1]]
        with pytest.raises(InvalidValue):
            await space.get("")
        await memory.close()
        with pytest.raises(Closed):
            await space.get("city")

    with_memory(fresh_url(), body)


def test_verb_in_transaction_keeps_name_docstring_and_signature() -> None:
    async def body(memory: Memory) -> None:
        plain = memory.space("s").facts.add
        async with memory.transaction() as together:
            add = together.space("s").facts.add
        assert (add.__name__, add.__doc__) == ("add", plain.__doc__)
        assert inspect.signature(add) == inspect.signature(plain)

    with_memory(fresh_url(), body)
