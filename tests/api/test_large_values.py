"""Large values are read whole, member by member, and deleted, through every face alike."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from crdtmem.crdt.datatypes.codes import MAP
from crdtmem.crdt.entries import ORIGIN
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.errors import InvalidValue
from crdtmem.memory.memory import Memory
from crdtmem.replica.transaction import Operation, Options, Transaction
from tests.support.depth import interfaces
from tests.support.faces import FACES, open_face
from tests.support.memories import fresh_url, with_memory
from tests.support.processes import NodeProcess, crdtmem

_NUMBERS = range(2_500)
_MANY = DEFAULT_LIMITS.batch_deltas + 1


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("node"), "--http=127.0.0.1:0") as started:
        yield started


@pytest.fixture(scope="module", params=interfaces(*FACES))
def space(request: pytest.FixtureRequest, node: NodeProcess) -> Iterator[Any]:
    with open_face(request.param, node) as opened:
        yield opened.space("large", request.param)


def test_large_map_is_read_whole_and_by_member(space: Any) -> None:
    members = {f"member {number:04}": [number, {"even": number % 2 == 0}] for number in _NUMBERS}
    space.map("map").update(members)
    space.map("map").set(["nested", "name"], b"\xff")
    space.map("map").apply("visits", "counter", "increment", 3)
    shown = {**members, "nested": {"name": b"\xff"}, "visits": 3}
    reading = space.map("map").read()
    assert reading.value == shown
    assert list(reading.value) == sorted(shown)
    assert len(reading.siblings) == len(members) + 2
    assert space.map("map").get("member 0007") == members["member 0007"]
    assert space.map("map").get(["member 0007", "x"], "default") == "default"
    assert space.map("map").get("nested") == {"name": b"\xff"}
    assert space.map("map").get(["nested", "name"]) == b"\xff"
    assert space.map("map").get("visits") == 3
    assert space.map("map").get("absent") is None


def test_large_set_is_read_whole_and_checks_membership(space: Any) -> None:
    elements = [*map(str, _NUMBERS), *_NUMBERS]
    space.set("set").update(elements)
    assert space.set("set").get() == [*_NUMBERS, *sorted(map(str, _NUMBERS))]
    assert space.set("set").contains(7)
    assert space.set("set").contains("7")
    assert not space.set("set").contains("seven")
    assert not space.set("absent").contains(7)


def test_large_log_is_read_whole(space: Any) -> None:
    values = [{"$dict": number} if number % 9 == 0 else str(number) for number in _NUMBERS]
    space.log("log").extend(values)
    assert space.log("log").get() == values


def test_set_of_more_elements_than_a_transaction_holds_is_deleted(space: Any) -> None:
    for start in range(0, _MANY, _MANY // 2):
        space.set("deleted").update(range(start, min(_MANY, start + _MANY // 2)))
    space.set("deleted").delete()
    assert not space.set("deleted").read().exists


def test_client_repeats_a_delete_until_it_is_done(node: NodeProcess) -> None:
    with open_face("sync_client", node) as client:
        numbers = client.session(timeout_ms=1).space("large").set("numbers")
        for start in range(0, _MANY, _MANY // 2):
            numbers.update(range(start, min(_MANY, start + _MANY // 2)))
        numbers.delete()
        assert not numbers.read().exists


def test_member_of_a_past_map_is_read(space: Any) -> None:
    then = space.map("past").set("step", 1).context
    space.map("past").set("step", 2)
    assert space.map("past").get("step", as_of=then) == 1
    assert space.map("past").get("step") == 2


@pytest.mark.slow
def test_member_is_shown_in_the_command_line(node: NodeProcess) -> None:
    with open_face("sync_client", node) as client:
        client.space("shown").map("plan").set(["city", "name"], "Rome")
        client.space("shown").set("numbers").add(7)
    place = ("get", "--node", node.url, "shown")
    assert crdtmem(*place, "plan", "--type=map", '--member=["city", "name"]').stdout == '"Rome"\n'
    assert crdtmem(*place, "plan", "--type=map", "--member=7").stdout == "null\n"
    assert crdtmem(*place, "numbers", "--type=set", "--member=7").stdout == "true\n"
    refused = crdtmem(*place, "plan", "--member=city")
    assert (refused.returncode, "maps and sets" in refused.stderr) == (2, True)


# ------------------------------------------------------------------ names that compete


def test_member_reads_as_in_the_whole_map() -> None:
    """A member may lie in a dict that was written as one value, or compete for its name."""

    async def body(memory: Memory) -> None:
        tree = memory.space("s").map("k")
        await tree.set("city", {"name": {"short": "Rome"}, "": 1})
        await tree.set("visits", "many")
        # A write that an import repeats leaves the other form in place.
        counted, repeated = ("visits", "counter", "increment", 2), Options(metadata={ORIGIN: "x"})
        transaction = Transaction()
        transaction.add(Operation(("s",), MAP, "k", "apply", counted, repeated))
        await memory.commit(transaction)
        assert await tree.get("visits (counter)") is None
        await tree.apply(["deep", "er"], "set", "update", ["x", "y"])
        for number in range(100):
            await tree.set(["deep", str(number)], number)
        whole = await tree.get()
        paths = [
            "city", ["city", "name"], ["city", "name", "short"], ["city", ""], ["city", "x"],
            "visits", "visits (counter)", ["visits", "x"], "deep", ["deep", "er"], ["deep", "7"],
            ["deep", "x"], ["deep", "7", "x"], "absent", ["absent", "x"], "", ["visits (counter)"],
        ]  # fmt: skip
        for path in paths:
            expected: Any = whole
            for name in [path] if isinstance(path, str) else path:
                found = isinstance(expected, dict) and name in expected
                expected = expected[name] if found else "default"
            assert await tree.get(path, "default") == expected, path

    with_memory(fresh_url(), body)


def test_member_that_expired_leaves_room_for_the_value_above_it() -> None:
    async def body(memory: Memory) -> None:
        tree = memory.space("s").map("k")
        for number in range(100):
            await tree.set(["other", str(number)], number)
        await tree.apply(["a", "b"], "counter", "increment", 1)
        await tree.apply(["a", "b"], "counter", "reset")
        assert await tree.get(["a", "b"], "default") == (await tree.get("a", {})).get(
            "b", "default"
        )

    with_memory(fresh_url(), body)


@pytest.mark.parametrize("path", [5, [5], ["a", 5], {"a": 1}])
def test_path_of_wrong_type_is_refused(path: Any) -> None:
    async def body(memory: Memory) -> None:
        with pytest.raises(InvalidValue, match="expected a path in a map"):
            await memory.space("s").map("k").get(path)

    with_memory(fresh_url(), body)


# ------------------------------------------------------------------ others meanwhile


def test_large_read_shows_one_moment_while_others_write() -> None:
    async def body(memory: Memory) -> None:
        numbers = memory.space("s").set("k")
        await numbers.update(range(9_000))
        reading = asyncio.ensure_future(numbers.read())
        await asyncio.sleep(0)
        written = await numbers.add(-1)
        found = await reading
        assert found.value == [*range(9_000)]
        assert not written.context <= found.context
        assert (await numbers.read()).value[0] == -1

    with_memory(fresh_url(), body)


def test_token_of_a_large_reading_is_accepted_as_text() -> None:
    async def body(memory: Memory) -> None:
        numbers = memory.space("s").set("k")
        await numbers.update(range(9_000))
        observed = str((await numbers.read()).observed)
        await numbers.add(-1)
        await numbers.delete(observed=observed)
        assert await numbers.get() == [-1]

    with_memory(fresh_url(), body)
