"""What the previous release documents still exists: names, parameters, settings and more."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Iterator

import pytest

from crdtmem import Memory, Space
from crdtmem.version import PREVIOUS_RELEASE, __version__
from tests.compatibility.offered import (
    ADDED,
    RELEASED_LIST,
    is_shown,
    members,
    offered,
    python_names,
    unlisted,
)
from tests.compatibility.stores import since
from tests.support.capabilities import RELEASES, ROOT

ANNOUNCED = {
    "AgentMemory takes no facts_per_user": "has no argument `facts_per_user`",
    "AgentMemory takes no learn": "has no argument `learn`",
}
"""The intended breaks, each with the words of its upgrade step in the changelog."""


def by_name(lines: list[str]) -> dict[str, str]:
    """Return the parameters or parts of each line by the name before them."""
    return {re.split(r"[(:]", line)[0]: "".join(re.findall(r"[(:].*", line)) for line in lines}


def lost(released: str, now: str) -> Iterator[str]:
    """Yield how a present line refuses what the released one took."""
    if not released.startswith("("):
        yield from (f"lacks {part}" for part in released.split() if part not in now.split())
        return
    old, new = signature(released), signature(now)
    takes_any = {parameter.kind for parameter in new.values()}
    for place, (name, parameter) in enumerate(old.items()):
        if parameter.kind in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}:
            if parameter.kind not in takes_any:
                yield f"takes no {parameter}"
        elif name not in new:
            if parameter.VAR_KEYWORD not in takes_any:
                yield f"takes no {name}"
        elif parameter.kind < parameter.KEYWORD_ONLY and list(new)[place] != name:
            yield f"takes {name} in another place"
        elif new[name].kind > parameter.kind or not keeps_default(parameter, new[name]):
            yield f"takes {new[name]} for {parameter}"
    for name, parameter in new.items():
        if name not in old and parameter.default is parameter.empty:
            if parameter.kind not in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}:
                yield f"requires {name}"


def keeps_default(old: inspect.Parameter, new: inspect.Parameter) -> bool:
    """Return whether a call without the parameter means the same; ``None`` leaves the choice."""
    return old.default is old.empty or new.default in {old.default, None}


def signature(parameters: str) -> dict[str, inspect.Parameter]:
    function = eval(f"lambda {parameters[1:-1]}: 0")
    return dict(inspect.signature(function).parameters)


@pytest.mark.slow
def test_all_that_the_previous_release_documents_exists(monkeypatch: pytest.MonkeyPatch) -> None:
    # A node would take it for a misspelled setting.
    monkeypatch.delenv("CRDTMEM_DEEP", raising=False)
    present, broken = by_name(offered()), []
    for name, parameters in by_name(RELEASED_LIST.read_text(encoding="utf-8").splitlines()).items():
        found = lost(parameters, present[name]) if name in present else ["is gone"]
        broken += [f"{name} {change}" for change in found]
    assert sorted(broken) == sorted(ANNOUNCED)
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert not [step for step in ANNOUNCED.values() if step not in changelog]


def test_each_public_name_is_in_a_list() -> None:
    assert not unlisted(), "add each to ADDED or to INTERNAL in tests/compatibility/offered.py"


def test_new_method_is_reported_and_not_offered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Space, "submit", lambda space: None, raising=False)
    assert unlisted() == ["Space.submit"]
    assert "submit" not in members(Space)


WITH_MODULE = ("simulations.", "crdtmem.agent.", "crdtmem.integrations.", "crdtmem.testing.")
"""Names that are not imported from ``crdtmem``; pages of their own show all their members."""


def test_reference_shows_the_added_names_and_no_internal_member() -> None:
    shown = by_name(list(python_names(is_shown)))
    assert {name for name in ADDED if not name.startswith(WITH_MODULE)} <= shown.keys()
    assert {"Memory.recall", "Client.task_reads", "RecallPage"}.isdisjoint(shown)


def test_open_memory_proposes_the_names_of_the_reference() -> None:
    async def proposed() -> list[str]:
        async with Memory.open("memory:") as memory:
            return [name for name in dir(memory) if not name.startswith("_")]

    assert asyncio.run(proposed()) == [name for name in members(Memory) if name[0] != "_"]


def test_first_page_of_the_reference_names_only_what_the_reference_shows() -> None:
    page = (ROOT / "docs/reference.md").read_text(encoding="utf-8")
    first = re.findall(r"(?m)^\| `([\w.]+)", page.partition("\n## What programs may rely on")[0])
    names = [name[0].upper() + name[1:] if "." in name else name for name in first]
    assert len(names) == 15
    assert [name for name in names if not is_shown(name)] == []


def test_previous_release_is_the_last_one_and_this_version_is_above_it() -> None:
    assert [*RELEASES][-1] == PREVIOUS_RELEASE
    assert not since(PREVIOUS_RELEASE, __version__), "raise it in crdtmem/version.py"


@pytest.mark.parametrize(
    ("released", "now", "found"),
    [
        ("(a, *, b=1)", "(a, c=None, *, b=1)", []),
        ("(a, *, b=1)", "(a, *, c)", ["takes no b", "requires c"]),
        (": CrdtmemError StoreError", ": CrdtmemError LocalError", ["lacks StoreError"]),
        ("(a, b=1)", "(b=1, a=2)", ["takes a in another place", "takes b in another place"]),
    ],
)
def test_loss_of_a_parameter_is_found(released: str, now: str, found: list[str]) -> None:
    assert list(lost(released, now)) == found
