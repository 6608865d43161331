"""Runs every command against a real node: output, exit codes and effects."""

from __future__ import annotations

import asyncio
import io
import json
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from crdtmem import SyncMemory, __version__, cli
from crdtmem.cli import COMMANDS, _root
from crdtmem.cli.exit_codes import fail
from crdtmem.cli.members import leave_command
from crdtmem.client.client import connect
from crdtmem.crdt.space_names import space_text
from crdtmem.errors import DurabilityTimeout
from crdtmem.node.settings import TYPES
from tests.cli.conftest import Run
from tests.support.capabilities import ROOT, needs
from tests.support.processes import NodeProcess, crdtmem

# ------------------------------------------------------------------ the table


@pytest.mark.slow
def test_help_lists_every_command_with_its_summary() -> None:
    shown = crdtmem("--help")
    assert shown.returncode == 0
    for name, entry in COMMANDS.items():
        assert re.search(rf"^  {name} +{re.escape(entry.summary)}$", shown.stdout, re.MULTILINE)
    assert crdtmem("--version").stdout == f"crdtmem, version {__version__}\n"


def test_help_shows_the_commands_in_groups() -> None:
    sections = re.findall(r"(?m)^(\w+):\n  (\w+)", CliRunner().invoke(_root, "--help").output)
    assert sections == [
        ("Begin", "demo"), ("Facts", "facts"), ("Data", "get"), ("Agents", "register"),
        ("Cluster", "members"), ("Repair", "doctor"),
    ]  # fmt: skip


@pytest.mark.parametrize("flag", ["--force", "--forced"])
def test_leave_takes_both_spellings_of_force(flag: str) -> None:
    assert leave_command.make_context("leave", [flag]).params["forced"] is True


def test_help_imports_no_command() -> None:
    script = (
        "import contextlib, sys; from crdtmem.cli import main\n"
        "with contextlib.suppress(SystemExit): main(['--help'])\n"
        "print([name for name in ('crdtmem.node.node', 'numpy', 'pycrdt') if name in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT
    )
    assert done.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help_and_json(run: Run, name: str) -> None:
    shown = run(name, "--help")
    assert shown.code == 0
    command = cli._root.get_command(click.Context(cli._root), name)
    assert command is not None
    assert command.name == name
    options = {option for parameter in command.params for option in parameter.opts}
    assert "--json" in options or isinstance(command, click.Group), f"{name} has no --json"
    undocumented = [
        parameter.name
        for parameter in command.params
        if isinstance(parameter, click.Option) and not parameter.help
    ]
    assert undocumented == []


def test_every_exit_code_is_documented() -> None:
    from crdtmem.cli import exit_codes

    codes = {value for name, value in vars(exit_codes).items() if name.startswith("EXIT_")}
    documented = {int(code) for code in re.findall(r"^(\d+) +\S", cli.__doc__ or "", re.MULTILINE)}
    assert codes | {0, 130} == documented


# ------------------------------------------------------------------ get and set


@pytest.mark.slow
def test_get_prints_the_value_that_set_wrote(ask: Run) -> None:
    context = ask("set", "team/notes", "plan", '{"step": [1, null]}').out.strip()
    assert context.startswith("c1.")
    assert json.loads(ask("get", "team/notes", "plan").out) == {"step": [1, None]}
    assert ask("get", "team/notes", "plan", "--at-least", context).code == 0


