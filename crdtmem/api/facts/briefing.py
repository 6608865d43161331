"""Defines the two reads of a learner: the *briefing* before its model's call, the *review* after.

``learning.briefings`` carries them out, and ``api.wire.briefings`` encodes them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crdtmem.api.facts.fact import Fact
from crdtmem.crdt.version_vector import Context


class Known(NamedTuple):
    """The facts for an extractor, the most important first."""

    facts: Sequence[Fact] = ()
    is_complete: bool = False
    """Whether the user has no other fact that holds, so that no further search is needed."""
    ended: Sequence[Fact] = ()
    """The near facts with an ending. No extractor gets them, but an older turn may repeat one."""


class BriefingRequest(NamedTuple):
    """Asks for all that an extractor gets with a turn."""

    owner: Mapping[str, str]
    """The scopes of the known facts."""
    turn_id: str
    later_ids: Sequence[str] = ()
    """The conversation's next turns, of which the first few may be learned in the same call."""
    claim: str = ""
    """The claim that was written with the turn, if the queue has not been read since."""


class Briefing(NamedTuple):
    """The turns and facts for one call of an extractor."""

    erasures: int
    """The ``erasures_digest`` before anything was read."""
    said: Sequence[Fact] = ()
    """The turn, with the later messages of its call. It is empty if there is nothing to learn."""
    before: Sequence[Fact] = ()
    known: Known = Known()
    is_alone: bool = True
    """Whether the ``claim`` is the user's only one, and no task waits. If not, nothing was read."""


class ReviewRequest(NamedTuple):
    """Asks what an extractor's answer has to be checked against."""

    owner: Mapping[str, str]
    user: str | None
    """The user of the turn."""
    texts: Sequence[str]
    """The new facts whose nearest facts are wanted."""
    ids: Sequence[str]
    """The turns and facts to read again."""
    shown: Sequence[str] = ()
    """The turns and facts that the answer may repeat, and that therefore must still exist."""
    at_least: Context | None = None
    """The context at which the turn was read. A node does not get it, and uses its own."""


class Review(NamedTuple):
    """The state after a call of an extractor."""

    erasures: int
    """The ``erasures_digest`` after all was read."""
    close: Sequence[Fact]
    present: Mapping[str, Fact | None]
    """The requested turns and facts, without verdicts; ``None`` for those that are gone."""
    lacks_shown: bool
    """Whether any of the ``shown`` memories is gone or on hold."""
