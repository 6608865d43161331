"""Joins the values that two branches have given to one channel.

A reducer that *accumulates*, such as a sum, is given the update that turns the base into one
branch's value. That update is derived from the two values, since the writes may be pruned or were
never stored, and is used only if the reducer confirms it. All other lists and dicts merge as values
do: see ``crdt.edits``.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import MAX_DEPTH
from crdtmem.crdt.edits import ABSENT, three_way

UNKNOWN: Final[Any] = object()
"""Stands for the value of a base that is not stored."""

_FAILED: Final[Any] = object()
_log = logging.getLogger("crdtmem.langgraph")


class Codec(NamedTuple):
    """A saver's serializer, by which values of any class are compared and copied."""

    dump: Callable[[Any], bytes]
    load: Callable[[bytes], Any]

    def is_same(self, one: Any, other: Any) -> bool:
        """Return whether two values are equal; sums of floats may differ by their rounding."""
        if any(value is mark for value in (one, other) for mark in (ABSENT, UNKNOWN, _FAILED)):
            return one is other
        if isinstance(one, dict) and isinstance(other, dict):
            return one.keys() == other.keys() and all(self.is_same(one[n], other[n]) for n in one)
        if type(one) is float and type(other) is float:
            return math.isclose(one, other)
        return one == other if isinstance(one, set | frozenset) else self._dumps_alike(one, other)

    def _dumps_alike(self, one: Any, other: Any) -> bool:
        return self.dump(one) == self.dump(other)


class MergedValue(NamedTuple):
    """A channel's value; after a clash it lacks some of the older branch's."""

    value: Any
    has_clash: bool = False
    accumulates: bool = False


class ChannelMerge:
    """Joins the values of one channel of a graph."""

    def __init__(self, channel: Any, codec: Codec) -> None:
        self._channel, self._codec = channel, codec
        names = "operator", "reducer", "accumulate"
        self._has_reducer = any(getattr(channel, name, None) for name in names)

    def merged(self, base: Any, older: Any, newer: Any) -> MergedValue:
        """Return the join of two values that both differ from their base."""
        is_same = self._codec.is_same
        if self._has_reducer and (self._accumulates(older) or self._accumulates(newer)):
            if base is UNKNOWN and type(older) is type(newer) is list:
                equal = takewhile(lambda two: is_same(*two), zip(older, newer, strict=False))
                base = [item for item, _ in equal]
            for changed, other in () if base is UNKNOWN else ((newer, older), (older, newer)):
                if found := self.replayed(base, changed, [self._update(base, changed)], other):
                    return found
            return MergedValue(newer, has_clash=True, accumulates=True)
        if is_same(older, newer):
            return MergedValue(newer)
        if type(older) is type(newer) and type(newer) in (list, dict):
            return self._by_parts(base if type(base) is type(newer) else None, older, newer)
        if self._has_reducer and (value := self._fed(older, [newer])) is not _FAILED:
            # A reducer that takes the last write gives another value in the other order.
            return MergedValue(value, not is_same(value, self._fed(newer, [older])))
        return MergedValue(newer, has_clash=True)

    def replayed(
        self, base: Any, changed: Any, writes: Sequence[Any], other: Any
    ) -> MergedValue | None:
        """Return ``other`` after some writes, if they make ``changed`` of the base."""
        made = self._fed(base, writes)
        if type(made) is type(changed) is list:
            # Earlier joins may have put the items of the base into another order.
            made, changed = (sorted(map(self._codec.dump, one)) for one in (made, changed))
        if not self._codec.is_same(made, changed):
            return None
        return None if (value := self._fed(other, writes)) is _FAILED else MergedValue(value)

    def _accumulates(self, value: Any) -> bool:
        """Return whether the reducer changes a value when it is given that value again."""
        if not self._codec.is_same(self._fed(value, [value]), value):
            return True
        # A reducer that keeps only the last items shows that for a single one.
        longer = self._fed(value, [value[-1:]]) if type(value) is list else None
        is_kept = type(longer) is list and len(longer) >= len(value)
        return is_kept and not self._codec.is_same(longer, value)

    def _fed(self, value: Any, writes: Sequence[Any]) -> Any:
        """Return a value after some writes. The reducer gets copies, which it may change."""
        if any(write is _FAILED for write in writes):
            return _FAILED
        dump, load = self._codec
        try:
            is_empty = value is ABSENT
            held = (
                self._channel.copy()
                if is_empty
                else self._channel.from_checkpoint(load(dump(value)))
            )
            for write in writes:
                held.update([load(dump(write))])
            return held.get()
        except Exception as error:  # noqa: BLE001 - a reducer need not take its own value as a write.
            _log.debug("a reducer has refused a derived write: %s", type(error).__name__)
            return _FAILED

    def _update(self, base: Any, value: Any) -> Any:
        """Return what has to be added to a base to make a value of it."""
        if base is ABSENT:
            return value
        if isinstance(base, dict) and isinstance(value, dict):
            changed = {
                name: self._update(base.get(name, ABSENT), part)
                for name, part in value.items()
                if not self._codec.is_same(base.get(name, ABSENT), part)
            }
            return {name: value[name] if one is _FAILED else one for name, one in changed.items()}
        if type(base) is type(value) is str:
            return value.removeprefix(base)
        if type(base) is type(value) and isinstance(value, list | tuple):
            old, new = ([*map(self._codec.dump, one)] for one in (base, value))
            if (left := Counter(old)) <= Counter(new):
                added = []
                for item, data in zip(value, new, strict=True):
                    left[data] -= 1
                    added += [item] * (left[data] < 0)
                return type(value)(added)
            # A reducer may keep only the last items.
            kept = next(
                len(old) - at for at in range(len(old) + 1) if old[at:] == new[: len(old) - at]
            )
            return value[kept:]
        try:
            return value - base
        except TypeError:
            return _FAILED

    def _by_parts(self, base: Any, older: Any, newer: Any) -> MergedValue:
        dump, load = self._codec

        def frozen(value: Any, room: int = MAX_DEPTH // 2) -> Any:
            """Return a value in which all but lists, dicts and plain scalars are serialized."""
            if room and type(value) is list:
                return tuple([frozen(item, room - 1) for item in value])
            if room and type(value) is dict and all(type(name) is str for name in value):
                return {name: frozen(value[name], room - 1) for name in sorted(value)}
            is_plain = value is None or type(value) in (str, bool, float)
            return (
                value if is_plain or (type(value) is int and abs(value) < 1 << 63) else dump(value)
            )

        def thawed(value: Any) -> Any:
            if type(value) is dict:
                return {name: thawed(part) for name, part in value.items()}
            if type(value) is tuple:
                return [*map(thawed, value)]
            return load(value) if type(value) is bytes else value

        value, has_clash = three_way(*map(frozen, (base or type(newer)(), older, newer)))
        return MergedValue(thawed(value), has_clash)
