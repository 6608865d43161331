"""Keeps the settings of a policy that the client which writes it is too old to know.

A client reads a policy into the fields of its own version, and writes all of them back. Without
this module, a program of 0.4.0 that changes a quota would also remove ``tasks_hours``.

From 0.6.0 on a client sends every setting that it knows (``crdt.policy.as_sent``). Earlier clients
leave out those that are off, and do not name their version. So the node takes the oldest release
that can have sent the write, and keeps the settings of all later ones.

An omitted setting is therefore turned off only if:

- the setting existed in 0.4.0, and the client is 0.4.0 or later;
- the write includes another setting that is at least as new, which shows that the client knows
  both;
- the policy was last written, at an upgraded node, by an older client that knew the setting;
- the write comes from ``crdtmem policy`` and changes nothing else, even if it only repeats the
  current quota; or
- the setting is ``below``, which extends a policy to subspaces.

Clients of 0.4.0 and 0.5.0 send the same bytes. If a space's own policy got a setting of 0.5.0 at a
node that noted no writer, the client may be the program that set it. A write that omits the setting
is then refused, so that neither program is misunderstood silently.

A policy sent to ``PUT …/policy`` is stored exactly as sent.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any, Final

from crdtmem.coordination.decisions import entries_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.entries import UNDOES
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_keys
from crdtmem.crdt.resolvers.base import recency
from crdtmem.crdt.table import State
from crdtmem.errors import ConditionFailed
from crdtmem.replica.replica import Replica
from crdtmem.replica.transaction import Operation, Options, Transaction

SETTINGS_SINCE: Final = {
    "history_days": 2,
    "below": 3, "events_days": 3, "events_count": 3, "events_mib": 3, "events_keep": 3,
    "half_life_days": 3,
    "facts_per_user": 4,
    "task_handover": 5, "tasks_hours": 5,
}  # fmt: skip
"""The first release with each setting that 0.1.0 lacks. Here a release is its minor version."""

WRITER: Final = "$client"
"""The metadata of a policy: the oldest release that its client can have had."""

_NAMES_ALL: Final = 6
"""The first release whose clients also name the settings that are off."""

_RANDOM_ID_BYTES: Final = (12, 20)
"""The lengths of operation ids before 0.4.0, without and with the salt of an API key."""

_log = logging.getLogger("crdtmem.policies")


def with_unknown_settings(
    step: Operation, space: SpaceName, transaction: Transaction, replica: Replica
) -> Operation:
    """Return an older client's write of a policy, with the present settings that it cannot know.

    Raises ``ConditionFailed`` if the client may as well be turning its own settings off.
    """
    if UNDOES in transaction.metadata:
        return step  # An undo sends the stored value, with all its settings.
    sent, options, held = step.arguments[0], step.options or Options(), replica.policies.of(space)
    possible = (1, 2, 3) if len(transaction.operation_id or b"") in _RANDOM_ID_BYTES else (4, 5)
    release = max([possible[0], *(SETTINGS_SINCE.get(name, 1) for name in sent)])
    # A program that has turned a setting on must be able to turn it off again.
    if (former := _last_writer(replica.state, space)) in possible:
        release = max(release, former)
    kept = _settings_after(release, held)
    # Only `crdtmem policy` writes conditionally. If nothing else changes, its option was `--no-…`.
    if options.conditional and Policy.from_value(sent | kept) == held:
        kept = _settings_after(max(release, possible[-1]), held)
    is_own = bool(entries_of(replica.state, (SYSTEM_SPACE, step.key)))
    if kept and release == 4 and former is None and is_own and not options.conditional:
        raise ConditionFailed(
            f"this policy omits {' and '.join(kept)}, and a client before 0.6.0 cannot say "
            "whether that means off",
            hint="upgrade the program; or turn each setting off, or set it again to keep it, "
            "with `crdtmem policy` of the node's version",
        )
    if kept:
        _log.warning(
            "an older client wrote a policy without %s, which the node keeps: "
            "remove a setting with `crdtmem policy`, or upgrade the client",
            ", ".join(kept),
        )
    return _with_writer(replace(step, arguments=(sent | kept,)), release)


def with_current_writer(step: Operation) -> Operation:
    """Return a current client's write of a policy, whose settings older clients then keep."""
    is_in_doubt = _settings_after(4, Policy.from_value(step.arguments[0]))
    return _with_writer(step, _NAMES_ALL) if is_in_doubt else step


def _with_writer(step: Operation, release: int) -> Operation:
    options = step.options or Options()
    return replace(step, options=replace(options, metadata={**options.metadata, WRITER: release}))


def _settings_after(release: int, policy: Policy) -> dict[str, Any]:
    """Return the settings of a policy that are on, and that a release does not know."""
    # Keeping ``below`` against a client's will could delete the history of the spaces below.
    settings = replace(policy, below=False).as_value().items()
    return {name: value for name, value in settings if SETTINGS_SINCE.get(name, 1) > release}


def _last_writer(state: State, space: SpaceName) -> Any:
    """Return the ``WRITER`` of the nearest policy at or above a space, or ``None``."""
    for key in policy_keys(space):
        if entries := entries_of(state, (SYSTEM_SPACE, key)):
            return max(entries, key=recency)[2].metadata.get(WRITER)
    return None