def test_get_reads_value_as_of_context_time_region_or_dot(ask: Run) -> None:
    first = ask("set", "past", "city", "Rome", "--author", "ada").out.strip()
    ask("set", "past", "city", "Oslo")
    assert json.loads(ask("get", "past", "city", "--as-of", first).out) == "Rome"
    told = ask("history", "past", "city", "--json").json
    assert [version["value"] for version in told["versions"]] == ["Rome", "Oslo"]
    rome, oslo = told["versions"]
    found = ask("get", "past", "city", "--as-of", rome["dot"], "--json").json
    assert (found["value"], found["as_of"]) == ("Rome", first)
    assert json.loads(ask("get", "past", "city", "--as-of", "2000-01-01").out) is None
    assert json.loads(ask("get", "past", "city", "--as-of", "2999-01-01T12:30").out) == "Oslo"
    ask("get", "past", "city", "--as-of", "2999-01-01@nowhere", code=4)
    for text, value in (("yesterday", None), ("2h", None), ("0s", "Oslo")):
        shown = ask("get", "past", "city", "--as-of", text)
        assert json.loads(shown.out) == value
        assert shown.err.startswith(f"{text} is 20")
    found = ask("get", "past", "city", "--as-of", "2026-03-01 12:30 +02:00", "--json").json
    assert found["as_of_time"] == "2026-03-01T10:30:00+00:00"
    ask("get", "past", "city", "--as-of", "16:20")
    ask("get", "past", "city", "--as-of", "whenever", code=2)
    shown = ask("history", "past", "city", "--limit", "1")
    assert "ada" in shown.out
    cursor = shown.err.strip().rpartition(" ")[2]
    rest = ask("history", "past", "city", "--after", cursor, "--json").json
    assert [version["dot"] for version in rest["versions"]] == [oslo["dot"]]


@pytest.mark.parametrize(
    ("given", "stored"),
    [("5", 5), ("hello", "hello"), ('"5"', "5"), ("true", True), ("-1.5", -1.5), ("", "")],
)
def test_set_stores_valid_json_as_json_and_other_values_as_text(
    ask: Run, given: str, stored: object
) -> None:
    ask("set", "a", "key", "--json", "--", given)
    assert ask("get", "a", "key", "--json").json["value"] == stored


@pytest.mark.parametrize(
    "text",
    [
        *("12e4567", "980e663509", "1234e56", "0e12345", "NaN", "-Infinity", "0123", "1_000"),
        *("9" * 24, "3.10", "12E4", "1e5", "-0", "0.1234567890123456789"),
    ],
)
def test_text_that_resembles_a_number_stays_text(ask: Run, text: str) -> None:
    ask("set", "ids", "register", "--", text)
    ask("set", "ids", "map", "commit", "--type", "map", "--", text)
    assert ask("get", "ids", "register", "--json").json["value"] == text
    assert ask("get", "ids", "map", "--type", "map", "--json").json["value"] == {"commit": text}


def test_number_that_prints_as_typed_is_a_number(ask: Run) -> None:
    for text, value in ("3.11", 3.11), ("-7", -7), ("5.0", 5.0), ("[3.10]", [3.1]):
        ask("set", "a", "number", "--", text)
        assert repr(ask("get", "a", "number", "--json").json["value"]) == repr(value)
    assert "finite" in ask("set", "a", "list", "[1, NaN]", code=4).err


@pytest.mark.parametrize(("option", "text"), [("--ttl", "2h"), ("--ttl-ms", "120min")])
def test_set_accepts_lifetime_with_a_unit(ask: Run, option: str, text: str) -> None:
    ask("set", "a", "short", "5", option, text)
    (sibling,) = ask("get", "a", "short", "--siblings", "--json").json["siblings"]
    lasts_us = sibling["expires_at_us"] - sibling["time_us"]
    assert 7_000_000_000 < lasts_us <= 7_200_000_000


@pytest.mark.parametrize("ttl", [("--ttl", "60"), ("--ttl", "soon"), ("--ttl-ms", "0")])
def test_invalid_duration_is_refused(ask: Run, ttl: tuple[str, str]) -> None:
    assert "Invalid value for '--ttl" in ask("set", "a", "short", "5", *ttl, code=2).err


@pytest.mark.parametrize(
    ("given", "stored"),
    [("-3", -3), ("-1.5", -1.5), ("- buy milk", "- buy milk"), ("-l lists", "-l lists")],
)
def test_set_accepts_values_that_begin_with_a_dash(ask: Run, given: str, stored: object) -> None:
    ask("set", "a", "dash", given, "--author", "-ada", "--json")
    (sibling,) = ask("get", "a", "dash", "--siblings", "--json").json["siblings"]
    assert (sibling["value"], sibling["author"]) == (stored, "-ada")


def test_unknown_option_error_explains_how_to_pass_a_value(ask: Run) -> None:
    assert "put -- before it" in ask("set", "a", "dash", "-x", code=2).err
    assert "put -- before it" not in ask("status", "-x", code=2).err
    ask("set", "a", "dash", "--", "-x")
    assert ask("get", "a", "dash", "--json").json["value"] == "-x"


