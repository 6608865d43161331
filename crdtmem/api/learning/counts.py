"""The counts that a learner reports."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any


@dataclass(slots=True)
class Learned:
    """The counts of a learner."""

    turns: int = 0
    """The turns whose facts were stored, also if they had none."""
    calls: int = 0
    """The calls of the extractor."""
    facts: int = 0
    """The stored facts."""
    verdicts: int = 0
    """The stored verdicts."""
    invalid: int = 0
    """The turns for which the extractor gave no valid answer. They are kept, without facts."""
    failure: str = ""
    """The error after which the learner waits; empty while it gets on."""

    def as_value(self) -> dict[str, Any]:
        """Return the counts as a plain dict."""
        return asdict(self)
