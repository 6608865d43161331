"""Gives a test a file system that is small enough to fill."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import tests.store.processes  # noqa: F401 - it says what "mounts" are
from tests.support.capabilities import needs


@contextmanager
def small_disk_at(folder: Path, size: str) -> Iterator[Path]:
    """Mount a tmpfs of ``size``, such as ``4m``, at a folder until the block ends."""
    needs("mounts")
    folder.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "none", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", folder], check=True)
