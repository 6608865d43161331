"""``crdtmem export --about``, and ``crdtmem erase`` with pseudonyms."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli.conftest import Run
from tests.support.processes import NodeProcess


def test_person_is_taken_along_and_erased_under_a_pseudonym(ask: Run, tmp_path: Path) -> None:
    ask("set", "desk", "menu", "soup", "--author", "carla")
    ask("set", "desk", "roles", "carla", "cook", "--type", "map")
    ask("export", "whole.jsonl", "--about", "carla", "--history", "--json")
    assert (tmp_path / "whole.jsonl").read_text() == ""
    assert "--history goes with --about" in ask("export", "more.jsonl", "--history", code=2).err
    listed = ask("erase", "carla", "--replace", "carla", "--dry-run", "--json").json
    assert listed["entries"] == []
    assert sorted(one["key"] for one in listed["replaced"]) == ["menu", "roles"]
    shown = ask("erase", "carla", "--replace", "carla", "--dry-run").out
    assert "these stay, with a pseudonym" in shown
    erase = "erase", "carla", "--replace", "carla", "--reason", "by mail"
    assert "add --yes" in ask(*erase, code=2).err
    ask(*erase, "--json", code=2)
    assert ask("receipt", "--json").json["erasures"] == []
    done = ask(*erase, "--yes", "--json").json
    assert not done["in_archive"]
    (name,) = ask("get", "desk", "roles", "--type", "map", "--json").json["value"]
    assert name.startswith("erased-")
    (version,) = ask("history", "desk", "menu", "--json").json["versions"]
    assert version["value"] == "soup"


def test_erasure_that_finds_nothing_says_so_and_names_a_similar_id(ask: Run) -> None:
    ask("set", "desk", "city", "Oslo", "--about", "alice")
    options = "--reason", "Bob Gray asked", "--yes", "--wait=all"
    said = ask("erase", "bob", "--find", "Gray", *options).out
    assert said.startswith("found nothing about bob")
    assert "which found nothing: [erased] [erased] asked" in ask("receipt", said.split()[-1]).out
    assert "complete, found nothing" in ask("receipt").out
    assert "some is about 'alice'" in ask("erase", "Alice", *options, code=4).err
    assert ask("erase", "alice", *options).out.startswith("erased 1 entry")


def test_marked_and_found_entries_go_with_a_receipt_for_one_person(
    ask: Run, run: Run, tmp_path: Path
) -> None:
    missing = ask("subject", "maria").out
    assert "--find WORDS lists" in missing
    (tmp_path / "talk.jsonl").write_text('{"id": "1", "speaker": "Maria", "text": "I am Maria"}\n')
    ask("import", "talk.jsonl", "--space", "talks", "--about", "maria")
    ask("set", "desk", "t1", "Maria called", "--about", "maria")
    ask("set", "desk", "t2", '"Maria called"')
    found = ask("subject", "maria", "--find", "Maria", "--json").json["entries"]
    matched = {one["key"]: one["matched"] for one in found if one["space"] == ["desk"]}
    assert matched == {"t1": ["about", "value"], "t2": ["value"]}
    assert {tuple(one["about"]) for one in found if one["space"] == ["talks"]} >= {("maria",)}
    done = ask(
        "erase", "maria", "--find", "Maria", "--reason", "by mail", "--wait=all", "--yes", "--json"
    )  # fmt: skip
    identity = done.json["id"]
    (tmp_path / "receipt.json").write_text(ask("receipt", identity, "--json").out)
    *_, line = ask("receipt", identity).out.splitlines()
    mark = line.removeprefix("fingerprint of the keys: ")
    assert "valid" in ask("receipt", "receipt.json", "--subject", "maria").out
    # As PowerShell redirects output.
    (tmp_path / "wide.json").write_text((tmp_path / "receipt.json").read_text(), "utf-16")
    assert "valid" in ask("receipt", "wide.json").out
    assert "there is no file" in ask("receipt", "absent.json", code=2).err
    assert "not that of 'bob'" in ask("receipt", "receipt.json", "--subject", "bob", code=4).err
    assert "valid" in run("receipt", "receipt.json", "--fingerprint", mark).out
    refused = run("receipt", "receipt.json", "--fingerprint", mark, "--subject", "maria")
    assert "only a node can tell" in refused.err
    assert "--fingerprint" in run("receipt", "receipt.json", "--node", "absent.sock").err


@pytest.mark.slow
def test_canaries_are_found_in_a_store_with_a_relative_path(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with NodeProcess(tmp_path, "--region=here", "--store=sqlite:///relative.db") as node:
        monkeypatch.chdir(tmp_path.parent)
        proof = run("erase", "--verify", "--node", node.url, "--json")
        assert proof.code == 0, proof
        assert str(tmp_path / "relative.db") in "".join(proof.json["found_before"])
        assert proof.json["found_after"] == []


def test_doubtful_items_are_reported_listed_and_decided_on(ask: Run) -> None:
    for space in "store/orgs/42", "store/notes/42":
        ask("set", space, "plan", '{"text": "grow"}')
    erase = "erase", "42", "--reason", "asked", "--yes"
    assert "not complete: 2 unmarked store items" in ask(*erase).out
    assert len(ask("subject", "42", "--find", "items:42", "--json").json["entries"]) == 2
    decided = "--find", "items:42 in store/notes", "--keep-doubtful", "--wait=all", "--json"
    assert ask(*erase, *decided).json["complete"]
    (left,) = ask("subject", "42", "--find", "items:42", "--json").json["entries"]
    assert left["space"] == ["store", "orgs", "42"]
