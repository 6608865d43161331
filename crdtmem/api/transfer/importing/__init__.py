"""Imports the files of this and other products; ``writing`` is the entry point."""

from __future__ import annotations

__all__: list[str] = []
