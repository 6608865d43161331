"""Computes the state of a thread from the states of its branches and their bases."""

from __future__ import annotations

import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from crdtmem.api.langgraph.leaves import Leaf
from crdtmem.api.langgraph.lineage import Join, Lineage, NoBase
from crdtmem.api.langgraph.threads import (
    BRANCH,
    HISTORIES,
    START,
    TASKS,
    Namespace,
    StoredCheckpoint,
    Threads,
    history_entries,
)
from crdtmem.crdt.edits import ABSENT
from crdtmem.integrations.langgraph.merged_messages import are_messages, have_ids, merged_messages
from crdtmem.integrations.langgraph.merged_values import UNKNOWN, ChannelMerge, Codec, MergedValue
from crdtmem.integrations.langgraph.summaries import SUMMARY, joined_summary
from crdtmem.integrations.langgraph.transcripts import is_pointer

Ask = Callable[[Callable[[Threads], Awaitable[Any]]], Awaitable[Any]]
"""Calls a function with the threads, on the loop of their memory."""

DUE: Final = BRANCH, TASKS, START
"""How the names of channels begin that have a value while a task is due."""

_CONTROL: Final = *DUE, "join:"


class Held(NamedTuple):
    """A channel's version and value; one that ``is_partial`` lacks updates of some branch."""

    version: Any = None
    value: Any = ABSENT
    is_partial: bool = False


def holds_state(name: str, value: Any) -> bool:
    """Return whether a reader without the graph misses a channel of another branch, or its task."""
    if name.startswith(DUE):
        return value is not ABSENT and (name != TASKS or bool(value))
    # The value of a ``DeltaChannel`` is not at hand. A chat is told by its last message.
    is_chat = name == "messages" or (type(value) is list and bool(value) and have_ids(value[-1:]))
    return not (is_chat or name.startswith(_CONTROL))


