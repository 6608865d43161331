"""A retried erasure does only what its first attempt did, at any node."""

from __future__ import annotations

from dataclasses import replace

import pytest

from crdtmem import InvalidValue, UnknownName
from crdtmem.crdt.subjects import ERASURE, erasure_id_for, erasure_of, record_value
from crdtmem.runtime.subjects import requests
from crdtmem.runtime.subjects.copied_erasures import copy_erasures
from crdtmem.runtime.subjects.receipts import faults_of
from crdtmem.testing import Regions
from tests.support.memories import fresh_url, with_memory
from tests.support.waiting import eventually_answered

_ASKED = {"reason": "asked", "operation_id": "ticket-17"}


def _of_ann(memory):
    return memory.session(about="ann").space("s")


def test_repetition_leaves_what_was_stored_since():
    async def body(memory):
        await _of_ann(memory).put("old", 1)
        first = await memory.erase("ann", **_ASKED)
        await _of_ann(memory).put("new", 2)
        again = await memory.erase("ann", places=await memory.mentions("new"), **_ASKED)
        assert again == first == await memory.erase("ann", reason="asked", operation_id=first)
        assert list(await memory.space("s").all_keys()) == ["new"]
        assert len(await memory.erasures()) == 1

    with_memory(fresh_url(), body)


@pytest.mark.parametrize(
    ("name", "more"), [("bo", {}), ("ann", {"derived": True}), ("ann", {"replace": ["ann"]})]
)
def test_id_of_another_erasure_is_refused(name, more):
    async def body(memory):
        await memory.erase("ann", **_ASKED)
        await memory.session(about=name).space("s").put("k", 1)
        with pytest.raises(InvalidValue, match="nothing was erased"):
            await memory.erase(name, **more, **_ASKED)
        assert await memory.space("s").get("k") == 1

    with_memory(fresh_url(), body)


_WRITES = {
    "register": lambda space, text: space.put(text[0], text),
    "set": lambda space, text: space.set("k").add(text),
    "map": lambda space, text: space.map("k").set(text[0], text),
    "log": lambda space, text: space.log("k").append(text),
    "fact": lambda space, text: space.facts.add(text, user="bo"),
    "event": lambda space, text: space.stream("k").publish(text),
}


@pytest.mark.parametrize("is_later", [False, True])
@pytest.mark.parametrize("kind", _WRITES)
def test_repetition_is_refused_only_for_places_that_stay(kind, is_later):
    async def body(memory):
        async def found(words):  # As over HTTP, which passes no field.
            return [replace(one, field=None) for one in await memory.mentions(words)]

        await _WRITES[kind](memory.space("s"), "Miller called")
        first = await found("Miller")
        if is_later:
            await memory.erase("ann", places=first, **_ASKED)
        await _WRITES[kind](memory.space("s"), "am@example.org")
        for _ in range(2):
            await memory.erase("ann", places=first, **_ASKED)
        other = await found("am@example.org")
        with pytest.raises(InvalidValue, match="leaves 1 entry"):
            await memory.erase("ann", places=[*first, *other], **_ASKED)
        assert (await found("Miller"), await found("am@example.org")) == ([], other)

    with_memory(fresh_url(), body)


def test_repetition_is_refused_for_a_place_that_only_the_history_holds():
    async def body(memory):
        await memory.erase("ann", **_ASKED)
        await memory.space("s").put("k", "Miller")
        places = await memory.mentions("Miller")
        await memory.space("s").register("k").delete()
        with pytest.raises(InvalidValue, match="leaves 1 entry"):
            await memory.erase("ann", places=places, **_ASKED)

    with_memory(fresh_url(), body)


def test_mistaken_name_is_refused_again_and_leaves_its_id_unused():
    async def body(memory):
        await _of_ann(memory).put("k", 1)
        for _ in range(2):
            with pytest.raises(UnknownName, match="nothing was erased"):
                await memory.erase("Ann", **_ASKED)
        await memory.erase("ann", **_ASKED)
        assert await memory.space("s").keys() == []

    with_memory(fresh_url(), body)


def test_attempt_that_is_overtaken_during_its_search_erases_nothing(monkeypatch):
    async def body(memory):
        async def overtaken(*given):
            monkeypatch.undo()
            await memory.erase("ann", **_ASKED)
            await _of_ann(memory).put("new", 2)
            return await requests.places_about(*given)

        await _of_ann(memory).put("old", 1)
        monkeypatch.setattr(requests, "places_about", overtaken)
        await memory.erase("ann", **_ASKED)
        assert list(await memory.space("s").all_keys()) == ["new"]

    with_memory(fresh_url(), body)


def test_late_request_at_a_shard_that_has_copied_it_spares_the_returned_person():
    async def body(memory):
        value = record_value(b"s", "ann", (), "", "dpo", 1)
        copied = erasure_of(ERASURE + erasure_id_for("ticket-17"), 1, value)
        await memory.space("s").put("unmarked", "Ann Miller")
        places = await memory.mentions("Miller")
        await copy_erasures(memory.runtime, memory.slicer, [copied])
        await _of_ann(memory).put("new", 2)
        await memory.erase("ann", places=places, **_ASKED)
        await memory.space("s").put("other", 3)
        assert list(await memory.space("s").all_keys()) == ["new", "other"]

    with_memory(fresh_url(), body)


@pytest.mark.sampled
@pytest.mark.parametrize("order", [("eu", "us"), ("us", "eu")])
def test_attempts_in_two_regions_are_one_erasure_with_a_valid_receipt(order):
    async def until_signed(name, identity, members):
        async def is_signed():
            return len((await regions[name].receipt(identity))["acknowledgements"]) == members

        await eventually_answered(is_signed, "the signatures")

    async def body():
        us = regions["us"]
        await us.erase("bo", reason="an earlier erasure")
        await _of_ann(us).put("old", 1)
        await us.space("s").counter("ann").increment(3)
        await regions.converge()
        regions.cut("eu")
        for name in order:
            identity = await regions[name].erase("ann", replace=["ann"], **_ASKED)
            if name == "us":
                await _of_ann(us).put("new", 2)
            await until_signed(name, identity, 1)
        regions.heal()
        await until_signed("us", identity, 2)
        await until_signed("eu", identity, 2)
        await regions.converge()
        for name in regions:
            space = regions[name].space("s")
            assert (await space.get("old"), await space.get("new")) == (None, 2)
            (key,) = await space.keys("counter")
            assert await space.counter(key).get() == 3
            receipt = await regions[name].receipt(identity, subject="ann")
            assert (receipt["pending"], faults_of(receipt)) == ([], [])

    with Regions("eu", "us") as regions:
        regions.run(body())
