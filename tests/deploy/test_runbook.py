"""The runbook: its procedures work on real nodes, and it explains every alert."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.capabilities import ROOT, needs
from tests.support.inside import run, settings_of, started
from tests.support.readme import run_page

RUNBOOK = ROOT / "deploy" / "runbook.md"


@pytest.mark.deep
def test_runbook_procedures_run(tmp_path: Path) -> None:
    needs("crdtmem", "curl")
    assert run_page(RUNBOOK.read_text(encoding="utf-8"), tmp_path) > 50


def lay_out_store(folder: Path, name: str) -> None:
    """Leave the files of a node that has served a recall and a history, in a folder."""

    async def serve() -> None:
        settings = settings_of(folder.parent, folder.name, store=f"sqlite:///{folder}/{name}")
        async with started(settings) as node:
            facts = node.memory.space("notes").facts.of(user="ada")
            await facts.add("The office is in Rome")
            assert (await facts.recall("Where is the office?")).hits
            await node.memory.space("notes").put("city", "Rome")
            assert (await node.memory.space("notes").register("city").history()).versions

    run(serve)
    assert any(path.is_dir() for path in folder.glob(f"{name}-*")), "a store has a folder"


REMOVALS = sorted(
    set(re.findall(r"\brm [^`&\n]*\.db[^`&\n]*", RUNBOOK.read_text(encoding="utf-8")))
)


@pytest.mark.deep
@pytest.mark.parametrize("command", REMOVALS)
def test_runbook_removes_the_files_of_a_used_store(tmp_path: Path, command: str) -> None:
    folder = tmp_path / "node"
    names = sorted(set(re.findall(r"\w+\.db", command)))
    for name in names:
        lay_out_store(folder, name)
    subprocess.run(command, shell=True, cwd=folder, check=True)
    for name in names:
        left = {path.name.removeprefix(name) for path in folder.glob(f"{name}*")}
        kept = {".keys", ".identity"}
        if "-index" in command:
            assert "" in left
            kept |= {"", "-wal", "-shm", "-mark", "-lock"}
        assert ".keys" in left
        assert left <= kept
