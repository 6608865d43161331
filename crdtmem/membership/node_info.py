"""Describes a node to its membership: its settings, and what its store remembers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from crdtmem.replica.group_commit import FLIGHT_DELTAS

EVICT_AFTER_US: Final = 60_000_000
REMOVE_AFTER_US: Final = 86_400_000_000
MOST_AWAY: Final = 64


@dataclass(slots=True, unsafe_hash=True)
class NodeInfo:
    """The settings and stored facts of a node that concern its membership.

    ``peers``: how many peers are configured; with none, a new node founds a cluster. ``joins``: the
    node was given the address of a cluster, so it never founds one, and waits to be admitted.
    ``predecessor``: the former replica id of this store, if any. ``predecessor_last``: the last
    sequence that it is known to have written under that id. ``boot``: counts the starts of the
    store. ``clustered``: whether the store remembers that its cluster had other members.
    ``excluded``: whether it remembers that they excluded this replica.
    ``skew_alarm_us``: distance from the median clock that raises an alarm. ``flight_deltas``: about
    how many deltas one fsync makes durable at most. ``isolated``: the node is never admitted.
    ``identity``: the node's public key, which its member records announce; empty for none.
    ``earlier_ids``: the former replica ids of this same store, without those that it had before it
    was copied or restored. ``account``: what the last of them wrote to bounded counters, if the
    store has all of it (an encoded ``coordination.stranded.Account``). ``shard``: the shard that
    the store must belong to; ``None`` takes that of the store. ``short_lived``: the node asks to be
    admitted as a short-lived member. ``evict_after_us``: the silence after which such a member is
    away. ``remove_after_us``: how long it may be away, and ``most_away``: how many may be.
    ``is_embedded``: a program has opened the store, so no node connects it to other shards.
    ``has_original``: whether the store was just copied from one that goes on; ``None`` if unknown.
    ``is_reading_copy``: the store is a temporary copy that keeps its id and never writes.
    """

    name: str = ""
    cluster: str = "crdtmem"
    peers: int = 0
    joins: bool = False
    address: str = ""
    skew_alarm_us: int = 500_000
    flight_deltas: int = FLIGHT_DELTAS
    boot: int = 1
    clustered: bool = False
    predecessor: int | None = None
    predecessor_last: int = 0
    isolated: bool = False
    identity: str = ""
    excluded: bool = False
    earlier_ids: tuple[int, ...] = ()
    account: bytes | None = None
    shard: int | None = None
    short_lived: bool = False
    evict_after_us: int = EVICT_AFTER_US
    remove_after_us: int = REMOVE_AFTER_US
    most_away: int = MOST_AWAY
    is_embedded: bool = False
    has_original: bool | None = None
    is_reading_copy: bool = False
