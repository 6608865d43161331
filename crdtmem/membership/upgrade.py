"""Decides which releases may replicate with this replica, and when the cluster is upgraded.

A member runs this release, the previous one, or an *unsupported* one, as its features show (see
``crdt.features``). Two nodes of this release always accept each other, so a cluster of any release
can upgrade all its nodes at once. A node of an unsupported release is always refused. A node of the
previous release is refused in two cases:

- The cluster is upgraded, and may hold data that this node would misread.
- A member of an unsupported release is on record. The previous release replicates with that
  member, and would pass it this replica's batches, which it would misread.

The cluster is *upgraded* once a member has seen that all members run this release, and has said so
in its record. New forms of data follow that record causally, so every replica that holds them is
upgraded too. It never ends, even if a member has gone back to the previous release meanwhile: that
member is refused until it is upgraded again.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping
from typing import Final

from crdtmem.crdt.features import FEATURES, PREVIOUS_FEATURES
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ProtocolMismatch
from crdtmem.membership.members import Epoch, replica_text
from crdtmem.replication.messages import Hello
from crdtmem.version import PREVIOUS_RELEASE, __version__

UPGRADE_PATHS: Final = (
    f"install {__version__} on all nodes at once, or first {PREVIOUS_RELEASE} on all nodes, one at "
    "a time; then evict any member that is gone for good"
)
"""The ways out for a cluster with a member of an unsupported release."""


class ReleaseCheck:
    """Judges the peers of one replica by their releases."""

    def __init__(self, epoch: Epoch) -> None:
        self._epoch = epoch
        # Members whose records are outdated: they have greeted us with a supported release.
        self._supported: set[int] = set()

    @property
    def terms(self) -> Hashable:
        """A value that changes whenever a peer that was accepted may have to be refused."""
        return self._epoch.is_upgraded, self.unsupported

    def refusal(self, hello: Hello) -> ProtocolMismatch | None:
        """Return the error that refuses a peer because of its release, or ``None``."""
        features, peer = frozenset(hello.features), f"{hello.region}/{hello.node}"
        if not features >= PREVIOUS_FEATURES:
            self._supported.discard(hello.replica)
            return _unsupported_release([peer])
        if hello.replica in self._epoch.unsupported:
            self._supported.add(hello.replica)
        if features >= FEATURES:
            return None
        if self._epoch.is_upgraded:
            return ProtocolMismatch(
                f"{peer} runs crdtmem {PREVIOUS_RELEASE}, but all members of this cluster have run "
                f"{__version__}",
                hint=f"install {__version__} on {peer}; its store and its writes are kept",
            )
        epoch = self._epoch
        names = [epoch.name_of(one) or replica_text(one) for one in sorted(self.unsupported)]
        return _unsupported_release(names[:3], relay=peer) if names else None

    @property
    def unsupported(self) -> frozenset[int]:
        """The members that must not get our batches. A newcomer has written none."""
        epoch = self._epoch
        return epoch.unsupported - self._supported if epoch.is_member else frozenset()


def is_upgrade_due(epoch: Epoch) -> bool:
    """Return whether the records show this release for all members, but no upgrade yet."""
    return not (epoch.is_upgraded or epoch.lacking())


def completes_upgrade(
    epoch: Epoch, joined: VersionVector, connected: Mapping[int, Hello], sponsored: Collection[int]
) -> bool:
    """Return whether this replica may record that the cluster is upgraded.

    The records of a replica that was stopped lack the members that have joined or gone back since.
    So it must be connected to another member, and hold all that the ``connected`` members held at
    their greetings. A greeting is also newer than a record: it shows a member that has gone back,
    and a newcomer whose admission is not published yet.
    """
    if not is_upgrade_due(epoch):
        return False
    members = epoch.members
    if len(members) > 1 and members.isdisjoint(connected):
        return False
    return all(
        FEATURES.issubset(hello.features)
        and all(joined.get(one, 0) >= hello.vector.get(one, 0) for one in members)
        for replica, hello in connected.items()
        if replica in members or replica in sponsored
    )


def _unsupported_release(names: list[str], relay: str = "") -> ProtocolMismatch:
    passed_on = f", and {relay} would pass it writes that it misreads" if relay else ""
    return ProtocolMismatch(
        f"the member {', '.join(names)} runs a crdtmem before {PREVIOUS_RELEASE}{passed_on}",
        hint=UPGRADE_PATHS,
    )
