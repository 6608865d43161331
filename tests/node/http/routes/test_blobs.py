"""Blobs over HTTP: streamed both ways, whole or not at all, in bounded memory."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from crdtmem.api import blob
from crdtmem.client.client import connect
from crdtmem.node.http.routes import blobs as routes_blobs
from crdtmem.node.http.routes.blobs import is_blob_path
from tests.node.http.hostile import CHUNKED, HOST, length
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run
from tests.support.waiting import eventually, eventually_answered

_BIG = bytes(range(256)) * 9_000
_PATH = "/v1/spaces/team/blob/photo"


@pytest.mark.parametrize("data", [b"", b"\x00short", _BIG], ids=["empty", "short", "long"])
def test_blob_is_read_as_written_over_http_and_in_process(data: bytes, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        held = served.node.memory.space("team").blob("photo")
        written = await served.ask("PUT", _PATH, data=data, headers={"Content-Type": "image/png"})
        assert (written.status, written.value["size"]) == (200, len(data))
        assert await held.read() == data
        sent = {"X-Context": written.value["context"]}
        read = await served.ask("GET", _PATH, headers=sent)
        assert (read.status, read.value) == (200, data)
        assert read.headers["content-type"] == "application/octet-stream"
        assert read.headers["content-length"] == str(len(data))
        head = await served.ask("HEAD", _PATH)
        assert (head.status, head.value) == (200, b"")
        for name in ("content-length", "etag", "accept-ranges"):
            assert head.headers[name] == read.headers[name]
        assert (await served.ask("DELETE", _PATH)).value["size"] == 0
        assert await held.read() is None
        gone = await served.ask("GET", _PATH)
        assert (gone.status, gone.code) == (404, "unknown_name")

    run(tmp_path, scene)


def test_section_of_a_blob_is_read_by_its_range(tmp_path: Path) -> None:
    size = len(_BIG)

    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, data=_BIG)
        tag = (await served.ask("HEAD", _PATH)).headers["etag"]
        for asked, first, end in (
            ("0-0", 0, 1),
            ("500000-1600000", 500_000, 1_600_001),
            (f"{size - 3}-", size - 3, size),
            ("-5", size - 5, size),
            (f"7-{size * 2}", 7, size),
        ):
            sent = {"Range": f"bytes={asked}", "If-Range": tag}
            part = await served.ask("GET", _PATH, headers=sent)
            assert (part.status, part.value) == (206, _BIG[first:end])
            assert part.headers["content-range"] == f"bytes {first}-{end - 1}/{size}"
        beyond = await served.ask("GET", _PATH, headers={"Range": f"bytes={size}-"})
        assert (beyond.status, beyond.headers["content-range"]) == (416, f"bytes */{size}")
        ignored = ({"Range": "bytes=3-1"}, {"Range": "lines=1-2"}, {"Range": "bytes=0-1,4-5"})
        for headers in (*ignored, {"Range": "bytes=0-1", "If-Range": '"other"'}):
            assert (await served.ask("GET", _PATH, headers=headers)).value == _BIG
        await served.ask("PUT", _PATH, data=_BIG[1:])
        assert (await served.ask("HEAD", _PATH)).headers["etag"] != tag

    run(tmp_path, scene)


@pytest.mark.slow
def test_download_is_one_version_while_the_blob_is_replaced(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        held = served.node.memory.space("team").blob("photo")
        data = _BIG * 8
        await held.write(data)
        async with served.session.get(served.base + _PATH) as answer:
            first = await answer.content.readexactly(10)
            await held.write(b"new")
            assert first + await answer.read() == data

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize("reset", [False, True])
@pytest.mark.parametrize("head", [length(bytes(9_000_000)), CHUNKED], ids=["length", "chunks"])
def test_upload_that_is_cut_off_leaves_the_blob_as_it_was(
    head: bytes, reset: bool, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await memory.space("team").blob("photo").write(b"old")
        wire = await served.wire()
        wire.send(b"PUT " + _PATH.encode() + b" HTTP/1.1\r\n" + HOST + head + b"\r\n")
        body = _BIG * 3
        wire.send(body if head != CHUNKED else b"%x\r\n" % len(body) + body + b"\r\n")

        async def parts() -> bool:
            return bool(await memory.space("team").map("photo").get("parts", {}))

        async def gone() -> bool:
            return not await parts()

        await eventually_answered(parts, "first parts")
        if reset:
            wire.writer.transport.abort()
        await wire.close()
        await eventually(lambda: not served.connections(), "end of the connection")
        await eventually_answered(gone, "removal of the parts")
        assert await memory.space("team").blob("photo").read() == b"old"

    run(tmp_path, scene)


@pytest.mark.slow
def test_upload_holds_a_few_parts_of_the_body(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        admission = served.node.admission
        most = 0

        async def pieces() -> AsyncIterator[bytes]:
            nonlocal most
            for _ in range(30):
                yield _BIG
                most = max(most, admission.size_bytes)

        async with served.session.put(served.base + _PATH, data=pieces()) as answer:
            assert (await answer.json())["size"] == 30 * len(_BIG)
        assert 0 < most <= routes_blobs.BLOB_HELD_BYTES
        assert await served.node.memory.space("team").blob("photo").size() == 30 * len(_BIG)

    run(tmp_path, scene, limits__frame_bytes=8 * 1024 * 1024)


def test_upload_that_cannot_be_stored_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blob, "BLOB_BYTES", 3_000_000)

    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield _BIG

    async def scene(served: Served) -> None:
        large = await served.ask("PUT", _PATH, data=_BIG * 2)
        assert (large.status, large.code) == (413, "limit_exceeded")
        async with served.session.put(served.base + _PATH, data=endless()) as answer:
            assert answer.status == 413
        coded = await served.ask("PUT", _PATH, data=b"x", headers={"Content-Encoding": "gzip"})
        assert (coded.status, coded.code) == (415, "unsupported_media_type")
        assert await served.node.memory.space("team").all_keys() == {}
        await served.node.memory.space("team").put("photo", 17)
        assert (await served.ask("GET", _PATH)).code == "invalid_value"

    run(tmp_path, scene)


@pytest.mark.slow
def test_upload_waits_for_the_rate_of_its_key(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            reader = await make_key(owner, "read", "team")
            writer = await make_key(owner, "write", "team", rate_bytes=8_000_000)
        refused = await served.ask("PUT", _PATH, data=_BIG, headers=bearer(reader))
        assert (refused.status, refused.code) == (403, "forbidden")
        data = _BIG * 6
        written = await served.ask("PUT", _PATH, data=data, headers=bearer(writer))
        assert written.value["size"] == len(data)
        assert (await served.ask("GET", _PATH, headers=bearer(reader))).value == data

    run(tmp_path, scene)


def test_only_paths_of_blobs_count_as_such() -> None:
    assert is_blob_path(_PATH)
    assert is_blob_path("/v1/spaces/a,b/blob/x?y=/z")
    for path in ("/v1/spaces/blob/register/blob", "/v1/transactions", "/x/blob/", "/"):
        assert not is_blob_path(path)
