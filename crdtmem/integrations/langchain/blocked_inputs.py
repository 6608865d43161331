"""Finds the messages in a thread that a guard has blocked before the agent's model.

A ``before_agent`` or ``before_model`` hook that raises ends a run before any hook of ours, and
its message stays in the thread. Only checkpoints tell of that.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from langgraph.config import get_config

from crdtmem.agent import unanswered

_GUARDS: Final = (".before_agent", ".before_model")
_MOST_CHECKPOINTS: Final = 200


def blocked_ids() -> set[str]:
    """Return the ids of the messages at which a guard has raised in the caller's thread."""
    saver, thread = _thread()
    return _blocked_in(saver.list(thread, limit=_MOST_CHECKPOINTS) if saver else ())


async def ablocked_ids() -> set[str]:
    """Do the same as ``blocked_ids`` on an event loop."""
    saver, thread = _thread()
    found = [one async for one in saver.alist(thread, limit=_MOST_CHECKPOINTS)] if saver else ()
    return _blocked_in(found)


def _thread() -> tuple[Any, dict[str, Any]]:
    given = get_config()["configurable"]
    graph = given.get("checkpoint_ns", "").rpartition("|")[0]
    thread = {"configurable": {"thread_id": given.get("thread_id"), "checkpoint_ns": graph}}
    return given.get("__pregel_checkpointer"), thread


def _blocked_in(checkpoints: Iterable[Any]) -> set[str]:
    blocked: set[str] = set()
    for saved in checkpoints:
        values = saved.checkpoint["channel_values"]
        errors = [value for _, name, value in saved.pending_writes or () if name == "__error__"]
        is_at_guard = any(one.startswith("branch:to:") and one.endswith(_GUARDS) for one in values)
        if is_at_guard and any("CancelledError" not in repr(one) for one in errors):
            messages = given if isinstance(given := values.get("messages"), list) else []
            blocked |= {one.id for one in unanswered(messages)}
    return blocked