def test_set_with_text_option_stores_json_as_text(ask: Run) -> None:
    ask("set", "a", "key", "5", "--text")
    assert ask("get", "a", "key", "--json").json["value"] == "5"


@pytest.mark.parametrize(
    ("datatype", "writes", "value"),
    [
        ("counter", [["3"], ["2", "--operation", "decrement"]], 1),
        ("g_counter", [["3"], []], 4),
        ("set", [["blue"], ["red"], ["blue", "--operation", "remove"]], ["red"]),
        ("set_remove_wins", [["1"]], [1]),
        ("flag", [[]], True),
        ("flag_disable_wins", [[], ["--operation", "disable"]], False),
        ("log", [["one"], ['{"n": 2}']], ["one", {"n": 2}]),
        ("map", [["name", "Ada"], ['["at", "home"]', "5"]], {"name": "Ada", "at": {"home": 5}}),
        ("multi_value", [["1"]], [1]),
        ("register", [["1"], ["--operation", "delete"]], None),
    ],
)
def test_set_writes_every_datatype(
    ask: Run, datatype: str, writes: list[list[str]], value: object
) -> None:
    for arguments in writes:
        ask("set", "types", datatype, *arguments, "--type", datatype)
    assert ask("get", "types", datatype, "--type", datatype, "--json").json["value"] == value


def test_set_refuses_to_overspend_a_budget(ask: Run) -> None:
    ask("set", "types", "budget", "10", "--type", "bounded_counter", "--operation", "mint")
    ask("set", "types", "budget", "4", "--type", "bounded_counter")
    refused = ask("set", "types", "budget", "7", "--type", "bounded_counter", "--json", code=4)
    assert refused.json["error"]["code"] == "insufficient_rights"
    assert refused.json["error"]["hint"]


def test_get_shows_siblings_and_set_resolves_them(ask: Run) -> None:
    ask("set", "a", "both", "1", "--author", "ann")
    ask("set", "a", "both", "2", "--author", "bob", "--observed", "o1.kA")
    shown = ask("get", "a", "both", "--siblings")
    assert "contested" in shown.err
    assert "ann" in shown.out
    assert "bob" in shown.out
    reading = ask("get", "a", "both", "--siblings", "--json").json
    assert reading["contested"]
    assert [sibling["author"] for sibling in reading["siblings"]] == ["ann", "bob"]
    assert int(ask("status", "--json").json["conflicts"]) >= 1
    ask("set", "a", "both", "3", "--observed", reading["observed"])
    assert not ask("get", "a", "both", "--json").json["contested"]
    refused = ask("set", "a", "both", "4", "--expect", reading["observed"], "--json", code=4)
    assert refused.json["error"]["code"] == "condition_failed"


def test_get_prints_null_for_absent_key(ask: Run) -> None:
    assert ask("get", "a", "nothing").out == "null\n"
    assert ask("get", "a", "nothing", "--json").json["exists"] is False


def test_value_set_with_ttl_ms_expires(ask: Run) -> None:
    ask("set", "a", "short", "1", "--ttl-ms", "1")
    assert ask("get", "a", "short", "--json").json["exists"] is False


# ------------------------------------------------------------------ status, verify, config


def test_status_prints_same_facts_as_text_and_as_json(
    ask: Run, node: NodeProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "200")  # A long path of the socket would be wrapped.
    status = ask("status", "--json").json
    assert status["replica"] == node.ready["replica"]
    shown = ask("status").out
    assert status["mesh"]["running"]
    assert status["mesh"]["counters"]["pools"]["region:here"]["probes"] == 0
    alone = "plain text, active gateway, 0 of 0 probes failed"
    for part in (status["replica"], status["listen"], "here/node-1", status["control"], alone):
        assert part in shown


def test_verify_reports_a_sound_store(ask: Run) -> None:
    assert ask("verify", "--json").json["sound"] is True
    assert "sound" in ask("verify", "--deep").out


