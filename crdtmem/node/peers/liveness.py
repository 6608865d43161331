"""Decides whether a member is alive, from the mesh's probes and from what replication brings.

Pure. Probes go to a member's announced address, and fail behind a router or on a full link while
its writes arrive. So a member that the mesh doubts or does not know is alive if

* its connection to this node brings bytes (``CONNECTION``), or
* a peer has a connection to it (``RELAY``); the peer closes that after ``silence_us`` of silence;
* or its writes or acknowledgements arrive over several hops (``ACKNOWLEDGEMENTS``).

Signs outlast a death: the last bytes are still on their way, and a peer closes its connection late.
So a sign overrules the mesh only if it cannot be older than the mesh's doubt, and a member that
dies is reported no later than by the mesh alone.

An idle member beyond the peers' connections sends no sign at all. It counts as alive while it
acknowledges what is written; its own neighbours report its death first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from crdtmem.replication.session import SyncConfig
from gossip.messages import State

PROBES: Final = "probes"
CONNECTION: Final = "connection"
RELAY: Final = "relay"
ACKNOWLEDGEMENTS: Final = "acknowledgements"

FAR_PATIENCE_US: Final = 600_000_000
"""How long changes may take over links that this node does not see. Their ends report sooner."""

_DISTRUST_US: Final = 600_000_000
"""How long a way counts at once, after it has proven the mesh wrong about a member."""


class Signs(NamedTuple):
    """What a node knows of one member at a moment. Durations are microseconds until then."""

    state: State | None = None
    """The mesh's state; ``None`` if the mesh does not know the member."""
    state_us: int | None = None
    """For how long the mesh has had that state, if it knows."""
    silent_us: int | None = None
    """The silence of the member's connection; ``None`` without one."""
    relay: int = 0
    """A peer that has a connection to the member; 0 for none."""
    relay_silent_us: int = 0
    progress: int = 0
    """A number that rises with each write and acknowledgement of the member that arrives."""
    lacks_changes: bool = False
    may_be_far: bool = False
    """Whether a member lives whose connections this node does not know."""
    region_is_far: bool = False
    """Whether such a member is in this member's region."""


class Liveness(NamedTuple):
    """A member's state. ``heard_by`` is the way of its last sign of life, empty before the first.

    ``since_us`` is the time in this state: for a dead or unknown member, without a sign.
    """

    state: State | None
    since_us: int
    heard_by: str = ""
    relay: int = 0


@dataclass(slots=True)
class _History:
    """What was seen of one member. Times are of the judge's clock."""

    state: State | None
    state_since_us: int
    progress: int
    doubted_us: int | None = None
    heard_us: int | None = None
    heard_by: str = ""
    was_near: bool = False
    """Whether it ever had a connection to this node or to a peer."""
    had_no_relay: bool = False
    """Whether it was without a relay at some time since the doubt began."""
    distrusted_until_us: int = 0
    """Until when a relay counts at once."""
    overruled_until_us: int = 0
    """Until when its connection counts at once."""


class LivenessJudge:
    """Judges the members of one node's cluster; call ``judge`` about once a second for each."""

    def __init__(self, config: SyncConfig) -> None:
        self._config = config
        self._histories: dict[int, _History] = {}
        self._looked_us: int | None = None
        self._clock_us = 0

    def keep(self, members: Collection[int]) -> None:
        """Forget all other members."""
        self._histories = {one: held for one, held in self._histories.items() if one in members}

    def judge(self, member: int, signs: Signs, now_us: int) -> Liveness:
        """Note the present signs of a member, and return its state."""
        if self._looked_us is not None:
            # While this process was suspended, no member could be heard.
            self._clock_us += min(now_us - self._looked_us, self._config.ping_us)
        self._looked_us, now_us = now_us, self._clock_us
        state = signs.state
        held = self._histories.setdefault(member, _History(state, now_us, signs.progress))
        if state != held.state:
            held.state, held.state_since_us = state, now_us
        state_us = now_us - held.state_since_us if signs.state_us is None else signs.state_us
        if state in (State.ALIVE, State.LEFT):
            held.doubted_us, held.heard_us, held.heard_by = None, None, PROBES
            return Liveness(state, state_us, PROBES)
        if held.doubted_us is None:
            held.doubted_us, held.had_no_relay = now_us - state_us, False
            held.progress = signs.progress
        way = self._sign_of_life(held, signs, now_us, now_us - held.doubted_us)
        if way:
            return Liveness(State.ALIVE, state_us, way, signs.relay if way == RELAY else 0)
        if held.heard_us is not None:
            state_us = now_us - held.heard_us
            # Where probes never work, the mesh takes minutes to confirm its suspicion.
            is_lost = state is None or held.heard_by != ACKNOWLEDGEMENTS
            if is_lost and state_us > self._config.silence_us:
                state = State.DEAD
        return Liveness(state, state_us, held.heard_by)

    def _sign_of_life(self, held: _History, signs: Signs, now_us: int, doubt_us: int) -> str:
        """Return the way by which a member that the mesh doubts is heard now; empty for none."""
        config, is_unknown = self._config, signs.state is None
        has_progressed, held.progress = signs.progress > held.progress, signs.progress
        held.had_no_relay |= not signs.relay
        held.was_near |= signs.silent_us is not None or signs.relay != 0
        if signs.silent_us is not None:
            if signs.state is State.DEAD and signs.silent_us < doubt_us:
                held.overruled_until_us = now_us + _DISTRUST_US
            usual_us = config.ping_us if signs.state is State.DEAD else 0
            usual_us = 2 * config.ping_us if now_us < held.overruled_until_us else usual_us
            if is_unknown or signs.silent_us < max(doubt_us, usual_us):
                return _heard(held, CONNECTION, now_us - signs.silent_us)
        if signs.relay:
            if not held.had_no_relay and doubt_us > config.silence_us + config.ping_us:
                held.distrusted_until_us = now_us + _DISTRUST_US
            if is_unknown or held.had_no_relay or now_us < held.distrusted_until_us:
                return _heard(held, RELAY, now_us - signs.relay_silent_us)
        silent_us = doubt_us if held.heard_us is None else now_us - held.heard_us
        is_far = held.heard_by == ACKNOWLEDGEMENTS
        # A peer forwards acknowledgements with its probes, so the last ones arrive that late.
        if has_progressed and (is_far or silent_us > 2 * config.ping_us):
            return _heard(held, ACKNOWLEDGEMENTS, now_us)
        is_beyond = signs.region_is_far or (is_far and signs.may_be_far)
        is_beyond = is_beyond and is_unknown and not held.was_near
        if is_beyond and not signs.lacks_changes:
            return _heard(held, ACKNOWLEDGEMENTS, now_us)
        patience_us = FAR_PATIENCE_US if is_beyond else config.silence_us
        return ACKNOWLEDGEMENTS if is_far and silent_us < patience_us else ""


def _heard(held: _History, way: str, at_us: int) -> str:
    held.heard_by, held.heard_us = way, at_us
    return way


def silent_regions(rows: Iterable[Mapping[str, Any]]) -> dict[str, list[Mapping[str, Any]]]:
    """Return the members of each region in which none is alive, from rows of ``members_of``."""
    regions: dict[str, list[Mapping[str, Any]]] = {}
    for row in rows:
        if row["member"] or row["here"]:
            regions.setdefault(row["region"], []).append(row)
    return {
        region: members
        for region, members in regions.items()
        if all(row["state"] != "alive" for row in members)
    }
