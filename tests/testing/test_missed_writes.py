"""Tests that a report names the erasures and deletions which a call could not see."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from crdtmem import AgentMemory, connect_sync
from crdtmem.testing import Regions
from tests.support.reports import events_of

_MISSED_ERASURE = "without seeing that eu called Client.erase('ada', reason='asked')"


@pytest.fixture
def regions() -> Iterator[Regions]:
    with Regions("eu", "us") as running:
        yield running


@pytest.fixture
def eu(regions):
    return connect_sync(regions.url("eu"))


@pytest.fixture
def us(regions):
    return connect_sync(regions.url("us"))


def erase_behind_cut(regions, eu):
    regions.converge()
    regions.cut("eu")
    eu.erase("ada", reason="asked")


def test_read_misses_an_erasure_only_if_the_key_is_about_its_person(regions, eu, us):
    eu.session(about="ada").space("s").put("a", 1)
    eu.session(about="bob").space("s").put("b", 2)
    erase_behind_cut(regions, eu)
    us.space("s").get("a")
    us.space("s").get("b")
    us.space("s").keys()
    assert events_of(regions)[4:] == [
        "us read s['a'] and got 1",
        _MISSED_ERASURE,
        "us read s['b'] and got 2",
        "us listed the keys of s and got ['a', 'b']",
        _MISSED_ERASURE,
    ]


def test_search_misses_only_the_erasure_of_its_user(regions, eu, us):
    for user in "ada", "bob":
        eu.space("s").facts.of(user=user).add("I fly")
    erase_behind_cut(regions, eu)
    for user in "ada", "bob":
        us.space("s").facts.of(user=user).get_all()
    assert events_of(regions)[4:] == [
        "us called Facts.get_all() for user 'ada' and got [Fact('I fly')]",
        _MISSED_ERASURE,
        "us called Facts.get_all() for user 'bob' and got [Fact('I fly')]",
    ]


def test_read_misses_the_erasure_of_a_place_that_was_given(regions, eu, us):
    eu.space("s").put("note", "Lovelace was here")
    regions.converge()
    regions.cut("eu")
    eu.erase("ada", reason="asked", places=eu.mentions("Lovelace"))
    us.space("s").get("note")
    assert events_of(regions)[-1].startswith("without seeing that eu called Client.erase('ada', ")


def test_write_about_a_person_misses_an_erasure(regions, eu, us):
    erase_behind_cut(regions, eu)
    us.session(about="ada").space("s").put("a", 1)
    assert events_of(regions)[-2:] == ["us wrote s['a'] = 1", _MISSED_ERASURE]


def test_erasure_that_has_arrived_is_not_missed(regions, eu, us):
    eu.session(about="ada").space("s").put("a", 1)
    eu.erase("ada", reason="asked")
    regions.converge()
    regions.cut("eu")
    eu.space("other").put("a", 1)
    us.space("s").get("a")
    assert events_of(regions)[-1] == "us read s['a'] and got None"


def test_erasure_stays_in_the_report_of_a_long_run(regions, eu):
    eu.erase("ada", reason="asked")
    for number in range(25):
        eu.space("s").put("a", number)
    assert events_of(regions)[0] == "eu called Client.erase('ada', reason='asked')"


def test_listing_misses_a_deletion_although_a_write_has_followed(regions, eu, us):
    eu.space("s").put("a", 1)
    regions.converge()
    regions.cut("eu")
    eu.space("s").delete("a")
    eu.space("s").put("b", 2)
    us.space("s").keys()
    assert events_of(regions)[-1] == "without seeing that eu deleted s['a']"


def test_agent_misses_that_its_user_has_forgotten_although_others_have_too(regions):
    with AgentMemory(regions.url("eu")) as eu, AgentMemory(regions.url("us")) as us:
        for user in "ada", "bob":
            eu.of(user).remember(f"{user} likes tea")
        regions.converge()
        regions.cut("eu")
        ids = {user: eu.of(user).find("tea")[0].id for user in ("ada", "bob")}
        for user, identity in ids.items():
            eu.of(user).forget(identity)
        us.of("ada").find("tea")
        assert events_of(regions)[-2:] == [
            "us called Conversation.find('tea') for user 'ada' and got [Fact('ada likes tea')]",
            f"without seeing that eu called Conversation.forget({ids['ada']!r}) for user 'ada'",
        ]