class States:
    """The states of the checkpoints of one namespace, and of their joins.

    Values are decoded on the stack of the graph, whose schemas name the classes that they may hold.
    """

    def __init__(self, ask: Ask, namespace: Namespace, codec: Codec, graph: Any) -> None:
        self._ask, self._namespace, self._codec, self._graph = ask, namespace, codec, graph
        self._channels: Mapping[str, Any] = getattr(graph, "channels", {})
        self.checkpoints: dict[str, StoredCheckpoint] = {}
        # Bases recur within a plan.
        self._held: dict[tuple[Join | str, str], Held] = {}

    def is_joined(self, name: str) -> bool:
        """Return whether a channel holds data, and not the tasks of a run."""
        is_ephemeral = "Ephemeral" in type(self._channels.get(name)).__name__
        starts_nodes = name in getattr(self._graph, "trigger_to_nodes", ())
        return not (name.startswith(_CONTROL) or is_ephemeral or starts_nodes)

    async def is_chat(self, name: str, ids: list[str]) -> bool:
        """Return whether a channel has messages in some checkpoints, and nothing else."""
        values = [(await self.held(one, name)).value for one in ids]
        written = [one for one in values if one is not ABSENT]
        test = have_ids if self._graph is None else are_messages
        return all(map(test, written)) and any(written)

    async def messages(self, plan: Join | str | NoBase, name: str, *, only_adds: bool) -> Held:
        """Return the join of a channel with messages."""
        if not isinstance(plan, Join):
            return await self.held(plan, name)
        if (plan, name) in self._held:
            return self._held[plan, name]
        parts = plan.base, plan.older, plan.newer
        base, older, newer = [await self.messages(one, name, only_adds=False) for one in parts]
        known = [] if base.value is ABSENT else base.value if are_messages(base.value) else None
        lists: list[Any] = [one.value if are_messages(one.value) else [] for one in (older, newer)]
        value = merged_messages(known, lists[0], lists[1], self._codec.dump, only_adds=only_adds)
        joined = newer if value == newer.value else Held(_version(older, newer), value)
        return self._held.setdefault((plan, name), joined)

    async def value(self, plan: Join | str | NoBase, name: str, clashes: list[Leaf]) -> Held:
        """Return the join of any other channel, and add to ``clashes`` what it leaves out."""
        if not isinstance(plan, Join):
            return await self.held(plan, name)
        if (plan, name) not in self._held:
            self._held[plan, name] = await self._joined(plan, name, clashes)
        return self._held[plan, name]

    async def _joined(self, plan: Join, name: str, clashes: list[Leaf]) -> Held:
        older, newer = [await self.value(one, name, clashes) for one in (plan.older, plan.newer)]
        if older.value is ABSENT or older.version == newer.version:
            return newer
        base = await self.value(plan.base, name, [])
        base = Held(value=UNKNOWN) if base.is_partial else base
        if self._codec.is_same(older.value, base.value):
            return newer
        if newer.value is ABSENT or self._codec.is_same(newer.value, base.value):
            return older._replace(version=_version(older, newer))
        merge = ChannelMerge(self._channels.get(name), self._codec)
        merged: MergedValue = merge.merged(base.value, older.value, newer.value)
        if merged.accumulates and base.value is not UNKNOWN:
            writes = await self._writes(plan, name)
            merged = merge.replayed(base.value, newer.value, writes, older.value) or merged
        if merged.has_clash:
            loser = plan.older.newer if isinstance(plan.older, Join) else plan.older
            clashes.append(Leaf(loser, clash=name, is_lasting=merged.accumulates))
        return Held(_version(older, newer), merged.value, merged.accumulates or older.is_partial)

    async def summary(self, ids: Sequence[str], messages: Held) -> Held:
        """Return deepagents' summary for joined messages, out of those of some checkpoints."""
        held = [await self.held(one, SUMMARY) for one in ids]
        chats = [(await self.held(one, "messages")).value for one in ids]
        found = joined_summary(
            [*zip([one.value for one in held], chats, strict=True)], messages.value
        )
        if found is None or found is held[-1].value:
            return held[-1]
        return Held(_version(held[-1], messages), found)

    async def held(self, checkpoint: str | NoBase, name: str) -> Held:
        """Return a channel as a checkpoint has it."""
        if isinstance(checkpoint, NoBase) or checkpoint not in self.checkpoints:
            return Held(value=ABSENT if checkpoint is NoBase.BEGAN_APART else UNKNOWN)
        if (checkpoint, name) not in self._held:
            stored = self.checkpoints[checkpoint]
            version = stored.record["versions"].get(name)
            self._held[checkpoint, name] = Held(version, await self._decoded(stored, name))
        return self._held[checkpoint, name]

    async def _decoded(self, stored: StoredCheckpoint, name: str) -> Any:
        channel, load = self._channels.get(name), self._codec.load
        is_delta = hasattr(channel, "replay_writes")
        if name in stored.channels:
            value = await self._unfolded(load(stored.values[name]))
            return value.value if type(value).__name__ == "_DeltaSnapshot" else value
        if not is_delta or name not in stored.record["versions"]:
            return ABSENT
        history = stored.values[name] if name in stored.record.get(HISTORIES, ()) else None
        if history is None:
            place = self._namespace, stored.id, [name]
            history = (await self._ask(lambda threads: threads.histories(*place)))[name]
        entries = [(task, name, load(data)) for task, data in history_entries(history)]
        seeds = [await self._unfolded(value) for task, _, value in entries if task is None]
        replayed = self._channels[name].from_checkpoint(seeds[0] if seeds else None)
        replayed.replay_writes([one for one in entries if one[0] is not None])
        return replayed.get()

    async def _unfolded(self, value: Any) -> Any:
        """Return the messages of a transcript for its pointer, and any other value as it is."""
        if not is_pointer(value):
            return value
        place = self._namespace, value.transcript_id, value.head
        entries = await self._ask(lambda threads: threads.entries(*place))
        return [self._codec.load(data) for _, data in entries]

    async def _writes(self, plan: Join, name: str) -> list[Any]:
        """Return the stored writes of the newer branch to a channel."""
        base = plan.base if isinstance(plan.base, str) else None

        async def read(threads: Threads) -> list[list[bytes]]:
            path = await Lineage(threads, self._namespace).path(base, plan.newer)
            pending = [await threads.pending(self._namespace, key) for key in path[:-1]]
            return [[one.data for one in writes if one.channel == name] for writes in pending]

        return [self._codec.load(data) for step in await self._ask(read) for data in step]


def _version(older: Held, newer: Held) -> Any:
    """Return a version for a joined value, which no branch has stored a value under."""
    versions = [one.version for one in (older, newer) if one.version is not None]
    highest = max(versions, default=None)
    if type(highest) is not str:
        return highest
    return f"{highest.partition('.')[0]}.{zlib.crc32(repr(versions).encode()):08x}"
