"""A person is erased from three regions: one is away meanwhile, one comes back from a backup."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import Client
from crdtmem.errors import NotCaughtUp
from tests.support.cluster import clients_of, converge, make_cluster
from tests.support.processes import NodeProcess, crdtmem
from tests.support.waiting import eventually_answered

pytestmark = pytest.mark.slow

_KEPT = "Bob-note"


async def _write(client: Client, region: str) -> list[str]:
    """Write about Alice with all kinds of values; return the texts."""
    texts = [f"alice-{region}-{number}" for number in range(9)]
    space = client.session(author=texts[0], about="alice").space("desk")
    await space.put(texts[1], "overwritten " + texts[2])
    await space.put(texts[1], texts[3])
    await space.set("elements").add(texts[4])
    await space.map("members").set(texts[5], 1)
    await space.log("entries").append(texts[6])
    await space.facts.add(texts[7], user="alice")
    await space.stream("events").publish(texts[8])
    await client.space("desk").put(f"kept {region}", _KEPT)
    return texts


def _files_with(nodes: list[NodeProcess], texts: list[str]) -> set[str]:
    files = [path for node in nodes for path in node.folder.rglob("*") if path.is_file()]
    return {
        f"{text} in {path.parent.name}/{path.name}"
        for path in files
        for data in (path.read_bytes(),)
        for text in texts
        if text.encode() in data
    }


async def _is_complete(client: Client) -> Any:
    return all(erasure["complete"] for erasure in await client.erasures())


async def _mentions_of_alice(client: Client) -> Any:
    """Return the node's first answer: it refuses while it fetches the events of a snapshot."""

    async def answer() -> Any:
        try:
            return [await client.mentions(about="alice")]
        except NotCaughtUp:
            return None

    (found,) = await eventually_answered(answer, "end of the fetching of older events")
    return found


def _run(*arguments: str) -> str:
    done = crdtmem(*arguments)
    assert done.returncode == 0, done
    return done.stdout


def test_no_file_of_any_region_holds_an_erased_person(tmp_path: Path) -> None:
    nodes = make_cluster(tmp_path, ["ash", "birch", "cedar"])
    ash, birch, cedar = nodes
    copy = tmp_path / "cedar.backup"

    async def plant() -> list[str]:
        async with clients_of(nodes) as clients:
            await converge(clients)
            texts = [
                text
                for client, node in zip(clients, nodes, strict=True)
                for text in await _write(client, node.folder.name)
            ]
            await converge(clients)
            return texts

    async def finish(identity: str) -> None:
        async with clients_of(nodes) as clients:
            await converge(clients)
            for client in clients:
                await eventually_answered(lambda: _is_complete(client), "all bytes", timeout_s=60)  # noqa: B023
                assert await _mentions_of_alice(client) == []
                assert await client.space("desk").keys() == ["kept ash", "kept birch", "kept cedar"]
            receipt = await clients[1].receipt(identity, subject="alice")
            assert [one["path"] for one in receipt["not_covered"]["backups"]] == [str(copy)]

    for node in nodes:
        node.start()
    texts = asyncio.run(plant())
    _run("backup", str(copy), "--node", cedar.url)
    assert len(_files_with(nodes, texts)) >= len(nodes) * len(texts)
    birch.kill()
    _run("erase", "alice", "--reason", "asked", "--yes", "--node", ash.url)

    async def listed() -> Any:
        async with clients_of([cedar]) as (client,):
            (erasure,) = await client.erasures() or [None]
            done = erasure and [one for one in erasure["members"] if one["erased_us"]]
            return erasure["id"] if done and len(done) == 2 else None

    identity = asyncio.run(eventually_answered(listed, "erasure on two members"))
    cedar.stop()
    for path in cedar.folder.glob("store.db*"):
        path.unlink()
    _run("restore", str(copy), str(cedar.folder / "store.db"))
    assert _files_with([cedar], texts)
    cedar.start()
    birch.start()
    asyncio.run(finish(identity))
    for node in nodes:
        assert node.stop() == 0
    assert _files_with(nodes, texts) == set()
    assert len({one.split()[-1] for one in _files_with(nodes, [_KEPT])}) >= len(nodes)
