"""Tests the rules by which recall orders hits: updates, wishes and replies."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest

from crdtmem.recall import space_index
from crdtmem.recall.cues import (
    CHANGE,
    OWN,
    PREFERENCE,
    PROMISE,
    REPLY,
    STATEMENT,
    WISH,
    marks_of_document,
)
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders import make_embedder
from crdtmem.recall.scoring import DEFAULT_WEIGHTS, Weights
from crdtmem.recall.shortlist import Shortlist
from crdtmem.recall.space_index import Hit, SpaceIndex
from tests.recall.dialogues import TUNED, talks
from tests.recall.prose import first_in_prose
from tests.recall.short_facts import first_places, short_facts

OTHERS = (
    "The depot opens at six.",
    "Ship 4 was built in Kiel.",
    "Bread costs more.",
    "Tea is hot.",
)
CHATTER = (
    "It was a long week at the shop, with three deliveries on one morning and a broken door in the "
    "afternoon, and then the neighbours came round to talk about the hedge for an hour."
)


def document(dot: int, text: str, speaker: str = "", thread: str = "") -> SearchDocument:
    return SearchDocument(text, dot, text, speaker, thread, position=dot, since_us=dot)


def facts(*texts: str) -> list[SearchDocument]:
    return [document(dot, text, "ada") for dot, text in enumerate([*OTHERS, *texts], 1)]


def dialogues(*threads: Sequence[str]) -> list[SearchDocument]:
    """Return the turns of dialogues in which Ann and the assistant alternate."""
    turns = [
        (text, "assistant" if at % 2 else "Ann", f"talk {number}")
        for number, thread in enumerate(threads)
        for at, text in enumerate(thread)
    ]
    return [document(dot, *turn) for dot, turn in enumerate(turns, 1)]


def indexed(documents: Sequence[SearchDocument]) -> SpaceIndex:
    embedder = make_embedder("static")
    index = SpaceIndex(embedder.dimensions)
    index.add(documents)
    rows = embedder.embed([each.text for each in documents]).rows
    index.add_vectors([each.dot for each in documents], rows)
    return index


def search(documents: Sequence[SearchDocument], question: str, **options: Any) -> dict[str, Hit]:
    """Return the hits by their texts, the best first."""
    with closing(indexed(documents)) as index:
        vector = make_embedder("static").embed([index.to_embed(question)]).rows[0]
        return {hit.key: hit for hit in index.search(question, vector, **options)}


def first(documents: Sequence[SearchDocument], question: str) -> str:
    return next(iter(search(documents, question)))


@pytest.mark.deep
@pytest.mark.parametrize("with_cues", [False, True])
def test_newest_answer_is_first_among_hundreds_of_facts_of_one_form(with_cues: bool) -> None:
    found = first_places(short_facts(2, with_cues=with_cues), make_embedder("static"))
    assert found["unchanged"] >= 0.95
    assert found["changed"] >= 0.95
    assert found["wrongly replaced"] == 0
    assert found["replaced"] >= (0.25 if with_cues else 0)


@pytest.mark.parametrize(
    ("question", "answer", "later"),
    [
        ("Who is Ann Lee married to?", "Ann Lee is married to Bob.", "Ann Lee was born in Kiel."),
        ("Who is Ann Lee married to?", "Ann Lee is married to Bob.", "Ann Lee met a friend."),
        ("Where does Ann live?", "Ann lives in Oslo.", "Bob moved to Rome."),
        ("Where does Ann live?", "Ann lives in Oslo.", "Ann's sister lives in Rome."),
        ("Where does Ann Lee live?", "Ann Lee lives in Oslo.", "Ann Roth now lives in Rome."),
        ("Where do I live?", "I live in Oslo.", "My sister moved to Rome."),
        ("Where do I live?", "I live in Oslo.", "Bob moved to Rome."),
        ("Where do I live?", "I live in Oslo.", "The API docs have moved to the wiki."),
        ("Where does my mother live?", "My mother lives in Oslo.", "I moved to Rome."),
        ("When is the deadline?", "The deadline is in May.", "Ann now frets about the deadline."),
        ("How much is the rent?", "The rent is 900.", "The rent for the garage went up to 90."),
        ("Who is Ann's boss?", "Ann's boss is Bob.", "Cem Mustafa Roth's boss is Ann."),
        ("Which city is the capital of Peru?", "Lima is the capital of Peru.", "Bob moved away."),
    ],
)
def test_later_fact_about_something_else_stays_behind_the_answer(
    question: str, answer: str, later: str
) -> None:
    assert first(facts(answer, later), question) == answer


def test_fact_about_another_subject_gets_no_bonus() -> None:
    told = facts("The capital of Peru is Lima.", "The capital of Chad is Abeche.")
    hits = search(told, "What is the capital of Peru?")
    assert hits["The capital of Chad is Abeche."].parts["update"] == 0


@pytest.mark.parametrize(
    ("question", "told"),
    [
        (
            "What is the capital of Peru?",
            [f"The capital of Peru is {town}." for town in ("Ica", "Lima", "San Juan de Marcona")],
        ),
        (
            "What is the capital of Peru?",
            ["The capital of Peru is Ica.", "Peru's capital is Lima."],
        ),
        ("what is the capital of peru", ["the capital of peru is ica", "lima is capital of peru"]),
        ("Where was Ann born?", ["Ann was born in Kiel.", "Ann was born in Bad Homburg."]),
        ("Can you look up Ann's desk?", ["Ann's desk is 4.", "Ann's desk is 12 in the annex."]),
        ("Where does Ann live?", ["Ann lives in Oslo.", "Ann now lives in Bad Homburg."]),
        ("Does Ann live in Oslo?", ["Ann lives in Oslo.", "Ann moved to Rome."]),
        ("Wo wohnt Ann?", ["Ann wohnt in Kiel.", "Ann wohnt jetzt in Bad Homburg."]),
        ("Wo wohne ich?", ["Ich wohne in Kiel.", "Ich bin nach Ulm umgezogen."]),
        ("Where is the van?", [f"The van is in bay {bay}." for bay in range(30)]),
    ],
)
def test_newest_version_of_a_fact_is_first(question: str, told: list[str]) -> None:
    assert first(facts(*told), question) == told[-1]


def test_move_is_found_behind_many_later_moves_of_other_people() -> None:
    moves = [f"Clerk {number} moved to Rome." for number in range(30)]
    told = facts("Ann lives in Oslo.", "Ann moved to Kiel.", *moves)
    assert first(told, "Where does Ann live?") == "Ann moved to Kiel."


@pytest.mark.parametrize("question", ["Where did Ann live?", "Where was Ann living before?"])
def test_question_about_the_past_gives_the_newer_state_no_bonus(question: str) -> None:
    hits = search(facts("Ann lives in Oslo.", "Ann lives in Bad Homburg."), question)
    assert [hit.parts["update"] for hit in hits.values()] == [0] * len(hits)


@pytest.mark.parametrize(
    ("earlier", "later", "replaces"),
    [
        ("The capital of Peru is Lima.", "The capital of Peru is now Ica.", True),
        ("The capital of Peru is Lima.", "The new capital of Peru is Ica.", True),
        ("Ann Lee lives in Oslo.", "Ann Lee now lives in Rome.", True),
        ("Ann Lee lives in Oslo.", "Ann Lee moved to Rome.", True),
        ("The capital of Peru is Lima.", "The new capital of Chad is Lima.", False),
        ("The capital of Peru is Lima.", "The capital of New Peru is Lima.", False),
        ("Mexico's capital is Toluca.", "New Mexico's capital is Santa Fe.", False),
        ("New Mexico's capital is Taos.", "Mexico's capital is now Toluca.", False),
        ("New Mexico's capital is Taos.", "New Mexico's capital is now Santa Fe.", True),
        ("Bob Roth works for Ann Lee.", "Ann Lee now works for Bob Roth.", False),
        ("Ann Lee's sister lives in Oslo.", "Ann Lee now lives in Oslo.", False),
        ("Ann Lee was born in Oslo.", "Ann Lee now lives in Oslo.", False),
    ],
)
def test_hit_replaces_only_a_fact_about_the_same_matter(
    earlier: str, later: str, replaces: bool
) -> None:
    hits = search(facts(earlier, later), earlier, least=-(10**9))
    assert hits[later].instead_of == (earlier if replaces else "")


def test_newest_close_hit_with_a_word_of_change_is_first() -> None:
    old = "Rehearsal of the choir is on Tuesdays. We sing a requiem."
    new = "Snow, ice, a flat tyre, a tax bill. Rehearsal of the choir moved to Fridays."
    told = dialogues([old], [CHATTER], [new])
    with closing(SpaceIndex(1)) as index:
        index.add(told)
        assert [hit.key for hit in index.search("choir rehearsal")] == [new, old]
        assert [hit.key for hit in index.search("choir rehearsal requiem")] == [old, new]


@pytest.mark.parametrize(
    ("text", "speaker", "thread", "marks"),
    [
        (f"I prefer trains. {CHATTER}", "Ann", "talk", OWN | PREFERENCE),
        (f"{CHATTER} Please always use metres.", "Ann", "talk", WISH),
        (f"{CHATTER} Never mind.", "Ann", "talk", 0),
        ("Most people prefer trains, said the long report.", "Ann", "", WISH | STATEMENT),
        ("Ich bevorzuge Züge.", "Ann", "", OWN | PREFERENCE | STATEMENT),
        ("Je préfère le train.", "Ann", "", OWN | PREFERENCE | STATEMENT),
        ("Prefiero el tren.", "Ann", "", OWN | PREFERENCE | STATEMENT),
        ("我更喜欢火车。", "Ann", "", OWN | PREFERENCE | STATEMENT),
        ("私は電車の方が好きです。", "Ann", "", OWN | PREFERENCE | STATEMENT),
        ("I have never flown.", "Ann", "", OWN | STATEMENT),
        ("Never wash it hot. It shrinks.", "assistant", "talk", REPLY),
        ("Noted. Metres from now on.", "Assistant", "talk", REPLY | PROMISE | CHANGE),
        ("Always use metres.", "assistant", "", WISH | STATEMENT),
    ],
)
def test_marks_of_documents(text: str, speaker: str, thread: str, marks: int) -> None:
    assert marks_of_document(document(1, text, speaker, thread)) == marks


def test_wishes_and_preferences_follow_the_two_best_answers_to_a_request():
    answers = ["The trip goes to Ghent.", "The trip takes a week."]
    wishes = ["Always give prices.", "Never drinks alcohol.", f"I prefer trains. {CHATTER}"]
    hits = [*search(facts(*answers, *wishes), "Plan a trip.", count=5, least=-(10**9))]
    assert (set(hits[:2]), set(hits[2:])) == (set(answers), set(wishes))


@pytest.mark.deep
def test_update_costs_plain_sentences_few_first_places():
    embedder = make_embedder("static")
    plain = first_in_prose(embedder, replace(DEFAULT_WEIGHTS, update=0))
    assert first_in_prose(embedder) >= plain - 0.05 > 0.7


def test_later_note_on_a_similar_topic_gains_nothing():
    notes = [f"The billing service {what}. {CHATTER}" for what in ("is in Kotlin", "sends mail")]
    hits = search(facts(*notes), "Is the billing service in Kotlin?")
    assert [*hits][:2] == notes
    assert not any(hit.parts["update"] for hit in hits.values())


def test_update_of_a_lesser_hit_stays_behind_the_best():
    told = ["Ann pays rent for the red house.", "Bob pays rent.", "Bob now pays more rent."]
    assert [*search(facts(*told), "Who pays rent for the red house?")][:3] == [
        told[0],
        *told[:0:-1],
    ]


def test_turn_that_the_assistant_accepts_is_a_wish_unless_the_reply_is_filtered_out() -> None:
    wish, remark = "Fifteen dollars is the ceiling.", "Forty dollars is the fine."
    told = dialogues([wish, "Understood."], [remark, "Ouch."], ["A gift arrived.", "Lovely."])
    options = {"least": -(10**9), "weights": Weights(neighbours=())}
    hits = search(told, "Suggest a gift.", **options)
    assert hits[wish].parts["manner"] > 0 == hits[remark].parts["manner"]
    hits = search(told, "Suggest a gift.", where=lambda each: each.only([1, 3, 5]), **options)
    assert hits[wish].parts["manner"] == 0


def test_turn_outranks_the_reply_to_it_unless_the_question_asks_for_the_reply() -> None:
    turn, reply = "So the game has a price.", "That is a fair price for such a long game."
    told = dialogues([turn, reply], ["It rains.", "Take a coat."], ["Lunch?", "Soup is quick."])
    hits = search(told, "What is the price of the game?")
    assert next(iter(hits)) == turn
    assert hits[reply].parts["manner"] < 0 < hits[turn].parts["manner"]
    hits = search(told, "What did you say about the price of the game?")
    assert hits[reply].parts["manner"] == 0 == hits[turn].parts["manner"]


def test_reply_that_alone_has_the_words_of_the_question_is_first_and_lifts_its_turn() -> None:
    turn, reply = "My shirt is ruined.", "Washing-up liquid removes chain oil."
    told = dialogues([turn, reply], ["It rains.", "Take a coat."], ["Lunch?", "Soup is quick."])
    assert [*search(told, "What removes chain oil?")][:2] == [reply, turn]


def test_notes_that_the_assistant_writes_in_a_session_are_updated_and_count_as_wishes() -> None:
    notes = ["Ann is allergic to nuts.", "Ann lives in Oslo.", "Ann lives in Bad Homburg."]
    told = [document(dot, text, "assistant", "talk") for dot, text in enumerate(notes, 1)]
    assert first(told, "Where does Ann live?") == notes[-1]
    assert first(told, "Suggest a cake for Ann.") == notes[0]


def test_replies_that_all_match_equally_lift_no_turn() -> None:
    told = dialogues(*[[f"Turn {number}.", "The price is fair."] for number in range(3)])
    assert search(told, "What is the price?")["Turn 1."].parts["manner"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("weights", [DEFAULT_WEIGHTS, replace(DEFAULT_WEIGHTS, neighbours=())])
def test_shortlist_of_dialogues_gives_the_hits_of_one_index(
    weights: Weights, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space_index, "CANDIDATES", 2)
    embedder = make_embedder("static")
    user = next(each for each in talks() if each.name == max(TUNED))
    # One long thread, of which the shortlist keeps pieces.
    turns = [replace(each, thread="all") for each in user.texts if each.thread]
    told = [each for each in user.texts if not each.thread]
    with (
        closing(indexed([*turns, *told])) as whole,
        closing(indexed(turns)) as one,
        closing(indexed(told)) as other,
    ):
        for question in user.questions:
            shortlist = Shortlist(question.text, 3, weights, embedder.dimensions)
            shortlist.vector = embedder.embed([whole.to_embed(question.text)]).rows[0]
            for index in (one, other):
                shortlist.count_index(index)
            for index in (one, other):
                shortlist.offer(index, None)
            hits = whole.search(question.text, shortlist.vector, count=3, weights=weights)
            assert shortlist.hits(least=1) == hits


def test_text_that_shares_one_word_of_many_with_a_question_has_no_update():
    told = ["I take a class.", "I take a long bus ride.", "My kid is five.", "It often rains."]
    hits = search(facts(*told), "Do you take umbrellas, boots or coats abroad?", least=-(10**9))
    assert not any(hit.parts["update"] for hit in hits.values())
