"""Replays the claims of a fact, which may be about different times: see ``crdt.succession``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from crdtmem.api.undo.places import FieldHistory
from crdtmem.api.undo.writes import dot_of
from crdtmem.api.versions import Version
from crdtmem.crdt.entries import Entry, Stamp
from crdtmem.crdt.succession import of_other_times, overtaken


class ClaimHistory(FieldHistory):
    """The claims of a fact, with and without the writes to undo."""

    def add(self, version: Version, missing: Iterable[Sequence[int]]) -> None:
        """Add the next version.

        It may only clear away a claim that one of the writes has overtaken. That write has then
        hidden the claim.
        """
        super().add(version, missing)
        covered = self._covered.get(version.dot, (version, {}))[1]
        for own in self.written() if covered and not version.removed else ():
            for dot, old in covered.items():
                is_over = overtaken([_entry(old), _entry(own)], version.physical_us)
                if is_over and self._leaves(version, old):
                    self._hidden[own.dot] |= {dot}
                    self.without_writes[dot] = old

    def _leaves(self, later: Version, earlier: Version) -> bool:
        """Return whether two claims are about different times."""
        return bool(
            of_other_times(later.value, [_entry(earlier)], later.physical_us, revises=False)
        )

    def to_restore(self, now_us: int) -> list[Version]:
        """Return the claims to write again, without those whose time is over."""
        over = self._overtaken(now_us)
        return [one for one in super().to_restore(now_us) if one.dot not in over]

    def outlived(self, now_us: int) -> list[Version]:
        """Return the stored claims that a restored one has overtaken, and would compete with."""
        over = self._overtaken(now_us) if self.to_restore(now_us) else ()
        return [one for dot, one in self.live.items() if dot in over]

    def _overtaken(self, now_us: int) -> set[str]:
        claims = self.without_writes
        over = [entry[0] for entry in overtaken([*map(_entry, claims.values())], now_us)]
        return {dot for dot, one in claims.items() if dot_of(one) in over}


def _entry(version: Version) -> Entry:
    stamp = Stamp(0, version.order, version.physical_us, trust=version.trust)
    return dot_of(version), version.value, stamp
