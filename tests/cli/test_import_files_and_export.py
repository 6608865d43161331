"""``crdtmem export`` and ``crdtmem import`` against a node: files, spaces, standard input."""

from __future__ import annotations

import gzip
import io
import json
import sys
import zipfile
from pathlib import Path

import pytest

from crdtmem.api.transfer import export
from tests.cli.conftest import Run

TURN = '{"id": 1, "speaker": "Ann", "text": "I went to the museum."}\n'


def test_import_writes_exported_space_to_given_space(ask: Run) -> None:
    ask("set", "from/a", "visits", "3", "--type", "counter")
    ask("export", "notes.jsonl", "--space", "from/a")
    for known in ("", ", 1 known already"):
        done = ask("import", "notes.jsonl", "--space", "to/b")
        assert done.out == f"notes.jsonl: 1 event{known}\n"
    ask("import", "notes.jsonl")
    for space in ("from/a", "to/b"):
        assert ask("get", space, "visits", "--type", "counter").out == "3\n"
    ask("export", "all.jsonl")
    refused = ask("import", "all.jsonl", "--space", "to/c", code=4)
    assert "import it without --space" in refused.err
    assert ask("get", "to/c", "visits", "--type", "counter").out == "0\n"


@pytest.mark.sampled
@pytest.mark.parametrize("space", [None, "piped"])
def test_standard_input_is_imported(
    ask: Run, monkeypatch: pytest.MonkeyPatch, space: str | None
) -> None:
    monkeypatch.setattr(
        sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(TURN.encode())))
    )
    options = () if space is None else ("--space", space)
    assert ask("import", "-", *options).out == "-: 1 event\n"
    found = ask("recall", space or "imported", "museum", "--everybody", "--json").out
    assert "I went to the museum." in found
    for text, reason in ((b"{bad", "-:1 is not JSON"), (b'{"chat_messages": 3}', "-:1 is a conv")):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(text))))
        assert f"crdtmem: {reason}" in ask("import", "-", *options, code=4).err


def test_export_file_is_complete_and_readable_by_its_owner_only(
    ask: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask("set", "whole", "key", "1")
    ask("export", "packed.jsonl.gz", "--space", "whole")
    packed = tmp_path / "packed.jsonl.gz"
    assert json.loads(gzip.decompress(packed.read_bytes()))["arguments"] == [1]
    assert packed.stat().st_mode & 0o777 == 0o600
    assert ask("import", "packed.jsonl.gz").out == "packed.jsonl.gz: 1 event, 1 known already\n"

    def fail(value: object) -> object:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(export, "to_json", fail)
    ask("export", "half.jsonl", "--space", "whole", code=1)
    assert [path.name for path in tmp_path.iterdir()] == ["packed.jsonl.gz"]


def test_import_reports_unsearchable_registers_and_an_invalid_line(
    ask: Run, tmp_path: Path
) -> None:
    (tmp_path / "plain.jsonl").write_text('{"any": "thing"}\n', encoding="utf-8")
    assert "1 of no known format: kept as registers" in ask("import", "plain.jsonl").out
    (tmp_path / "facts.jsonl").write_text('{"text": "Tea at four."}\n', encoding="utf-8")
    assert ask("import", "facts.jsonl").out == "facts.jsonl: 1 event\n"
    (tmp_path / "bad.jsonl").write_text(TURN + "{bad\n", encoding="utf-8")
    assert "bad.jsonl:2 is not JSON" in (done := ask("import", "bad.jsonl", code=4)).err
    assert "1 event is written" in done.err


def test_import_reports_odd_conversation_and_writes_later_ones(ask: Run, tmp_path: Path) -> None:
    said = {"uuid": "m", "sender": "human", "text": "I went to the museum."}
    talks = [{"uuid": "a", "chat_messages": 3}, {"uuid": "b", "chat_messages": [said]}]
    (tmp_path / "conversations.json").write_text(json.dumps(talks), encoding="utf-8")
    done = ask("import", "conversations.json", code=4)
    assert done.out == "conversations.json: 1 event, 1 refused\n"
    assert "conversations.json, item 1 is a conversation whose chat_messages is 3" in done.err
    (file,) = json.loads(ask("import", "conversations.json", "--json", code=4).out)["files"]
    assert (file["repeated"], file["refused"][0]["line"]) == (1, 1)


def test_import_takes_the_meaning_of_a_column(ask: Run, tmp_path: Path) -> None:
    (tmp_path / "facts.csv").write_text("text,usr\nTea at four.,alice\n", encoding="utf-8")
    assert "--column usr=user" in ask("import", "facts.csv", "--space", "t", code=4).err
    ask("import", "facts.csv", "--space", "t", "--column", "usr=user")
    assert "Tea at four." in ask("recall", "t", "tea", "--user", "alice").out
    ask("import", "facts.csv", "--column", "usr", code=2)


def test_import_stores_a_download_as_the_turns_of_a_user(ask: Run, tmp_path: Path) -> None:
    said = {"uuid": "m", "sender": "human", "text": "I keep bees."}
    with zipfile.ZipFile(tmp_path / "data.zip", "w") as archive:
        archive.writestr("conversations.json", json.dumps([{"uuid": "c", "chat_messages": [said]}]))
    assert "only with --user NAME" in ask("import", "data.zip", "--space", "bees").err
    for known in ("", ", 1 known already"):
        assert ask("import", "data.zip", "--user", "alice").out == f"data.zip: 1 event{known}\n"
    assert "turn:user" in ask("recall", "memories", "bees", "--user", "alice", "--json").out
    ask("import", "data.zip", "--user", " ", code=2)
    ask("import", "data.zip", "--user", "alice", "--restore", code=2)


def test_import_into_a_spread_space_adds_to_the_users_groups(ask: Run, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text,user\nAlice is allergic to nuts.,alice\n")
    (tmp_path / "b.csv").write_text("text,user\nAlice eats rice.,alice\nAlice eats figs.,alice\n")
    ask("import", "a.csv", "--space", "app", "--spread")
    ask("import", "b.csv", "--space", "app")
    found = ask("recall", "app", "Alice eats nuts", "--user", "alice").out
    assert all(food in found for food in ("nuts", "rice", "figs"))
