"""Finds the user of a graph's run: one rule for its memory, checkpoints, items and events.

A run names its user as ``user_id`` in its ``configurable``, metadata or context, and LangGraph's
server names the user whom it has authenticated. A run that names nobody has the user of the run
that has called it, or else the user of the thread that it resumes.

LangGraph gives a graph with its own ``thread_id`` nothing of the caller's ``configurable``. So the
callers are looked up while they are on the stack, and are noted in the ``Run``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from langchain_core.runnables.config import var_child_runnable_config

from crdtmem.agent import calling_user, field_of, user_text, users_in
from crdtmem.integrations.langgraph.callers import is_command
from crdtmem.integrations.langgraph.own_types import graph_calls
from crdtmem.integrations.langgraph.runs import ANY_USER, RUNTIME, Run, RunUsers, run_of

DEFAULT_USER: Final = "crdtmem_user"
"""The attribute of a graph's channel that holds the ``user=`` of a ``CrdtMemory``."""

_SIGNED_IN: Final = "langgraph_auth_user"
_SIGNED_IN_ID: Final = "langgraph_auth_user_id"
_OF_LANGMEM: Final = "langgraph_user_id"
_KEY_HOLDER: Final = "StudioUser"
"""The server's class for a developer, or a backend, that calls with a key of LangSmith."""
_NOBODY: Final = RunUsers()


def users_of(config: Mapping[str, Any] | None = None) -> RunUsers:
    """Return the users of a config's run, or else of the running node."""
    config = config or var_child_runnable_config.get() or {}
    if RUNTIME not in config.get("configurable", {}):
        return _named_in(config)  # Such a call, as ``update_state``, is no part of a run.
    noted = _noted(config)
    return _named_in(config).within(users_on_stack() if noted is None else noted)


def users_on_stack(metadata: Mapping[str, Any] | None = None) -> RunUsers:
    """Return the users of the innermost graph on the stack, whose run may be just beginning.

    ``metadata`` is that of a callback, which also a chain outside any graph has.
    """
    calls = [*graph_calls()]
    runs = [(call.get("config"), call.get("context")) for call in calls[:1]]
    # In a graph that begins, this is the calling node. Its graph may run in another task.
    runs.append((var_child_runnable_config.get(), None))
    runs += [(call.get("config"), call.get("context")) for call in calls[1:]]
    runs.append(({"metadata": metadata}, None))
    users = RunUsers()
    for config, context in runs:
        if config:
            users = users.within(_named_in(config, context)).within(_noted(config) or RunUsers())
    if not users.is_named:
        defaults = {user for call in calls for user in _default_users(call.get("self"))}
        users = users._replace(holders=users.holders | {*defaults, calling_user()} - {""})
    return users


def note_start(run: Run, config: Mapping[str, Any], persons: frozenset[str]) -> None:
    """Note the users that a graph's nodes cannot find in its config; ``persons`` mark its thread.

    Raises ``InvalidValue`` if the run names another user than the authenticated one.
    """
    if RUNTIME in config["configurable"] and not config["configurable"].get("checkpoint_ns"):
        run.users.pop(_thread_of(config), None)
        users = users_of(config).checked()
        if not users.is_named:
            is_resumed = len(persons) == 1 and _resumes(next(graph_calls(), {"input": {}}))
            users = RunUsers("", persons if is_resumed else frozenset(), users.holders | persons)
        run.users[_thread_of(config)] = users


def _named_in(config: Mapping[str, Any], context: Any = None) -> RunUsers:
    """Return the users in a config; ``context`` is one that is not in the config yet."""
    given = config.get("configurable") or {}
    runtime = given.get(RUNTIME)
    held = config.get("metadata"), context, getattr(runtime, "context", None)
    places = [one for one in held if one is not None]
    if not (given or places):
        return _NOBODY
    named = users_in(given, *places) or users_in(given, *places, name=_OF_LANGMEM)
    account = given.get(_SIGNED_IN) or field_of(getattr(runtime, "server_info", None), "user")
    if account is None and _SIGNED_IN_ID not in given:
        # A client can write to these places, so the name proves nothing there.
        return RunUsers("", named | users_in(*places, name=_SIGNED_IN_ID))
    permissions = given.get("langgraph_auth_permissions") or field_of(account, "permissions") or ()
    kinds = [field_of(account, "kind"), *[kind.__name__ for kind in type(account).__mro__]]
    if ANY_USER in permissions or _KEY_HOLDER in kinds:
        return RunUsers("", named)
    identity = given[_SIGNED_IN_ID] if _SIGNED_IN_ID in given else field_of(account, "identity")
    return RunUsers(user_text(identity), named)


def _noted(config: Mapping[str, Any]) -> RunUsers | None:
    run = run_of(config) if RUNTIME in config.get("configurable", {}) else None
    return None if run is None else run.users.get(_thread_of(config))


def _thread_of(config: Mapping[str, Any]) -> str:
    return str(config["configurable"].get("thread_id"))


def _resumes(call: Mapping[str, Any]) -> bool:
    """Return whether a graph's call continues the thread's last run, and brings no new input."""
    given = call.get("input")
    return given is None or is_command(given)


def _default_users(graph: Any) -> Iterator[str]:
    """Yield the ``user=`` of each ``CrdtMemory`` in a graph and its subgraphs."""
    for channel in getattr(graph, "channels", {}).values():
        yield getattr(channel, DEFAULT_USER, "")
    for node in getattr(graph, "nodes", {}).values():
        for inner in getattr(node, "subgraphs", ()):
            yield from _default_users(inner)
