"""The console: pages for people, with a module and some templates for each topic."""

from __future__ import annotations

__all__: list[str] = []
