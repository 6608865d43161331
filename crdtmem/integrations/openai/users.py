"""Finds the user of a run of the OpenAI Agents SDK: one rule for its memory, session and events.

The user is the argument of ``for_run``, or else the ``user_id`` in the run's ``trace_metadata`` or
context, or else the user whose tool has started the run.

The SDK stores a run's input, and starts its spans, before it calls any hook, and passes neither of
them the ``RunConfig``. So they take it from the runner's call on the stack. ``for_run`` does not
write the user into ``trace_metadata``, because the SDK sends that to OpenAI.
"""

from __future__ import annotations

from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from agents import RunConfig
from agents.tracing import get_current_span, get_current_trace

from crdtmem.agent import calling_user, users_in
from crdtmem.integrations.openai.runner import runner_variables, spans_around

_users_of_spans = WeakKeyDictionary[Any, frozenset[str]]()
"""The users of runs, by their spans: a tool runs in a task whose stack lacks the runner."""


class UserFilter:
    """The input filter that ``for_run`` puts into a ``RunConfig``, and the filter that it wraps."""

    given_user: str
    inner_filter: Any


class Running(NamedTuple):
    """The users and the session of a run."""

    users: frozenset[str]
    session: Any


def users_of(config: RunConfig, context: Any) -> frozenset[str]:
    """Return the users that a run names, given its configuration and the program's context."""
    given, one = set[str](), config.call_model_input_filter
    while isinstance(one, UserFilter):
        given.add(one.given_user)
        one = one.inner_filter
    return (
        frozenset(given - {""})
        or users_in(config.trace_metadata, context)
        or users_in(getattr(get_current_trace(), "metadata", None))
        or frozenset({calling_user()} - {""})
        or next(filter(None, map(_users_of_spans.get, spans_around())), frozenset())
    )


def running(span: Any = None) -> Running | None:
    """Return the innermost run on the stack; ``None`` if the SDK's runner is not the caller.

    Runs within ``span``, by default the current one, then inherit its users.
    """
    variables = runner_variables("run_config", "context_wrapper", "session")
    config, wrapper = variables.get("run_config"), variables.get("context_wrapper")
    if not isinstance(config, RunConfig) or wrapper is None:
        return None
    users, span = users_of(config, wrapper.context), span or get_current_span()
    if users and span is not None and span.span_data.type in {"task", "agent"}:
        _users_of_spans[span] = users
    return Running(users, variables["session"])
