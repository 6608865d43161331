"""Names the features by which members, nodes and clients tell each other's releases.

A member lists its features in its greeting and in its record, and a node in its greeting of a
client. This release has one flag, ``THIS_RELEASE``. ``membership.upgrade`` decides from it when the
cluster is *upgraded*: from then on, no node of the previous release holds the cluster's data.

To add a form of data or a reading rule that the previous release would refuse or misread, such as a
datatype or a resolver, write or apply it only while ``Epoch.is_upgraded``. Until then, keep the
former behaviour, or refuse the call and name the members in ``Epoch.lacking()``. The store takes
its new format with the upgrade, so that the previous release no longer opens it.

The next release adds ``THIS_RELEASE`` to ``PREVIOUS_FEATURES``, lets ``UPGRADED_MARK`` take the
place of ``PREVIOUS_MARK``, names its own flag and mark, and deletes the former behaviours.
"""

from __future__ import annotations

from typing import Final

IMPLIED_FEATURES: Final = frozenset({
    "claims-for-persons", "facts-per-user", "folded-tokens", "history-on-request", "import-notes",
    "kafka-topics", "lenient-rules", "marked-copies", "paced-connections", "policies-below",
    "prolonging", "resolver-merge", "resolvers-by-trust", "rights-on-request", "rule-formats",
    "shards", "short-lived-members", "space-buckets", "streams", "subject-erasure",
    "task-handover", "task-retention", "task-scheduling", "verdicts", "worker-names",
})  # fmt: skip
"""The features for which a stored admission has one sign. The set must never change."""

PREVIOUS_FEATURES: Final = IMPLIED_FEATURES | {
    "away-members", "endings", "packed-ids", "resolver-support", "short-names", "runs-0.8",
}  # fmt: skip
"""The features of the previous release. Its nodes refuse a peer that leaves one out."""

THIS_RELEASE: Final = "runs-0.9"

FEATURES: Final = PREVIOUS_FEATURES | {THIS_RELEASE}
"""The features that this program announces."""

UPGRADED_MARK: Final = "all-run-0.9"
"""Listed among the features of a member that has seen all members run this release."""

PREVIOUS_MARK: Final = "all-run-0.8"
"""The mark of the upgrade to the previous release.

A member repeats it whenever it replaces its list of features. Its former list may have held the
only such mark, without which nodes of the previous release would return to older rules.
"""
