"""Verifies an update by probing the member that it is about.

An update that gives a living member another address or generation, or accuses a record that is
unknown here, is either important or forged; and a table from another member may list members that
are long gone. So the member is probed: first at its known address, where an answer with the known
record refutes the update; then at the address in the update, where an answer with the member's own
record proves it. Without any answer the update is refused, except an accusation or a departure,
which silence confirms.

Each member has at most one inquiry; ``_PENDING_LIMIT`` run at a time, and ``Config.members`` may
wait. Only a direct answer changes a living member's generation or address; for a member that is not
listed as alive, a helper's answer counts too.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from gossip.messages import Dead, Record, State, Suspect
from gossip.pool.probe import Answered, Probe, Prober
from gossip.pool.shared_state import Pool
from gossip.pool.update_rules import UpdateRules

_PENDING_LIMIT: Final = 32

Accusation = Suspect | Dead
_Request = tuple[Record | None, Accusation | None, str]


class UpdateVerifier:
    """Verifies the doubtful updates of one pool, each by an inquiry at its subject."""

    def __init__(self, pool: Pool, update_rules: UpdateRules, prober: Prober) -> None:
        self._pool = pool
        self._update_rules = update_rules
        self._prober = prober
        self._pending: dict[int, _Request] = {}
        self._waiting: OrderedDict[int, _Request] = OrderedDict()

    def __len__(self) -> int:
        return len(self._pending) + len(self._waiting)

    def verify(self, record: Record, accusation: Accusation | None) -> None:
        """Verify a member's record, or an accusation of that member."""
        self._enqueue(record.member, (record, accusation, ""))

    def request_record(self, member: int, address: str) -> None:
        """Ask the member at ``address`` for its record; so far only a packet from it is known."""
        self._enqueue(member, (None, None, address))

    def _enqueue(self, member: int, request: _Request) -> None:
        """Start an inquiry, or let it wait for room; refuse it if too many wait."""
        if member == self._pool.me.member or member in self._pending:
            return
        if len(self._pending) < _PENDING_LIMIT:
            self._begin(member, request)
        elif member in self._waiting or len(self._waiting) < self._pool.config.members:
            self._waiting[member] = request
        else:
            self._pool.refuse("inquiries")

    def _begin(self, member: int, request: _Request) -> None:
        record, _accusation, address = request
        entry = self._pool.table.get(member)
        claimed = record.profile.gossip_address if record is not None else address
        addresses = [entry.address] if entry is not None and entry.live else []
        if claimed not in addresses:
            addresses.append(claimed)
        self._pool.counters.inquiries += 1
        self._pending[member] = request
        self._probe_member(member, addresses, believed=bool(entry is not None and entry.live))

    def _probe_member(self, member: int, addresses: list[str], *, believed: bool) -> None:
        """Probe a member at the first of these addresses, and on silence at the next.

        ``believed`` means that the member is alive according to the table.
        """
        pool = self._pool
        record, accusation, _ = self._pending[member]
        timeout_us = pool.health.scaled(pool.config.probe_timeout_us)
        entry = pool.table.get(member)
        # After a departure silence is expected, so helpers are not asked to confirm it.
        brief = isinstance(accusation, Dead) and accusation.left
        brief = brief and not (entry is not None and entry.degraded)

        first_hand = believed or record is None
        if entry is not None and record is not None and entry.state is State.LEFT:
            # Only the member itself can deny its departure; a helper's answer does not count.
            first_hand = first_hand or record.generation == entry.record.generation

        def answered(probe: Probe, answer: Answered) -> None:
            self._answered(probe, answer, believed=believed)

        def silent(_probe: Probe) -> None:
            self._silent(member, addresses[1:])

        probe = Probe(
            member, addresses[0], answered, silent,
            timeout_us=timeout_us,
            verdict_us=timeout_us if brief else 2 * timeout_us,
            any_member=True, only=True, voidable=False, stream=not brief, before=accusation,
            helpers=0 if first_hand else pool.config.indirect_probes,
        )  # fmt: skip
        if not self._prober.put(probe):
            del self._pending[member]

    def _answered(self, probe: Probe, answer: Answered, *, believed: bool) -> None:
        """Decide about the update after an answer to its probe."""
        pool, rules = self._pool, self._update_rules
        member = probe.member
        record, accusation, _ = self._pending[member]
        entry = pool.table.get(member)
        if entry is not None:
            rules.answered(entry, answer.stamp)
        if answer.record is not None:
            newer = entry is None or answer.stamp > entry.record.stamp
            if entry is not None and answer.stamp < entry.record.stamp and not entry.proven:
                # The probe began after the higher stamp was listed, so this answer is not merely
                # older.
                rules.correct(entry, answer.record)
            elif entry is not None and entry.live and not newer:
                self._refused(entry.record, record, accusation)
            else:
                rules.alive(answer.record, proven=True)
        elif record is not None and record.stamp == answer.stamp and not believed:
            rules.alive(record, proven=True)
        self._finish(member)

    def _refused(self, known: Record, record: Record | None, accusation: Accusation | None) -> None:
        """Count an update that its subject has just contradicted; warn of an impersonation."""
        pool = self._pool
        if accusation is not None:
            pool.refuse("accusation")
        elif record is not None and record.stamp > known.stamp:
            pool.refuse("impersonation")
            fresh = pool.warn(
                "impersonation", known.member,
                f"an update about member {known.member} was refused: the member answers at "
                f"{known.profile.gossip_address} and contradicts it",
                claimed_address=record.profile.gossip_address,
                claimed_generation=record.generation,
                claimed_incarnation=record.incarnation,
            )  # fmt: skip
            if fresh and record.profile.gossip_address != known.profile.gossip_address:
                self._update_rules.introduce(known, record)

    def _silent(self, member: int, addresses: list[str]) -> None:
        """Probe the next address; after the last one, decide about the update."""
        if addresses:
            self._probe_member(member, addresses, believed=True)
            return
        accusation = self._pending[member][1]
        if accusation is not None:
            self._update_rules.decide(accusation)
        else:
            self._pool.refuse("unproven")
        self._finish(member)

    def _finish(self, member: int) -> None:
        self._pending.pop(member, None)
        if len(self._pending) < _PENDING_LIMIT:
            self.next()

    def next(self) -> None:
        """Start the inquiry that has waited longest, if there is room."""
        if self._waiting and len(self._pending) < _PENDING_LIMIT:
            self._begin(*self._waiting.popitem(last=False))
