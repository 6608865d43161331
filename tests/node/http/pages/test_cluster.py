"""The cluster's page, and the page on which conflicts are settled."""

from __future__ import annotations

import re
from base64 import b64encode
from hashlib import sha256
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from crdtmem.api.space import Space
from crdtmem.crdt.text.counted import duration_text
from crdtmem.crdt.version_vector import Observed
from crdtmem.node.http.pages.cluster import cluster_state
from crdtmem.node.http.pages.cluster_map import answers, cluster_map, regions_of
from crdtmem.node.http.pages.parts import render
from tests.node.http.pages.page_reader import Page, look, press
from tests.support.serving import Served, run
from tests.support.waiting import eventually_answered

_EVIL = "<script>alert(1)</script>\"'&{text}"
_HEALTHY = {"ready": True, "reasons": [], "alarms": []}


def _space(served: Served, author: str) -> Space[Any]:
    return served.node.memory.session(author=author).space("team", "a/b")


async def _cluster(served: Served) -> Page:
    return await look(served, "/cluster", scripts=1)


def _row(region: str, **given: Any) -> dict[str, Any]:
    """Return a row of ``members``: by default a healthy member of another region."""
    return {
        "node": f"{region}/one", "replica": "0" * 16, "region": region, "state": "alive",
        "here": False, "member": True, "lag": 0, "lag_us": 0, "equal": True, "stream": True,
        "round_trip_us": 80_000, "clock_offset_us": -1_500, "since_us": 9_000_000,
        "coordinate": None, **given,
    }  # fmt: skip


def _page(*rows: dict[str, Any], **health: Any) -> str:
    """Return the text of the page for these members."""
    state = cluster_state([_row("home", here=True), *rows], {**_HEALTHY, **health})
    data = render(
        "cluster", script="live", name="demo", conflicts=[], now_us=1_800_000_000_000_000, **state
    )
    return Page(data, scripts=1).text


@pytest.mark.parametrize("region", ["us", "asia"])
@pytest.mark.parametrize("state", ["dead", "unknown", "left"])
def test_absent_member_is_called_stopped_only_if_it_has_said_so(state: str, region: str) -> None:
    absent = _row(region, node=f"{region}/two", state=state, stream=False)
    assert not answers(absent)
    text, is_stopped = _page(_row("us"), absent), state == "left"
    assert ("stopped" in text, f"crdtmem evict {region}/two" in text) == (is_stopped, is_stopped)
    assert ("No answer from" in text, "broken network" in text) == (not is_stopped,) * 2
    assert not re.search("No alarms|Both sides", text)


def test_verdict_tells_stopped_members_from_silent_ones_and_stays_short() -> None:
    stopped = [_row("us", node=f"us/{number}", state="left", stream=False) for number in range(99)]
    text = _page(*stopped, _row("us", state="dead", stream=False))
    assert "No answer from us/one." in text
    assert "us/0, us/1, us/2, us/3 and 95 others were stopped" in text
    assert "Late answers from far/one." in _page(*stopped, _row("far", state="suspect"))
    former = _row("us", state="left", stream=False, replaced_by="b" * 16)
    assert "Start it again" not in _page(_row("us", replica="b" * 16), former)


def test_absent_short_lived_member_is_routine_unless_a_lasting_one_is_absent_too() -> None:
    pod = _row("us", node="us/pod", state="dead", stream=False, short_lived=True)
    assert "No answer from us/pod. The cluster evicts" in _page(_row("us"), pod)
    assert "The cluster evicts" not in _page(_row("us", state="dead", stream=False), pod)


