"""Conflicts over HTTP: their contested parts, and settling them by a side or part by part."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.overfilled import overfill
from tests.support.serving import Served, run

_SETTLE = "/v1/spaces/team/conflicts/settle"
_KEPT = {"name": "Ada", "born": 1990, "plan": "free", "language": "en", "units": "SI", "seat": "4C"}
_START = _KEPT | {"city": "Rome", "dose": 2, "pet": "cat", "card": "4111-1111"}
_EDITS = {
    "eu": _START | {"city": "Oslo", "dose": 5, "pet": "dog"},
    "us": _KEPT | {"city": "Rome", "dose": 9},
}


async def _clash(served: Served) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a listed conflict of a profile's dose and pet, and the body that names it."""
    memory = served.node.memory
    await memory.session(about=[*_EDITS]).space("team").put("ada", _START)
    observed = (await memory.space("team").register("ada").read()).observed
    for author, edit in _EDITS.items():
        space = memory.session(author=author, about=author).space("team")
        await space.register("ada").set(edit, observed=observed)
    (conflict,) = (await served.good("GET", "/v1/conflicts"))["conflicts"]
    return conflict, {"key": "ada", "dots": [sibling["dot"] for sibling in conflict["siblings"]]}


def test_conflict_is_listed_and_settled_part_by_part(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        conflict, body = await _clash(served)
        sides = [(side["author"], side["value"], side["parts"]) for side in conflict["siblings"]]
        assert sides == [
            ("eu", _KEPT | {"city": "Oslo", "dose": 5, "pet": "dog"},
             [{"path": ["dose"], "value": 5}, {"path": ["pet"], "value": "dog"}]),
            ("us", _KEPT | {"city": "Oslo", "dose": 9},
             [{"path": ["dose"], "value": 9}, {"path": ["pet"]}]),
        ]  # fmt: skip
        read = "/v1/spaces/team/register/ada?siblings=true"
        assert "4111-1111" not in str(await served.good("GET", read))
        parts = [{"path": ["dose"], "value": None}, {"path": ["pet"]}]
        await served.good("POST", _SETTLE, body | {"parts": parts})
        (settlement,) = (await served.good("GET", read))["siblings"]
        assert settlement["value"] == _KEPT | {"city": "Oslo", "dose": None}
        assert settlement["metadata"]["s"] == ["eu", "us"]

    run(tmp_path, scene)


def test_settlement_is_refused_if_it_does_not_fit_or_an_edit_has_arrived(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        conflict, body = await _clash(served)
        for wrong in ({}, {"side": "eve"}, {"parts": [{"path": ["city"], "value": "Bern"}]}):
            assert (await served.ask("POST", _SETTLE, body | wrong)).code == "invalid_value"
        space = served.node.memory.space("team")
        await space.put("ada", later := conflict["value"] | {"phone": "555"})
        stale = await served.ask("POST", _SETTLE, body | {"side": body["dots"][0]})
        assert (stale.status, await space.get("ada")) == (409, later)
        (conflict,) = (await served.good("GET", "/v1/conflicts"))["conflicts"]
        dots = [sibling["dot"] for sibling in conflict["siblings"]]
        await served.good("POST", _SETTLE, {"key": "ada", "dots": dots, "side": "eu"})
        assert (await space.get("ada"), await space.conflicts()) == (later | {"dose": 5}, [])

    run(tmp_path, scene)


def test_conflict_has_the_complaint_of_the_schema(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await overfill(served.node.memory, "team")
        (conflict,) = (await served.good("GET", "/v1/conflicts"))["conflicts"]
        complaints = [side.get("complaint") for side in conflict["siblings"]]
        assert complaints == ["items: it has more than 2 items", None]

    run(tmp_path, scene)
