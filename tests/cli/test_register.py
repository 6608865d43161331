"""``crdtmem register`` changes one entry of an agent's settings, and nothing else."""

from __future__ import annotations

import json
import os
import tomllib
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.cli.jsonc import parse, with_member, without_member
from crdtmem.cli.register import AGENTS
from crdtmem.errors import InvalidValue
from crdtmem.store import files
from tests.cli.conftest import Run

_COMMENTED = """\
// Servers of the team.
{
    "theme": "dark", // as in the office
    "mcpServers": {
        /* Do not remove. */
        "files": {"command": "npx", "args": ["-y", "files"]}, // fast
    },
}
"""
_TOML = """\
model = "o9" # the large one

[mcp_servers.files]
command = "npx"

# Only at home.
[profiles.home]
model = "o9-mini"
"""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a home directory in which every agent is installed."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("CLAUDE_CONFIG_DIR", "CODEX_HOME", "COPILOT_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    for agent in AGENTS.values():
        agent.path().parent.mkdir(parents=True, exist_ok=True)
    return tmp_path


@pytest.mark.parametrize("name", AGENTS)
def test_entry_is_added_to_empty_settings_and_removed(run: Run, home: Path, name: str) -> None:
    agent = AGENTS[name]
    done = run("register", name, "--yes", "--json", "--space", "team", "--user", "alice").json
    path = agent.path()
    assert path.is_relative_to(home)
    assert (done["file"], done["written"], done["backup"]) == (str(path), True, None)
    read: Any = tomllib.loads if path.suffix == ".toml" else json.loads
    entry = read(path.read_text())[agent.section]["crdtmem"]
    assert Path(entry["command"]).is_absolute()
    assert entry["args"][-5:] == ["mcp", "--space", "team", "--user", "alice"]
    assert {**entry, **agent.extra_fields} == entry
    before = path.read_bytes()
    assert "already" in run("register", name, "--yes", "--space", "team", "--user", "alice").out
    assert path.read_bytes() == before
    assert "removed" in run("register", name, "--yes", "--remove").out
    assert read(path.read_text()).get(agent.section, {}) == {}


@pytest.mark.parametrize(("name", "text"), [("cursor", _COMMENTED), ("codex", _TOML)])
def test_comments_and_layout_of_settings_stay(run: Run, home: Path, name: str, text: str) -> None:
    path = AGENTS[name].path()
    path.write_text(text)
    path.chmod(0o600)
    done = run("register", name, "--yes", "--json").json
    added = path.read_text()
    assert [line for line in text.splitlines() if line not in added.splitlines()] == []
    assert Path(done["backup"]).read_text() == text
    assert path.stat().st_mode & 0o777 == 0o600
    run("register", name, "--yes", "--space", "team")
    run("register", name, "--yes", "--remove")
    assert path.read_text() == Path(done["backup"]).read_text() == text


_ADDED = {"env": {"XDG_DATA_HOME": "/data"}, "enabled": False, "tools": ["recall", "a\\b"]}
"""What users add to an entry."""


@pytest.mark.parametrize("name", ["cursor", "codex"])
def test_registering_again_keeps_what_the_user_has_added(run: Run, home: Path, name: str) -> None:
    agent = AGENTS[name]
    path = agent.path()
    read: Any = tomllib.loads if name == "codex" else json.loads
    old = {"command": "/old/crdtmem", "args": ["mcp", "--space", "old"], **_ADDED}
    if name == "codex":
        path.write_text(
            f"[mcp_servers.crdtmem]\ncommand = '/old/crdtmem'\nenabled = false\n"
            f"tools = {json.dumps(_ADDED['tools'])}\nstartup_timeout_sec = 90\n"
            "[mcp_servers.crdtmem.env]\nXDG_DATA_HOME = '/data'\n"
        )
    else:
        path.write_text(json.dumps({agent.section: {"crdtmem": old}}))
    run("register", name, "--yes")
    entry = read(path.read_text())[agent.section]["crdtmem"]
    kept = {**_ADDED, "startup_timeout_sec": 90} if name == "codex" else _ADDED
    assert entry.pop("command") != "/old/crdtmem"
    assert entry == {"args": entry["args"], **kept}
    assert entry["args"][-1] == "mcp"
    assert "already" in run("register", name, "--yes").out


def test_vscode_is_registered_for_its_copilot_sessions_too(run: Run, home: Path) -> None:
    shared = AGENTS["copilot"].path()
    shared.parent.rmdir()
    asked = run("register", "vscode", "--json", "--space", "team").json
    assert (asked["written"], shared.parent.exists()) == (False, False)
    done = run("register", "vscode", "--yes", "--json", "--space", "team").json
    assert [one["file"] for one in (done, *done["shared"])] == [
        str(AGENTS["vscode"].path()), str(shared),
    ]  # fmt: skip
    entry = json.loads(shared.read_text())["mcpServers"]["crdtmem"]
    assert (entry["args"][-2:], entry["tools"]) == (["--space", "team"], ["*"])
    assert run("register", "copilot", "--yes", "--space", "team").out.count("already") == 1
    assert run("register", "vscode", "--yes", "--remove").out.count("removed") == 2
    assert json.loads(shared.read_text())["mcpServers"] == {}


def test_one_unsuitable_file_of_two_leaves_both_unchanged(run: Run, home: Path) -> None:
    AGENTS["copilot"].path().write_text('{"mcpServers": [')
    assert run("register", "vscode", "--yes").code != 0
    assert not AGENTS["vscode"].path().exists()


