"""Key rings that are delivered by key pairs reach members, and no excluded node."""

from __future__ import annotations

from random import Random

import pytest

from gossip.errors import AuthenticationFailed, Malformed, Rejected
from gossip.key_delivery import Delivery, Request
from gossip.wire.keyring import Keyring
from gossip.wire.node_keys import NodeKey

OLD, NEW = b"o" * 32, b"n" * 32
KEYS = [NodeKey(bytes([number]) * 32) for number in range(1, 5)]


def member(number: int, ring: Keyring, knows: tuple[int, ...] = (0, 1)) -> Delivery:
    """Return a member that knows the key pairs and addresses of the others."""
    delivery = Delivery("here", KEYS[number], ring, Random(number).randbytes)
    delivery.know({KEYS[one].public: f"m{one}:1" for one in knows if one != number}, ())
    return delivery


def request(asker: Delivery) -> Request:
    asker.changed()
    asker.requests(0, (), ())
    asker.changed()
    return asker.requests(10_000_000, (), ())[0]


def test_member_without_a_shared_key_gets_the_ring() -> None:
    ring, old = Keyring([OLD]), Keyring([OLD])
    ring.exchange(NEW, 5)
    here, away = member(0, ring), member(1, old)
    asked = request(away)
    answer = here.answer(asked.frame, 0)
    assert NEW not in answer
    state = away.answered(asked, answer)
    assert state is not None
    assert old.adopt(state, 5)
    assert old.ids == ring.ids
    assert old.removed == ()


def test_unknown_node_gets_no_answer() -> None:
    here = member(0, Keyring([NEW]))
    with pytest.raises(AuthenticationFailed):
        here.answer(request(member(2, Keyring([OLD]), knows=(0, 2))).frame, 0)


def test_node_that_lists_its_own_address_answers_itself_without_a_ring() -> None:
    ring = Keyring([OLD])
    here = member(0, ring)
    here.requests(0, ("m0:1",), ("m1:1",))
    (asked,) = here.requests(10_000_000, ("m0:1",), ("m1:1",))
    assert asked.address == "m0:1"
    assert here.answered(asked, here.answer(asked.frame, 0)) is None


def test_excluded_node_gets_a_notice_without_the_ring() -> None:
    here, ring = member(0, Keyring([NEW]), knows=(0, 1, 2)), Keyring([OLD])
    shut_out = member(2, ring, knows=(0, 2))
    asked = request(shut_out)
    here.answer(asked.frame, 0)
    here.know({KEYS[1].public: "", KEYS[2].public: ""}, [KEYS[2].public])
    notice = here.answer(asked.frame, 0)
    assert len(notice) < 128
    assert shut_out.answered(asked, notice) is None
    assert shut_out.is_excluded
    assert ring.ids == Keyring([OLD]).ids


def test_evicted_node_gets_a_notice_until_it_reaches_a_member_again() -> None:
    here, away = member(0, Keyring([NEW]), knows=(0, 1)), member(2, Keyring([OLD]), knows=(0, 2))
    here.know({KEYS[1].public: ""}, (), [KEYS[2].public])
    asked = request(away)
    assert away.answered(asked, here.answer(asked.frame, 0)) is None
    assert (away.is_evicted, away.is_excluded) == (True, False)
    away.requests(1, (), ("m7:1",))
    assert away.is_evicted
    away.requests(1, (), ("m0:1",))
    assert not away.is_evicted
    # Its node has rejoined under another replica id.
    here.know({KEYS[2].public: ""}, (), [KEYS[2].public])
    asked = request(away)
    assert away.answered(asked, here.answer(asked.frame, 0)) is not None


def test_notice_of_exclusion_is_accepted_only_from_member_and_for_its_request() -> None:
    away = member(1, Keyring([OLD]))
    first, second = request(away), request(away)
    here, stranger = member(0, Keyring([NEW])), member(3, Keyring([NEW]), knows=(1, 3))
    ring = here.answer(first.frame, 0)
    for one in (here, stranger):
        one.know({}, [KEYS[1].public])
    assert ring[1] == 1, "the version follows the array's length"
    relabelled = ring[:1] + b"\x02" + ring[2:]
    for asked, said in (
        (first, relabelled),
        (second, here.answer(first.frame, 0)),
        (second, stranger.answer(second.frame, 0)),
    ):
        with pytest.raises(Rejected):
            away.answered(asked, said)
    assert not away.is_excluded


