"""A hole keeps its message out of transcripts: exactly while the history lasts, then blindly."""

from __future__ import annotations

from collections import Counter

import pytest

from crdtmem import AgentMemory, Policy
from crdtmem.api.facts.holes import digests_of, holes_of
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.learning.request_notes import request_digest
from crdtmem.testing import Regions
from tests.support.scripted_chat import Chat
from tests.support.talking import message

pytestmark = pytest.mark.slow

HISTORY = pytest.mark.parametrize("is_blind", [False, True], ids=["exact", "blind"])
ASKED, CONFIRMED = "Forget my epilepsy.", "I have forgotten your epilepsy."


@pytest.fixture
def regions():
    with Regions("eu", model="hashed") as opened:
        yield opened


@pytest.fixture
def chat(regions):
    return Chat(regions)


def outlive_markers(chat, *, is_blind):
    """Let the markers expire, and for blind holes the history too."""
    regions = chat.regions
    if is_blind:
        for _ in range(4):
            regions.advance(days=1)
    else:
        regions.advance(200_000)
        regions.advance(days=31)
    facts = regions["eu"].space("memories").facts.of(**chat.facts.scopes)
    holes = regions.run(holes_of(facts, facts.scopes).read())
    assert {bool(one) for one in regions.run(digests_of(facts, holes)).values()} == {not is_blind}


def keep_history(chat, *, is_blind):
    if is_blind:
        chat.regions.sync("eu").space("memories").set_policy(Policy(history_days=1))


@HISTORY
@pytest.mark.parametrize("name", ["may", ""], ids=["named", "unnamed"])
@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [
        ("a A pin PIN", "a A pin PIN next NEXT", "a A next NEXT"),
        ("a A pin PIN b B", "a A pin PIN b B next NEXT", "a A b B next NEXT"),
        ("pin PIN", "pin PIN next NEXT", "next NEXT"),
        ("a A pin PIN", "a A pin PIN", "a A"),
        ("a A pin PIN", "a A next NEXT", "a A next NEXT"),
        ("a A pin PIN b B", "a A b B next NEXT", "a A b B next NEXT"),
        ("a A pin PIN", "a A next NEXT later LATER", "a A next NEXT later LATER"),
    ],
)
def test_history_may_keep_or_drop_a_forgotten_message(
    regions, name, is_blind, first, later, expected
):
    keep_history(chat := Chat(regions, name), is_blind=is_blind)
    chat.store(first)
    chat.forget("pin")
    outlive_markers(chat, is_blind=is_blind)
    chat.store(later, later)
    chat.holds(expected)


@HISTORY
@pytest.mark.parametrize("has_ids", [False, True])
def test_only_a_blind_hole_takes_another_text_of_its_length(chat, is_blind, has_ids):
    def history(code):
        said = [*chat.said("a A"), message(code, "2" * has_ids), ("assistant", "OK")]
        chat.own.store(said)

    keep_history(chat, is_blind=is_blind)
    history("pin")
    chat.forget("pin")
    outlive_markers(chat, is_blind=is_blind)
    history("pin")
    chat.holds("a A")
    for _ in range(2):
        history("puk")
        chat.holds("a A" if is_blind else "a A puk OK")


def test_no_export_has_the_digest_of_a_deleted_text(chat):
    chat.store("a A pin PIN")
    chat.forget("pin")
    chat.regions.advance(2)
    assert text_digest("pin") not in str([*chat.regions.sync("eu").export()])


def test_many_holes_cost_a_bounded_number_of_reads_and_the_newest_are_exact(chat, monkeypatch):
    old = " ".join(f"q{number:03} A{number:03}" for number in range(100))
    chat.store(f"a A {old}")
    for turn in [*chat.facts.every(where={"source": "turn:user"})]:
        if turn.text != "a":
            chat.facts.delete(turn.id)
    backend = type(chat.regions["eu"].histories)
    reads, history = [], backend.history
    monkeypatch.setattr(backend, "history", lambda *a, **k: reads.append(1) or history(*a, **k))
    chat.store(f"a A {old.removesuffix('q099 A099')} q999 A999")
    assert len(reads) == 64
    chat.holds("a A q999 A999")