@pytest.mark.slow
def test_verify_reports_damage_and_exits_with_6(run: Run, tmp_path: Path) -> None:
    """Damage below a checkpoint is found only by a verification."""

    async def checkpoint(url: str) -> None:
        async with await connect(url) as client:
            await client.call("checkpoint", ())

    with NodeProcess(tmp_path) as node:
        run("set", "a", "key", "precious-value", "--node", node.url)
        asyncio.run(checkpoint(node.url))
        assert node.stop() == 0
        data = bytearray((tmp_path / "store.db").read_bytes())
        data[data.index(b"precious-value")] ^= 0xFF
        (tmp_path / "store.db").write_bytes(data)
        node.start()
        assert run("get", "a", "key", "--node", node.url).out == '"precious-value"\n'
        found = run("verify", "--json", "--node", node.url)
        assert found.code == 6
        assert found.json["sound"] is False
        shown = run("verify", "--node", node.url)
        assert shown.code == 6
        assert found.json["problems"][0] in shown.out


def test_config_explains_every_setting(run: Run, tmp_path: Path) -> None:
    shown = run("config", "--json")
    assert shown.code == 0
    assert set(shown.json["settings"]) == set(TYPES)
    assert run("config", "--check").out.startswith("ok: ")
    (tmp_path / "crdtmem.toml").write_text('region = "eu-west"\n[limits]\nkey_byte = 5\n')
    refused = run("config", "--check")
    assert refused.code == 2
    assert "limits.key_byte" in refused.err
    assert refused.err.count("\n") == 1
    assert run("config", "--check", "--json").json["error"]["code"] == "config"


def test_settings_come_from_file_environment_and_flags(
    run: Run, node: NodeProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "crdtmem.toml").write_text('control_socket = "/nowhere"\n')
    assert run("get", "a", "b").code == 3
    monkeypatch.setenv("CRDTMEM_CONTROL_SOCKET", str(node.socket))
    assert run("get", "a", "b").code == 0
    assert run("get", "a", "b", "--node", "/elsewhere").code == 3


# ------------------------------------------------------------------ errors


def test_variable_names_the_node_unless_an_option_does(
    run: Run, node: NodeProcess, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("CRDTMEM_NODE", str(node.socket))
    run("set", "named", "city", "Oslo")
    assert run("get", "named", "city", "--json").json["value"] == "Oslo"
    absent = tmp_path / "absent.sock"
    assert str(absent) in run("get", "named", "city", "--node", str(absent)).err
    settings = tmp_path / "settings.toml"
    settings.write_text(f'control_socket = "{absent}"\n')
    assert str(absent) in run("get", "named", "city", "--config", str(settings)).err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code"), [(("config",), 1), (("get", "a", "b", "--node=nowhere.sock"), 3)]
)
def test_error_is_one_line_if_output_cannot_be_written(
    arguments: tuple[str, ...], code: int, tmp_path: Path
) -> None:
    needs("linux")
    for more in ((), ("--json",)):
        with Path("/dev/full").open("w") as full:
            ended = subprocess.run(
                [sys.executable, "-m", "crdtmem", *arguments, *more],
                stdout=full,
                stderr=subprocess.PIPE,
                text=True,
                cwd=tmp_path,
                env=os.environ | {"PYTHONPATH": str(ROOT)},
                check=False,
            )
        assert ended.returncode == code
        assert re.fullmatch(r"crdtmem: .+\n", ended.stderr)


def test_error_is_one_line_with_a_hint(run: Run) -> None:
    refused = run("status", "--node", "unix:///nowhere/crdtmem.sock")
    assert refused.code == 3
    assert refused.out == ""
    assert re.fullmatch(r"crdtmem: .+ \(.+\)\n", refused.err)
    refused = run("status", "--node", "unix:///nowhere/crdtmem.sock", "--json")
    assert refused.json["error"].keys() == {"code", "message", "hint", "details"}


