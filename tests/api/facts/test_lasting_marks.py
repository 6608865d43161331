"""A turn stays outdated after the expiry of the fact that it told, or of that fact's successor."""

from __future__ import annotations

from threading import Event
from types import SimpleNamespace

import pytest

from crdtmem import Policy, SyncMemory
from crdtmem.crdt.facts.turns import USER_TURN
from crdtmem.errors import Overloaded
from crdtmem.memory import sweeper
from crdtmem.memory.sweep import Sweep
from crdtmem.testing import Regions
from tests.support.talking import Talk, fact_text, talking
from tests.support.waiting import Scenario

pytestmark = pytest.mark.slow

VISA, AMEX = fact_text("card", "Visa1234"), fact_text("card", "Amex")
TOLD, REPLY, REPEATED = "My card is Visa1234.", "I have noted Visa1234.", "Your card is Visa1234."
HOUR_MS = 3_600_000


@pytest.fixture
def talk():
    with talking() as opened:
        opened.say(TOLD, "april", REPLY)
        opened.say("Which card do I have?", "may", REPEATED)
        opened.say("Is my card safe?", "may", "The card is safe.")
        yield opened


def outdated(facts):
    """Return the turns that recall shows as outdated."""
    hits = [one.fact for one in facts.recall("card Visa1234", count=20)]
    return {str(one) for one in hits if one.source and one.replaced_by}


def expire(talk):
    talk.regions.advance(HOUR_MS + 60_000)


@pytest.mark.parametrize("expiring", [[VISA], [AMEX], [VISA, AMEX]], ids=["old", "new", "both"])
def test_turns_stay_outdated_after_an_expiry(talk, expiring):
    talk.say("Now my card is Amex.", "june")
    for text in expiring:
        talk.facts.update(talk.ids()[text], ttl_ms=HOUR_MS)
    talk.regions.advance(1_000)
    assert f"outdated; now: {AMEX}" in talk.prompt("Is my card Visa1234?")
    assert outdated(talk.facts) == {TOLD, REPLY, REPEATED}
    expire(talk)
    assert talk.ids().keys().isdisjoint(expiring)
    assert outdated(talk.facts) == {TOLD, REPLY, REPEATED}
    lines = [one for one in talk.prompt("Is my card Visa1234?").splitlines() if TOLD in one]
    assert ["outdated" in one for one in lines] == [True]


@pytest.mark.parametrize("change", ["replaced", "corrected"])
def test_turns_stay_outdated_if_their_fact_changes_after_it_got_its_expiry(talk, change):
    talk.facts.update(name := talk.ids()[VISA], ttl_ms=HOUR_MS)
    talk.regions.advance(1_000)
    if change == "replaced":
        talk.say("Now my card is Amex.", "june")
    else:
        talk.facts.update(name, text=AMEX)
    expire(talk)
    assert talk.facts.get(name) is None
    assert outdated(talk.facts) == {TOLD, REPLY, REPEATED}


@pytest.mark.parametrize("change", ["replaced", "corrected", "none"])
def test_answer_that_was_under_way_during_the_change_stays_outdated(talk, change):
    talk.facts.update(name := talk.ids()[VISA], ttl_ms=HOUR_MS)
    chat, late = talk.chat("july"), "The card that you use is Visa1234."
    memories = chat.before("Which card do I use?")
    if change == "replaced":
        talk.say("Now my card is Amex.", "june")
    elif change == "corrected":
        talk.facts.update(name, text=AMEX)
    talk.regions.advance(1_000)
    chat.after(late, memories)
    expire(talk)
    assert outdated(talk.facts) == (set() if change == "none" else {TOLD, REPLY, REPEATED, late})


def test_turns_stay_outdated_if_more_facts_change_than_the_queue_holds(talk, monkeypatch):
    monkeypatch.setattr(sweeper, "_MOST_DUE", 0)
    talk.say("My city is Oslo.", "may")
    talk.say("Now my card is Amex.", "june")
    for text in (fact_text("city", "Oslo"), VISA):
        talk.facts.update(talk.ids()[text], ttl_ms=HOUR_MS)
    expire(talk)
    assert outdated(talk.facts) == {TOLD, REPLY, REPEATED}


def test_expiry_of_an_unchanged_fact_outdates_no_turn(talk):
    talk.facts.update(talk.ids()[VISA], ttl_ms=HOUR_MS)
    expire(talk)
    assert not outdated(talk.facts)


@pytest.mark.parametrize("way", ["verdict", "undo"])
def test_turns_hold_after_the_expiry_of_a_fact_that_held_again(talk, way):
    talk.facts.update(old := talk.ids()[VISA], ttl_ms=HOUR_MS)
    wrong = talk.memory.session(author="bo").space("memories").facts.of(user="alice")
    new = wrong.add(AMEX).id
    wrong.relate(new, "replaces", old)
    talk.regions.advance(1_000)
    if way == "verdict":
        talk.facts.relate(old, "compatible", new)
    else:
        talk.memory.undo(author="bo", since=1)
    assert not outdated(talk.facts)
    expire(talk)
    assert not outdated(talk.facts)


