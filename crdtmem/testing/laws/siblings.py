"""Draws the siblings of a conflict: the user's values, with dots, times, authors and trust.

Stamps come from small sets, so that ties are common. Times tie only on request: two writes rarely
share a microsecond, and a rule that takes the newest value needs no second key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from hypothesis import strategies as st

from crdtmem.crdt.codec import freeze
from crdtmem.crdt.entries import BASIS, SEQUENCE_BITS, Entry, Stamp, dot_text, pack_dot
from crdtmem.crdt.units import SECOND_US
from crdtmem.errors import InvalidValue

START_US: Final = 1_700_000_000_000_000
"""The earliest time of a sibling."""

_REGIONS: Final = ("eu", "us", "ap", "sa", "af")
_STAMP_FIELDS: Final = {"author": str, "region": str, "trust": int, "metadata": dict}
_MOST_CROWDED: Final = 9


@dataclass(frozen=True, slots=True, kw_only=True)
class Sibling:
    """One concurrent write."""

    value: Any
    dot: int
    time_us: int
    order: int
    author: str
    region: str
    trust: int
    metadata: dict[str, Any]
    rank: int
    """Its place in the drawn permutation of the siblings."""

    def entry(self) -> Entry:
        """Return the write as a replica stores it; the entry shares nothing with the sibling."""
        origin = self.author, self.region, self.trust
        replica, metadata = self.dot >> SEQUENCE_BITS, freeze(self.metadata)
        stamp = Stamp(replica, self.order, self.time_us, *origin, metadata=metadata)
        return self.dot, freeze(self.value), stamp

    def repeated(self) -> Sibling:
        """Return the same write under the next dot, which no drawn sibling has."""
        return replace(self, dot=self.dot + 1)

    def stamp_text(self) -> str:
        """Return the stamp for a message, without its empty parts."""
        parts = [self.region, f"at {(self.time_us - START_US) / SECOND_US:.6f} s"]
        metadata = {name: part for name, part in self.metadata.items() if name != BASIS}
        named = {"author": self.author, "trust": self.trust, "metadata": metadata}
        return ", ".join(parts + [f"{name} {part!r}" for name, part in named.items() if part])


def in_dot_order(siblings: Iterable[Sibling]) -> list[Sibling]:
    """Return siblings in the order in which crdtmem passes them."""
    return sorted(siblings, key=lambda sibling: sibling.dot)


def shown(siblings: Iterable[Sibling]) -> Sibling:
    """Return the sibling that readers see by default: the latest of the highest trust."""
    return max(siblings, key=lambda one: (one.trust, one.time_us, one.order, one.dot))


def dots_text(siblings: Iterable[Sibling]) -> list[str]:
    """Return the dots of siblings, as a settlement lists them."""
    return sorted(dot_text(sibling.dot) for sibling in siblings)


def written_later(source: Sibling, siblings: Sequence[Sibling]) -> Sibling:
    """Return a sibling as a settler with its trust writes it anew, after all ``siblings``."""
    time_us = max(sibling.time_us for sibling in siblings) + SECOND_US
    order = max(sibling.order for sibling in siblings) + SECOND_US
    return replace(source, time_us=time_us, order=order, author="settler", metadata={})


def conflicts(
    values: st.SearchStrategy[Any],
    stamps: st.SearchStrategy[Any] | None,
    accepted: Callable[[Any], Any],
    *,
    is_crowded: bool,
) -> st.SearchStrategy[list[Sibling]]:
    """Draw two or more siblings in dot order, whose values have passed ``accepted``.

    If ``is_crowded``, there are more of them, and they may share a replica, a time and an order.
    """
    write = st.tuples(
        values,
        st.sampled_from([None, None, None, 0, 1]),
        st.integers(0, 2),
        st.integers(0, 1),
        st.sampled_from(["", "ada", "bob"]),
        st.integers(0, 1),
        st.integers(0, _MOST_CROWDED),
        st.just({}) if stamps is None else stamps,
    )

    def as_siblings(writes: list[tuple[Any, ...]]) -> list[Sibling]:
        made: list[Sibling] = []
        replica = 0
        for index, (value, twin, second, step, author, trust, rank, given) in enumerate(writes):
            # Wide strategies rarely draw one value twice, so some siblings copy an earlier one.
            is_twin = twin is not None and index > 1
            replica += 0 if is_crowded and index and rank % 3 == 2 else 1
            time_us = START_US + second * SECOND_US + (0 if is_crowded else index)
            sibling = Sibling(
                value=made[twin].value if is_twin else accepted(value),
                dot=pack_dot(replica, 10 + 2 * index),
                time_us=time_us,
                order=START_US + step if is_crowded else time_us,
                author=author,
                region=_REGIONS[(replica - 1) % len(_REGIONS)],
                trust=trust,
                metadata={},
                rank=rank,
            )
            made.append(replace(sibling, **_checked_stamp(given)))
        return made

    most = _MOST_CROWDED if is_crowded else len(_REGIONS)
    return st.lists(write, min_size=2, max_size=most).map(as_siblings)


def _checked_stamp(given: object) -> dict[str, Any]:
    if not isinstance(given, Mapping) or not all(
        name in _STAMP_FIELDS and isinstance(part, _STAMP_FIELDS[name])
        for name, part in given.items()
    ):
        raise InvalidValue(
            f"stamps drew {given!r:.80}, which is no stamp",
            hint="draw dicts with some of author (text), region (text), trust (int) and "
            "metadata (dict)",
        )
    stamp: dict[str, Any] = freeze(dict(given))
    return stamp
