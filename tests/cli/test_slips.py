"""Errors for typical typing mistakes on the command line."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.conftest import Run
from tests.support.processes import NodeProcess


def test_unknown_command_names_the_nearest_one(run: Run) -> None:
    outcome = run("lst")
    assert outcome.code == 2
    assert "No such command 'lst'. Did you mean 'list'?" in outcome.err
    assert "Did you mean" not in run("zzz").err


def test_absent_key_differs_from_null(ask: Run) -> None:
    ask("set", "slips", "nothing", "null")
    assert ask("get", "slips", "nothing").err == ""
    absent = ask("get", "slips", "nohting")
    assert (absent.out, absent.err) == ("null\n", "nothing is held under this key\n")


def test_facts_without_a_scope_name_the_options(run: Run, node: NodeProcess) -> None:
    refused = run("facts", "list", "slips", "--node", node.url)
    assert refused.code == 4
    assert "--user ID, or --everybody" in refused.err


def test_filter_that_is_no_json_shows_one_that_is(ask: Run) -> None:
    assert """write JSON, such as '{"city":""" in ask("select", "--where", "city=Oslo", code=2).err


def test_registration_without_an_answer_names_the_option(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("sys.stdin", io.StringIO())
    outcome = run("register", "claude-code")
    assert outcome.code == 130
    assert "--yes writes without a question" in outcome.err
    assert not (tmp_path / ".claude.json").exists()


@pytest.mark.slow
def test_reader_that_has_seen_enough_is_no_error(node: NodeProcess) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    for command in ("status", "members", "list"):
        arguments = [sys.executable, "-m", "crdtmem", command, "--node", node.url]
        if command == "list":
            arguments.append("--system")
        ended = subprocess.run(arguments, stdout=writing, stderr=subprocess.PIPE, check=False)
        assert (ended.returncode, ended.stderr) == (0, b""), command
    os.close(writing)
