"""Runs commands on a store, and reads the figures of a budget."""

from __future__ import annotations

import io
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from crdtmem import SyncMemory
from crdtmem.cli import main


def command(store: Path, *words: str, code: int = 0) -> str:
    """Run a command on a store; return what it prints, or with a ``code`` its error."""
    out, err = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err), pytest.raises(SystemExit) as ended:
        main([*words, "--node", f"sqlite:///{store}"])
    assert ended.value.code == code, err.getvalue()
    return (err if code else out).getvalue()


def figures(store: Path) -> tuple[int, int, int]:
    """Return what is available, consumed and stranded."""
    with SyncMemory.open(f"sqlite:///{store}") as memory:
        value = memory.space("shop").bounded_counter("tokens").get()
    return value["available"], value["consumed"], sum(value.get("stranded", {}).values())
