"""Finds the users whom a run of a graph serves: one rule for its checkpoints and its events."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from crdtmem.integrations.langgraph.runs import RUNTIME

_USER_NAMES: Final = ("user_id", "langgraph_auth_user_id")
"""The names in a config of the user whom a run serves; the second one is set by LangGraph's server.
"""


def users_of(config: Mapping[str, Any], context: Any = None) -> frozenset[str]:
    """Return the user ids in a run's ``configurable``, metadata and runtime context.

    ``context`` is that of a run which has not put it into its config yet.
    """
    named = config.get("configurable") or {}
    contexts = context, getattr(named.get(RUNTIME), "context", None)
    found = [
        names.get(name) if isinstance(names, Mapping) else getattr(names, name, None)
        for names in (named, config.get("metadata"), *contexts)
        for name in _USER_NAMES
    ]
    return frozenset([str(user) for user in found if user])
