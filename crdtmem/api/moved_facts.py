"""Defines the progress and the outcome of ``move_facts``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass

MoveProgress = Callable[[int, int | None, Sequence[str]], None]
"""Takes the number of moved facts, that of all facts to move, and the members that delay the move.

The total is ``None`` until the facts are counted.
"""


@dataclass(frozen=True, slots=True)
class MovedFacts:
    """The outcome of ``move_facts``."""

    moved: int
    """The facts that this call has moved; with ``dry_run``, those that it would move."""
    users: int
    """The users to whom these facts belong."""
    without_user: int
    """The facts that stay in the space itself, because they have no user, or several."""
    remaining: int
    """The facts of users that the final check still found in the space itself; normally 0."""

    def as_value(self) -> dict[str, int]:
        """Return the counts as a plain dict."""
        return asdict(self)
