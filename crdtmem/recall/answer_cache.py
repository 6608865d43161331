"""Caches answers to questions, by space, within a limit of bytes.

The eviction is S3-FIFO, so that a client that asks everything once does not evict the answers that
many agents use. A new answer enters the *small* queue, a tenth of the room. At its end it moves to
the *main* queue if it was used more than once; otherwise it is evicted. In the main queue, each
recent use, up to three, gives an answer another round. The names of answers that left the small
queue, or that a change dropped, are remembered for a while (*ghosts*): an answer that returns under
such a name enters the main queue at once.

Every change of a space's facts raises the *edition* of the space and drops all its answers. A
user's space shares edition and usage with its main space: a change of the user's facts drops the
answers of that space and of the main space, and a change in the main space drops all. Spaces
without answers are forgotten when there are many.

Invariants: ``get`` returns only answers of the current edition that hold at ``now_us``; all answers
together, with their overhead, take at most ``limit_bytes``.

Source: Yang et al., "FIFO queues are all you need for cache eviction" (SOSP 2023); here the queues
are measured in bytes.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Final

from cachetools import FIFOCache

from crdtmem.crdt.facts.user_spaces import main_space_of

OVERHEAD_BYTES: Final = 1_024
"""Memory per answer beside its data: name, question and places in the queues."""

_SMALL_SHARE: Final = 10
"""The small queue gets one part in so many of the room."""
_MAX_FREQUENCY: Final = 3
_BYTES_PER_GHOST: Final = 4_096
_IDLE_SPACES: Final = 2_048
"""At least so many spaces without answers keep their usage."""
_REFRESH_USES: Final = 2
"""An answer with so many uses is computed again after a change, before the next question."""

Space = tuple[str, ...]
Name = tuple[Space, bytes]


@dataclass(slots=True, unsafe_hash=True)
class EncodedAnswer[Question]:
    """An encoded answer. It holds from ``since_us`` until before ``until_us``, if that is set."""

    question: Question
    data: bytes
    since_us: int
    until_us: int | None = None

    def holds(self, now_us: int) -> bool:
        """Return whether the answer is valid at ``now_us``."""
        return self.since_us <= now_us and (self.until_us is None or now_us < self.until_us)


@dataclass(slots=True)
class CacheUsage:
    """Usage of the cache by one space or all; the last three fields count since the start."""

    answers: int = 0
    size_bytes: int = 0
    hits: int = 0
    misses: int = 0
    evicted: int = 0

    def __add__(self, other: CacheUsage) -> CacheUsage:
        return CacheUsage(*(getattr(self, n) + getattr(other, n) for n in CacheUsage.__slots__))

    def as_value(self) -> dict[str, Any]:
        """Return the fields as a dict, with the share of questions that were hits."""
        asked = self.hits + self.misses
        value: dict[str, Any] = {name: getattr(self, name) for name in CacheUsage.__slots__}
        return {**value, "hit_rate": round(self.hits / asked, 4) if asked else None}


class _CachedAnswer[Question]:
    """An answer in one of the queues."""

    __slots__ = ("answer", "frequency", "size_bytes", "uses")

    def __init__(self, answer: EncodedAnswer[Question]) -> None:
        self.answer = answer
        self.size_bytes = len(answer.data) + OVERHEAD_BYTES
        # ``uses`` counts all uses. ``frequency`` is S3-FIFO's: bounded, and lowered by each round.
        self.uses = 0
        self.frequency = 0


class _SpaceState:
    """The edition of a main space, the names of its and its users' answers, and their usage."""

    __slots__ = ("edition", "names", "usage")

    def __init__(self, edition: int) -> None:
        self.edition = edition
        self.names: dict[Space, dict[Name, None]] = {}
        self.usage = CacheUsage()


class _Queue[Question](OrderedDict[Name, _CachedAnswer[Question]]):
    """A queue of answers, the oldest first, with their total size."""

    def __init__(self) -> None:
        super().__init__()
        self.size_bytes = 0

    def push(self, name: Name, held: _CachedAnswer[Question]) -> None:
        self[name] = held
        self.size_bytes += held.size_bytes

    def take(self, name: Name) -> _CachedAnswer[Question]:
        held = self.pop(name)
        self.size_bytes -= held.size_bytes
        return held


