"""Seeds for random tests: a few by default, the others in the deep run."""

from __future__ import annotations

from typing import Any

from tests.support.depth import quick_first


def seeds(quick: int, *, of: int) -> list[Any]:
    """Return ``range(of)`` for ``parametrize``; all but the first ``quick`` are marked deep."""
    return quick_first(range(of), quick)
