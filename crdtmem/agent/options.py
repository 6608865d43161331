"""``AgentOptions``: the checked arguments of an ``AgentMemory``, which describes them."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from crdtmem.agent.memories import Place, check_place
from crdtmem.api.facts.reranking import Reranker, check_reranker
from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import InvalidValue
from crdtmem.replica.transaction import check_durability

Zone = str | tzinfo | None
"""A time zone, or its name such as ``"Europe/Oslo"``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentOptions:
    """The options that all conversations of an agent share. Raises ``InvalidValue``."""

    space: SpaceName
    author: str
    agent_authors: bool
    budget_tokens: int
    if_unreachable: str
    timeout_ms: int
    rerank: Reranker | None
    place: Place | None
    durability: str | None
    store_filter: Callable[[str, str], str | None] | None
    timezone: Zone | Callable[[str], Zone] = None

    def __post_init__(self) -> None:
        if self.if_unreachable not in ("raise", "continue"):
            raise InvalidValue(
                f'if_unreachable must be "raise" or "continue", not {self.if_unreachable!r:.40}',
                hint="leave it out to raise",
            )
        keep = self.store_filter
        if keep is not None and (not callable(keep) or inspect.iscoroutinefunction(keep)):
            raise InvalidValue(
                "store_filter must be a synchronous function",
                hint="pass one that takes role and text, and returns the text to store or None",
            )
        if not callable(self.timezone):
            _zone_of(self.timezone)
        check_place(self.place)
        check_durability(self.durability)
        if self.rerank is not None:
            check_reranker(self.rerank)

    def filtered(self, role: str, text: str) -> str:
        """Return a text as ``store_filter`` leaves it; empty to store nothing."""
        kept = self.store_filter(role, text) if self.store_filter and text else text
        if not isinstance(kept, str | None):
            raise InvalidValue(
                f"store_filter must return a str or None, not {type(kept).__name__}",
                hint="pass a plain function that returns the text to store, or None",
            )
        return kept or ""

    def offset_minutes(self, user: str, at_us: int) -> int | None:
        """Return how far a user's zone is east of UTC at a time; ``None`` if it is not known."""
        zone = _zone_of(self.timezone(user) if callable(self.timezone) else self.timezone)
        offset = datetime.fromtimestamp(at_us // 1_000_000, zone).utcoffset() if zone else None
        return None if offset is None else offset // timedelta(minutes=1)


def _zone_of(given: object) -> tzinfo | None:
    if given is None or isinstance(given, tzinfo):
        return given
    try:
        return ZoneInfo(given)  # type: ignore[arg-type]
    except ZoneInfoNotFoundError, OSError, TypeError, ValueError:
        raise InvalidValue(
            f"no time zone is called {given!r:.60}",
            hint='pass a name such as "Europe/Oslo", or a tzinfo; names need the package tzdata on '
            "a system without their database",
        ) from None
