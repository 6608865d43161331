"""Exempts a newcomer with an empty store from the erasures that were complete at its admission.

Otherwise each newcomer would leave a seen record and a report for every past erasure. The sponsor
writes one *exemption* instead, in the transaction of the admission. It refers to an earlier
exemption, and lists only the erasures that were completed since, so its size does not grow.

* No seen record is needed: the newcomer writes nothing before it has joined its admission, which
  follows these erasures.
* No report is needed: the newcomer gets its state and history from members that have erased the
  bytes. It still searches its store, and reports if it finds any, as after every late arrival.
  A member that returns with erased data names it in its report, and then it has to report too.

A store that held data before, such as a restored backup or that of an evicted member, may have the
bytes in its log or quarantine, and is never exempt.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Final

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.subjects import DONE
from crdtmem.crdt.table import State
from crdtmem.replica.transaction import Operation

EXEMPT: Final = "exempt "
"""The key prefix of an exemption; the ids of the newcomer and of its sponsor follow."""

_MOST_BYTES: Final = 256 << 10
"""Bounds the ids in one exemption. The newcomer reports the erasures that do not fit."""


class Exemptions:
    """The exemptions that a replica has joined. A set of erasures is held as a bit mask."""

    def __init__(self) -> None:
        self._bits: dict[str, int] = {}
        self._by_key: dict[str, int] = {"": 0}
        self._by_replica: dict[int, int] = {}
        # A state yields records in any order. These wait for the key to which they refer.
        self._waiting: dict[str, list[tuple[str, int, int]]] = {}

    def __copy__(self) -> Exemptions:
        """Return a copy for another thread."""
        other = Exemptions()
        other._bits, other._by_key = dict(self._bits), dict(self._by_key)
        other._by_replica = dict(self._by_replica)
        return other

    def covers(self, identity: str, replica: int) -> bool:
        """Return whether a replica is exempt from an erasure."""
        return self._has(self._by_replica.get(replica, 0), identity)

    def _has(self, mask: int, identity: str) -> bool:
        return identity in self._bits and bool(mask >> self._bits[identity] & 1)

    def note(self, key: str, value: Any) -> None:
        """Note an exemption. A malformed one exempts from nothing."""
        try:
            newcomer = int(key.removeprefix(EXEMPT).partition(" ")[0], 16)
            base, *added = value
        except TypeError, ValueError:
            return
        if any(type(one) is not str for one in value):
            return
        mask = sum({1 << self._bits.setdefault(one, len(self._bits)) for one in added})
        self._waiting.setdefault(base, []).append((key, newcomer, mask))
        known = [base] if base in self._by_key else []
        while known:
            base = known.pop()
            for name, replica, listed in self._waiting.pop(base, ()):
                whole = self._by_key[name] = self._by_key[base] | listed
                self._by_replica[replica] = self._by_replica.get(replica, 0) | whole
                known.append(name)

    def operations(
        self,
        newcomer: int,
        sponsor: int,
        erasures: Iterable[str],
        members: Collection[int],
        state: State,
        limits: Limits,
    ) -> list[Operation]:
        """Return the write that exempts a newcomer; nothing if no erasure is complete.

        Only records in the published ``state`` count, since ``members`` is read from there too.
        """
        table = state.find(ERASURES_SPACE, REGISTER)
        slots = {} if table is None else table.slots
        published = filter(slots.__contains__, self._by_key)
        base = max(published, key=lambda key: self._by_key[key].bit_count(), default="")
        added: list[str] = []
        room_bytes = min(_MOST_BYTES, limits.value_bytes // 2)
        for identity in sorted(one for one in erasures if not self._has(self._by_key[base], one)):
            owing = (one for one in members if not self.covers(identity, one))
            if all(f"{DONE}{identity} {one:016x}" in slots for one in owing):
                room_bytes -= len(identity.encode()) + 1
                if room_bytes < 0:
                    break
                added.append(identity)
        key = f"{EXEMPT}{newcomer:016x} {sponsor:016x}"
        write = Operation(ERASURES_SPACE, REGISTER, key, "set", ([base, *added],))
        return [write] if base or added else []