def test_page_of_one_node_names_it_and_allows_only_its_own_script(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:

        async def settled() -> bool:
            text = (await _cluster(served)).text
            return "This node is the only member." in text and "No alarms." in text

        await eventually_answered(settled, "page of a healthy node")
        answer = await served.ask("GET", "/cluster")
        (script,) = re.findall(rb"<script>(.*?)</script>", answer.value, re.DOTALL)
        hashed = b64encode(sha256(script).digest()).decode()
        assert f"script-src 'sha256-{hashed}';" in answer.headers["content-security-policy"]

    run(tmp_path, scene)


@pytest.mark.parametrize(
    ("datatype", "name", "arguments"),
    [
        ("register", "set", ()),
        ("multi_value", "set", ()),
        ("map", "set", ("colour",)),
        ("map", "apply", (["of", "colour"], "multi_value", "set")),
    ],
)
def test_conflicting_values_are_settled_once_by_a_form(
    datatype: str, name: str, arguments: tuple[Any, ...], tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        for author, value in (("ada", _EVIL), ("bob", {"r": 1})):
            handle = _space(served, author).handle(datatype, "a key")
            await handle._do(name, (*arguments, value), observed=Observed())
        page = await _cluster(served)
        (path,) = [link for link in page.links.values() if link.startswith("/conflicts/")]
        page = await look(served, path)
        assert _EVIL in page.text
        assert len(page.radios) == 2
        (conflict,) = await _space(served, "").conflicts()
        (chosen,) = [side["dot"] for side in conflict.siblings if side["author"] == "bob"]
        assert chosen in page.radios
        pressed = {**page.fields, "chosen": chosen, "author": "eve"}
        for _ in range(2):
            answer = await press(served, path, pressed)
            assert (answer.status, answer.headers["location"]) == (303, "/conflicts")
        reading = await _space(served, "").handle(datatype, "a key").read()
        assert [(one.value, one.author) for one in reading.siblings] == [({"r": 1}, "eve")]
        assert "Nothing is contested here." in (await look(served, path)).text
        assert "/conflicts/" not in " ".join((await _cluster(served)).links.values())

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize("settled", ["latest", "former", "text"])
@pytest.mark.parametrize(
    ("one", "other"), [(b"\0one", b"\0two"), (b"\0one", "two\n"), ("1" * (2 << 20), b"\0two")]
)
def test_settled_file_can_be_read_and_shows_no_conflict(
    one: str | bytes, other: str | bytes, settled: str, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        space = _space(served, "ada")
        await space.files.write("logo", b"\0base")
        for content in (one, other):
            await space.files.write("logo", content, base=b"\0base")
        (path,) = [
            link
            for text, link in (await _cluster(served)).links.items()
            if link.startswith("/conflicts/") and "bytes" in text
        ]
        page = await look(served, path)
        assert "2 values that differ" in page.text
        latest, former = page.radios
        pressed = {"chosen": {"latest": latest, "former": former}.get(settled, ""), "author": "eve"}
        pressed["written"] = "new\r\ntext\r\n" if settled == "text" else ""
        for _ in range(2):
            answer = await press(served, path, {**page.fields, **pressed})
            assert (answer.status, answer.headers["location"]) == (303, "/conflicts")
        wanted = {"latest": other, "former": one, "text": "new\ntext\n"}[settled]
        assert await space.files.read("logo") == wanted
        assert await space.conflicts() == []
        assert "Nothing is contested here." in (await look(served, path)).text
        assert (await space.files.history("logo"))[-1].author == "eve"

    run(tmp_path, scene)


@pytest.mark.parametrize(
    "spoilt",
    [
        {"chosen": "", "written": " "},
        {"chosen": "{"},
        {"part-0": "nobody"},
        {"chosen": "bob", "part-1": "bob"},
    ],
)
def test_form_without_one_clear_value_changes_nothing(
    spoilt: dict[str, str], tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        await _space(served, "ada").put("city", "Rome")
        await _space(served, "bob").register("city").set("Oslo", observed=Observed())
        path = "/conflicts/team,a%2Fb/city"
        page = await look(served, path)
        answer = await press(served, path, {**page.fields, **spoilt})
        assert (answer.status, answer.code) == (400, "invalid_value")
        answer = await press(served, f"{path}?datatype=map", {**page.fields, "member": "7"})
        assert (answer.status, answer.code) == (400, "invalid_value")
        answer = await press(served, f"{path}?datatype=log", page.fields)
        assert (answer.status, answer.code) == (400, "invalid_value")
        assert len((await look(served, path)).radios) == 2

    run(tmp_path, scene)


def test_verdict_names_the_worst_problem() -> None:
    assert "All 2 members hold the same state." in _page(_row("far"))
    assert "All 2 members are connected" in _page(_row("far", equal=None))
    lagging = _page(_row("far", lag=3, lag_us=9_000_000, equal=None))
    assert "on their way to far/one." in lagging
    assert "lacks 3 changes" in lagging
    assert "other entries than here on far/one." in _page(_row("far", equal=False))
    assert "Late answers from far/one." in _page(_row("far", state="suspect"))
    lost = _page(_row("far", state="dead"), _row("home", node="home/two", state="dead"))
    assert "No answer from far and home/two." in lost
    assert "no answer for 9 s" in lost
    assert "No answer from far." in _page(_row("far", state="unknown", stream=False, since_us=None))
    assert "All 2 members" in _page(_row("far", state="unknown"))
    assert "not ready: it is catching up." in _page(_row("far"), reasons=["it is catching up"])


def test_members_of_one_name_are_shown_with_their_ids() -> None:
    text = _page(_row("far", replica="a" * 16), _row("far", replica="b" * 16, state="dead"))
    assert f"far/one ({'a' * 16})" in text
    assert f"far/one ({'b' * 16})" in text
    assert "home/one (" not in text


def test_page_shows_an_alarm_with_its_remedy() -> None:
    alarm = {
        "severity": "critical", "message": "the disk is full", "remedy": "free <some> space",
        "since_us": 1_800_000_000_000_000 - 300_000_000,
    }  # fmt: skip
    text = _page(_row("far"), alarms=[alarm])
    assert "Critical: the disk is full.What to do: free <some> space." in text
    assert "for 5 min" in text


@pytest.mark.parametrize("state", ["alive", "dead"])
@pytest.mark.parametrize("count", [0, 1, 2, 3, 12])
def test_no_label_or_region_covers_another(count: int, state: str) -> None:
    far = {"state": state, "since_us": 119 * 60_000_000, "lag": 123_456, "lag_us": 9_000_000}
    rows = [_row(f"region-{at}", coordinate=(0.2 * at, 0.0, 0.0), **far) for at in range(count)]
    drawn = cluster_map(regions_of([_row("home", here=True), *rows]))
    assert (len(drawn.boxes), len(drawn.labels)) == (count + 1, count + (count == 2))
    shapes = drawn.boxes + drawn.labels
    for one in shapes:
        assert one.width / 2 <= one.x <= drawn.width - one.width / 2
        assert one.height / 2 <= one.y <= drawn.height - one.height / 2
    for one, other in combinations(shapes, 2):
        beside = abs(one.x - other.x) >= (one.width + other.width) / 2
        assert beside or abs(one.y - other.y) >= (one.height + other.height) / 2, (one, other)


@pytest.mark.parametrize(
    ("microseconds", "text"),
    [(400, "0.4 ms"), (96_000, "96 ms"), (1_500_000, "1 s"), (119_000_000, "119 s"),
     (120_000_000, "2 min"), (7_200_000_000, "2 h"), (172_800_000_000, "2 d")],
)  # fmt: skip
def test_duration_is_shown_in_fitting_unit(microseconds: int, text: str) -> None:
    assert duration_text(microseconds) == text