def test_error_has_its_details(capsys: pytest.CaptureFixture[str]) -> None:
    error = DurabilityTimeout("durable in eu so far", reached=("eu",), context="c1")
    with pytest.raises(SystemExit, match="4"):
        fail(error, as_json=True)
    told = json.loads(capsys.readouterr().out)["error"]
    assert told["details"] == {"reached": ["eu"], "context": "c1"}


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["fly"], 2),
        (["get"], 2),
        (["get", "a//b", "key"], 2),
        (["get", "a", "key", "--type", "tree"], 2),
        (["get", "a", "key", "--node", "tcp://127.0.0.1:1"], 2),
        (["set", "a", "key", "1", "--expect", "o1.kA", "--observed", "o1.kA"], 2),
        (["node", "--set", "nonsense"], 2),
        (["node", "--listen", "0.0.0.0:0"], 2),
        (["node", "--store", "carrier-pigeon"], 2),
        (["export", "--json"], 2),
        (["restore", "missing.db", "new.db"], 2),
        (["backup", "x.db", "--node", "/nowhere"], 3),
    ],
)
def test_wrong_arguments_exit_with_documented_codes(
    run: Run, arguments: list[str], code: int
) -> None:
    outcome = run(*arguments)
    assert outcome.code == code, outcome
    assert "Traceback" not in outcome.err


def test_refused_operations_exit_with_4(ask: Run) -> None:
    ask("set", "a", "key", "1", "2", code=4)
    ask("set", "a", "key", "1", "--operation", "explode", code=4)
    ask("set", "a", "key", "1", "--observed", "garbage", code=4)
    ask("get", "a", "key", "--at-least", "c1.kk3NA-g", "--timeout-ms", "1500", code=4)
    ask("set", "crdtmem", "key", "1", code=4)


# ------------------------------------------------------------------ copies


@pytest.mark.slow
def test_restored_backup_has_the_same_values(ask: Run, run: Run, tmp_path: Path) -> None:
    ask("set", "saved", "key", "precious")
    done = ask("backup", "copy.db", "--json").json
    assert done["path"] == str(tmp_path / "copy.db")
    assert done["bytes"] == (tmp_path / "copy.db").stat().st_size
    ask("backup", "copy.db", code=4)
    ask("set", "saved", "key", "written later")
    place = tmp_path / "restored"
    place.mkdir()
    assert run("restore", "copy.db", str(place / "store.db"), "--json").json["records"] > 0
    assert run("restore", "copy.db", str(place / "store.db")).code == 4
    refused = run("restore", "copy.db", "postgresql://eu:secret@db/memory")
    assert (refused.code, "pg_dump" in refused.err, "secret" in refused.err) == (4, True, False)
    assert [path.name for path in place.iterdir()] == ["store.db"]
    with NodeProcess(place) as restored:
        found = run("get", "saved", "key", "--json", "--node", restored.url).json
        assert found["value"] == "precious"


@pytest.mark.slow
def test_backup_of_damaged_store_fails(run: Run, tmp_path: Path) -> None:
    store = tmp_path / "own.db"
    with SyncMemory.open(store) as memory:
        memory.space("saved").stream("runs").publish("precious")
    with closing(sqlite3.connect(store, isolation_level=None)) as database:
        database.execute("UPDATE event SET seal = seal + 1")
    refused = run("backup", "copy.db", "--node", str(store), "--json")
    assert refused.code == 5, refused
    assert "copy.db is damaged" in refused.json["error"]["message"]


def test_restore_refuses_damaged_backup(ask: Run, run: Run, tmp_path: Path) -> None:
    ask("set", "saved", "key", "precious-and-searched-for")
    ask("backup", "copy.db")
    data = bytearray((tmp_path / "copy.db").read_bytes())
    at = data.rindex(b"precious-and-searched-for")
    data[at] ^= 0xFF
    (tmp_path / "copy.db").write_bytes(data)
    refused = run("restore", "copy.db", "new.db")
    assert refused.code == 5, refused
    assert not (tmp_path / "new.db").exists()
    assert list(tmp_path.glob("new.db*")) == []
    (tmp_path / "noise.db").write_bytes(b"noise" * 1_000)
    assert run("restore", "noise.db", "new.db").code == 5


# ------------------------------------------------------------------ export and import


