"""Compares the manual with the code: packages, names, paths, tables and limits."""

from __future__ import annotations

import importlib
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from crdtmem.crdt.entries import Stamp
from crdtmem.crdt.limits import DEFAULT_LIMITS
from tests.bench import __main__ as bench
from tests.support.capabilities import ROOT
from tests.tools import manual

DOCS = ROOT / "docs"
PAGES = {path.name: path.read_text(encoding="utf-8") for path in sorted(DOCS.glob("*.md"))}
ARCHITECTURE = PAGES["architecture.md"]
MANUAL = "\n".join([(ROOT / "README.md").read_text(encoding="utf-8"), *PAGES.values()])


# ------------------------------------------------------------------ architecture


def layers_of(package: str) -> list[str]:
    """Return the layers of a package in the import contract, without those that are optional."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    contracts = project["tool"]["importlinter"]["contracts"]
    (layers,) = [one["layers"] for one in contracts if one.get("containers") == [package]]
    present = (re.sub(r"( \| )?\(\w+\)", "", layer) for layer in layers)
    return [layer for layer in present if layer and layer != "__main__"]


@pytest.mark.parametrize("package", ["crdtmem", "gossip"])
def test_package_diagram_shows_the_layers_of_the_import_contract(package: str) -> None:
    diagram = ARCHITECTURE.partition("```text\n")[2].partition("```")[0]
    part = diagram.partition(f"{package}")[2].split("\n\n", 1)[0]
    shown = [line.strip().split("  ")[0] for line in part.splitlines()[1:]]
    assert shown == layers_of(package)


def test_modules_named_in_the_architecture_exist() -> None:
    packages = {layer for line in layers_of("crdtmem") for layer in line.split(" | ")}
    named = [
        name
        for name in re.findall(r"`(\w+(?:\.\w+)+)`", ARCHITECTURE)
        if name.partition(".")[0] in packages
    ]
    assert len(named) > 10
    for name in named:
        assert resolve(f"crdtmem.{name}") is not None, name


def resolve(name: str) -> Any:
    """Return the module or attribute of that dotted name. Raises ``ImportError``."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        parent, _, attribute = name.rpartition(".")
        if not parent:
            raise
        return getattr(resolve(parent), attribute, None)


@pytest.mark.slow
def test_vocabulary_names_exist_in_the_code() -> None:
    table = ARCHITECTURE.partition("| term |")[2].partition("\n\n")[0]
    rows = [
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in table.splitlines()
        if line.startswith("| ")
    ]
    assert len(rows) > 60
    terms = [row[0] for row in rows if not row[0].startswith("**")]
    assert len(terms) == len(set(terms)), "a term has two rows"
    sources = "\n".join(
        path.read_text(encoding="utf-8")
        for folder in ("crdtmem", "gossip")
        for path in (ROOT / folder).rglob("*.py")
    )
    for row in rows:
        for name in re.findall(r"`(\w+)`", row[-1]):
            assert re.search(rf"\b{name}\b", sources), f"{row[0]}: nothing is called {name}"


# ------------------------------------------------------------------ paths, examples


@pytest.mark.parametrize("name", PAGES)
def test_files_named_in_the_manual_exist(name: str) -> None:
    for path in re.findall(r"`((?:crdtmem|gossip|simulations|tests)/[\w/.]+)`", PAGES[name]):
        assert (ROOT / path).exists(), path


def test_resolver_example_returns_longest_value() -> None:
    section = PAGES["contributing.md"].partition("### Add a resolver")[2]
    example = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    made: dict[str, Any] = {}
    exec(compile(example, "contributing.md", "exec", dont_inherit=True), made)
    siblings = tuple(
        (dot, value, Stamp(1, dot, physical_us))
        for dot, value, physical_us in ((1, "tea", 9), (2, "coffee", 1), (3, "orange", 2))
    )
    assert made["longest"](siblings) == made["longest"](siblings[::-1]) == "orange"


def test_benchmark_page_lists_every_suite() -> None:
    listed = re.findall(r"^\| \[?`(\w+)`", PAGES["benchmarks.md"], re.MULTILINE)
    assert set(listed) == set(bench.SUITES)


# ------------------------------------------------------------------ the reference


@pytest.mark.parametrize("page", manual.PAGES, ids=lambda page: page.stem)
def test_tables_made_from_the_code_are_up_to_date(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert manual.updated(text) == text, f"{page.name} differs from the code: {manual.COMMAND}"


def test_manual_has_every_table_made_from_the_code_once() -> None:
    assert sorted(manual.names_in(MANUAL)) == sorted(manual.TABLES)


@pytest.mark.parametrize(
    ("what", "limit", "bound"),
    [
        ("key", "1 KiB", "key_bytes"),
        ("value", "1 MiB", "value_bytes"),
        ("siblings", "64", "siblings"),
    ],
)
def test_manual_states_the_default_limits(what: str, limit: str, bound: str) -> None:
    text = " ".join(MANUAL.split())
    assert re.search(rf"(?i)\b{what}\b\D{{0,60}}\b{limit}\b|\b{limit} {what}\b", text)
    number, _, unit = limit.partition(" ")
    assert getattr(DEFAULT_LIMITS, bound) == int(number) * {"KiB": 1 << 10, "MiB": 1 << 20}.get(
        unit, 1
    )
