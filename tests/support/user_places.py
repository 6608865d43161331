"""Addresses each of the two places that a user of a spread space may have."""

from __future__ import annotations

from typing import Any

from crdtmem.api.space import Space
from crdtmem.synchronous.shell import _shell


def own_facts(space: Any) -> Any:
    """Return the facts of the space itself, as a cut-off region or a client of 0.8.0 sees them."""
    if isinstance(space, Space):
        return space._facts()
    return _shell(space._loop, space._inner._facts())


def places(memory: Any, name: str = "memories", user: str = "alice") -> list[Any]:
    """Return a user's facts in a space, and those in the user's group."""
    space = memory.space(name)
    return [facts.of(user=user) for facts in (own_facts(space), space.spread_facts)]
