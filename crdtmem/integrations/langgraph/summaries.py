"""Keeps deepagents' summary of a chat true when branches are joined.

deepagents removes no messages. It keeps a summary with a *cutoff*, and shows the model that summary
in place of all messages before the cutoff. A join may put another branch's turns there, which the
model would never see. So the cutoff goes back to the first message that the summary lacks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

SUMMARY: Final = "_summarization_event"

OF_SUMMARY: Final = SUMMARY, "_summarization_session_id"
"""The channels of a summary. Each summary names its own file of messages, so none is lost."""


def joined_summary(branches: Sequence[tuple[Any, Any]], messages: Sequence[Any]) -> Any:
    """Return the summary that spares most of the joined messages; ``None`` without one.

    ``branches`` has the summary and the messages of each branch, the leading one last.
    """
    ids = [one.id for one in messages]
    found = [
        _moved(summary, [one.id for one in own], ids)
        for summary, own in reversed(branches)
        if type(summary) is dict and "cutoff_index" in summary and type(own) is list
    ]
    return max(found, key=lambda summary: summary["cutoff_index"], default=None)


def _moved(summary: dict[str, Any], own: list[str], joined: list[str]) -> dict[str, Any]:
    named = summary.get("cutoff_message_id")
    covered = {*own[: own.index(named) if named in own else summary["cutoff_index"]]}
    cutoff = next((at for at, one in enumerate(joined) if one not in covered), len(joined))
    first_kept = joined[cutoff] if cutoff < len(joined) else None
    if cutoff == summary["cutoff_index"] and named in (None, first_kept):
        return summary
    moved = {"cutoff_index": cutoff, "cutoff_message_id": first_kept}
    return {**summary, **moved, "created_at_index": len(joined)}