def fill(ask: Run) -> None:
    """Write something of every datatype, siblings and odd values included."""
    ask("set", "from/here", "plain", '{"deep": [1, 2.5, null, "ü"]}', "--author", "ann")
    ask("set", "from/here", "bytes", '{"$bytes": "AP8="}')
    ask("set", "from/here", "tagged", '{"$dict": {"$bytes": "not bytes"}}')
    ask("set", "from/here", "both", "1", "--author", "ann")
    ask("set", "from/here", "both", "2", "--author", "bob", "--observed", "o1.kA")
    ask("set", "from/here", "up", "5", "--type", "counter")
    ask("set", "from/here", "down", "5", "--type", "counter", "--operation", "decrement")
    ask("set", "from/here", "grow", "2", "--type", "g_counter")
    ask("set", "from/here", "money", "9", "--type", "bounded_counter", "--operation", "mint")
    ask("set", "from/here", "money", "4", "--type", "bounded_counter")
    ask("set", "from/here", "tags", "blue", "--type", "set")
    ask("set", "from/here", "tags", '["a", 1]', "--type", "set")
    ask("set", "from/here", "safe", "blue", "--type", "set_remove_wins")
    ask("set", "from/here", "on", "--type", "flag")
    ask("set", "from/here", "sure", "--type", "flag_disable_wins")
    ask("set", "from/here", "story", "once", "--type", "log")
    ask("set", "from/here", "story", "upon", "--type", "log", "--author", "bob")
    ask("set", "from/here", "person", "name", "Ada", "--type", "map")
    ask("set", "from/here", "person", '["at", "home"]', "5", "--type", "map")
    member = ["visits", "counter", "increment", "3"]
    ask("set", "from/here", "person", *member, "--type", "map", "--operation", "apply")
    gone = ["--type", "set", "--operation", "remove"]
    ask("set", "from/here", "tags", "gone", "--type", "set")
    ask("set", "from/here", "tags", "gone", *gone)


ADDRESSES = [
    *(("register", key) for key in ("plain", "bytes", "tagged", "both")),
    ("counter", "up"),
    ("counter", "down"),
    ("g_counter", "grow"),
    ("set", "tags"),
    ("set_remove_wins", "safe"),
    ("flag", "on"),
    ("flag_disable_wins", "sure"),
    ("log", "story"),
    ("map", "person"),
]


@pytest.mark.slow
def test_exported_space_imports_to_equal_values_once(ask: Run, run: Run, tmp_path: Path) -> None:
    fill(ask)
    done = ask("export", "all.jsonl", "--space", "from/here", "--json").json
    lines = (tmp_path / "all.jsonl").read_text().splitlines()
    assert done["records"] == len(lines)
    for line in lines:
        record = json.loads(line)
        assert record["space"] == ["from", "here"]
        assert record["region"] == "here"
        assert record["time_us"] > 0
        assert re.fullmatch(r"[0-9a-f]{16}:\d+", record["dot"])
    assert {json.loads(line)["author"] for line in lines} == {"", "ann", "bob"}
    ask("export", "all.jsonl", code=4)
    place = tmp_path / "other"
    place.mkdir()
    with NodeProcess(place, "--region=there") as other:
        for _ in range(2):
            imported = run("import", "all.jsonl", "--json", "--node", other.url)
            assert imported.code == 0, imported
        for datatype, key in ADDRESSES:
            address = ["from/here", key, "--type", datatype, "--siblings", "--json"]
            mine = ask("get", *address).json
            theirs = run("get", *address, "--node", other.url).json
            assert theirs["value"] == mine["value"], key
            assert theirs["contested"] == mine["contested"], key
            assert [s["author"] for s in theirs["siblings"]] == [
                s["author"] for s in mine["siblings"]
            ], key
        budget = ["from/here", "money", "--type", "bounded_counter", "--json"]
        found = run("get", *budget, "--node", other.url).json["value"]
        assert (found["available"], found["consumed"]) == (5, 4)


