"""Chooses the session of a write: its author, and the persons whose data it is."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from crdtmem.api.facts.fact import Fact
from crdtmem.api.session import Session
from crdtmem.errors import Forbidden


class PreferredAuthor:
    """The author ``name``; once a key has refused that and allowed a write without, the key's."""

    def __init__(self, name: str) -> None:
        self._name = name

    async def write[T](self, session: Session, call: Callable[[Session], Awaitable[T]]) -> T:
        """Call a function that makes one commit, with the author added to a session without one."""
        if not self._name or session.options.author:
            return await call(session)
        try:
            return await call(session.session(author=self._name))
        except Forbidden:
            result = await call(session)
        self._name = ""
        return result


def derived_from(session: Session, turn: Fact) -> Session:
    """Return a session for data that comes from a turn, so that the turn's erasure covers it."""
    writer = session.session(about=turn.about)
    return writer if turn.context is None else writer.made_from(turn.context)


def also_about(session: Session, *persons: str) -> Session:
    """Return a session whose writes are about some further persons."""
    return session.session(about=[*dict.fromkeys(filter(None, (*session.options.about, *persons)))])
