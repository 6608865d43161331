"""The HTTP API, the commands and the MCP tools differ from the previous release only on purpose."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

import click
import pytest

from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.interfaces import command_lines, interface_lines, without_prose
from tests.support.capabilities import ROOT

RELEASED_LINES = Path(__file__).with_name(f"{PREVIOUS_RELEASE}-interfaces.txt")
CHANGES = Path(__file__).with_name("interface_changes.txt")


def differences(released: Iterable[str], present: Iterable[str]) -> list[str]:
    """Return the lines that are gone with ``-`` and the new ones with ``+``, by their subject."""
    before, now = set(released), set(present)
    signed = [*(f"- {line}" for line in before - now), *(f"+ {line}" for line in now - before)]
    return sorted(signed, key=lambda line: (line[2:].partition(": ")[0], line[0] == "+"))


def faults_of(changed: list[str], declarations: str, changelog: str) -> list[str]:
    """Return the undeclared differences, and a line for each declaration that is not valid."""
    undeclared, invalid = changed, []
    text = re.sub(r"(?m)^#.*\n", "", declarations)
    for paragraph in filter(str.strip, text.split("\n\n")):
        quote, *declared = paragraph.strip().splitlines()
        if quote not in changelog:
            invalid.append(f"not in the changelog of this version: {quote}")
        for line in declared:
            matches = re.compile(".*".join(map(re.escape, line.split("*")))).fullmatch
            if not any(map(matches, changed)):
                invalid.append(f"declared, but no difference: {line}")
            undeclared = [difference for difference in undeclared if not matches(difference)]
    return undeclared + invalid


def test_routes_commands_and_tools_are_those_of_the_previous_release_or_declared() -> None:
    released = RELEASED_LINES.read_text(encoding="utf-8").splitlines()
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    unreleased = changelog.partition(f"\n## {PREVIOUS_RELEASE}\n")[0]
    changed = differences(released, interface_lines())
    if faults := faults_of(changed, CHANGES.read_text(encoding="utf-8"), unreleased):
        advice = f"Undo these changes, or declare them in {CHANGES.relative_to(ROOT)}:"
        pytest.fail("\n".join([advice, *faults]), pytrace=False)


def command_with(*declarations: str, **settings: object) -> list[str]:
    option = click.Option(declarations or ["--limit"], **{"type": int, "default": 5, **settings})
    return [*command_lines("list", click.Command("list", params=[option]))]


@pytest.mark.parametrize(
    "change",
    [
        {"default": 6},
        {"default": 0},
        {"type": float},
        {"type": click.Choice([5])},
        {"required": True},
    ],
)
def test_changed_option_shows_as_its_former_and_its_new_line(change: dict[str, object]) -> None:
    gone, new = differences(command_with(), command_with(**change))
    assert gone == '- command list --limit: {"default":5,"type":"integer"}'
    assert new.startswith("+ command list --limit: ")


def test_prose_is_left_out_but_not_a_field_with_the_name_of_prose() -> None:
    assert command_with(help="The most rows.") == command_with()
    title = {"type": "string", "title": "Title", "description": 'Its name. If absent: `"none"`.'}
    schema = {"description": "A page.", "properties": {"title": title}}
    assert without_prose(schema) == {"properties": {"title": {"type": "string", "default": "none"}}}


@pytest.mark.parametrize(
    ("declarations", "faults"),
    [
        ("# + b --x\n", ["- a --x", "+ a --y", "+ b --y"]),
        ("is renamed\n- a --x\n\nis new\n+ * --y\n", []),
        ("is renamed\n- a --x\n+ a --y\n", ["+ b --y"]),
        ("is gone\n- a --x\n+ * --y\n", ["not in the changelog of this version: is gone"]),
        ("is new\n- * --x\n+ * --y\n+ c --y\n", ["declared, but no difference: + c --y"]),
    ],
)
def test_declaration_needs_a_difference_and_a_line_in_the_changelog(
    declarations: str, faults: list[str]
) -> None:
    changed = differences(["a --x", "c --y"], ["a --y", "b --y", "c --y"])
    assert faults_of(changed, declarations, "`--x` is renamed, and `--y` is new.") == faults
