"""A program may have modules with the names of this project's packages or dependencies."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

_PROGRAM = """
import gossip
from crdtmem import Memory, connect
print(gossip.WHOSE)
from crdtmem.errors import ConfigError
try:
    import crdtmem.node.node
except ConfigError as error:
    print(error)
"""


def _run(folder: Path, *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_command_runs_beside_modules_of_same_names(tmp_path: Path) -> None:
    for name in ("gossip", "click", "simulations"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    assert "crdtmem, version" in _run(tmp_path, "-m", "crdtmem", "--version")


@pytest.mark.slow
def test_node_names_the_module_that_shadows_gossip(tmp_path: Path) -> None:
    (tmp_path / "gossip.py").write_text("WHOSE = 'the program'")
    (tmp_path / "program.py").write_text(_PROGRAM)
    whose, refusal = _run(tmp_path, "program.py").splitlines()
    assert whose == "the program"
    assert f"{tmp_path}/gossip.py hides the package gossip" in refusal
