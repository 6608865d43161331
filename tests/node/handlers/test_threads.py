"""Tests the verb ``thread``: API keys, and records that no saver has written."""

from __future__ import annotations

import pytest

from crdtmem import connect
from crdtmem.errors import Forbidden, MalformedFrame
from tests.support.inside import run, settings_of, started

pytestmark = pytest.mark.slow

RECORDS, CHANNELS = ("c", "threads", "t", "-"), ("c", "channels", "t", "-")


def at_node(folder, body):
    async def scene():
        url = str(folder / "n" / "sock")
        async with started(settings_of(folder, "n")), connect(url) as owner:
            await owner.space(CHANNELS).put_many({"/1": b"data", "a/1": b"value"})
            await body(owner, url)

    run(scene)


def test_key_needs_both_spaces_of_a_thread(tmp_path):
    async def body(owner, url):
        async def read_with(*spaces):
            wanted = {"name": f"{len(spaces)}{spaces[0][1]}", "author": "bot", "role": "read"}
            made = await owner.call("create_api_key", (wanted | {"spaces": spaces},))
            async with connect(url, key=made["key"]) as client:
                return (await client._read_thread(RECORDS, ""))[-1][-1]

        await owner.space(RECORDS).put("1", {"versions": {"a": 1}, "tips": {"a": []}})
        assert await read_with(RECORDS, CHANNELS) == {"/1": b"data", "a/1": b"value"}
        for space in RECORDS, CHANNELS:
            with pytest.raises(Forbidden):
                await read_with(space)

    at_node(tmp_path, body)


def test_values_of_a_malformed_or_endless_record_are_left_out(tmp_path):
    async def body(owner, _):
        tips = [["a/1", "a", 10**12], ["a/1", "a" * 100_000, 3_000], [7], ["a/1", "a", "x"], 7]
        for record in [7, {}, *[{"versions": {"a": 1}, "tips": {"a": tip}} for tip in tips]]:
            await owner.space(RECORDS).put("1", record)
            assert (await owner._read_thread(RECORDS, "1"))[-1][-1] == {"/1": b"data"}
        with pytest.raises(MalformedFrame):
            await owner._read_thread(CHANNELS, "")

    at_node(tmp_path, body)