def forget_in(chat, flow, asked):
    """Let a turn forget the epilepsy after the exchange "a A"; return the transcript."""
    history = [*chat.said("a A"), asked]
    chat.own.remember("The user has epilepsy.")
    call = {"memory_id": chat.own.find("epilepsy")[0].id, "request": ASKED}
    if flow == "store alone":
        chat.own.call_tool("forget", call)
        chat.own.store([*history, ("assistant", CONFIRMED)])
    elif flow == "before":
        chat.store("a A")
        memories = chat.own.before(history)
        chat.own.call_tool("forget", call)
        chat.own.after(CONFIRMED, memories)
    else:
        chat.store("a A")
        with chat.own.turn(history) as turn:
            turn.call_tool("forget", call)
            if flow == "turn":
                turn.finish(CONFIRMED)
    return [*history, message(CONFIRMED, "3", "assistant")]


def texts_in(chat):
    return Counter(one.text for one in chat.facts.every())


@HISTORY
@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("name", ["", "2"], ids=["no id", "id"])
@pytest.mark.parametrize("rest", ["", " I like tea."])
@pytest.mark.parametrize("flow", ["before", "turn", "failed", "store alone"])
def test_request_stays_out_once_its_digest_has_gone(chat, flow, rest, name, goes_on, is_blind):
    keep_history(chat, is_blind=is_blind)
    history = forget_in(chat, flow, message(ASKED + rest, name))
    if goes_on:
        chat.own.store(history := [*history, *chat.said("b B")])
    before = texts_in(chat)
    assert "epilepsy" not in str(before)
    digests = [request_digest(ASKED + rest, mark) for mark in ("", text_digest(name))]
    assert any(one in str([*chat.regions.sync("eu").export()]) for one in digests)
    outlive_markers(chat, is_blind=is_blind)
    exported = str([*chat.regions.sync("eu").export()])
    assert not [one for one in (*digests, text_digest(ASKED + rest)) if one in exported]
    other = AgentMemory(chat.regions.shared("eu")).of("alice", chat.name)
    other.store(history)
    assert texts_in(chat) == before
    for _ in range(2):
        other.store([*history, *chat.said("c C")])
    assert texts_in(chat) == before + Counter("cC")


def test_later_request_does_not_prolong_the_digest_of_an_earlier_one(chat):
    forget_in(chat, "turn", message(ASKED, ""))
    chat.regions.advance(days=25)
    chat.own.remember("The user has asthma.")
    asthma = chat.own.find("asthma")[0].id
    with chat.own.turn(later := "Forget my asthma.") as turn:
        turn.call_tool("forget", {"memory_id": asthma, "request": later})
        turn.finish("Done.")
    chat.regions.advance(days=10)
    exported = str([*chat.regions.sync("eu").export()])
    assert request_digest(later, "") in exported
    assert request_digest(ASKED, "") not in exported


@pytest.mark.parametrize("flow", ["before", "turn"])
@pytest.mark.parametrize("when", ["at once", "exact", "blind after another message"])
def test_message_as_long_as_a_dropped_request_is_stored(chat, flow, when):
    keep_history(chat, is_blind=(is_blind := "blind" in when))
    forget_in(chat, flow, message(ASKED, ""))
    if when != "at once":
        outlive_markers(chat, is_blind=is_blind)
    script = "a A b B" if is_blind else "a A"
    if is_blind:
        chat.store(script)
    chat.store(script := f"{script} {'x' * len(ASKED)} X")
    chat.holds(script)


@HISTORY
def test_confirmation_of_a_stored_message_stays_out_once_its_digest_has_gone(chat, is_blind):
    keep_history(chat, is_blind=is_blind)
    chat.own.remember("The user has epilepsy.")
    chat.store("a A")
    with chat.own.turn(history := chat.said("a A healed")) as turn:
        turn.call_tool("forget", chat.own.find("epilepsy")[0].id)
        turn.finish(CONFIRMED)
    outlive_markers(chat, is_blind=is_blind)
    assert request_digest(CONFIRMED) not in str([*chat.regions.sync("eu").export()])
    other = AgentMemory(chat.regions.shared("eu")).of("alice", chat.name)
    other.store([*history, ("assistant", CONFIRMED), *chat.said("b B")])
    chat.holds("a A healed b B")