def test_exclusion_travels_with_the_ring() -> None:
    ring, old = Keyring([OLD]), Keyring([OLD])
    ring.exchange(NEW, 5)
    here, away = member(0, ring), member(1, old, knows=(0, 1, 2))
    here.know({KEYS[1].public: ""}, [KEYS[2].public])
    asked = request(away)
    away.answered(asked, here.answer(asked.frame, 0))
    shut_out = member(2, Keyring([NEW]), knows=(1, 2))
    asked = request(shut_out)
    assert shut_out.answered(asked, away.answer(asked.frame, 0)) is None
    assert shut_out.is_excluded


def test_answer_is_accepted_only_from_member_and_for_its_request() -> None:
    ring = Keyring([OLD, NEW])
    away = member(1, Keyring([OLD]))
    first, second = request(away), request(away)
    stranger = member(3, ring, knows=(1, 3))
    answer = member(0, ring).answer(first.frame, 0)
    assert away.answered(first, answer) == ring.state()
    for asked, said in ((second, answer), (second, stranger.answer(second.frame, 0))):
        with pytest.raises(AuthenticationFailed):
            away.answered(asked, said)


def test_malformed_requests_and_answers_are_refused() -> None:
    here = member(0, Keyring([OLD]))
    asked = request(member(1, Keyring([NEW])))
    answer = here.answer(asked.frame, 0)
    for end in range(len(asked.frame)):
        with pytest.raises(Malformed):
            here.answer(asked.frame[:end], 0)
    for at in range(len(answer)):
        harmed = bytearray(answer)
        harmed[at] ^= 1
        try:
            taken = member(1, Keyring([NEW])).answered(asked, bytes(harmed))
        except Rejected:
            continue
        # Only the hash can differ unseen: it decides nothing but whether the ring is looked at.
        assert taken in (None, Keyring([OLD]).state())


def test_requests_keep_minimum_distance_despite_many_requests() -> None:
    here, other = member(0, Keyring([OLD])), member(1, Keyring([NEW]))
    here.requests(0, (), ())
    asked = 0
    for now_us in range(0, 10_000_000, 50_000):
        other._ring.install(now_us.to_bytes(32, "big")) if now_us < 300_000 else None
        here.answer(request(other).frame, now_us)
        asked += len(here.requests(now_us, (), ("m1:1",)))
    assert 0 < asked <= 20


def test_unrelated_ring_is_not_joined_with_leaked_one() -> None:
    by_hand, leaked = Keyring([NEW]), Keyring([OLD])
    assert not by_hand.adopt(leaked.state(), 5)
    assert not leaked.adopt(by_hand.state(), 5)
    assert (by_hand.ids, leaked.ids) == (Keyring([NEW]).ids, Keyring([OLD]).ids)


def test_key_installed_under_leaked_ring_is_revoked_with_it() -> None:
    ring, other = Keyring([OLD]), Keyring([OLD])
    ring.exchange(NEW, 5)
    other.install(b"x" * 32)
    assert not ring.adopt(other.state(), 5)
    assert other.adopt(ring.state(), 5)
    assert other.ids == ring.ids
    ring.adopt(other.state(), 5)
    assert ring.state_hash == other.state_hash


def test_every_address_is_asked_in_turn_under_limit() -> None:
    here = member(0, Keyring([OLD]))
    silent = [f"silent-{number}:1" for number in range(10)]
    asked: set[str] = set()
    for now_us in range(0, 60_000_000, 1_000_000):
        requests = here.requests(now_us, silent, (), 2)
        assert len(requests) <= 2
        asked |= {one.address for one in requests}
    assert asked == {*silent, "m1:1"}
