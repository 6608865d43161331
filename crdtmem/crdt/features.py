"""Lists the features of this program: data and reading rules that older versions do not know.

A replica refuses a batch with a datatype that it does not know, and then neither side receives the
other's writes. So each member announces the features that it reads, and a feature is written only
once every member has announced it (``membership.members``). A member that announces nothing reads
only the data that needs no feature. Every new datatype or resolver names its feature.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.entries import Field, as_siblings
from crdtmem.crdt.policy import (
    ERASURES_SPACE,
    POLICIES_BELOW,
    SETTING_FEATURES,
    SYSTEM_SPACE,
    policy_space,
)
from crdtmem.crdt.prolonging import PROLONGING
from crdtmem.crdt.resolvers import RESOLVERS
from crdtmem.crdt.shard_map import SHARDS
from crdtmem.crdt.streams.rules import RULE_FORMATS
from crdtmem.crdt.subjects import SUBJECT_ERASURE
from crdtmem.crdt.table import State
from crdtmem.crdt.table_index import TASKS_LABEL
from crdtmem.crdt.user_spaces import FACTS_PER_USER, is_user_space
from crdtmem.crdt.verdicts import VERDICTS, other_of

RIGHTS_ON_REQUEST: Final = "rights-on-request"
"""Announced by members that answer requests for rights. No data needs it."""

IMPORT_NOTES: Final = "import-notes"
"""Announced by members that recognise imports by one note per transaction: no join needs it."""

MARKED_COPIES: Final = "marked-copies"
"""Announced by members that give a derived entry the subjects of its source. No data needs it."""

SPACE_BUCKETS: Final = "space-buckets"
"""Announced by members that compare only the spaces whose digests differ. No data needs it."""

TASK_SCHEDULING: Final = "task-scheduling"
"""Announced by members that keep the due times, priorities, keys and cancellations of tasks."""

NEEDS: Final = "needs"
"""The field in which a task, or a request about one, names ``TASK_SCHEDULING``."""

FEATURES: Final = frozenset(
    {datatype.feature for datatype in DATATYPES.values()}
    | {resolver.feature for resolver in RESOLVERS.values()}
    | {
        PROLONGING,
        POLICIES_BELOW,
        RIGHTS_ON_REQUEST,
        SUBJECT_ERASURE,
        RULE_FORMATS,
        IMPORT_NOTES,
        MARKED_COPIES,
        SPACE_BUCKETS,
        TASK_SCHEDULING,
        FACTS_PER_USER,
        SHARDS,
        VERDICTS,
    }
) - {""}
"""The features that this program reads."""


def used_features(state: State) -> set[str]:
    """Return the features that a replica needs to accept the batches of a state."""
    tasks = {TASK_SCHEDULING} if _has_scheduled_task(state) else set()
    prolonging = {PROLONGING} if state.prolonged else set()
    policies = _features_of_policies(state)
    users = {FACTS_PER_USER} if any(map(is_user_space, state.index.spaces(FACT))) else set()
    erasing = {SUBJECT_ERASURE} if state.find(ERASURES_SPACE, REGISTER) else set()
    datatypes = {DATATYPES_BY_CODE[code].feature for code in state.index.datatypes()} - {""}
    system = state.find(SYSTEM_SPACE, REGISTER)
    shards = {SHARDS} if system is not None and SHARDS in system.slots else set()
    return datatypes | prolonging | policies | users | erasing | tasks | shards


def unread_features(state: State, read: Collection[str]) -> list[str]:
    """Return the features of a state that a newcomer does not ``read``.

    Only for a newcomer without ``VERDICTS`` does this look at the fields of all facts.
    """
    judged = {VERDICTS} if VERDICTS not in read and _has_verdict(state) else set()
    return sorted((used_features(state) | judged).difference(read))


def _has_verdict(state: State) -> bool:
    for space in state.index.spaces(FACT):
        table = state.tables[space, FACT]
        if table.packed is None:
            fields: Iterable[Iterable[Field]] = table.slots.values()
        else:
            fields = (columns.fields or () for columns in table.packed.columns())
        if any(other_of(field) for some in fields for field in some):
            return True
    return False


def needs_scheduling(value: object) -> bool:
    """Return whether a register's value in a space of tasks needs ``TASK_SCHEDULING``."""
    return type(value) is dict and value.get(NEEDS) == TASK_SCHEDULING


def _has_scheduled_task(state: State) -> bool:
    return any(
        needs_scheduling(value)
        for space in state.index.spaces(REGISTER, TASKS_LABEL)
        for slot in state.tables[space, REGISTER].slots.values()
        for _, value, _ in as_siblings(slot)
    )


def _features_of_policies(state: State) -> set[str]:
    """Return the features that the settings of the stored policies need."""
    system = state.find(SYSTEM_SPACE, REGISTER)
    return {
        feature
        for key, slot in ({} if system is None else system.slots).items()
        if policy_space(key) is not None
        for _, value, _ in as_siblings(slot)
        for name, feature in SETTING_FEATURES.items()
        if type(value) is dict and value.get(name) == feature
    }