class AnswerCache[Question]:
    """Caches answers by name: a space and some bytes. See the module."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._small: _Queue[Question] = _Queue()
        self._main: _Queue[Question] = _Queue()
        # Names of answers that are no longer held; such an answer returns to the main queue.
        self._ghosts = FIFOCache[Name, None](limit_bytes // _BYTES_PER_GHOST)
        self._spaces: dict[Space, _SpaceState] = {}
        self._most_spaces = _IDLE_SPACES
        # The highest edition so far, and the usage by all spaces.
        self._edition = 0
        self._total = CacheUsage()

    @property
    def size_bytes(self) -> int:
        """The memory that all answers take."""
        return self._small.size_bytes + self._main.size_bytes

    def edition(self, space: Space) -> int:
        """Return the current edition of a space, which ``put`` expects with an answer."""
        return self._state_of(space).edition

    def _state_of(self, space: Space) -> _SpaceState:
        main_space = main_space_of(space)
        found = self._spaces.get(main_space)
        if found is None:
            if len(self._spaces) >= self._most_spaces:
                self._forget_idle_spaces()
            found = self._spaces[main_space] = _SpaceState(self._edition)
        return found

    def _forget_idle_spaces(self) -> None:
        for space in [space for space, state in self._spaces.items() if not state.names]:
            del self._spaces[space]
        # Changes of a forgotten space go unnoticed, so answers that were begun before are late.
        self._edition += 1
        self._most_spaces = 2 * len(self._spaces) + _IDLE_SPACES

    def get(self, name: Name, now_us: int) -> bytes | None:
        """Return the answer of this name that holds at ``now_us``, else ``None``."""
        usage = self._state_of(name[0]).usage
        held = self._main.get(name) or self._small.get(name)
        if held is not None:
            if held.answer.holds(now_us):
                usage.hits += 1
                self._total.hits += 1
                held.uses += 1
                held.frequency = min(held.frequency + 1, _MAX_FREQUENCY)
                return held.answer.data
            self._drop(name, keep_name=held.uses > 0)
        usage.misses += 1
        self._total.misses += 1
        return None

    def holds(self, name: Name, now_us: int) -> bool:
        """Return whether ``get`` would find an answer, without counting a use."""
        held = self._main.get(name) or self._small.get(name)
        return held is not None and held.answer.holds(now_us)

    def put(self, name: Name, edition: int, answer: EncodedAnswer[Question]) -> bool:
        """Store an answer and return ``True``.

        Returns ``False`` without storing it if the space has a newer edition than ``edition``, or
        if the answer is too large or never holds.
        """
        held = _CachedAnswer(answer)
        is_late = edition != self._state_of(name[0]).edition or not answer.holds(answer.since_us)
        if is_late or held.size_bytes > self._small_bytes:
            return False
        if name in self._main or name in self._small:
            self._drop(name)
        while self.size_bytes + held.size_bytes > self.limit_bytes:
            self._make_room()
        keep_name = name in self._ghosts
        if keep_name:
            del self._ghosts[name]
        (self._main if keep_name else self._small).push(name, held)
        space = self._state_of(name[0])
        space.names.setdefault(name[0], {})[name] = None
        space.usage.answers += 1
        space.usage.size_bytes += held.size_bytes
        return True

    def forget(self, space: Space) -> list[Question]:
        """Drop all answers of a space and begin its next edition.

        Returns the questions of the answers with at least ``_REFRESH_USES`` uses, the most used
        first.
        """
        main_space = main_space_of(space)
        state = self._spaces.get(main_space)
        if state is None:
            return []
        state.edition = self._edition = self._edition + 1
        spaces = [*state.names] if space == main_space else [space, main_space]
        names = [name for each in spaces for name in state.names.get(each, ())]
        dropped = [(name, self._drop(name, keep_name=True)) for name in names]
        popular = [held for _, held in dropped if held.uses >= _REFRESH_USES]
        popular.sort(key=lambda held: -held.uses)
        return [held.answer.question for held in popular]

    def spaces(self) -> list[Space]:
        """Return the spaces that had a question and are not forgotten; none is a user's."""
        return [*self._spaces]

    def usage(self, space: Space | None = None) -> CacheUsage:
        """Return the usage of one space, or the sum over all."""
        if space is not None:
            return self._state_of(space).usage + CacheUsage()
        return self._total + CacheUsage(len(self._small) + len(self._main), self.size_bytes)

    # ------------------------------------------------------------------ eviction

    @property
    def _small_bytes(self) -> int:
        return self.limit_bytes // _SMALL_SHARE

    def _make_room(self) -> None:
        """Do one step of S3-FIFO: evict the oldest answer of a queue, or move it on."""
        if self._small and (self._small.size_bytes >= self._small_bytes or not self._main):
            name, held = next(iter(self._small.items()))
            if held.frequency > 1:
                self._small.take(name)
                held.frequency = 0
                self._main.push(name, held)
                return
        else:
            name, held = next(iter(self._main.items()))
            if held.frequency:
                held.frequency -= 1
                self._main.move_to_end(name)
                return
        self._drop(name, keep_name=name in self._small)
        self._state_of(name[0]).usage.evicted += 1
        self._total.evicted += 1

    def _drop(self, name: Name, *, keep_name: bool = False) -> _CachedAnswer[Question]:
        """Remove an answer from its queue; with ``keep_name`` its name becomes a ghost."""
        held = (self._main if name in self._main else self._small).take(name)
        space = self._state_of(name[0])
        del space.names[name[0]][name]
        if not space.names[name[0]]:
            del space.names[name[0]]
        space.usage.answers -= 1
        space.usage.size_bytes -= held.size_bytes
        if keep_name and self._ghosts.maxsize:
            self._ghosts[name] = None
        return held
