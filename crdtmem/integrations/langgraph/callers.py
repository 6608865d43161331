"""Finds out for what LangGraph reads a checkpoint, and with which graph.

A saver is told neither, but both decide how branches are joined: only the graph has the reducers,
and only a new input may change the state beneath a question. So the call stack is read.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from crdtmem.integrations.langgraph.own_types import graph_calls

_PREGEL: Final = "langgraph.pregel."
_RESUMING, _ANSWERS = "__pregel_resuming", "__pregel_resume_map"
"""Names in the config of a subgraph: whether its parent resumes, and the answers by their ids."""

_ID_LETTERS: Final = 32


class Purpose(Enum):
    """What the reader of a checkpoint is about to do."""

    SHOW = auto()
    COMPARE = auto()
    """Find out whether the checkpoint that it has read by its id is the newest."""
    UPDATE = auto()
    INPUT = auto()
    RESUME = auto()


class Caller(NamedTuple):
    """The reader of a checkpoint; ``graph`` is ``None`` if it calls the saver itself.

    ``command`` is the input of a graph that resumes, and ``named`` has the ids of the interrupts
    that it answers, or ``shown`` those of its handover. ``compared`` is the id of the checkpoint
    that it compares.
    """

    purpose: Purpose = Purpose.SHOW
    graph: Any = None
    command: Any = None
    named: frozenset[str] = frozenset()
    compared: str = ""
    shown: frozenset[str] = frozenset()

    @property
    def writes(self) -> bool:
        """Whether the checkpoint may get a child."""
        return self.purpose not in (Purpose.SHOW, Purpose.COMPARE)

    @property
    def has_breakpoints(self) -> bool:
        """Whether the graph stops before or after some nodes, and is resumed without an answer."""
        names = "interrupt_before_nodes", "interrupt_after_nodes"
        return any(getattr(self.graph, name, None) for name in names)

    @property
    def answers(self) -> bool:
        """Whether the run answers a question."""
        is_given = is_answer(self.command) or self.has_breakpoints
        return self.purpose is Purpose.RESUME and is_given


def caller_of(config: Mapping[str, Any], outer: Any = None) -> Caller:
    """Return the caller of ``get_tuple``; ``outer`` is the input of a subgraph's thread."""
    frame = inspect.currentframe()
    while frame is not None and not frame.f_globals.get("__name__", "").startswith(_PREGEL):
        frame = frame.f_back
    call: Mapping[str, Any] = next(graph_calls(), {})
    if frame is None or (graph := call.get("self")) is None:
        return Caller()
    match frame.f_globals["__name__"].removeprefix(_PREGEL):
        case "main":
            is_update = "superstep" in frame.f_code.co_name
            return Caller(Purpose.UPDATE if is_update else Purpose.SHOW, graph)
        case "_checkpoint" if (saved := frame.f_locals.get("saved")) is not None:
            return Caller(Purpose.COMPARE, graph, compared=saved.checkpoint["id"])
        case "_loop":
            return _of_run(graph, call.get("input"), config["configurable"], outer)
    return Caller()


def _of_run(graph: Any, given: Any, named: Mapping[str, Any], outer: Any) -> Caller:
    if named.get("checkpoint_ns"):
        if named.get(_RESUMING):
            return Caller(Purpose.RESUME, graph, outer, frozenset(named.get(_ANSWERS) or ()))
    elif given is None or is_command(given):
        answer = getattr(given, "resume", None)
        is_map = type(answer) is dict and all(map(_is_id, answer))
        return Caller(Purpose.RESUME, graph, given, frozenset(answer or () if is_map else ()))
    return Caller(Purpose.INPUT, graph)


def _is_id(name: object) -> bool:
    return type(name) is str and len(name) == _ID_LETTERS and not name.strip("0123456789abcdef")


def is_command(given: object) -> bool:
    """Return whether a graph's input is a ``Command``."""
    # The saver needs only a part of LangGraph. A graph has imported the rest.
    types = sys.modules.get("langgraph.types")
    return types is not None and isinstance(given, types.Command)


def is_answer(given: Any) -> bool:
    """Return whether a graph's input is a ``Command(resume=…)``, which answers an interrupt."""
    return is_command(given) and given.resume is not None
