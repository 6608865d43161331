"""Retires a node, by the verb ``retire`` or by SIGTERM with the setting ``retire_on_stop``.

``coordination.departure`` has the protocol. This module adds what only a node knows: which members
are alive, and the history, events and quarantined writes that would be lost with its store.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Any

from crdtmem.common.wall_clock import elapsed_us
from crdtmem.coordination.departure import Departed
from crdtmem.errors import ConditionFailed, CrdtmemError
from crdtmem.history.announcements import announcement_of
from crdtmem.membership.members import replica_text
from crdtmem.memory.only_copies import Inquiry, Loss
from crdtmem.node.handlers.cluster import hand_over, reachable_members, wait_until
from crdtmem.node.only_copies import loss_without, quarantined_writes

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts

_log = logging.getLogger("crdtmem.node")


async def retire(node: NodeParts, forced: bool, timeout_ms: int) -> dict[str, Any]:
    """Take a node out of its cluster, have it stop, and return the answer of the verb.

    Raises ``ConditionFailed``, or ``NotCovered`` after ``timeout_ms``; the node then works on.
    """
    ends_us, runtime = elapsed_us() + timeout_ms * 1_000, node.runtime
    audited = node.audit.retirement_result
    # A rescue may wait for an absent member, so half of the time is kept for the hand-over.
    await wait_until(lambda: not node.memory.services.rescuer.is_running, timeout_ms // 2)
    await wait_until(lambda: not node.memory.engine.departure.is_running, _left_ms(ends_us))
    await node.history.refresh()
    unrescued = await quarantined_writes(node, "retire", forced=forced)
    runtime.check_open()
    engine, ticket, now_us = node.memory.engine, runtime.ticket(), runtime.steady_us()
    history = _HistoryCheck(node, forced)
    # The node stops also if the caller has gone meanwhile.
    ticket.add_done_callback(partial(_stop_if_departed, node))
    deadline_us, reachable = now_us + ends_us - elapsed_us(), partial(reachable_members, node)
    runtime.apply(engine.retire(ticket, now_us, deadline_us, reachable, history.obstacle, audited))
    departed: Departed = await asyncio.shield(ticket)
    return {
        "replica": replica_text(engine.replica_id),
        "node": f"{node.settings.region}/{node.settings.node_name}",
        "heir": engine.epoch.name_of(departed.heir),
        "eviction": departed.eviction,
        "awaited": [engine.epoch.name_or_id(one) for one in departed.awaited],
        **history.loss._replace(writes=unrescued).as_value(),
    }


def _left_ms(ends_us: int) -> int:
    return (ends_us - elapsed_us()) // 1_000


def _stop_if_departed(node: NodeParts, ticket: asyncio.Future[Departed]) -> None:
    if ticket.exception() is None:
        departed = ticket.result()
        heir = node.memory.engine.epoch.name_of(departed.heir) or "another member"
        _log.info("retired: %s holds all writes, and the eviction is %s", heir, departed.eviction)
        node.stopping.set()


async def retire_and_stop(node: NodeParts) -> None:
    """Retire a node within ``retire_timeout_ms``, and have it stop even if that fails."""
    timeout_ms = node.settings.retire_timeout_ms
    ends_us = elapsed_us() + timeout_ms * 1_000
    note_result = node.audit.note("retire", "on SIGTERM", None)
    try:
        try:
            await retire(node, False, timeout_ms)
        except ConditionFailed as refusal:
            _log.warning("only writes and rights are handed over, as by leave: %s", refusal.message)
            # The last node of a cluster that is shut down has nobody to wait for.
            await hand_over(node, _left_ms(ends_us) if reachable_members(node) else 0)
            raise
    except CrdtmemError as error:
        note_result(error.code)
        _log.error("this node stops without having retired: %s", error)
    finally:
        node.stopping.set()


class _HistoryCheck:
    """Finds the history and the events that the members which stay would lack."""

    def __init__(self, node: NodeParts, is_forced: bool) -> None:
        self._node = node
        self._is_forced = is_forced
        self._inquiry = Inquiry(node.memory)
        self.loss = Loss()

    def obstacle(self, staying: frozenset[int]) -> str:
        """Return what the departure has to wait for, or an empty text."""
        engine = self._node.memory.engine
        # A member without a record may have joined by a snapshot a moment ago.
        known = [
            one for one in self._inquiry.answered(staying) if announcement_of(engine, one).record
        ]
        if not known:
            return "the other members to confirm their copies"
        self.loss = loss_without(self._node, known)
        if self._is_forced or not self.loss.text:
            return ""
        return f"a lasting member to fetch {self.loss.text}, which --force gives up"
