"""Searches for lost members: at seeds, dead members, and members of earlier incarnations.

After a long partition each side considers the other dead, and after a restart of all members none
knows another; gossip among live members alone never heals that. So a few addresses are tried at
jittered intervals, for ever: a seed at which no live member is listed, and some members that died,
were reaped or were saved by an earlier incarnation. The ping carries what is believed of the
member, so that it can refute; after an answer, tables are compared. While no other member is known,
attempts are frequent first and then rarer.

Only ``forget`` or a member's own departure ends the search for it. The saved addresses are limited
to those met last. Live members are not searched for.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from gossip.effects import Remember
from gossip.errors import Rejected
from gossip.messages import Dead, State
from gossip.pool.probe import Answered, Probe, Prober
from gossip.pool.saved_peers import read_peers, write_peers
from gossip.pool.shared_state import Pool
from gossip.pool.update_rules import UpdateRules
from gossip.wire.field_checks import address

_SEEDS: Final = 64
_AT_ONCE: Final = 16
"""Addresses that are tried at the start."""
_PER_TURN: Final = 3
_RECENT: Final = 16
"""Half of the attempts go to this many of the members lost last."""
_REMEMBER_US: Final = 1_000_000
"""The pause between two saves. If all members crash, they cannot find those met since the last."""


class Rejoin:
    """The search of one pool for lost members."""

    def __init__(
        self, pool: Pool, update_rules: UpdateRules, prober: Prober, remembered: bytes
    ) -> None:
        self._pool = pool
        self._update_rules = update_rules
        self._prober = prober
        self._seeds: dict[str, int] = {}
        """By address, the member that answered there last, or 0."""
        self._host_seeds: dict[str, None] = {}
        """The seeds that the host configured; seeds from other members do not displace them."""
        self._sought: dict[int, str] = self._read(remembered) if remembered else {}
        self._trying: set[str] = set()
        self._own_addresses: set[str] = set()
        self._failed_turns = 0
        self._saved = remembered

    def __len__(self) -> int:
        return len(self._seeds) + len(self._sought)

    # -------------------------------------------------------------- targets

    def add_seeds(self, addresses: Iterable[str], *, hearsay: bool = False) -> None:
        """Search for members at these addresses. Raises ``Malformed`` for an invalid one.

        Past 64 seeds the oldest are dropped, and those with ``hearsay`` (sent by another member)
        before those of the host.
        """
        for place in addresses:
            address(place)
            self._seeds[place] = self._seeds.pop(place, 0)
            if not hearsay:
                self._host_seeds[place] = self._host_seeds.pop(place, None)
        while len(self._seeds) > _SEEDS:
            peers = (place for place in self._seeds if place not in self._host_seeds)
            oldest = next(peers, None) or next(iter(self._seeds))
            del self._seeds[oldest]
            self._host_seeds.pop(oldest, None)

    def seek(self, member: int, place: str) -> None:
        """Search for a dead member at its last address."""
        self._sought.pop(member, None)
        self._sought[member] = place
        while len(self._sought) > self._pool.config.remembered_peers:
            del self._sought[next(iter(self._sought))]

    def found(self, member: int) -> bool:
        """End the search for a member; return whether there was one."""
        return self._sought.pop(member, None) is not None

    def seeks(self, member: int) -> bool:
        """Return whether there is a search for this member."""
        return member in self._sought

    # -------------------------------------------------------------- attempts

    def start(self) -> None:
        """Try seeds and saved members at once; schedule the next turn."""
        places = self._open_seeds()[:_AT_ONCE]
        rest = self._draw(_AT_ONCE - len(places))
        self._try([(0, place) for place in places] + rest)
        self._next_turn()

    def turn(self) -> None:
        """Try one seed and some lost members; schedule the next turn."""
        self._failed_turns += 1
        seeds = self._open_seeds()
        chosen = [(0, place) for place in self._pool.chance.sample(seeds, min(1, len(seeds)))]
        self._try(chosen + self._draw(_PER_TURN - len(chosen)))
        self._next_turn()

    def _next_turn(self) -> None:
        pool = self._pool
        wait_us = pool.config.rejoin_interval_us
        if not pool.table.live:
            # No other member is known: a whole pool may be starting at this moment.
            early_us = pool.config.probe_interval_us << min(self._failed_turns, 16)
            wait_us = min(wait_us, early_us)
        wait_us = wait_us // 2 + pool.chance.randrange(wait_us)
        pool.deadlines.set(("rejoin", 0), pool.now_us + wait_us)

    def try_now(self, addresses: Sequence[str]) -> None:
        """Try those of these seeds at which no live member is listed."""
        wanted = set(addresses)
        self._try([(0, place) for place in self._open_seeds() if place in wanted][:_AT_ONCE])

    def _open_seeds(self) -> list[str]:
        """Return the seeds at which no live member is listed."""
        table, mine = self._pool.table, self.own_addresses()
        found = []
        for place, member in self._seeds.items():
            # A seed may be a host name, and the member be listed by its IP address.
            entry = table.get(member)
            if place not in mine and table.at(place) is None and not (entry and entry.live):
                found.append(place)
        return found

    def _draw(self, count: int) -> list[tuple[int, str]]:
        """Return random lost members, half of them from those lost last.

        Where many ids are gone for good, the other side of a partition must not wait behind them.
        """
        chance, table = self._pool.chance, self._pool.table
        # A lost member cannot answer at an address that a live one has now.
        taken = self.own_addresses()
        sought = [
            (member, place)
            for member, place in self._sought.items()
            if place not in taken and table.at(place) is None
        ]
        if len(sought) <= count:
            return sought
        recent = chance.sample(sought[-max(_RECENT, count) :], (count + 1) // 2)
        rest = [one for one in sought if one not in recent]
        return recent + chance.sample(rest, count - len(recent))

    def _try(self, places: list[tuple[int, str]]) -> None:
        for member, place in places:
            if place not in self._trying:
                self._attempt(member, place)

    def _attempt(self, member: int, place: str) -> None:
        pool = self._pool
        entry = pool.table.get(member)
        before = None
        if entry is not None and entry.state is State.DEAD:
            before = Dead(entry.record.stamp, pool.me.member)
        timeout_us = pool.health.scaled(pool.config.probe_timeout_us)
        probe = Probe(
            member, place, self._answered, self._silent,
            timeout_us=timeout_us, verdict_us=2 * timeout_us,
            any_member=True, voidable=False, stream=True, before=before,
        )  # fmt: skip
        if self._prober.put(probe):
            pool.counters.rejoin_attempts += 1
            self._trying.add(place)

    def _silent(self, probe: Probe) -> None:
        self._trying.discard(probe.address)

    def _answered(self, probe: Probe, answer: Answered) -> None:
        """Add the member that answered to the table, and compare tables with it."""
        self._trying.discard(probe.address)
        record = answer.record
        if record is None:
            return
        if record.member == self._pool.me.member:
            self.note_own_address(probe.address)
            return
        known = self._pool.table.get(record.member)
        # The answer proves a record only for the member's own address, and not against a member
        # that is live elsewhere: a stranger may answer with any record.
        from_own_address = record.profile.gossip_address == probe.address
        self._update_rules.alive(
            record, proven=from_own_address and (known is None or not known.live)
        )
        if probe.address in self._seeds:
            self._seeds[probe.address] = record.member
        entry = self._pool.table.get(record.member)
        if entry is not None and entry.live:
            self._pool.counters.rejoined += 1
            self._failed_turns = 0
            self._pool.compare_soon(record.profile.gossip_address)

    def own_addresses(self) -> set[str]:
        """Return this member's address, and the seeds at which it has answered itself."""
        return {self._pool.address, *self._own_addresses}

    def note_own_address(self, place: str) -> None:
        """Note that an address is this member's own."""
        if len(self._own_addresses) < _SEEDS:
            self._own_addresses.add(place)
            self._trying.discard(place)

    # -------------------------------------------------------------- saved addresses

    def remember(self) -> None:
        """Return the known addresses to the host if they changed, and check again later."""
        pool = self._pool
        places = dict(self._sought)
        for entry in pool.table:
            if entry.live:
                places[entry.record.member] = entry.address
        kept = list(places.items())[-pool.config.remembered_peers :]
        peers = write_peers(kept)
        if peers != self._saved:
            self._saved = peers
            pool.emit(Remember(peers))
            pool.deadlines.set(("remember", 0), pool.now_us + _REMEMBER_US)

    def _read(self, remembered: bytes) -> dict[int, str]:
        try:
            return read_peers(remembered)
        except Rejected as error:
            self._pool.warn(
                "remembered",
                0,
                f"the saved member addresses cannot be read and are ignored: {error}",
            )
            return {}
