"""Commands show text of agents without interpreting it."""

from __future__ import annotations

import sys

import pytest

from crdtmem import connect_sync
from tests.cli.conftest import Outcome, Run
from tests.support.processes import NodeProcess

_EVIL = "[/etc] \x07\x9b31m\u202e\nforged: 2026 ERROR"
_ORDERS = ("\x07", "\x9b", "\u202e")


@pytest.fixture
def ask(run: Run, node: NodeProcess) -> Run:
    """Return a function that runs a command or subcommand against the node."""

    def ask_node(*arguments: str, code: int = 0) -> Outcome:
        outcome = run(*arguments, "--node", node.url)
        assert outcome.code == code, outcome
        return outcome

    return ask_node


@pytest.fixture(scope="module")
def written() -> set[str]:
    """Write the hostile texts to the node, once."""
    return set()


@pytest.mark.parametrize(
    "command",
    [
        ("get", _EVIL, _EVIL, "--siblings"),
        ("get", _EVIL, _EVIL, "--json"),
        ("history", _EVIL, _EVIL),
        ("list",),
        ("list", _EVIL),
        ("changes", "--after", "start"),
        ("policy", _EVIL),
        ("facts", "search", _EVIL, "soup", "--everybody"),
        ("recall", _EVIL, "soup?", "--everybody"),
        ("index", "status"),
        ("status",),
        ("select",),
        ("conflicts",),
        ("list", _EVIL, "--limit", "1"),
        ("facts", "instructions", "show", _EVIL),
        ("facts", "instructions", "show", _EVIL, _EVIL),
        ("facts", "list", _EVIL, "--everybody"),
        ("facts", "get", _EVIL, _EVIL),
        ("facts", "update", _EVIL, _EVIL, "--text", "soup, cold"),
        ("files", "list", _EVIL),
        ("keys", "list"),
        ("members",),
        ("keyring", "list"),
    ],
    ids=" ".join,
)
def test_command_shows_hostile_text_as_text(
    ask: Run, written: set[str], command: tuple[str, ...]
) -> None:
    if not written:
        ask("set", _EVIL, _EVIL, '"x"', "--author", _EVIL)
        ask("set", _EVIL, _EVIL, f'"{_EVIL[:12]}"', "--author", _EVIL)
        ask("facts", "add", _EVIL, f"soup {_EVIL}", "--user", "ada", "--author", _EVIL)
        ask("facts", "instructions", "write", _EVIL, _EVIL, _EVIL)
        ask("policy", _EVIL, "--quota-keys", "90", "--predicate", _EVIL, "latest")
        ask("keys", "create", _EVIL)
        claim = '{"claim": {"text": "soup"}}'
        ask("set", _EVIL, _EVIL, claim, "--type", "fact", "--operation", "write")
        written.add(_EVIL)
    shown = ask(*command)
    printed = shown.out + shown.err
    assert not [order for order in _ORDERS if order in printed]
    assert not [line for line in printed.splitlines() if line.startswith("forged")]


def test_terminal_gets_no_controls_of_a_file(
    ask: Run, node: NodeProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = f"\tone\r\n{_EVIL}\n"
    with connect_sync(node.url) as memory:
        memory.space("team").files.write("notes.md", text)
    assert ask("files", "read", "team", "notes.md").out == text
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    shown = ask("files", "read", "team", "notes.md").out
    assert shown == "\tone\n[/etc] \ufffd\ufffd31m\ufffd\nforged: 2026 ERROR\n"


def test_list_with_a_number_of_5000_digits_is_refused(ask: Run) -> None:
    refused = ask("set", "team", "digits", f"[{'9' * 5_000}]", code=4)
    assert "cannot be stored" in refused.err
    assert ask("get", "team", "digits").out == "null\n"
