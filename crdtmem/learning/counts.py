"""The counts that a learner reports."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from crdtmem.crdt.text.counted import counted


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
    """The turns that were set aside, such as after a refusal. They are kept, without facts."""
    failure: str = ""
    """The error after which the learner waits; empty while it gets on."""
    held_back: int = 0
    """The turns that wait because ``calls_per_hour``, or their user's share of it, is used up."""

    def backlog_text(self) -> str:
        """Return a sentence about the turns that are held back; it is empty if there are none."""
        turns = counted(self.held_back, "turn")
        return f"calls_per_hour holds back {turns}" if self.held_back else ""

    def as_value(self) -> dict[str, Any]:
        """Return the counts as a plain dict."""
        return asdict(self)