def test_turns_stay_outdated_in_a_full_space(talk):
    talk.say("Now my card is Amex.", "june")
    talk.memory.space("memories").set_policy(Policy(quota_entries=1, below=False))
    talk.facts.update(talk.ids()[VISA], ttl_ms=HOUR_MS)
    expire(talk)
    assert outdated(talk.facts) == {TOLD, REPLY, REPEATED}


def test_turn_stays_outdated_if_expiry_and_replacement_come_from_two_regions():
    with Regions("eu", "us", model="hashed") as regions:
        here, there = Talk(regions), regions.sync("us").space("memories").facts.of(user="alice")
        with here.agent:
            here.say(TOLD, "april")
            regions.converge()
            regions.cut("eu")
            there.update(here.ids()[VISA], ttl_ms=HOUR_MS)
            here.say("Now my card is Amex.", "june")
            regions.heal()
            expire(here)
            assert VISA not in here.ids()
            assert outdated(here.facts) == outdated(there) == {TOLD}
            assert not there.conflicts()


def replace_expiring_fact(memory):
    """Replace a fact with an expiry; return the turn that told it, and the field of its mark."""
    facts = memory.space("a").facts.of(user="ann")
    turn = facts.add(TOLD, source=USER_TURN).id
    old = facts.add(VISA, evidence=[f"fact:{turn}"], ttl_ms=HOUR_MS).id
    facts.relate(facts.add(AMEX).id, "replaces", old)
    return turn, f"verdict:{old}"


def has_mark(memory, turn, field):
    versions = memory.space("a").facts.of(user="ann").history(turn).versions
    return field in [version.field for version in versions]


@pytest.fixture
def outage(monkeypatch):
    """Lets each visit that marks turns fail, until ``is_over`` is set."""
    state, mark = SimpleNamespace(is_over=False, has_failed=Event(), failures=0), Sweep.mark

    async def mark_or_fail(sweep):
        if not state.is_over:
            state.failures += 1
            state.has_failed.set()
            raise Overloaded("the node is busy")
        await mark(sweep)

    monkeypatch.setattr(Sweep, "mark", mark_or_fail)
    return state


@pytest.mark.parametrize("facts_per_user", [False, True])
@pytest.mark.parametrize("most_due", [0, 100])
def test_memory_that_closes_at_once_keeps_the_mark(tmp_path, monkeypatch, most_due, facts_per_user):
    monkeypatch.setattr(sweeper, "_MOST_DUE", most_due)
    with SyncMemory.open(url := f"sqlite:///{tmp_path}/m.db") as memory:
        memory.space("a").set_policy(Policy(facts_per_user=facts_per_user))
        mark = replace_expiring_fact(memory)
    with SyncMemory.open(url) as memory:
        assert has_mark(memory, *mark)


@pytest.mark.parametrize("is_over", [True, False])
def test_closing_repeats_a_visit_that_awaits_its_retry_and_warns_if_it_fails_again(
    tmp_path, monkeypatch, caplog, outage, is_over
):
    monkeypatch.setattr(sweeper, "_FIRST_RETRY_S", 3_600)
    with SyncMemory.open(url := f"sqlite:///{tmp_path}/m.db") as memory:
        mark = replace_expiring_fact(memory)
        assert outage.has_failed.wait(Scenario.limit_s)
        assert not has_mark(memory, *mark)
        outage.is_over = is_over
    with SyncMemory.open(url) as memory:
        assert has_mark(memory, *mark) == is_over
    assert ("may look current again" in caplog.text) != is_over


@pytest.mark.parametrize("most_due", [0, 100])
def test_failed_visit_is_repeated_after_growing_pauses_until_it_succeeds(
    monkeypatch, outage, most_due
):
    monkeypatch.setattr(sweeper, "_MOST_DUE", most_due)
    with Regions("eu", model="hashed") as regions:
        mark = replace_expiring_fact(memory := regions.sync("eu"))
        regions.advance(36_000, exact=True)
        assert outage.failures == 4  # At once, and after 5, 10 and 20 seconds.
        outage.is_over = True
        regions.advance(40_000, exact=True)
        assert has_mark(memory, *mark)


def test_answer_stays_outdated_after_a_cut(talk):
    ill = talk.facts.add("The user has epilepsy.", kind="always").id
    talk.say("Which card do I use?", "july", "You use Visa1234. Mind your epilepsy.")
    talk.facts.update(talk.ids()[VISA], text=AMEX, ttl_ms=HOUR_MS)
    expire(talk)
    talk.facts.delete(ill)
    assert "You use Visa1234." in outdated(talk.facts)
