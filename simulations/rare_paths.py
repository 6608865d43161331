"""Lists the rare paths that a long campaign must reach.

A campaign may pass only because it missed the places where defects hide, such as a crash between a
commit and its answer. So code and faults call ``world.sometimes(name)`` where something rare
happens. For each path, the table names the faults that lead there, and how many runs with one of
them reach it at least: one in ``one_in``. These runs are the path's *opportunities*. After ``SURE``
times as many opportunities, a path that still works is missed with a probability of e^-SURE, which
is less than one in a million campaigns for the whole table. From then on, a campaign fails if it
has not reached the path. Every fault must strike, too. Paths that are too rare for this
(``SELDOM``) are only counted, and have tests of their own.

Every name in the table is used in a call of ``sometimes``, and the other way round. A campaign of
``LONG`` runs requires every path that is not ``SELDOM``.

Source: FoundationDB's and Antithesis's "sometimes" assertions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from simulations.faults import FAULTS

SURE: Final = 20
"""A working path may be missed with a probability of e^-SURE."""

LONG: Final = 10_000
"""The number of runs after which every path is required."""

SELDOM: Final = 0
"""In place of a frequency: the path is too rare to be required."""

_RUNS_PER_FAULT: Final = 15
"""At least one run in this many has a given fault; in random plans it is one in 8 to 12."""


class Rare(NamedTuple):
    """One rare path: how it is reached, and its least frequency.

    ``one_in`` counts opportunities: runs in which one of ``faults`` struck, or all runs if there
    are none. The frequency is at most half of the measured one.
    """

    reached_by: str
    one_in: int
    faults: tuple[str, ...] = ()


_NEW_IDS: Final = ("evict", "clone", "restored_backup")
_COPIES: Final = ("clone", "restored_backup")
_DEATHS: Final = ("crash", "crash_loop", "region_loss", "clone", "restored_backup", "lost_disk")

SOMETIMES: Final[dict[str, Rare]] = {
    "a crash between two effects": Rare("the fault die", 4, ("die",)),
    "a crash between the commit and its answer": Rare("a crash while a disk writes", 150, _DEATHS),
    "a torn write": Rare("the fault torn_write", 12, ("torn_write",)),
    "two streams crossed": Rare("two nodes that dial each other at once", 4),
    "a stream dropped for its unread bytes": Rare("narrow links, small buffers", SELDOM),
    "a damaged record": Rare("bytes that are altered or repeated", 8, ("corrupt",)),
    "a large frame resumed": Rare("a connection that breaks on a thin line", 30, ("thin",)),
    "a snapshot resumed": Rare("a connection that breaks during a snapshot", SELDOM),
    "a node went on under a new id": Rare("evictions, clones, old backups", 12, _NEW_IDS),
    "a copy's life was outbid": Rare("copies that end in the mesh", 40, _COPIES),
    "a disk harmed: rot": Rare("rot, rotten_checkpoint", 8, ("rot", "rotten_checkpoint")),
    "a disk harmed: lost tail": Rare("the fault lost_tail", 12, ("lost_tail",)),
    "a disk replaced by an empty one": Rare("the fault lost_disk", 12, ("lost_disk",)),
    "a backup restored": Rare("the fault restored_backup", 8, ("restored_backup",)),
    "a store cloned": Rare("the fault clone", 4, ("clone",)),
    "an entry lost, to be repaired": Rare("the fault lost_entry", 12, ("lost_entry",)),
    "a node short of memory": Rare("the fault little_memory", 4, ("little_memory",)),
    "a table packed": Rare("plans that pack", 8),
    "a packed table unpacked": Rare("plans that pack", 8),
    "a table packed during a commit": Rare("plans that pack", 10),
    "a table packed during a checkpoint": Rare("packing, with a small checkpoint_bytes", 40),
    "a table packed during an erasure": Rare("packing, with the workload erasure", 100),
    "a table packed during the sending of a snapshot": Rare("packing, and a node behind", 400),
    "a table packed during the receiving of a snapshot": Rare("packing, and a node behind", 400),
    "a table packed during a repair": Rare("packing, with lost_entry", 30, ("lost_entry",)),
    "a crash with packed tables": Rare("packing, with crashes", 12, _DEATHS),
    "a start with packed tables": Rare("a small allowance, with crashes", 30, _DEATHS),
    "a chunk packed onto a full shelf": Rare("the fault full_shelf", 8, ("full_shelf",)),
    "a node ended by its shelf": Rare("the fault failing_shelf", 12, ("failing_shelf",)),
    "an eviction proposed": Rare("the fault evict", 6, ("evict",)),
    "an eviction refused": Rare("the fault evict without a majority", 16, ("evict",)),
    "a member retired": Rare("the fault short_lived", 8, ("short_lived",)),
    "a retirement failed": Rare("the last member, or one that is cut off", 16, ("retirement",)),
    "a cluster founded anew": Rare("ids given up until no member is left", SELDOM),
    "a stream of version 1, of two programs": Rare("upgrade, of one end", 12, ("upgrade",)),
    "a stream of version 2, of two programs": Rare("upgrade, of both ends", 16, ("upgrade",)),
    "a client began a new session": Rare("evictions, and long cuts", 60),
    "a client gave up waiting": Rare("the fault freeze", 4, ("freeze",)),
    "a member lied": Rare("the fault liar", 4, ("liar",)),
    "a key rotated: install": Rare("the fault rotate_keys", 10, ("rotate_keys",)),
    "a key rotated: use": Rare("the fault rotate_keys", 20, ("rotate_keys",)),
    "a key rotated: remove": Rare("the fault rotate_keys", 30, ("rotate_keys",)),
    "a write repeated without knowing what became of it": Rare("crashes under clients", 20),
}
"""Every rare path by name."""


class Coverage:
    """The paths that a campaign has reached, and their opportunities."""

    def __init__(self) -> None:
        self.runs = 0
        self.reached: Counter[str] = Counter()
        self.struck: Counter[str] = Counter()
        self.opportunities: Counter[str] = Counter()

    def add(self, reached: Mapping[str, int], injected: Mapping[str, int], runs: int = 1) -> None:
        """Count one run, or several equal ones."""
        self.runs += runs
        self.reached.update(reached.keys())
        for fault in injected:
            self.struck[fault] += runs
        for name, rare in SOMETIMES.items():
            if not rare.faults or not injected.keys().isdisjoint(rare.faults):
                self.opportunities[name] += runs

    @property
    def missed(self) -> list[str]:
        """The paths and faults that should have been reached by now, but were not."""
        found = [
            name
            for name, rare in SOMETIMES.items()
            if rare.one_in != SELDOM
            and self.opportunities[name] >= SURE * rare.one_in
            and not self.reached[name]
        ]
        if self.runs >= SURE * _RUNS_PER_FAULT:
            found += [f"the fault {name}" for name in FAULTS if not self.struck[name]]
        return found
