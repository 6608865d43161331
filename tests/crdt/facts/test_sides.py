"""Sides are ordered by trust, support and age, equally for every order of their votes."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.entries import Stamp, pack_dot
from crdtmem.crdt.facts.findings import FINDING, Mark, id_from, mark_in
from crdtmem.crdt.facts.sides import Record, agreements, is_dispute, sides_of
from crdtmem.crdt.facts.votes import vote_of_claim
from tests.support.depth import examples

HOUR_US = 3_600_000_000


def vote(number, text, hour=0, agent="", trust=0, has_seen=True):
    after = b"".join(map(id_from, range(number * has_seen)))
    metadata = {FINDING: Mark(id_from(number), after=after).as_value()}
    at_us = hour * HOUR_US + number
    stamp = Stamp(1, at_us, at_us, agent or f"agent {number}", "eu", trust, None, metadata)
    return vote_of_claim((pack_dot(1, number + 1), {"text": text, "subject": "topic"}, stamp))


def votes(*said):
    return [vote(at, *([one] if type(one) is str else one)) for at, one in enumerate(said)]


def texts(*said, **options):
    return [side.votes[0].text for side in sides_of(votes(*said), **options)]


@pytest.mark.parametrize(
    "pair",
    [
        ("On strike.", "on  strike"),
        ("7:10 AM", "7:10am"),
        ("\uff22\uff11\uff12。", "b12"),
        ("é", "e\u0301"),
    ],
)
def test_spellings_are_one_side(pair):
    assert len(texts(*pair)) == 1


@pytest.mark.parametrize(
    "pair",
    [("-5", "5"), ("1.5", "15"), ("1 2", "12"), ("A beat B", "B beat A"), ("10²", "102"),
     ("not able", "notable"), ("C", "C++"), ("?", "!"), ("दिन", "दीन")],
)  # fmt: skip
def test_different_statements_are_two_sides(pair):
    assert len(texts(*pair)) == 2


@pytest.mark.parametrize(
    ("affirmed", "negated"),
    [("safe", "not safe"), ("it is safe", "it isn\u2019t safe"), ("ist sicher", "ist nicht sicher"),
     ("桥很安全", "桥很不安全"), ("安全です", "安全ではない"), ("безопасно", "не безопасно")],
)  # fmt: skip
def test_negated_and_affirmed_text_do_not_back_each_other(affirmed, negated):
    assert texts(*["unknown"] * 6, *[affirmed, negated] * 5)[0] == "unknown"
    assert texts(*[affirmed] * 3, *[negated] * 2)[0] == affirmed


@pytest.mark.parametrize(
    "said",
    [
        ("Ann Lee and Bo Chan", "Lee, Ann", "Bo Chan", "Cy"),
        ("港口工人正在罢工", "工人罢工", "正在罢工", "一切顺利"),
    ],
)
def test_most_complete_wording_leads_and_the_newest_follows(said):
    assert texts(*said)[:2] == [said[0], said[-1]]


@pytest.mark.parametrize("values", [("A7", "C3", "D9", "E4"), ("open", "icy", "flooded", "busy")])
def test_one_sentence_with_many_values_does_not_outvote_an_agreement(values):
    assert (
        texts("shut", "shut", *[f"The gate of flight 88 is {one}" for one in values])[0] == "shut"
    )


def test_newer_of_two_findings_leads_although_it_is_shorter():
    said = "The port of Hamburg is on strike", "The port of Hamburg runs normally"
    assert texts(*said)[0] == said[1]
    assert texts(*reversed(said))[0] == said[0]


def test_agent_gains_nothing_by_repeating_itself():
    assert texts("open", "open", *[("shut", 0, "loud")] * 20)[0] == "open"


def test_votes_of_lower_trust_do_not_choose_among_trusted_sides():
    assert texts(("open", 0, "", 1), ("shut", 0, "", 1), *["open"] * 9)[0] == "shut"


@pytest.mark.parametrize(
    ("said", "leader", "disputed"),
    [
        (["old", ("new", 2)], "new", True),
        (["old", ("new", 4)], "new", False),
        (["old", ("new", 9_000, "", 0, False)], "new", True),
        ([("old", 0, "", 1), ("new", 9_000)], "old", True),
        ([*["old"] * 30, ("new", 4)], "old", True),
        ([*["old"] * 30, ("new", 6)], "new", False),
    ],
)
def test_side_is_earlier_only_if_it_was_received_and_is_outweighed(said, leader, disputed):
    assert (texts(*said)[0], is_dispute(sides_of(votes(*said)))) == (leader, disputed)


def test_older_vote_does_not_count_against_its_agent():
    agreed = agreements(votes(("cold", 0, "a"), ("hot", 2, "b"), ("hot", 2, "c"), ("icy", 2, "d")))
    assert agreed == {("b", ""): True, ("c", ""): True, ("d", ""): False}


def test_mark_ignores_parts_of_the_wrong_type():
    assert mark_in({FINDING: {"id": 3, "run": "r", "after": None, "new": 1}}) == Mark(run="r")


_SAID = st.tuples(
    st.lists(st.sampled_from(["a", "B", "b", "not", "7", "港口"]), min_size=1, max_size=3).map(
        " ".join
    ),
    st.sampled_from([0, 1, 5, 900]),
    st.sampled_from("uvwxyz"),
    st.integers(0, 1),
    st.booleans(),
)


@settings(max_examples=examples(300))
@given(st.lists(_SAID, min_size=1, max_size=12), st.randoms())
def test_order_keeps_every_vote_and_records_change_only_the_order(said, draw):
    cast = votes(*said)
    records = {one.voter: Record(draw.randrange(9), draw.randrange(9)) for one in cast}
    sides, plain = sides_of(cast, records), sides_of(cast)
    assert sides == sides_of(draw.sample(cast, len(cast)), records)
    assert sorted(one.id for side in sides for one in side.votes) == [one.id for one in cast]
    assert sides[0].votes[0].trust == max(one.trust for one in cast)
    assert any(max(cast, key=lambda one: one.at_us) in side.votes for side in sides[:2])
    assert all(side in plain for side in sides)
