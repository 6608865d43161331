"""A transcript without ids is stored once, and in doubt a message is new."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import AgentMemory
from crdtmem.api.facts.long_messages import PART_CHARACTERS
from crdtmem.testing import Regions
from tests.support.scripted_chat import Chat


@pytest.fixture(scope="module")
def regions():
    with Regions("eu", model="hashed") as opened:
        yield opened


@pytest.fixture
def chat(regions):
    return Chat(regions)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("scripts", "expected"),
    [
        (["a A", "a A b B", "a A b B", "a A b B c"], "a A b B c"),
        (["Q y", "Q y Q y", "Q y Q y Q y"], "Q y Q y Q y"),
        (["a A b B c C", "b B c C d D", "d D e E"], "a A b B c C d D e E"),
        (["a A b B c C", "sum b B c C d D"], "a A b B c C d D"),
        (["a A b B c C", "a A b B"], "a A b B c C"),
        (["a A b B", "a A b OTHER"], "a A b B OTHER"),
        (["a A b B", "a A edit E", "a A edit E c C"], "a A b B edit E c C"),
        (["a", "a A"], "a A"),
        (["a A b B", "sum b B c C", "sum b B c C d D"], "a A b B sum c C d D"),
        # Each of these may be a repetition.
        (["coffee OK", "coffee OK"], "coffee OK coffee OK"),
        (["coffee FOUR", "coffee EIGHT tea TEN"], "coffee FOUR coffee EIGHT tea TEN"),
        (["coffee OK", "tea OK coffee OK"], "coffee OK tea OK coffee OK"),
        (["y A n B", "y C n D"], "y A n B y C n D"),
        (["y A x B y C", "y D new E y F"], "y A x B y C y D new E y F"),
    ],
)
def test_transcripts_store_what_follows_their_overlap(chat, scripts, expected):
    chat.store(*scripts)
    chat.holds(expected)


@pytest.mark.sampled
@pytest.mark.parametrize("door", ["forget", "delete"])
@pytest.mark.parametrize("gone", ["a", "pin", "last", "LAST"])
def test_deleted_message_stays_out_of_later_transcripts(chat, door, gone):
    chat.store(script := "a A pin PIN last LAST")
    name = next(one.id for one in chat.facts.every() if one.text == gone)
    (chat.own.forget if door == "forget" else chat.facts.delete)(name)
    left = " ".join(one.text for one in chat.facts.every())
    chat.store(script, f"{script} new NEW")
    chat.holds(f"{left} new NEW")


@pytest.mark.parametrize("script", ["sum last LAST new NEW", "pin PIN branch NEW"])
def test_forgotten_message_stays_out_of_a_summarised_or_branched_history(chat, script):
    chat.store("a A pin PIN last LAST")
    chat.forget(gone := "last" if "last" in script else "pin")
    chat.store(script)
    texts = {one.text for one in chat.facts.every()}
    assert (gone in texts, "NEW" in texts) == (False, True)


def test_forgotten_message_can_be_told_again_and_hides_no_other(chat):
    chat.store("pin")
    chat.forget("pin")
    chat.store("cat", "pin")
    chat.holds("cat pin")


def test_purged_beginning_stays_out(chat):
    chat.store("a A b B c C")
    chat.facts.delete_all(where={"text": {"in": ["a", "A"]}})
    chat.store("a A b B c C d D")
    chat.holds("b B c C d D")


def test_transcript_adds_the_answers_that_before_has_left_out(chat):
    for script in ("a", "a A b", "a A b B c"):
        chat.own.before(chat.said(script))
    chat.store(*["a A b B c C"] * 2, "a A b B c C d D")
    chat.holds("a A b B c C d D")


def test_history_from_before_the_first_recall_is_stored_at_the_cost_of_one_copy(chat):
    chat.own.before(chat.said("a A b B c"))
    chat.store(*["a A b B c C"] * 2, "a A b B c C d D")
    chat.holds("a A b B c c C d D")


def test_answers_without_ids_are_stored_once_beside_messages_with_ids(chat):
    history = []
    for name in "123":
        history += [{"role": "user", "content": "y", "id": name}, ("assistant", "OK")]
        chat.own.store(history)
    chat.holds("y OK y OK y OK")


def test_long_message_is_matched_by_its_first_part(chat):
    history = ["It rains. " * (PART_CHARACTERS // 4), ("assistant", "Yes."), "Still?"]
    chat.own.store(history[:2])
    count = chat.facts.count()
    chat.own.store(history)
    assert chat.facts.count() == count + 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("scripts", "minutes", "expected"),
    [
        (["a", "a"], 0, "a"),
        (["a", "a"], 11, "a a"),
        (["a", "a b", "a b"], 11, "a b"),
        (["y", "y OK y"], 0, "y y"),
    ],
)
def test_before_stores_a_retry_once(chat, scripts, minutes, expected):
    for script in scripts:
        chat.own.before(chat.said(script))
        chat.regions.advance(minutes * 60_000)
    chat.holds(expected)


def test_repetition_after_an_answer_that_the_filter_drops_is_no_retry(chat):
    def keep(role, text):
        return text if role == "user" else None

    own = AgentMemory(chat.regions.shared("eu"), store_filter=keep).of("alice", chat.name)
    for _ in range(2):
        own.after("OK", own.before("coffee"))
    assert chat.facts.count() == 2


@given(
    st.lists(st.tuples(st.sampled_from(["y", "n", "coffee"]), st.booleans()), max_size=8),
    st.integers(2, 9),
)
def test_growing_or_trimmed_history_with_repeated_messages_is_stored_once(regions, turns, window):
    chat, history = Chat(regions), []
    for number, (text, is_recalled) in enumerate(turns):
        if is_recalled:
            chat.own.before(chat.said(" ".join([*history, text])))
        history.append(f"{text} A{number}")
        chat.store(" ".join(history[-window:]))
    chat.holds(" ".join(history))
