"""Chooses whether an HTTP answer shows its context folded, or with every former member.

A program may hand the token to a Python client before 0.6.0, which takes the mark of a fold for a
replica, and so compares the token wrongly with its own. The node cannot add marks to that client's
contexts instead: those would then exceed all contexts from a node of 0.6.0, and all stored ones.
So an answer has the complete token as long as that is short enough.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import complete_text

_SHORT: Final = 300
"""The characters that a folded token may have too."""

_BEARABLE: Final = 2_000
"""The characters for the sake of an older client. Proxies allow 4 KiB for all headers."""

_ENTRY: Final = 13
"""The fewest characters of a replica's entry in a token."""

_complete: Final = lru_cache(maxsize=16)(complete_text)


def complete_limit(state: State, *, has_older_client: bool) -> int:
    """Return the most characters of a complete token; 0 if tokens are shown as they are."""
    limit = _BEARABLE if has_older_client else _SHORT
    return limit if state.folds.linked and len(state.vector) * _ENTRY <= limit else 0


def shown_context(token: str, limit: int) -> str:
    """Return the complete text of a context if it is within a limit, and else the given text."""
    return whole if limit and len(whole := _complete(str(token))) <= limit else token


def with_shown_context(answer: Any, limit: int) -> Any:
    """Return the body of an answer with ``shown_context`` in its field ``context``."""
    if limit and type(answer) is dict and isinstance(token := answer.get("context"), str):
        return {**answer, "context": shown_context(token, limit)} if token[:3] == "c1." else answer
    return answer
