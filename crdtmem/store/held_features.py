"""The list of the features whose data a store holds, and the format version that follows from it.

A version that lacks one of these features would misread the store, so it has to refuse it. From
0.5.0 on a version compares the list with its own features, so a new feature needs no new format.
Earlier versions compare only a number, which rises with the list: see ``sqlite_format``.

The list changes in the commit that stores the data. Only a downgrade shortens it, since the log and
the history keep what the state has lost. Versions up to 0.4.0 write without keeping the list, so it
names the last boot for which it is complete. After any other boot, recovery searches the state.

Opening a store never locks out the release that used it last. No format admits 0.4.0 and refuses
0.3.0, so a store in which 0.4.0 has used its features stays open to both: see ``admits_0_4_0``.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from crdtmem.crdt.features import FEATURES, later_than
from crdtmem.errors import ConditionFailed, StoreCorrupt, StoreVersion

HELD: Final = "store.features"
"""The metadata with the ``HeldFeatures``."""

LAST_WITHOUT_LIST: Final = "0.4.0"
"""The last release that does not read the list. It reads the same formats as 0.3.0."""

SQLITE_FORMAT: Final = 4
POSTGRES_FORMAT: Final = 2
"""The formats of stores with a feature that 0.3.0 lacks; this program reads no higher ones."""


class HeldFeatures(NamedTuple):
    """The features of a store's data; complete if ``boot`` is the store's last boot."""

    names: frozenset[str] = frozenset()
    boot: int = 0
    admits_0_4_0: bool = False
    """Whether the features of 0.4.0 leave the format as it is."""

    @property
    def guarded(self) -> frozenset[str]:
        """The features that decide the format version."""
        if self.admits_0_4_0 and not later_than(LAST_WITHOUT_LIST, self.names):
            return self.names.difference(later_than("0.3.0", self.names))
        return self.names

    def encode(self) -> bytes:
        """Return the value of the metadata ``HELD``."""
        return json.dumps(self._asdict() | {"names": sorted(self.names)}).encode()

    def at_boot(self, former: int, boot: int) -> HeldFeatures:
        """Return the list for a new boot: it stays complete if it was at the former one."""
        return self._replace(boot=boot) if self.boot == former else self.found((), self.boot)

    def found(self, features: Iterable[str], boot: int) -> HeldFeatures:
        """Return the list with the features found in a store that a release without it has used.

        Later features are left out: that release has had this data, so it may go on with it.
        """
        found = frozenset(features)
        names = self.names | found.difference(later_than(LAST_WITHOUT_LIST, found))
        return HeldFeatures(names, boot, self.admits_0_4_0 or bool(later_than("0.3.0", names)))


def read_held(metadata: Mapping[str, bytes], where: str) -> HeldFeatures:
    """Return the list in a store's metadata.

    Raises ``StoreVersion`` if it names a feature that this program lacks, and ``StoreCorrupt``.
    """
    if HELD not in metadata:
        return HeldFeatures()
    try:
        content = json.loads(metadata[HELD])
        names = frozenset(map(str, content["names"]))
        held = HeldFeatures(names, int(content["boot"]), bool(content.get("admits_0_4_0")))
    except (ValueError, TypeError, KeyError) as error:
        raise StoreCorrupt(
            f"the features of {where} cannot be read: {error!r}",
            hint="restore a backup, or start on an empty path and refetch from peers",
        ) from error
    if unknown := sorted(held.names - FEATURES):
        raise StoreVersion(
            f"{where} holds data that this program would misread: {', '.join(unknown)}",
            hint="run the newer crdtmem that wrote it, or restore a backup from before the upgrade",
            features=unknown,
        )
    return held


def require_readable(features: Iterable[str], where: str, release: str = LAST_WITHOUT_LIST) -> None:
    """Raise ``ConditionFailed`` if a release lacks one of the features of a store."""
    if later := later_than(release, features):
        raise ConditionFailed(
            f"{where} holds data that {release} would misread: {', '.join(later)}",
            hint="if a policy or a rule has such a setting, remove it; otherwise restore a backup "
            "from before the upgrade",
            features=later,
        )


def sqlite_format(features: Iterable[str]) -> int:
    """Return the lowest format of SQLite that every release without one of the features refuses."""
    later = later_than("0.2.0", features)
    return SQLITE_FORMAT if later_than("0.3.0", later) else 3 if later else 2


def postgres_format(features: Iterable[str]) -> int:
    """Return the same as ``sqlite_format`` for PostgreSQL, which 0.3.0 was the first to use."""
    return POSTGRES_FORMAT if later_than("0.3.0", features) else 1
