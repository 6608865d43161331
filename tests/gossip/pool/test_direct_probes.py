"""Verification of updates: which members are probed, at which address, and how many at once."""

from __future__ import annotations

from dataclasses import replace

from gossip.config import LAN
from gossip.messages import Ack, Alive, Dead, Ping, Stamp, State
from tests.gossip.alone import Alone, record
from tests.gossip.pool_world import SECOND


def test_inquiry_probes_known_address_before_claimed_one() -> None:
    alone = Alone()
    old, new = record(2), record(2, generation=2, address="10.1.9.9:1")
    helper = record(3)
    alone.hear(old, Alive(old))
    alone.hear(helper, Alive(helper))
    alone.questions()
    alone.hear(helper, Alive(new))
    [(place, first)] = alone.questions()
    assert place == old.profile.gossip_address
    alone.wait(2 * LAN.probe_timeout_us + 1)
    assert alone.listed(2) == old
    [(place, second)] = [one for one in alone.questions() if one[0] == new.profile.gossip_address]
    assert second.sequence != first.sequence
    alone.answer(second, new)
    assert alone.listed(2) == new
    assert alone.swim.counters.inquiries == 1


def test_answer_of_known_generation_refutes_update() -> None:
    alone = Alone()
    old, new = record(2), record(2, generation=2, address="10.1.9.9:1")
    alone.hear(old, Alive(old))
    alone.questions()
    alone.hear(record(3), Alive(record(3)), Alive(new))
    [(_, ping)] = alone.questions()
    alone.answer(ping, old)
    alone.wait(3 * LAN.probe_timeout_us)
    assert alone.listed(2) == old
    assert alone.swim.counters.refused["impersonation"] == 1
    assert new.profile.gossip_address not in [place for place, _ in alone.questions()]


def test_inquiry_refuses_answer_with_wrong_sequence_or_sender() -> None:
    alone = Alone()
    old, new = record(2), record(2, generation=2)
    alone.hear(old, Alive(old))
    alone.hear(record(3), Alive(record(3)), Alive(new))
    [(_, ping)] = alone.questions()
    alone.hear(new, Ack(ping.sequence ^ 1, new.stamp, SECOND, SECOND), Alive(new))
    assert alone.listed(2) == old
    alone.hear(record(3), Ack(ping.sequence, new.stamp, SECOND, SECOND), Alive(new))
    assert alone.listed(2) == old, "only the member itself, not another for it"
    alone.answer(ping, new)
    assert alone.listed(2) == new


def test_inquiries_are_bounded_and_reach_all_members() -> None:
    alone = Alone()
    members = [record(member) for member in range(10, 110)]
    helper = record(3)
    alone.hear(helper, Alive(helper))
    # Packets of strangers, who do not say who they are.
    for member in members:
        alone.hear(member)
    asked = alone.questions()
    assert len(asked) == 32
    seen = set()
    while asked:
        for place, ping in asked:
            seen.add(place)
            found = next(one for one in members if one.profile.gossip_address == place)
            alone.answer(ping, found)
        asked = alone.questions()
    assert len(seen) == 100
    assert len(alone.swim.members()) == 101


def test_unknown_sender_is_probed_at_its_reply_address() -> None:
    alone = Alone()
    stranger = record(7)
    alone.hear(stranger, Ping(5, 1, "10.1.7.7:9", SECOND))
    assert "10.1.7.7:9" in [place for place, _ in alone.questions()]


def test_silence_confirms_departure_and_answer_refutes_it() -> None:
    for answers in (True, False):
        alone = Alone()
        member, helper = record(2), record(3)
        alone.hear(member, Alive(member))
        alone.hear(helper, Alive(helper))
        alone.questions()
        alone.hear(helper, Dead(member.stamp, 2))
        [(place, ping)] = alone.questions()
        assert place == member.profile.gossip_address
        if answers:
            alone.answer(ping, member)
        alone.wait(LAN.probe_timeout_us + 1)
        view = alone.swim.view(2)
        assert view is not None
        assert view.state is (State.ALIVE if answers else State.LEFT)
        assert alone.swim.counters.refused["accusation"] == answers


def test_forged_record_is_corrected_by_its_subject() -> None:
    alone = Alone()
    true = record(2)
    forged = replace(true, generation=9, incarnation=3)
    alone.hear(record(3), Alive(record(3)), Alive(forged))
    assert alone.listed(2) == forged, "a newcomer is believed until it is asked"
    alone.questions()
    alone.hear(true)
    [(_, ping)] = alone.questions()
    alone.answer(ping, true)
    assert alone.listed(2) == true
    alone.hear(record(3), Alive(forged))
    [(_, ping)] = alone.questions()
    alone.answer(ping, true)
    assert alone.listed(2) == true
    assert alone.listed(2).stamp == Stamp(2, 1, 0)
