"""The pace of connections between regions: the pure rules, and nodes that follow them."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.node.node import Node
from crdtmem.node.peers.pacing import FIRST_PEERS, UNPACED_PEERS, ConnectionPacer
from crdtmem.node.peers.topology import ConnectionPlanner
from crdtmem.replication.link_load import LinkLoad, PeerLoad
from gossip.messages import State
from tests.support.inside import run, settings_of, started
from tests.support.waiting import eventually

SECOND = 1_000_000
ME = 1
EVERYONE = frozenset(range(1, 31))
OTHERS = sorted(EVERYONE - {ME})
IDLE = PeerLoad(EVERYONE)


def load_of(
    peers: Iterable[int],
    each: PeerLoad = IDLE,
    handshakes: int = 0,
    refusals: Mapping[int, int] | None = None,
) -> LinkLoad:
    return LinkLoad(dict.fromkeys(peers, each), handshakes, refusals or {})


def dialled(pacer: ConnectionPacer, load: LinkLoad, at_s: float, me: int = ME) -> set[int]:
    members = sorted(EVERYONE - {me})
    held = pacer.decide(members, load, round(at_s * SECOND)).held
    return set(members) - held - load.peers.keys()


def first_dial_s(me: int, member: int, load: LinkLoad) -> int:
    pacer = ConnectionPacer(me)
    return next(at_s for at_s in range(1_000) if member in dialled(pacer, load, at_s, me))


def test_pacer_connects_to_all_in_three_rounds_on_fast_link() -> None:
    pacer, peers, sizes = ConnectionPacer(ME), set[int](), []
    for step in range(3):
        sizes.append(len(new := dialled(pacer, load_of(peers), step * 0.4)))
        peers |= new
    assert sizes == [2, 8, 19]


@pytest.mark.parametrize(
    ("short_lived", "first"),
    [([], 29), ([ME], FIRST_PEERS), (range(5, 31), 3 + FIRST_PEERS)],
)
def test_planner_paces_only_connections_with_short_lived_end_within_region(
    short_lived: Iterable[int], first: int
) -> None:
    profile = SimpleNamespace(region="eu", stream_address="a:1")
    records = [SimpleNamespace(member=one, profile=profile) for one in OTHERS]
    planner = ConnectionPlanner(ME)
    views = [SimpleNamespace(record=one, state=State.ALIVE) for one in records]
    planner.see_mesh(views, set(OTHERS), "eu", 0)
    due = planner.due_actions(0, load=lambda: load_of([]), short_lived=frozenset(short_lived))
    assert len(due.dial) == first


def test_pacer_keeps_rounds_small_while_they_are_slow() -> None:
    pacer = ConnectionPacer(ME)
    first = dialled(pacer, load_of([]), 0)
    assert dialled(pacer, load_of([], handshakes=2), 5) == first
    assert len(dialled(pacer, load_of(first), 5.5)) == FIRST_PEERS


@pytest.mark.parametrize(
    "busy",
    [IDLE._replace(backlog=50), IDLE._replace(is_arriving=True), IDLE._replace(is_queued=True)],
)
def test_pacer_neither_dials_nor_accepts_relayed_members_while_link_is_full(busy: PeerLoad) -> None:
    pacer = ConnectionPacer(ME)
    first = dialled(pacer, load_of([]), 0)
    for at_s in range(1, 20):
        pace = pacer.decide(OTHERS, load_of(first, busy), at_s * SECOND)
        assert pace.held == pace.declined == set(OTHERS) - first
    assert dialled(pacer, load_of(first), 20)


def test_pacer_goes_on_when_backlog_never_arrives() -> None:
    pacer, stuck = ConnectionPacer(ME), load_of([2, 3], IDLE._replace(backlog=1))
    assert not dialled(pacer, stuck, 0)
    assert dialled(pacer, stuck, 21)


def test_pacer_replaces_lost_relay_while_link_is_full() -> None:
    pacer, busy = ConnectionPacer(ME), IDLE._replace(is_queued=True)
    assert not dialled(pacer, load_of([2, 3], busy), 0)
    assert len(dialled(pacer, load_of([2], busy), 0.2)) == 1
    pace = pacer.decide(OTHERS, load_of([2], busy, handshakes=1), 9 * SECOND)
    assert len(pace.held) == len(OTHERS) - 1, "no third connection while the second opens"
    assert not pace.declined


def test_pacer_does_not_take_one_slow_peer_for_full_link() -> None:
    peers = dict.fromkeys(OTHERS[:-1], IDLE) | {2: IDLE._replace(backlog=50, is_queued=True)}
    assert dialled(ConnectionPacer(ME), LinkLoad(peers, 0, {}), 0) == {OTHERS[-1]}


def test_pacer_dials_few_members_at_a_time_during_outage() -> None:
    pacer = ConnectionPacer(ME)
    assert {len(dialled(pacer, load_of([]), at_s)) for at_s in range(200)} == {FIRST_PEERS}


def test_returning_member_is_dialled_by_few_nodes_at_first_and_by_all_soon() -> None:
    without = PeerLoad(EVERYONE - {ME})
    times_s = [first_dial_s(one, ME, load_of(set(OTHERS) - {one}, without)) for one in OTHERS]
    assert times_s.count(0) == FIRST_PEERS
    assert max(times_s) <= 12


def test_relayed_member_with_few_connections_is_dialled_late_and_later_after_refusal() -> None:
    peers = dict.fromkeys(OTHERS[:-1], PeerLoad(EVERYONE - {30})) | {2: IDLE, 3: IDLE}
    first_s = first_dial_s(ME, 30, LinkLoad(peers, 0, {}))
    assert 30 <= first_s <= 90
    assert first_dial_s(ME, 30, LinkLoad(peers, 0, {30: 1})) == 2 * first_s


_SOME = st.frozensets(st.integers(3, 30))


@given(mine=_SOME, theirs=_SOME)
def test_two_nodes_never_both_wait_for_each_other(
    mine: frozenset[int], theirs: frozenset[int]
) -> None:
    def waits(me: int, other: int, peers: frozenset[int], relays: frozenset[int]) -> bool:
        load = LinkLoad(
            {one: PeerLoad(frozenset([other] * (one in relays))) for one in peers}, 0, {}
        )
        pacer = ConnectionPacer(me)
        dialled(pacer, load, 0, me)
        missing = len(EVERYONE) - 1 - len(peers)
        return pacer._turn_us(other, load.peers, missing, are_shared=True) > 0

    assert not (waits(1, 2, mine, theirs) and waits(2, 1, theirs, mine))


@given(
    peers=st.dictionaries(
        st.sampled_from(OTHERS),
        st.builds(PeerLoad, _SOME, st.integers(0, 2), st.booleans(), st.sampled_from([0, SECOND])),
        max_size=8,
    ),
    handshakes=st.integers(0, 1),
    refusals=st.dictionaries(st.sampled_from(OTHERS), st.integers(1, 9), max_size=5),
)
def test_member_without_relay_is_dialled_and_never_declined_under_any_load(
    peers: dict[int, PeerLoad], handshakes: int, refusals: dict[int, int]
) -> None:
    pacer, load = ConnectionPacer(ME), LinkLoad(peers, handshakes, refusals)
    unrelayed = set(OTHERS).difference(peers, *(peer.reaches for peer in peers.values()))
    untried = set(unrelayed)
    for at_s in range(0, 120, 3):
        pace = pacer.decide(OTHERS, load, at_s * SECOND)
        assert unrelayed.isdisjoint(pace.declined)
        untried &= pace.held
    assert not untried


# ------------------------------------------------------------------ real nodes


async def regions(stack: AsyncExitStack, folder: Path, count: int) -> list[Node]:
    """Start one node in each of some regions, and wait until all are connected."""
    nodes = [await stack.enter_async_context(started(settings_of(folder, "n0", region="r0")))]
    for number in range(1, count):
        ring = shutil.copy(folder / "n0" / "store.db.keys", folder / f"ring{number}")
        given = {"mesh__keyring": str(ring), "join": nodes[0].peers.address}
        settings = settings_of(folder, f"n{number}", region=f"r{number}", **given)
        nodes.append(await stack.enter_async_context(started(settings)))

    def is_formed() -> bool:
        engines = [node.memory.engine for node in nodes]
        return all(len(it.epoch.members) == len(it.sync.by_replica) + 1 == count for it in engines)

    await eventually(is_formed, "all connections")
    return nodes


@pytest.mark.deep
def test_node_with_full_link_refuses_relayed_member_and_dials_it_once_it_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play() -> None:
        async with AsyncExitStack() as stack:
            thin, other, *_ = await regions(stack, tmp_path, UNPACED_PEERS + 2)
            here, there = thin.memory.engine, other.memory.engine
            measure = here.sync.link_load

            def queued(now_us: int, unproven: int = 0) -> LinkLoad:
                load = measure(now_us, unproven)
                slow = {one: peer._replace(is_queued=True) for one, peer in load.peers.items()}
                return load._replace(peers=slow)

            def is_relayed() -> bool:
                peers = measure(0).peers.values()
                return sum(there.replica_id in peer.reaches for peer in peers) == UNPACED_PEERS

            await eventually(is_relayed, "the relays")
            with monkeypatch.context() as patch:
                patch.setattr(here.sync, "link_load", queued)
                thin.peers.hang_up([there.replica_id])
                await eventually(lambda: there.sync.link_load(0).refusals, "a refusal")
                await other.memory.space("notes").put("key", "relayed")
                written = there.state.vector.copy()
                await eventually(lambda: here.state.vector.dominates(written), "the write")
                assert there.replica_id not in here.sync.by_replica
            await eventually(lambda: there.replica_id in here.sync.by_replica, "the connection")

    run(play)
