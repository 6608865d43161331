"""``--operation-id`` makes a command that writes safe to repeat."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from crdtmem.api.call_keys import CallKey
from crdtmem.cli import _root
from crdtmem.cli.operation_ids import REPEATED
from tests.cli.conftest import Outcome, Run
from tests.support.processes import NodeProcess

_WITHOUT_ID = {
    "it changes nothing": (
        "audit, changes, config, conflicts, doctor, drift, export, facts as-of, facts conflicts, "
        "facts count, facts get, facts history, facts instructions show, facts list, "
        "facts search, files history, files list, files read, get, history, index status, "
        "keyring list, keys list, list, members, prompt, recall, receipt, select, shards proxy, "
        "shards status, status, stream rejected, stream replay, stream tail, stream views, "
        "subject, tasks counts, tasks get, tasks list, tasks wait, team prompt, team records, "
        "team show, token, usage, verify"
    ),
    "it serves until it is stopped": (
        "console, demo, learn, mcp, node, shards run, stream consume, tasks work"
    ),
    "it does only what is still missing": (
        "bridge, facts move, folder, judge, rescue, sessions sync, shards split"
    ),
    "a repetition leads to the same state": (
        "index rebuild, index verify, keyring remove, keyring revoke, keyring use, keys revoke, "
        "register"
    ),
    "it refuses a file that exists": "backup, keyring generate, keys generate, restore",
    "the first attempt ends what it needs": "join, leave, rejoin, retire, settle",
}

_DIGESTS_OF_0_8_0 = {
    "invite": "f05e657d41",
    "facts add 1": "104d1642aa",
    "facts delete 1": "877d89be68",
    "facts delete-all 1": "302ad80f00",
    "facts instructions write 1 1 1": "5567154006",
    "facts relate 1 1 same 1": "0806e99d37",
    "facts resolve 1 1": "34bf90a862",
    "facts update 1 1": "34093e8d60",
    "relearn": "4711aed232",
    "stream groups 1 1": "3fe58c1fcd",
    "stream rule 1 1 1 1": "9da6a3d0fc",
    "files restore 1 1 --as-of 1": "019ea7b80e",
    "import 1": "c56e13b847",
    "policy 1": "982faf641d",
    "team settle 1 1 --topic 1": "399e2fc385",
    "team share 1 1": "2dbdda5d28",
    "tasks add 1 1": "10c50fcdf5",
    "tasks cancel 1 1": "a9fc21d824",
    "tasks claim 1": "c0e2be2a24",
    "tasks done 1 1": "945c0e9211",
    "tasks extend 1 1": "c30ee5c9cd",
    "tasks release 1 1": "47063c3cfa",
    "tasks remove 1 1": "8825630020",
    "tasks retry 1 1": "dd7380d9bb",
    "undo --author 1 --since 1": "bbd70f8662",
    "evict": "9cb8825c86",
    "keys create 1": "e6458edeff",
    "keyring install": "5b3d7ac1c4",
    "keyring rotate": "2d0ccdc1a8",
    "budgets": "90efb77dd2",
}  # fmt: skip
"""The first five bytes of the digest that release 0.8.0 records for a command with the id ``a``."""


def _commands(group: click.Group, path: str = "") -> Iterator[tuple[str, set[str]]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from _commands(command, f"{path}{name} ")
        if not isinstance(command, click.Group) or command.invoke_without_command:
            yield path + name, {option for one in command.params for option in one.opts}


@pytest.fixture
def ask(run: Run, node: NodeProcess) -> Run:
    def ask_node(*words: str, code: int = 0) -> Outcome:
        outcome = run(*words, "--node", node.url)
        assert outcome.code == code, outcome
        return outcome

    return ask_node


@pytest.mark.slow
def test_every_command_takes_an_id_or_says_why_not() -> None:
    lacking = [name for name, options in _commands(_root) if "--operation-id" not in options]
    excused = [name for names in _WITHOUT_ID.values() for name in names.split(", ")]
    assert sorted(lacking) == sorted(excused)


def test_commands_recognise_the_ids_of_the_previous_release(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    digests = []

    async def note_digest(key: CallKey, *_: object) -> None:
        digests.append(key._digest[:5].hex())

    monkeypatch.setattr(CallKey, "once", note_digest)
    Path("1").write_text("{}")
    for command in [*_DIGESTS_OF_0_8_0, "policy 1 --schema 1"]:
        assert run(*command.split(), "--operation-id=a").code == 0
    with_schema = digests.pop()
    assert dict(zip(_DIGESTS_OF_0_8_0, digests, strict=True)) == _DIGESTS_OF_0_8_0
    assert with_schema not in digests


def test_repeated_claim_takes_no_second_task(ask: Run) -> None:
    for value in ("mow", "rake"):
        ask("tasks", "add", "claims", value)
    claim = "tasks", "claim", "claims", "--operation-id=claim-1"
    assert "mow" in ask(*claim).out
    assert "only the first attempt has shown the claim" in ask(*claim, code=4).err
    assert len(ask("tasks", "list", "claims", "--state=waiting").out.splitlines()) == 1


def test_repeated_commands_of_operators_make_one_key(ask: Run) -> None:
    create = "keys", "create", "only-once", "--operation-id=key-1"
    assert ask(*create).out
    assert not ask(*create, code=4).out
    assert len([line for line in ask("keys", "list").out.splitlines() if "only-once" in line]) == 1


def test_repeated_import_restores_nothing_that_was_deleted_since(ask: Run, tmp_path: Path) -> None:
    path = tmp_path / "facts.csv"
    path.write_text("text,user\nAnn is tall.,ann\n")
    commands = [
        ("import", str(path), "--space=restored", "--restore", "--operation-id=import-1"),
        ("relearn", "restored", "--all", "--operation-id=relearn-1"),
        ("stream", "groups", "restored", "calls", "--operation-id=groups-1"),
    ]
    assert not any(REPEATED in ask(*words).err for words in commands)
    assert ask("facts", "count", "restored", "--user=ann").out == "1\n"
    ask("facts", "delete-all", "restored", "--user=ann")
    assert all(REPEATED in ask(*words).err for words in commands)
    assert ask("facts", "count", "restored", "--user=ann").out == "0\n"


def test_repeated_commands_change_nothing(ask: Run) -> None:
    commands = [
        ("set", "once", "n", "2", "--type=counter"),
        ("tasks", "add", "once", "mow"),
        ("facts", "add", "once", "Ann is tall.", "--user=ann"),
        ("facts", "delete-all", "once", "--user=ann"),
        ("policy", "once", "--quota-keys=900"),
    ]

    def run(words: tuple[str, ...], number: int, code: int = 0) -> str:
        return ask(*words, f"--operation-id=once-{number}", code=code).err

    for number, words in enumerate(commands):
        assert REPEATED not in run(words, number)
    ask("facts", "add", "once", "Ann has returned.", "--user=ann")
    ask("policy", "once", "--quota-keys=800")
    for number, words in enumerate(commands):
        assert REPEATED in run(words, number)
        assert "has used this operation id" in run(words, (number + 1) % len(commands), code=4)
    assert ask("get", "once", "n", "--type=counter").out == "2\n"
    (task,) = ask("tasks", "list", "once").out.splitlines()
    assert task.startswith("id-")  # The name that an attempt at another node would give it too.
    assert ask("facts", "count", "once", "--user=ann").out == "1\n"
    assert "800" in ask("policy", "once").out


def test_repeated_erasure_leaves_what_was_stored_since(ask: Run) -> None:
    erase = "erase", "returner", "--reason=asked", "--yes", "--operation-id=ticket-17"
    ask("set", "returns", "k", "1", "--about=returner")
    ask(*erase)
    ask("set", "returns", "k", "2", "--about=returner")
    again = ask(*erase)
    assert REPEATED in again.err
    assert again.out.startswith("erased nothing now")
    assert ask("get", "returns", "k").out == "2\n"


def test_erasure_is_refused_for_other_words_under_a_used_id(ask: Run) -> None:
    erase = "erase", "wordy", "--reason=asked", "--yes", "--operation-id=ticket-18"
    ask("set", "wordy", "a", "Wanda Ordway called")
    ask("set", "wordy", "b", "mail wo@example.org")
    for _ in range(2):
        ask(*erase, "--find=Wanda Ordway")
    refused = ask(*erase, "--find=wo@example.org", code=4)
    assert ("leaves 1 entry" in refused.err, refused.out) == (True, "")
