"""Copies ``.ci/run`` and its tools into a repository of a test."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.capabilities import ROOT, needs
from tests.tools.progress import git

_FILES = (
    ".ci/run", ".gitignore", "tests/__init__.py", "tests/integrations/environments.py",
    "tests/tools/changed_tests.py", "tests/tools/outcomes.py", "tests/tools/progress.py",
    "tests/tools/slices.py",
)  # fmt: skip
_RECORD = """
import sys
from tests.tools.progress import record, state
for name in sys.argv[1:]:
    record(name, state(name), "passed in 1 s")
"""


def copy_ci(folder: Path) -> None:
    """Make a folder a repository with the files that ``.ci/run`` needs, and without commits."""
    needs("git")
    for name in _FILES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    git("init", "-q", "--initial-branch=main", root=folder)


def commit(folder: Path) -> str:
    """Commit all files of a copy; return the commit's hash."""
    settings = "-c", "user.name=Test", "-c", "user.email=test@example.org"
    git("add", ".", root=folder)
    git(*settings, "commit", "-q", "--no-gpg-sign", "--allow-empty", "-m", "test", root=folder)
    return git("rev-parse", "HEAD", root=folder)


def run_script(script: Path, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a script of a copy from another folder, with this interpreter as the chosen Python."""
    environment = {**os.environ, "CRDTMEM_PYTHON": sys.executable, "PYTHONPATH": ""}
    return subprocess.run(
        [script, *arguments], cwd="/", env=environment, capture_output=True, text=True, check=False
    )


def record_as_passed(folder: Path, names: set[str]) -> None:
    """Record that these slices have passed for the present source of a copy."""
    environment = {**os.environ, "PYTHONPATH": str(folder)}
    subprocess.run([sys.executable, "-c", _RECORD, *names], cwd=folder, env=environment, check=True)
