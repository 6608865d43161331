"""Finds the policy that applies to a space: its own, or one of a space above it.

Every interface asks its backend for the replicated records, so all of them show the same policy.
``replica.derived_state`` applies the same rule to what a replica holds.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from crdtmem.api.shards.tenants import backend_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.policy import DEFAULT_POLICY, SYSTEM_SPACE, Policy, policy_key, policy_keys
from crdtmem.errors import ConditionFailed
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Operation, Options, Transaction, WriteOptions

if TYPE_CHECKING:
    from crdtmem.api.backend import InternalBackend


async def find_policy(
    backend: InternalBackend, space: SpaceName, **when: Any
) -> tuple[Policy, Reading]:
    """Return the policy that applies to a space, and the reading of the space's own record.

    ``when`` are arguments of ``Backend.read``, such as ``at_least``.
    """
    own, *above = policy_keys(space)
    reading = await backend.read(SYSTEM_SPACE, REGISTER, own, **when)
    if reading.exists:
        return Policy.from_stored(reading.value), reading
    # The space's shard has all policies above it, whichever shards own those spaces.
    backend = await backend_of(backend, space)
    for key in above:
        found = await backend.read(SYSTEM_SPACE, REGISTER, key, **when)
        if found.exists and (policy := Policy.from_stored(found.value)).below:
            return policy, reading
    return DEFAULT_POLICY, reading


async def turn_on_facts_per_user(backend: InternalBackend, space: SpaceName) -> None:
    """Set ``facts_per_user`` in the policy of a space, and keep its other settings."""
    while True:
        policy, reading = await find_policy(backend, space)
        if policy.facts_per_user:
            return
        value = replace(policy, facts_per_user=True).as_value()
        # Conditional, because the new policy contains the settings that were read.
        options = Options(observed=reading.observed.dots, conditional=True)
        transaction, key = Transaction(), policy_key(space)
        transaction.add(Operation(SYSTEM_SPACE, REGISTER, key, "set", (value,), options))
        try:
            await backend.commit(transaction, WriteOptions())
        except ConditionFailed as error:
            # With these details another call has changed the policy: it is read again.
            if "observed" not in error.details:
                raise