def test_settings_of_a_listening_server_are_replaced(run: Run, home: Path) -> None:
    path = AGENTS["cursor"].path()
    path.write_text('{"mcpServers": {"crdtmem": {"url": "http://127.0.0.1:7481/mcp"}}}')
    run("register", "cursor", "--yes")
    assert set(json.loads(path.read_text())["mcpServers"]["crdtmem"]) == {"command", "args"}


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        ("sqlite:///agents.db", "sqlite:///{here}/agents.db"),
        ("sqlite:////srv/agents.db", "sqlite:////srv/agents.db"),
        ("node.sock", "{here}/node.sock"),
        ("127.0.0.1:7480", "127.0.0.1:7480"),
        ("https://memory.example:7480", "https://memory.example:7480"),
    ],
)
def test_server_uses_the_same_memory_in_every_project(
    run: Run, home: Path, monkeypatch: pytest.MonkeyPatch, node: str, expected: str
) -> None:
    monkeypatch.chdir(home)
    run("register", "cursor", "--yes", "--node", node)
    entry = json.loads(AGENTS["cursor"].path().read_text())["mcpServers"]["crdtmem"]
    assert entry["args"][-1] == expected.format(here=home)


def test_server_gets_folder_of_model_as_absolute_path(
    run: Run, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(home)
    monkeypatch.setattr("crdtmem.recall.embedders.sentences.find_spec", lambda _: None)
    refused = run("register", "cursor", "--yes", "--model", "./mine")
    assert (refused.code != 0, "multilingual" in refused.err) == (True, True)
    assert not AGENTS["cursor"].path().exists()
    (home / "mine").mkdir()
    assert "'.[semantic]'" in run("register", "cursor", "--yes", "--model", "./mine").err
    entry = json.loads(AGENTS["cursor"].path().read_text())["mcpServers"]["crdtmem"]
    assert entry["args"][-2:] == ["--model", str(home / "mine")]


def test_missing_key_and_store_without_scheme_are_refused(run: Run, home: Path) -> None:
    for option, way_out in (
        ("--key-file=none.key", "API key"),
        ("--node=agents.db", "sqlite:///agents.db"),
    ):
        refused = run("register", "cursor", "--yes", option)
        assert (refused.code, way_out in refused.err) == (2, True)
    assert not AGENTS["cursor"].path().exists()


def test_nothing_is_written_without_consent(run: Run, home: Path) -> None:
    path = AGENTS["cursor"].path()
    path.write_text("{}")
    shown = run("register", "cursor", "--json").json
    assert (shown["written"], '"crdtmem"' in shown["change"]) == (False, True)
    assert path.read_text() == "{}"


def test_unsuitable_settings_are_refused_and_kept(run: Run, home: Path) -> None:
    cursor, codex = AGENTS["cursor"].path(), AGENTS["codex"].path()
    cursor.write_text('{"mcpServers": [')
    codex.write_text("mcp_servers = {files = {command = 'npx'}}\n")
    for name, path in (("cursor", cursor), ("codex", codex)):
        before = path.read_text()
        assert run("register", name, "--yes").code != 0
        assert path.read_text() == before
    assert "by hand" in run("register", "codex", "--yes").err
    cursor.write_bytes(b'{"name": "\xe9"}')
    assert "not UTF-8" in run("register", "cursor", "--yes").err
    assert run("register", "codex", "--yes", "--space", "a//b").code == 2
    missing = run("register", "cursor", "--yes", "--file", str(home / "none" / "mcp.json"))
    assert "--file" in missing.err


def test_link_to_settings_stays_a_link(run: Run, home: Path) -> None:
    path, kept = AGENTS["cursor"].path(), home / "dotfiles.json"
    kept.write_text("{}")
    path.symlink_to(kept)
    run("register", "cursor", "--yes")
    assert path.is_symlink()
    assert "crdtmem" in kept.read_text()


# ------------------------------------------------------------------ JSON with comments

_values = st.recursive(
    st.none() | st.booleans() | st.integers(-9, 9) | st.text('a,:{}[]/*"\\é \n', max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("ab", max_size=2), inner),
    max_leaves=8,
)
_objects = st.dictionaries(st.sampled_from(["a", "b", "servers"]), _values, max_size=3)


@given(_objects, st.sampled_from([None, 2, "\t"]), _values, st.sampled_from("abc"))
def test_member_is_set_and_removed_in_any_object(
    given_object: dict[str, Any], indent: Any, value: Any, name: str
) -> None:
    given_object = {**given_object, "servers": {"a": 1, "x": given_object}}
    text = json.dumps(given_object, indent=indent)
    changed = with_member(text, ("servers", name), value)
    expected = {**given_object["servers"], name: value}
    assert json.loads(changed) == parse(changed) == {**given_object, "servers": expected}
    del expected[name]
    assert json.loads(without_member(changed, ("servers", name)))["servers"] == expected


@pytest.mark.parametrize("text", ["{", "[1 2]", '{"a" 1}', "{a: 1}", "{} {}", '{"a": "\n"}', "]"])
def test_text_that_is_no_json_is_refused(text: str) -> None:
    with pytest.raises(InvalidValue):
        parse(text)
    with pytest.raises(InvalidValue):
        with_member(text, ("a",), 1)


def test_settings_and_their_copy_are_synced(
    run: Run, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, synced = AGENTS["cursor"].path(), []
    path.write_text(_COMMENTED)
    path.chmod(0o640)
    monkeypatch.setattr(files, "sync_file", lambda file: synced.append(os.fstat(file).st_ino))
    backup = Path(run("register", "cursor", "--yes", "--json").json["backup"])
    assert backup.read_text() == _COMMENTED
    assert synced == [one.stat().st_ino for one in (backup, path.parent, path, path.parent)]
    assert {one.stat().st_mode & 0o777 for one in (backup, path)} == {0o640}
