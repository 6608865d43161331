"""Writes text files in the form of releases up to 0.7.0, which stores still hold."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import AsyncMock, patch

from crdtmem.api.files.writer import FileWriter


@contextmanager
def without_editions() -> Iterator[None]:
    """Let each edit store only its record and an update of the document.

    ``tests/api/files/test_editions.py`` compares that with the literal entries of such a release.
    """
    with patch.object(FileWriter, "edition", AsyncMock(return_value=[])):
        yield