def test_import_counts_repeated_events_once_and_names_invalid_line(
    ask: Run, tmp_path: Path
) -> None:
    turn = {"id": "D1:3", "session": 1, "speaker": "Ada", "text": "I went to the museum."}
    (tmp_path / "talk.jsonl").write_text(json.dumps(turn) + '\n{"any": "thing"}\n')
    (tmp_path / "bad.jsonl").write_text('{"fine": 1}\n{oh\n')
    into = ["--space", "team/talk", "--json"]
    answer = ask("import", "talk.jsonl", "talk.jsonl", *into).json
    assert [row["repeated"] for row in answer["files"]] == [0, 2]
    assert answer["events"] == 4
    turns = ask("get", "team/talk", "turns:talk:Ada", "--type", "counter", "--json").json
    assert turns["value"] == 1
    refused = ask("import", "bad.jsonl", *into, code=4).json
    assert "bad.jsonl:2 is not JSON" in refused["error"]["message"]
    assert ask("get", "team/talk", "object:bad:1", "--json").json["exists"] is False


def test_export_to_standard_output_prints_json_lines(ask: Run) -> None:
    ask("set", "lines", "key", "1")
    (line,) = ask("export", "--space", "lines").out.splitlines()
    assert json.loads(line)["arguments"] == [1]


# ------------------------------------------------------------------ the node of a folder


@pytest.mark.parametrize("variables", [{}, {"CRDTMEM_CI": "1", "CRDTMEM_LOG_LEVEL": "debug"}])
def test_commands_use_the_only_node_in_their_folder(
    run: Run, node: NodeProcess, monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]
) -> None:
    monkeypatch.chdir(node.folder)
    monkeypatch.delenv("CRDTMEM_CI", raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert run("set", "a", "found", "1").code == 0
    beside = node.folder / "other.sock.lock"
    beside.touch()
    several = run("get", "a", "found")
    beside.unlink()
    assert several.code == 2
    assert "--node node.sock" in several.err
    assert run("get", "a", "found").out == "1\n"


# ------------------------------------------------------------------ names of spaces


@pytest.mark.parametrize(
    ("labels", "texts"),
    [
        (("crm/eu",), ["crm%2Feu"]),
        (("x,y",), ["x%2Cy"]),
        (("x", "z"), ["x/z", "x,z"]),
        (("100%25",), ["100%2525"]),
    ],
)
def test_commands_reach_spaces_with_any_labels(
    ask: Run, node: NodeProcess, labels: tuple[str, ...], texts: list[str]
) -> None:
    async def write() -> None:
        async with await connect(node.url) as client:
            await client.space(labels).put("key", "there")

    asyncio.run(write())
    for text in texts:
        assert json.loads(ask("get", text, "key").out) == "there"
        ask("set", text, "key", "there")
    if len(labels) == 1:
        assert f"did you mean {texts[0]}?" in ask("get", labels[0], "key").err
    # What is printed names the space again.
    assert f" {space_text(labels)} register " in ask("changes", "--space", texts[-1]).out


def test_set_creates_space_from_escaped_and_comma_separated_labels(
    ask: Run, node: NodeProcess
) -> None:
    async def spaces() -> list[tuple[str, ...]]:
        async with await connect(node.url) as client:
            return await client.spaces()

    ask("set", "new,one", "key", "1")
    ask("set", "new%2Ftwo", "key", "1")
    assert {("new", "one"), ("new/two",)} <= set(asyncio.run(spaces()))
    assert "%2F" in ask("get", "new//three", "key", code=2).err


# ------------------------------------------------------------------ terminals


@pytest.mark.parametrize("encoding", ["ascii", "latin-1"])
def test_terminal_without_unicode_shows_replacement_characters(
    ask: Run, node: NodeProcess, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    ask("set", "кафе", "ключ", "Zoë → 東京", "--author", "жук")

    def shown(*command: str) -> str:
        printed = io.TextIOWrapper(io.BytesIO(), encoding=encoding)
        monkeypatch.setattr(sys, "stdout", printed)
        with pytest.raises(SystemExit) as ended:
            cli.main([*command, "--node", node.url])
        printed.flush()
        assert not ended.value.code
        return printed.buffer.getvalue().decode(encoding, "replace")

    assert json.loads(shown("get", "кафе", "ключ")) == "Zoë → 東京"
    assert json.loads(shown("get", "кафе", "ключ", "--json"))["value"] == "Zoë → 東京"
    assert "???" in shown("history", "кафе", "ключ")
    # Of ASCII click supposes that the terminal shows UTF-8 all the same.
    assert " register " in shown("changes", "--space", "кафе")
    assert "?" not in shown("status")
