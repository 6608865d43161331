"""The Durable Streams protocol: readers go on where they stood, at any node."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from pathlib import Path
from typing import Any, Final

import pytest

from crdtmem.client.client import connect
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.membership.members import Epoch
from crdtmem.runtime.streams.retention import Retention
from tests.support.capabilities import needs
from tests.support.keyed import bearer, make_key
from tests.support.processes import NodeProcess
from tests.support.regions import Regions
from tests.support.serving import Answer, Served, run, serving
from tests.support.waiting import Scenario, eventually_answered

_PATH: Final = "/streams/team/answers/7"
_TEXT: Final = {"Content-Type": "text/plain"}
_JSON: Final = {"Content-Type": "application/json"}
_SUITE: Final = ("@durable-streams/server-conformance-tests@0.3.6", "vitest@4.1.12")
_RUN_SUITE: Final = """\
import { runConformanceTests } from "@durable-streams/server-conformance-tests"
runConformanceTests({ baseUrl: process.env.BASE })
"""


def _offset(answer: Answer) -> str:
    assert answer.status < 300, answer
    return answer.headers["stream-next-offset"]


def test_reader_goes_on_at_another_node_from_its_offset(tmp_path: Path) -> None:
    async def scene() -> None:
        (tmp_path / "far").mkdir()
        async with (
            asyncio.timeout(Scenario.limit_s),
            serving(tmp_path, region="here") as here,
            serving(tmp_path / "far", region="far", join=here.node.readiness()["listen"]) as there,
        ):
            await here.ask("PUT", _PATH, data=b"Once ", headers=_TEXT)
            offset = _offset(await here.ask("GET", _PATH))
            sent = await here.ask("POST", _PATH, data=b"upon ", headers=_TEXT)

            async def arrived() -> bool:
                return (await there.ask("HEAD", _PATH)).status == 200

            await eventually_answered(arrived, "the stream in the other region")
            told = {"X-Context": sent.headers["x-context"]}
            read = await there.ask("GET", f"{_PATH}?offset={offset}", headers=told)
            assert read.value == b"upon "
            assert _offset(read) == _offset(sent) > offset
            closing = {**_TEXT, "Stream-Closed": "true"}
            live = f"{_PATH}?live=long-poll&offset={_offset(read)}"
            reading = asyncio.ensure_future(there.ask("GET", live))
            await here.ask("POST", _PATH, data=b"a time.", headers=closing)
            rest = await reading
            assert (rest.value, rest.headers["stream-closed"]) == (b"a time.", "true")

    asyncio.run(scene())


def test_repeated_append_of_a_producer_counts_once_after_a_restart(tmp_path: Path) -> None:
    sent = {**_TEXT, "Producer-Id": "model", "Producer-Epoch": "0", "Producer-Seq": "0"}

    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, headers=_TEXT)
        assert (await served.ask("POST", _PATH, data=b"one", headers=sent)).status == 200

    async def retry(served: Served) -> None:
        again = await served.ask("POST", _PATH, data=b"one", headers=sent)
        assert (again.status, again.headers["producer-seq"]) == (204, "0")
        early = await served.ask("POST", _PATH, data=b"x", headers={**sent, "Producer-Seq": "2"})
        assert (early.status, early.headers["producer-expected-seq"]) == (409, "1")
        assert (await served.ask("GET", _PATH)).value == b"one"

    store = f"sqlite:///{tmp_path}/store.db"
    run(tmp_path, scene, store=store)
    run(tmp_path, retry, store=store)


@pytest.mark.sampled
@pytest.mark.parametrize("lifetime", [{}, {"Stream-TTL": "3600"}])
def test_retry_of_a_producer_at_a_cut_off_node_is_read_once(
    tmp_path: Path, lifetime: dict[str, str]
) -> None:
    sent = {**_TEXT, "Producer-Id": "model", "Producer-Epoch": "0", "Producer-Seq": "0"}

    async def scene() -> None:
        (tmp_path / "far").mkdir()
        async with (
            asyncio.timeout(Scenario.limit_s),
            serving(tmp_path) as here,
            serving(tmp_path / "far", region="far") as there,
        ):
            regions = await Regions.met([here.node.memory, there.node.memory])
            # The second stream has the name, the sequence and the content of the first.
            for _ in range(2):
                await here.ask("PUT", _PATH, headers={**_TEXT, **lifetime})
                await regions.exchange()
                await here.ask("POST", _PATH, data=b"<", headers=_TEXT)
                for served in (here, there):
                    answer = await served.ask("POST", _PATH, data=b"one", headers=sent)
                    assert answer.status == 200
                await regions.exchange()
                assert (await here.ask("GET", _PATH)).value == b"<one"
                await here.ask("DELETE", _PATH)

    asyncio.run(scene())


def test_long_text_is_appended_whole_and_read_in_pages_of_whole_characters(tmp_path: Path) -> None:
    text = "aé€😀" * 300_000

    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, headers=_TEXT)
        tail = _offset(await served.ask("POST", _PATH, data=text.encode(), headers=_TEXT))
        found, offset, offsets = "", "-1", []
        while offset != tail:
            page = await served.ask("GET", f"{_PATH}?offset={offset}")
            found += page.value.decode()
            offset = _offset(page)
            offsets.append(offset)
            assert ("stream-up-to-date" in page.headers) == (offset == tail)
        assert found == text
        assert offsets == sorted(offsets)
        assert len(offsets) > 1
        large = await served.ask("POST", _PATH, data=bytes(5_000_000), headers=_TEXT)
        assert (large.status, large.code) == (413, "limit_exceeded")

    run(tmp_path, scene)


def test_events_of_either_interface_are_read_through_the_other(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        stream = served.node.memory.space("team").stream("answers/7")
        await stream.publish({"token": "Hi"})
        await served.ask("PUT", _PATH, headers=_JSON)
        await served.ask("POST", _PATH, body=[{"token": "!"}, {"b": 1, "$bytes": "x"}])
        values = [event.value for event in (await stream.read()).events]
        assert (await served.ask("GET", _PATH)).value == values
        assert values == [{"token": "Hi"}, {"token": "!"}, {"b": 1, "$bytes": "x"}]
        await stream.publish(b"\xff")
        assert (await served.ask("GET", _PATH)).value[-1] == "_w=="

    run(tmp_path, scene)


def test_attribute_of_another_use_is_named_in_the_refusal(tmp_path: Path) -> None:
    foreign = {
        "content": ["calls", ["text/plain"], ["text/plain", None, "soon"], ["a\nb", None, ""]],
        "fork": [7],
        "producer p": ["ada"],
    }

    async def scene(served: Served) -> None:
        stream = served.node.memory.space("team").stream("answers/7")
        for name, values in foreign.items():
            for value in values:
                await stream.set("content", ["text/plain", None, ""])
                await stream.set(name, value)
                producer = {"Producer-Id": "p", "Producer-Epoch": "0", "Producer-Seq": "0"}
                refused = await served.ask("POST", _PATH, data=b"x", headers={**_TEXT, **producer})
                assert (refused.status, refused.code) == (400, "invalid_value"), value
                assert name in refused.value["detail"]
            await stream.set(name, None)
        assert (await served.ask("PUT", _PATH, headers=_TEXT)).status == 200

    run(tmp_path, scene)


def test_deleted_content_is_not_in_the_next_stream_of_that_name(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, data=b"old", headers=_TEXT)
        offset = _offset(await served.ask("HEAD", _PATH))
        assert (await served.ask("DELETE", _PATH)).status == 204
        gone = await served.ask("GET", _PATH)
        assert (gone.status, gone.code) == (404, "unknown_name")
        assert (await served.ask("PUT", _PATH, data=b"new", headers=_TEXT)).status == 201
        for query in ("", f"?offset={offset}"):
            assert (await served.ask("GET", _PATH + query)).value == b"new"

    run(tmp_path, scene)


def test_expired_stream_is_deleted_unless_a_fork_reads_it_or_a_region_has_prolonged_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A run of the node's own would delete the expired streams between two steps.
    monkeypatch.setattr("crdtmem.runtime.streams.retention._SOON_US", 3_600_000_000)

    async def scene(served: Served) -> None:
        memory, headers = served.node.memory, {**_TEXT, "Stream-TTL": "1000"}
        names = {name: f"/streams/team/{name}" for name in ("gone", "source", "fork", "renewed")}
        for path in names.values():
            forked = {"Stream-Forked-From": "source"} if path == names["fork"] else {}
            await served.ask("PUT", path, data=b"secret", headers={**headers, **forked})
        streams = {name: memory.space("team").stream(name) for name in names}
        # As others use these names.
        foreign = {"ordinary": 7, "other": ["text/plain", "soon", ""], "kept": ["", None, "never"]}
        for name, content in foreign.items():
            streams[name] = memory.space("team").stream(name)
            await streams[name].publish("kept")
            await streams[name].set("content", content)
            await streams[name].set("used", 0)

        async def left() -> set[str]:
            await memory.runtime.perform(Retention(memory.runtime).run())
            await memory.space("team").put("after", "the cuts")
            return {name for name, stream in streams.items() if (await stream.read()).events}

        for name in ("gone", "source", "renewed"):
            await streams[name].set("used", now_us() - 1_000_000_000)
        assert await left() == streams.keys()
        with monkeypatch.context() as patches:
            # A member that lacks the first cut may have prolonged them all.
            patches.setattr(Epoch, "stable_vector", lambda *_: VersionVector())
            assert await left() == streams.keys()
        await streams["renewed"].set("used", now_us())
        assert await left() == streams.keys() - {"gone"}
        assert (await served.ask("GET", names["renewed"])).value == b"secret"
        assert (await served.ask("GET", names["fork"])).value == b"secretsecret"
        assert (await memory.read("team", "stream", "gone")).value in (None, {})
        assert (await served.ask("PUT", names["gone"], data=b"new", headers=_TEXT)).status == 201
        assert (await served.ask("GET", names["gone"])).value == b"new"
        await served.ask("DELETE", names["fork"])
        await left()
        assert await left() == {"gone", "renewed", *foreign}

    run(tmp_path, scene)


def test_key_that_may_only_read_follows_a_stream_and_changes_nothing(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, data=b"secret", headers={**_TEXT, "Stream-TTL": "1000"})
        stream = served.node.memory.space("team").stream("answers/7")
        used_us = now_us() - 500_000_000
        await stream.set("used", used_us)

        async def attributes() -> Any:
            held = await served.node.memory.read("team", "stream", "answers/7")
            return held.value["attributes"]

        async with await connect(served.node.readiness()["control"]) as owner:
            reader = bearer(await make_key(owner, "read", "team"))
            foreign = bearer(await make_key(owner, "read", "other"))
        assert (await served.ask("GET", _PATH, headers=reader)).value == b"secret"
        assert (await attributes())["used"] == used_us
        for method, path, headers in (
            ("POST", _PATH, reader),
            ("PUT", f"{_PATH}/new", reader),
            ("DELETE", _PATH, reader),
            ("GET", _PATH, foreign),
        ):
            data = b"x" if method[0] == "P" else None
            refused = await served.ask(method, path, data=data, headers={**_TEXT, **headers})
            assert (refused.status, refused.code) == (403, "forbidden")
        await served.ask("GET", _PATH, headers={"If-None-Match": '"other"'})
        assert (await attributes())["used"] > used_us

    run(tmp_path, scene)


def test_live_reader_gets_each_append_with_the_offset_behind_it(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, data=b"a\r\n b", headers=_TEXT)
        lines: list[str] = []
        async with served.session.get(f"{served.base}{_PATH}?offset=-1&live=sse") as answer:
            async for raw in answer.content:
                lines.append(raw.decode().rstrip("\n"))
                if raw.startswith(b"data:{"):
                    offset = json.loads(raw[5:])["streamNextOffset"]
                    assert offset == _offset(await served.ask("HEAD", _PATH))
                    ends = {"Stream-Closed": "true"} if "data:c" in lines else {}
                    await served.ask("POST", _PATH, data=b"c", headers={**_TEXT, **ends})
        shown = [line for line in lines if not line.startswith(("data:{", "event: control"))]
        assert [line for line in shown if line] == [
            "event: data", "data:a", "data:  b", "event: data", "data:c", "event: data", "data:c"
        ]  # fmt: skip
        assert '"streamClosed":true' in lines[-2]

    run(tmp_path, scene)


async def _read_live(served: Served, offset: str) -> tuple[str, str]:
    """Return the text and the offset of the first answer by Server-Sent Events."""
    lines: list[str] = []
    async with served.session.get(f"{served.base}{_PATH}?offset={offset}&live=sse") as answer:
        async for raw in answer.content:
            if raw.startswith(b"data:{"):
                return "\n".join(lines), json.loads(raw[5:])["streamNextOffset"]
            if raw.startswith(b"data:"):
                lines.append(raw.decode()[5:-1].removeprefix(" "))
    raise AssertionError(f"no offset follows {lines}")


@pytest.mark.sampled
@pytest.mark.parametrize("ways", ["s", "c", "l", "sc", "cs", "lss"])
def test_letter_that_is_split_between_appends_reads_whole(tmp_path: Path, ways: str) -> None:
    """The reader goes on by Server-Sent Events, by catching up and by long polls, in turn."""
    data = "北京 é😀\r\n!".encode()

    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, headers=_TEXT)
        found, offsets = "", ["-1"]
        for at in range(len(data)):
            tail = _offset(await served.ask("POST", _PATH, data=data[at : at + 1], headers=_TEXT))
            if (way := ways[at % len(ways)]) == "s":
                text, offset = await _read_live(served, offsets[-1])
            else:
                live = "&live=long-poll" if way == "l" else ""
                page = await served.ask("GET", f"{_PATH}?offset={offsets[-1]}{live}")
                text, offset = (page.value or b"").decode(), _offset(page)
            found += text
            offsets.append(offset)
            assert offset <= tail
        assert found.replace("\r\n", "\n") == "北京 é😀\n!"
        assert (offsets, offset) == (sorted(offsets), tail)

    run(tmp_path, scene)


def test_live_reader_keeps_a_begun_letter_until_its_end_or_that_of_the_stream(
    tmp_path: Path,
) -> None:
    pieces = [b"\x97\xe4\xba", b"\xac\r", b"\n\xe4"]

    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, data=b"\xe5\x8c", headers=_TEXT)
        assert (await served.ask("GET", _PATH)).value == b"\xe5\x8c"
        lines, offsets = [], []
        async with served.session.get(f"{served.base}{_PATH}?offset=-1&live=sse") as answer:
            async for raw in answer.content:
                if raw.startswith(b"data:{"):
                    offsets.append(json.loads(raw[5:])["streamNextOffset"])
                    ends = {} if pieces else {"Stream-Closed": "true"}
                    data = pieces.pop(0) if pieces else None
                    await served.ask("POST", _PATH, data=data, headers={**_TEXT, **ends})
                elif raw.startswith(b"data:"):
                    lines.append(raw.decode()[5:-1])
        assert lines == ["北", "京", "", "", "\ufffd"]
        assert (await served.ask("GET", f"{_PATH}?offset={offsets[-2]}")).value == b"\xe4"
        invented = await served.ask("GET", f"{_PATH}?offset={offsets[-2].replace('.e4', '.41')}")
        assert (invented.status, invented.code) == (400, "invalid_value")

    run(tmp_path, scene)


def test_bytes_of_other_charsets_and_types_are_not_held_back(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for at, kind in enumerate(["text/plain; charset=latin-1", "application/octet-stream"]):
            await served.ask("PUT", f"{_PATH}{at}", data=b"caf\xe9", headers={"Content-Type": kind})
            assert (await served.ask("GET", f"{_PATH}{at}?offset=-1")).value == b"caf\xe9"

    run(tmp_path, scene)


def test_fork_reads_its_source_until_it_is_deleted_itself(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        fork = f"{_PATH}/fork"
        messages = [{"number": number} for number in range(1_050)]
        await served.ask("PUT", _PATH, body=messages[:1_000], headers=_JSON)
        offset = _offset(await served.ask("POST", _PATH, body=messages[1_000:]))
        await served.ask("POST", _PATH, body={"number": "later"})
        asked = {**_JSON, "Stream-Forked-From": _PATH, "Stream-Fork-Offset": offset}
        for _ in range(2):
            # The second time under a name whose first stream was deleted.
            assert (await served.ask("PUT", fork, headers=asked)).status == 201
            assert (await served.ask("PUT", fork, headers=asked)).status == 200
            await served.ask("POST", fork, body=["own"])
            assert await _read_pages(served, fork) == [*messages, "own"]
            assert (await served.ask("GET", f"{fork}?offset={offset}")).value == ["own"]
            await served.ask("DELETE", fork)
        await served.ask("PUT", fork, headers=asked)
        assert (await served.ask("DELETE", _PATH)).status == 204
        assert (await served.ask("GET", _PATH)).status == 410
        assert (await served.ask("PUT", _PATH, headers=_JSON)).status == 409
        assert await _read_pages(served, fork) == messages
        await served.ask("DELETE", fork)
        assert (await served.ask("GET", _PATH)).status == 404
        assert (await served.node.memory.space("team").stream("answers/7").read()).events == []

    run(tmp_path, scene)


async def _read_pages(served: Served, path: str) -> list[Any]:
    """Return the messages of a JSON stream, page by page."""
    found: list[Any] = []
    offset, ended = "-1", False
    while not ended:
        page = await served.ask("GET", f"{path}?offset={offset}")
        found += page.value
        offset, ended = _offset(page), "stream-up-to-date" in page.headers
    return found


def test_fork_of_a_closed_stream_has_its_content_and_is_open(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        fork = f"{_PATH}/fork"
        await served.ask("PUT", _PATH, body=["first"], headers=_JSON)
        await served.ask("POST", _PATH, body=["last"], headers={"Stream-Closed": "true"})
        asked = {**_JSON, "Stream-Forked-From": _PATH}
        assert (await served.ask("PUT", fork, headers=asked)).status == 201
        assert (await served.ask("GET", fork)).value == ["first", "last"]
        await served.ask("POST", fork, body=["own"])
        assert await _read_pages(served, fork) == ["first", "last", "own"]

    run(tmp_path, scene)


def test_cut_of_a_source_cuts_its_fork(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        fork, stream = f"{_PATH}/fork", served.node.memory.space("team").stream("answers/7")
        first = _offset(await served.ask("PUT", _PATH, data=b"a", headers=_TEXT))
        await served.ask("POST", _PATH, data=b"b", headers=_TEXT)
        middle = await stream.end()
        await served.ask("POST", _PATH, data=b"c", headers=_TEXT)
        await served.ask("PUT", fork, headers={**_TEXT, "Stream-Forked-From": _PATH})
        await served.ask("POST", fork, data=b"d", headers=_TEXT)
        assert (await served.ask("GET", f"{fork}?offset={first}")).value == b"bcd"
        await stream.cut(middle)
        assert (await served.ask("GET", f"{fork}?offset=-1")).value == b"cd"
        missed = await served.ask("GET", f"{fork}?offset={first}")
        assert (missed.status, missed.code) == (410, "history_gap")

    run(tmp_path, scene)


def test_fork_over_published_events_is_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.ask("PUT", _PATH, data=b"source", headers=_TEXT)
        await served.node.memory.space("team").stream("taken").publish("kept")
        asked = {**_TEXT, "Stream-Forked-From": "answers/7"}
        for name, headers, status in (
            ("taken", asked, 409),
            ("new", {"Stream-Forked-From": "/streams/other/x"}, 404),
            ("new", {"Stream-Fork-Offset": "-1"}, 400),
            ("new", {**asked, "Stream-Fork-Offset": "-1", "Stream-Fork-Sub-Offset": "3"}, 201),
        ):
            assert (
                await served.ask("PUT", f"/streams/team/{name}", headers=headers)
            ).status == status
        assert (await served.ask("GET", "/streams/team/new")).value == b"sou"

    run(tmp_path, scene)


@pytest.mark.slow
def test_fork_is_read_and_outlives_its_source_in_another_region(tmp_path: Path) -> None:
    async def scene() -> None:
        (tmp_path / "far").mkdir()
        async with (
            asyncio.timeout(Scenario.limit_s),
            serving(tmp_path, region="here") as here,
            serving(tmp_path / "far", region="far", join=here.node.readiness()["listen"]) as there,
        ):

            def after(written: Answer) -> dict[str, str]:
                """Return the headers of a request that waits for a write at the other node."""
                return {**_TEXT, "X-Context": written.headers["x-context"]}

            await here.ask("PUT", _PATH, headers=_TEXT)
            written = await here.ask("POST", _PATH, data=b"Once ", headers=_TEXT)
            asked = {**after(written), "Stream-Forked-From": _PATH}
            assert (await there.ask("PUT", f"{_PATH}/b", headers=asked)).status == 201
            written = await there.ask("POST", f"{_PATH}/b", data=b"there.", headers=_TEXT)
            await here.ask("POST", _PATH, data=b"here.", headers=_TEXT)
            read = await here.ask("GET", f"{_PATH}/b", headers=after(written))
            assert read.value == b"Once there."
            asked = after(await here.ask("DELETE", _PATH))
            assert (await there.ask("GET", f"{_PATH}/b", headers=asked)).value == b"Once there."
            assert (await there.ask("GET", _PATH)).status == 410

    asyncio.run(scene())


def test_content_of_any_type_cannot_act_as_a_page_of_the_node(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        page = {"Content-Type": "text/html"}
        await served.ask("PUT", _PATH, data=b"<script>alert(1)</script>", headers=page)
        read = await served.ask("GET", _PATH)
        assert read.headers["content-type"] == "text/html"
        assert read.headers["content-security-policy"] == "sandbox; default-src 'none'"
        assert read.headers["x-content-type-options"] == "nosniff"

    run(tmp_path, scene)


@pytest.mark.deep
def test_published_conformance_suite_passes(tmp_path: Path) -> None:
    needs("npm")
    suite, folder = tmp_path / "suite", tmp_path / "node"
    for made in (suite, folder):
        made.mkdir()
    settings = folder / "crdtmem.toml"
    # The suite has no way to send a token.
    settings.write_text('[http]\norigins = ["https://example.com"]\nallow_keyless = true\n')
    (suite / "suite.test.ts").write_text(_RUN_SUITE)
    (suite / "package.json").write_text("{}")

    def npm(*words: str, **more: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            words, cwd=suite, capture_output=True, text=True, timeout=240, check=False, **more
        )

    installed = npm("npm", "install", "--no-audit", "--no-fund", *_SUITE)
    assert installed.returncode == 0, installed.stderr
    with NodeProcess(folder, f"--config={settings}", "--http=127.0.0.1:0") as node:
        environment = {**os.environ, "BASE": f"{node.ready['http']}/streams/team"}
        report = ("--reporter=json", "--outputFile=report.json")
        npm(
            "npx", "vitest", "run", "suite.test.ts", "--testTimeout=30000", *report, env=environment
        )
    found = json.loads((suite / "report.json").read_text())
    failed = [
        one["fullName"]
        for file in found["testResults"]
        for one in file["assertionResults"]
        if one["status"] == "failed"
    ]
    assert failed == []
    assert found["numPassedTests"] >= 332
