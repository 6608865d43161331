"""The page of a conflict shows its contested parts, and settling it keeps what had merged."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pycrdt
import pytest

from crdtmem.crdt.version_vector import Observed
from tests.node.http.pages.page_reader import Page, look, press
from tests.support.overfilled import overfill
from tests.support.serving import Served, run

_PROFILE = {
    **{f"about {number:02}": f"A remark of some length, number {number}." for number in range(60)},
    "city": "Rome",
    "pet": "cat",
}
_MERGED = _PROFILE | {"allergy": "nuts", "language": "de"}
_PATH = "/conflicts/team/ada"
_EVIL = '</textarea></pre><script>alert("x")</script><i>'


def _space(served: Served, author: str = "") -> Any:
    return served.node.memory.session(author=author).space("team")


async def _edit_twice(served: Served, base: Any, first: Any, second: Any) -> None:
    """Let ann and then bob each write an edit of one value."""
    await _space(served).put("ada", base)
    observed = (await _space(served).register("ada").read()).observed
    for author, value in (("ann", first), ("bob", second)):
        await _space(served, author).register("ada").set(value, observed=observed)


async def _edit_profile(served: Served) -> None:
    first = _PROFILE | {"city": "Oslo", "pet": "dog", "allergy": "nuts"}
    await _edit_twice(
        served, _PROFILE, first, _PROFILE | {"city": "Bern", "pet": _EVIL, "language": "de"}
    )


async def _dots(served: Served) -> dict[str, str]:
    (conflict,) = await _space(served).conflicts()
    return {side["author"]: side["dot"] for side in conflict.siblings}


async def _settle(served: Served, fields: dict[str, str], path: str = _PATH) -> None:
    answer = await press(served, path, (await look(served, path)).fields | fields)
    assert (answer.status, answer.headers["location"]) == (303, "/conflicts")
    assert await _space(served).conflicts() == []


async def _refused(served: Served, fields: dict[str, str], path: str = _PATH) -> Page:
    headers = {"Origin": served.base, "Content-Type": "application/x-www-form-urlencoded"}
    data = urlencode((await look(served, path)).fields | fields)
    async with served.session.post(served.base + path, data=data, headers=headers) as answer:
        assert answer.status == 400
        return Page(await answer.read())


def _above_merge(page: Page) -> str:
    return page.text.partition("The merged value")[0]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("form", "city", "pet"),
    [
        ({"chosen": "ann"}, "Oslo", "dog"),
        ({"chosen": "bob", "part-0": "ann"}, "Oslo", _EVIL),
        ({"chosen": "ann", "part-0": "bob", "typed-0": "Paris"}, "Paris", "dog"),
    ],
)
def test_form_decides_only_the_contested_parts(
    form: dict[str, str], city: str, pet: str, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        await _edit_profile(served)
        page, dots = await look(served, _PATH), await _dots(served)
        for shown in ("2 contested parts", "Oslo ann, local", "Bern bob, local", _EVIL):
            assert shown in _above_merge(page)
        assert "remark" not in _above_merge(page)
        assert ('"allergy": "nuts"' in page.text, page.italic) == (True, "")
        assert "city: Oslo; pet: dog" in (await look(served, "/conflicts")).text
        await _settle(served, {name: dots.get(text, text) for name, text in form.items()})
        assert await _space(served).get("ada") == _MERGED | {"city": city, "pet": pet}

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("field", "typed", "cause"),
    [
        ("written", '{"city": "Paris",}', "trailing comma before end of object: line 1, column 17"),
        ("written", "city: Paris", "Expecting value: line 1, column 1"),
        ("written", '"Paris"', "must be a JSON object"),
        ("written", '{"age": NaN}', "a number is not finite"),
        ("written", _EVIL, "this is not JSON"),
        ("typed-0", '["Paris",]', "trailing comma"),
    ],
)
def test_mistyped_answer_is_refused_with_its_cause_and_kept(
    field: str, typed: str, cause: str, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        await _edit_profile(served)
        before = await _space(served).conflicts()
        page = await _refused(served, {field: typed, "author": "eve"})
        assert cause in page.text
        assert (page.fields[field], page.fields["author"]) == (f"\n{typed}", "eve")
        assert await _space(served).conflicts() == before
        await _settle(served, {"written": '{"city": "Paris"}'})
        assert await _space(served).get("ada") == {"city": "Paris"}

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["names", "one line", "order"])
def test_values_that_were_created_apart_show_where_they_differ(form: str, tmp_path: Path) -> None:
    def value(city: str) -> Any:
        if form == "order":
            return [*range(500), *sorted(["Oslo", "Bern"], key=city.__ne__)]
        return _PROFILE | {"city": city} if form == "names" else f"{'so ' * 2_000}in {city}"

    async def scene(served: Served) -> None:
        for author, city in (("ann", "Oslo"), ("bob", "Bern")):
            await _space(served, author).register("ada").set(value(city), observed=Observed())
        for path in (_PATH, "/conflicts"):
            text = _above_merge(await look(served, path))
            assert ("Oslo" in text, "Bern" in text, len(text) < 2_000) == (True, True, True)

    run(tmp_path, scene)


@pytest.mark.slow
def test_clash_far_inside_a_text_is_shown_by_its_line(tmp_path: Path) -> None:
    lines = [f"Line {number} of the notes." for number in range(1, 5_001)]
    lines[4_000] = "Take 1 mg each day."

    def text(changes: dict[int, str]) -> str:
        return "".join([f"{changes.get(at, line)}\n" for at, line in enumerate(lines)])

    first, second = {9: "Ann was here."}, {4_900: "Bob was here."}

    async def scene(served: Served) -> None:
        edits = first | {4_000: "Take 2 mg each day."}, second | {4_000: "Take 100 mg each day."}
        await _edit_twice(served, text({}), *map(text, edits))
        shown = _above_merge(await look(served, _PATH))
        for expected in (
            "line 4,001",
            "Line 4000 of",
            "2 mg each day. ann",
            "100 mg each day. bob",
        ):
            assert expected in shown
        await _settle(served, {"typed-0": "[ ] Take 3 mg."})
        assert await _space(served).get("ada") == text(first | second | {4_000: "[ ] Take 3 mg."})

    run(tmp_path, scene)


def test_typed_line_may_not_break_a_json_text(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        cities = "Rome", "Oslo", "Bern"
        await _edit_twice(served, *[json.dumps(_PROFILE | {"city": c}, indent=1) for c in cities])
        page = await _refused(served, {"typed-0": ' "city": Paris'})
        assert "Expecting value: line 62" in page.text
        await _settle(served, {"typed-0": ' "city": "Paris"'})
        assert json.loads(await _space(served).get("ada")) == _PROFILE | {"city": "Paris"}

    run(tmp_path, scene)


@pytest.mark.slow
def test_side_decides_the_parts_beyond_the_limit_of_the_page(tmp_path: Path) -> None:
    base = {f"n{number:03}": 0 for number in range(200)}
    names = [*base][:60]

    async def scene(served: Served) -> None:
        await _edit_twice(served, base, *[base | dict.fromkeys(names, n) for n in (1, 2)])
        page, dots = await look(served, _PATH), await _dots(served)
        assert "60 contested parts" in page.text
        assert "The first 50 are shown" in page.text
        await _settle(
            served, {"chosen": dots["ann"], **{f"part-{n}": dots["bob"] for n in range(50)}}
        )
        decided = dict.fromkeys(names, 1) | dict.fromkeys(names[:50], 2)
        assert await _space(served).get("ada") == base | decided

    run(tmp_path, scene)


def test_clash_between_forms_of_a_member_is_settled(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _space(served, "ann").map("ada").apply("visits", "counter", "increment", 2)
        await _space(served, "bob").map("ada").set("visits", "many", observed=Observed())
        path = f"{_PATH}?datatype=map"
        assert "a counter" in (await look(served, path)).text
        await _settle(served, {"chosen": (await _dots(served))["ann"]}, path)
        await _space(served).map("ada").apply("visits", "counter", "increment", 1)
        assert await _space(served).map("ada").get() == {"visits": 3}

    run(tmp_path, scene)


def test_document_keeps_what_it_shows_and_drops_the_displaced_value(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        for author in ("ann", "bob"):
            document = pycrdt.Doc[Any]()
            document.get("card", type=pycrdt.Map)["notes"] = pycrdt.Array([f"by {author}"])
            await (
                _space(served, author)
                .handle("document", "ada")
                ._do("update", (document.get_update(),))
            )
        path, shown = f"{_PATH}?datatype=document", await _space(served).document("ada").get()
        page = await look(served, path)
        assert ('["by ann"] ann' in page.text, '["by bob"] bob' in page.text) == (True, True)
        await _settle(served, {}, path)
        assert await _space(served).document("ada").get() == shown

    run(tmp_path, scene)


def test_form_stores_nothing_after_a_further_side_has_arrived(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await _edit_twice(served, "Rome", "Oslo", "Bern")
        fields = (await look(served, _PATH)).fields | {"written": "Paris"}
        await _space(served, "joe").register("ada").set("Riga", observed=Observed())
        page = await look(served, (await press(served, _PATH, fields)).headers["location"])
        assert "the conflict has changed since you opened it" in page.text
        assert len(await _dots(served)) == 3

    run(tmp_path, scene)


def test_schema_and_its_complaint_are_shown_as_text(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await overfill(served.node.memory, "team", _EVIL)
        text = (await look(served, "/spaces/team")).text
        assert (f"Schema: {_EVIL[:40]}" in text, '"maxItems": 2' in text) == (True, True)
        text = (await look(served, _PATH)).text
        assert f"fails the space's schema: {_EVIL}: it has more than 2 items" in text
        await _settle(served, {"chosen": (await _dots(served))["eu"]})
        assert await _space(served).get("ada") == {_EVIL: ["tea", "eu"]}

    run(tmp_path, scene)
