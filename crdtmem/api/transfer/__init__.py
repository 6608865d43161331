"""Brings data out of a memory and into it: ``export``, ``importing`` and ``copy_memory``."""

from __future__ import annotations

__all__: list[str] = []
