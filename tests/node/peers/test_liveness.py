"""A member is alive while it is heard in any way, and a death is reported no later for that."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from crdtmem.node.peers.liveness import Liveness, LivenessJudge, Signs
from crdtmem.replication.session import DEFAULT_SYNC
from gossip.messages import State

S = 1_000_000
ALIVE, SUSPECT, DEAD = State.ALIVE, State.SUSPECT, State.DEAD


def played(seconds: int, signs: Callable[[int], Signs]) -> list[Liveness]:
    """Return the verdict of each second."""
    judge = LivenessJudge(DEFAULT_SYNC)
    return [judge.judge(1, signs(at), at * S) for at in range(seconds)]


def states(seconds: int, signs: Callable[[int], Signs]) -> list[State | None]:
    return [one.state for one in played(seconds, signs)]


@pytest.mark.parametrize("state", [None, SUSPECT, DEAD])
def test_member_whose_connection_brings_bytes_is_alive(state: State | None) -> None:
    verdicts = played(300, lambda at: Signs(state, silent_us=at % 5 * S))
    assert {(one.state, one.heard_by) for one in verdicts[5:]} == {(ALIVE, "connection")}


def test_idle_member_that_only_a_peer_hears_is_alive_until_the_peer_loses_it() -> None:
    verdicts = played(400, lambda at: Signs(relay=7 if at < 300 else 0))
    assert {one[::2] + one[3:] for one in verdicts[:300]} == {(ALIVE, "relay", 7)}
    assert verdicts[330][:2] == (DEAD, 31 * S)


def test_connections_that_outlast_a_death_do_not_delay_its_report() -> None:
    """The member loses its power at 10 s; its last acknowledgement is forwarded at 15 s."""

    def signs(at: int) -> Signs:
        state = ALIVE if at < 11 else SUSPECT if at < 16 else DEAD
        silent_us = max(0, at - 10) * S if at < 30 else None
        return Signs(state, None, silent_us, relay=7 if at < 31 else 0, progress=min(at, 15))

    verdicts = played(60, signs)
    assert [one.state for one in verdicts] == [signs(at).state for at in range(60)]
    assert verdicts[47].since_us == 31 * S


def test_relay_that_outlasts_a_false_death_counts_at_once_the_next_time() -> None:
    seen = states(200, lambda at: Signs(ALIVE if at % 100 < 10 else DEAD, relay=7))
    assert seen[30] is DEAD
    assert set(seen[36:]) == {ALIVE}


def test_relay_that_appears_after_a_death_counts_at_once() -> None:
    seen = states(10, lambda at: Signs(DEAD, relay=7 if at >= 3 else 0))
    assert seen == [DEAD] * 3 + [ALIVE] * 7


def test_silence_of_a_member_that_only_dials_out_counts_from_its_last_bytes() -> None:
    def signs(at: int) -> Signs:
        silent_us = max(0, at - 100) * S if at < 120 else None
        return Signs(SUSPECT if at < 125 else DEAD, silent_us=silent_us)

    verdicts = played(140, signs)
    assert [verdicts[at][:2] for at in (121, 131)] == [(DEAD, 21 * S), (DEAD, 31 * S)]


def test_member_whose_acknowledgements_arrive_over_several_hops_is_alive() -> None:
    seen = states(200, lambda at: Signs(DEAD, progress=min(at, 100) // 10))
    assert set(seen[20:120]) == {ALIVE}
    assert set(seen[120:]) == {DEAD}


def test_idle_member_beyond_the_peers_is_alive_until_it_stops_acknowledging() -> None:
    seen = states(2_000, lambda at: Signs(region_is_far=True, lacks_changes=at >= 1_000))
    assert set(seen[:1_590]) == {ALIVE}
    assert set(seen[1_600:]) == {DEAD}


def test_member_that_was_near_or_never_heard_is_not_taken_for_a_far_one() -> None:
    far = {"may_be_far": True, "region_is_far": True}
    assert states(60, lambda at: Signs(relay=7 if at < 10 else 0, **far))[-1] is DEAD
    assert set(states(60, lambda _: Signs(lacks_changes=True, **far))) == {None}
    assert played(60, lambda _: Signs(may_be_far=True))[-1] == Liveness(None, 59 * S)


def test_sleep_of_this_process_is_no_silence_of_a_member() -> None:
    judge = LivenessJudge(DEFAULT_SYNC)
    judge.judge(1, Signs(relay=7), 0)
    assert judge.judge(1, Signs(), 3_600 * S)[:2] == (None, DEFAULT_SYNC.ping_us)


def test_connection_that_outlasts_a_false_death_ends_the_next_suspicion_at_once() -> None:
    cycle = [ALIVE] * 7 + [SUSPECT] * 8 + [DEAD] * 15
    seen = states(90, lambda at: Signs(cycle[at % 30], silent_us=at % 5 * S))
    assert seen[7] is SUSPECT
    assert set(seen[10:]) == {ALIVE}
