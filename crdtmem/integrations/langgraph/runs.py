"""Remembers the contexts at which a graph's run began, so that it cannot store erased data again.

A run holds its thread's state in memory, and repeats it in checkpoints, items and events. All these
writes name the run's context (``Session.made_from``), so an erasure during the run applies to them.

LangGraph tells a saver or store nothing about runs. But each run has its own copy of the config,
from which the configs of its checkpoints, nodes and subgraphs derive. So the ``Run`` is put there.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from langchain_core.runnables.config import var_child_runnable_config

from crdtmem.api.langgraph.threads import Namespace
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.shards.tenants import concerning, placement_of, with_answering_shards
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.integrations.langgraph.line import Line
from crdtmem.integrations.langgraph.own_types import graph_calls
from crdtmem.synchronous.hosted import identity_of

RUNTIME: Final = "__pregel_runtime"
"""The name of LangGraph's ``Runtime``, which only the config of a run has."""

_RUN: Final = "__pregel_crdtmem_run"
"""LangGraph keeps names with this prefix out of metadata and streamed configs."""

ANY_USER: Final = "crdtmem:any_user"
"""The permission of an account at LangGraph's server that makes runs for other users."""


class RunUsers(NamedTuple):
    """The users of a run, as the module ``users`` finds them."""

    signed_in: str = ""
    """The user whom LangGraph's server has authenticated."""
    named: frozenset[str] = frozenset()
    """The values of ``user_id``, which a client of that server can choose."""
    holders: frozenset[str] = frozenset()
    """If the run names nobody: the persons whose data it holds all the same."""

    @property
    def is_named(self) -> bool:
        """Whether the run has a user."""
        return bool(self.signed_in or self.named)

    @property
    def marks(self) -> frozenset[str]:
        """The persons whose erasure has to remove the run's data."""
        return frozenset([self.signed_in]) if self.signed_in else self.named or self.holders

    def within(self, outer: RunUsers) -> RunUsers:
        """Return the users of a run that is a part of another run."""
        if self.is_named:
            return self._replace(signed_in=self.signed_in or outer.signed_in)
        return outer._replace(holders=self.holders | outer.holders)

    def checked(self) -> RunUsers:
        """Return these users. Raises ``InvalidValue`` if one is not the authenticated user.

        Neither may win: a client could read another user's memories, or a backend that signs in
        once would give all of its users the same memories.
        """
        if self.signed_in and self.named - {self.signed_in}:
            raise InvalidValue(
                "the user_id of this run is not the user whom the server has authenticated",
                hint="leave user_id out, or give an account that acts for other users the "
                f'permission "{ANY_USER}"',
            )
        return self


@dataclass
class LoadedThread:
    """A thread's persons and the ``erasures_digest`` when a run loaded it.

    ``latest`` has the ids of the checkpoints that the run has loaded, or the one that it has stored
    last. ``command`` is the input with which it has resumed the thread.
    """

    about: frozenset[str]
    erasures_digest: int
    latest: list[str]
    generation: int
    command: Any = None


@dataclass
class Run:
    """A run of a graph, together with the graphs that its nodes call."""

    threads: dict[str, LoadedThread] = field(default_factory=dict)
    users: dict[str, RunUsers] = field(default_factory=dict)
    """By thread: the users of its graph when that began."""
    lines: dict[Namespace, Line] = field(default_factory=dict)
    """The lines that begin a namespace, for which no read has returned a config."""
    stores: dict[int, Context] = field(default_factory=dict)
    """By a store's number: its ``context``, which a node then gets without a call of the memory."""
    _contexts: dict[tuple[object, SpaceName], Context] = field(default_factory=dict)

    async def context(
        self, memory: MemoryProtocol, space: SpaceName, joined: Context | None = None
    ) -> Context:
        """Return the context of the shards at and below a space, as of the run's first call.

        ``joined`` is the context of a memory without shards, if the caller has just read it.
        """
        placement = await placement_of(memory, space)
        key = identity_of(memory), () if placement is None else space
        if joined is not None and placement is None:
            return self._contexts.setdefault(key, joined)
        if key not in self._contexts:
            is_spread = placement is not None and len(placement.owners_below(space)) > 1
            with concerning(await with_answering_shards(memory, space) if is_spread else [space]):
                self._contexts.setdefault(key, await memory.joined())
        return self._contexts[key]


def run_of(config: Any = None) -> Run | None:
    """Return the run of a config or else of the calling node; ``None`` outside a run."""
    named = [
        (one or {}).get("configurable", {}) for one in (config, var_child_runnable_config.get())
    ]
    run: Run | None = next((one[_RUN] for one in named if _RUN in one), None)
    if unmarked := [one for one in named if RUNTIME in one and _RUN not in one]:
        run = run or Run()
        # If a thread's id is not a string, the saver gets a copy of the config that the nodes get.
        original = (next(graph_calls(), {}).get("config") or {}).get("configurable", {})
        if original.get(RUNTIME) is unmarked[0][RUNTIME]:
            unmarked.append(original)
        for one in unmarked:
            one.setdefault(_RUN, run)
    return run


def starting_run(config: Any) -> Run:
    """Return the run of a graph's own config, also if that has no runtime yet."""
    run = run_of(config) or Run()
    if config:
        config["configurable"].setdefault(_RUN, run)
    return run
