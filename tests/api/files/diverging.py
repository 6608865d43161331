"""Edits one file in several regions during a cut, and reads what they agree on."""

from __future__ import annotations

from typing import Any

from crdtmem.testing import Regions


def files_in(regions: Regions, name: str) -> Any:
    return regions.sync(name).space("notes").files


def diverge(regions: Regions, base: str | None, *texts: str) -> None:
    """Write one text in each region during a cut, the last one latest, and heal."""
    if base is not None:
        files_in(regions, "eu").write("a.md", base)
        regions.converge()
    for name, text in zip(regions, texts, strict=False):
        regions.cut(name)
        regions.advance(ms=10)
        files_in(regions, name).write("a.md", text)
    regions.heal()
    regions.converge()


def contents(files: Any) -> dict[str, str]:
    files.read("a.md")
    return {one.path: files.read(one.path) for one in files.list()}


def agreed(regions: Regions) -> tuple[str, list[str]]:
    """Return the text and its copies, which each region has first read on its own."""
    for name in regions:
        regions.cut(name)
    found = [contents(files_in(regions, name)) for name in regions]
    regions.heal()
    regions.converge()
    found += [contents(files_in(regions, name)) for name in regions]
    assert all(one == found[0] for one in found)
    return found[0].pop("a.md"), sorted(found[0].values())
