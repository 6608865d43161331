"""Computes how far from true time a node may rightly believe itself to be.

No node knows true time. It has its monotonic clock, its wall clock, and the clocks of the peers
that it hears. Its belief may be wrong only as far as one of these has misled it:

- More than half of the regions that it heard, its own included, showed that error.
- Its own clock drifted, or moved in steps of at most ``SMALL_STEP_US``.
- Its clock has shown the error for a day without a witness, or at the first start, or at any start
  of the only node.
- It has restarted, and one of the first peers that it heard had an excuse for that error. No
  monotonic clock spans a downtime, so it takes a peer's belief, but none from over ``OUTVOTED_US``
  before a time that it has believed itself.

Such an excuse ends once the node has heard a majority agree on a better time for ``_SURE_US``. So
a jump of a minority's clocks excuses nothing, not even in a partition.

The result depends only on the records of ``clock_records``, not on what the node has computed.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import pairwise
from math import inf
from typing import Final

from crdtmem.crdt.units import DAY_US
from simulations.clock_records import Contact
from simulations.node import Machine
from simulations.world import SECOND, World

SMALL_STEP_US: Final = 10 * SECOND
"""A node follows steps of its clock up to this size, since time servers make them."""

OUTVOTED_US: Final = 300 * SECOND
"""A node dates writes by its wall clock, unless a majority differs from it by more than this."""

_SURE_US: Final = 12 * SECOND
"""A peer that is heard for so long, and hears the node, has answered a probe."""

_MEMORY_US: Final = 30 * SECOND
"""How long the answer to a probe may count."""

_MEASURING_US: Final = SECOND
"""The error of a comparison of two clocks that are not both right."""

AHEAD: Final = 1
BEHIND: Final = -1


def has_wrong_clocks(world: World) -> bool:
    """Return whether any clock was ever changed."""
    return any(one.clock.changes for one in (*world.machines.values(), *world.former.values()))


def hears_agreement(world: World, machine: Machine) -> bool:
    """Return whether most regions that a node hears now show one time, within ``OUTVOTED_US``."""
    now_us = world.kernel.now_us
    peers = [one for one in world.up() if machine.contacts.covers(one.name, now_us, now_us)]
    shown = [(one.region, [one.clock.error_us]) for one in (machine, *peers)]
    return _is_agreed(shown, {region for region, _ in shown})


class Belief:
    """The bound of one node's belief in one ``direction``; errors count positive that way."""

    def __init__(self, world: World, machine: Machine, direction: int) -> None:
        self._world, self._machine, self._direction = world, machine, direction

    def excused_us(self, at_us: int) -> float:
        """Return the greatest error that the node's belief may have at a time."""
        if not has_wrong_clocks(self._world):
            return 0
        return self._learned_us(at_us) + self._crept_us(at_us - _MEMORY_US, at_us) + _MEASURING_US

    def _learned_us(self, at_us: int) -> float:
        """Return the error that clocks and peers may have taught the node by a time."""
        error_us: float = 0
        teachers = self._first_contacts(at_us)
        for since_us, until_us in pairwise(self._moments(at_us)):
            misleading_us, correcting_us = self._medians(since_us, until_us)
            for contact in teachers.get(since_us, ()):
                error_us = max(error_us, self._told_us(contact, error_us))
            error_us += self._crept_us(since_us, until_us)
            error_us = max(error_us, misleading_us, self._unwitnessed_us(since_us, until_us))
            error_us = min(error_us, correcting_us)
        return error_us

    def _first_contacts(self, at_us: int) -> dict[int, list[Contact]]:
        """Return, by their beginnings, the contacts after a restart until one has answered."""
        contacts = self._machine.contacts
        found: dict[int, list[Contact]] = {}
        for start_us, end_us in pairwise([*contacts.starts_us[1:], at_us]):
            answered_us = min(end_us, at_us)
            for one in contacts.all:
                if start_us <= one.since_us < answered_us:
                    found.setdefault(one.since_us, []).append(one)
                    if one.until_us >= one.since_us + _SURE_US:
                        answered_us = min(answered_us, one.since_us + _SURE_US)
        return found

    def _told_us(self, contact: Contact, error_us: float) -> float:
        """Return the error that a restarted node may take from a peer; ``error_us`` is its own."""
        direction = self._direction
        if direction not in contact.told_us:
            peer = Belief(self._world, self._world.machine(contact.peer), direction)
            contact.told_us[direction] = peer._learned_us(contact.since_us)
        lived_us = contact.since_us - self._machine.contacts.starts_us[0]
        most_us = inf if direction == AHEAD else error_us + lived_us + OUTVOTED_US
        return min(contact.told_us[direction], most_us)

    def excused_in_date_us(self, since_us: int, until_us: int) -> float:
        """Return the greatest error of the date of a write that was staged within a period."""
        own_us = self._worst_us(self._machine, since_us, until_us)
        _, majority_us = self._medians(since_us, until_us)
        shown_us = min(own_us, majority_us + OUTVOTED_US + _MEASURING_US)
        return max(shown_us, self.excused_us(since_us), self.excused_us(until_us))

    def _moments(self, at_us: int) -> list[int]:
        """Return the times up to ``at_us`` between which neither witnesses nor clocks change."""
        contacts = self._machine.contacts
        peers = [self._world.machine(name) for name in dict.fromkeys(c.peer for c in contacts.all)]
        changes = [one.at_us for peer in (self._machine, *peers) for one in peer.clock.settings]
        changes += contacts.starts_us
        changes += [time for one in contacts.all for time in (one.since_us, one.until_us)]
        delays = 0, _SURE_US, _MEMORY_US + 1, DAY_US
        moments = {change + delay for change in changes for delay in delays} | {at_us - 1, at_us}
        return sorted(moment for moment in moments if contacts.starts_us[0] <= moment <= at_us)

    def _worst_us(self, machine: Machine, since_us: int, until_us: int) -> int:
        return max(self._direction * one for one in machine.clock.errors_us(since_us, until_us))

    def _crept_us(self, since_us: int, until_us: int) -> int:
        """Return how far drift and small steps have moved the node's own clock in a period."""
        moves_us = []
        for setting, first_us, last_us in self._machine.clock.stretches(since_us, until_us):
            moves_us.append(last_us - first_us)
            if since_us < setting.at_us and abs(setting.jump_us) <= SMALL_STEP_US:
                moves_us.append(setting.jump_us)
        return sum(max(0, self._direction * move_us) for move_us in moves_us)

    def _unwitnessed_us(self, since_us: int, until_us: int) -> float:
        """Return the error that the node's own clock may have taught it by the end of a period."""
        machine, starts_us = self._machine, self._machine.contacts.starts_us
        found_us: float = -inf
        for start_us in starts_us:
            is_alone = start_us == starts_us[0] or len(self._world.machines) == 1
            if is_alone and since_us <= start_us <= until_us:
                found_us = max(found_us, self._worst_us(machine, start_us, start_us))
        if until_us - DAY_US >= starts_us[0]:
            errors_us = machine.clock.errors_us(until_us - DAY_US + 1, until_us)
            found_us = max(found_us, min(self._direction * one for one in errors_us))
        return found_us

    def _medians(self, since_us: int, until_us: int) -> tuple[float, float]:
        """Return the greatest error that a majority may have shown the node in a period, and the
        least that a majority has certainly not exceeded.
        """
        machine, world = self._machine, self._world
        heard = dict.fromkeys(
            one.peer
            for one in machine.contacts.all
            if one.since_us <= until_us and one.until_us >= since_us - _MEMORY_US
        )
        peers = [*map(world.machine, heard)]
        sure: list[tuple[int, str]] = []
        unsure: list[tuple[int, str]] = []
        for peer in peers:
            vote = self._worst_us(peer, since_us - _MEMORY_US, until_us), peer.region
            period = since_us - _SURE_US, until_us
            is_sure = machine.contacts.covers(peer.name, *period)
            (sure if is_sure and peer.contacts.covers(machine.name, *period) else unsure).append(
                vote
            )
        votes = [(self._worst_us(machine, since_us, until_us), machine.region), *sure]
        unsure.sort(reverse=True)
        polls = [votes + unsure[:count] for count in range(not sure, len(unsure) + 1)]
        middles = [_middle(poll) for poll in polls]
        misleading_us = max([lower for lower, _ in middles], default=-inf)
        upper_us = max([upper for _, upper in middles], default=inf)
        shown = [
            (one.region, one.clock.errors_us(since_us - _MEMORY_US, until_us)) for one in peers
        ]
        shown.append((machine.region, machine.clock.errors_us(since_us, until_us)))
        is_agreed = _is_agreed(shown, {region for _, region in votes})
        return misleading_us, upper_us if sure and is_agreed else inf


def _is_agreed(shown: list[tuple[str, list[int]]], counted: Container[str]) -> bool:
    """Return whether most regions show one time; only the ``counted`` may be among these."""
    regions: dict[str, list[int]] = {}
    for region, errors_us in shown:
        regions.setdefault(region, []).extend(errors_us)
    ranges = [(min(errors), max(errors)) for name, errors in regions.items() if name in counted]
    return any(
        2 * sum(least <= low and high <= least + OUTVOTED_US for low, high in ranges) > len(regions)
        for least, _ in ranges
    )


def _middle(votes: list[tuple[int, str]]) -> tuple[int, int]:
    """Return the lower and the upper median over regions; within one region, over machines."""
    regions: dict[str, list[int]] = {}
    for error_us, region in sorted(votes):
        regions.setdefault(region, []).append(error_us)
    errors_us = sorted(errors[len(errors) // 2] for errors in regions.values())
    if len(regions) == 1:
        (errors_us,) = regions.values()
    return errors_us[(len(errors_us) - 1) // 2], errors_us[len(errors_us) // 2]
