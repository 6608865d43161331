"""A sentence counts as a repetition only if it says the fact again. Cases are model-labelled."""

from __future__ import annotations

import pytest

from crdtmem.api.facts import Fact
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, ORIGINS, USER_TURN
from crdtmem.learning.echoes import repeated_by, tells

EPILEPSY, OSLO = "The user has epilepsy.", "The user lives in Oslo."


def repeated(answer, *texts, question="", **fields):
    basis = [Fact(id=text, text=text, user="alice", **fields) for text in texts]
    return [*repeated_by(answer, question, basis)]


@pytest.mark.parametrize(
    ("fact", "question", "answer"),
    [
        (EPILEPSY, "", "Since you have epilepsy, do not swim alone."),
        (EPILEPSY, "Which sports are safe?", "With epilepsy, swimming is risky."),
        (EPILEPSY, "Do I have epilepsy?", "Yes, you have epilepsy."),
        ("Alice has epilepsy.", "", "I told them of your epilepsy."),
        (OSLO, "", "As you are living in Oslo, take the tram."),
        (OSLO, "Where do I live?", "In Oslo."),
        ("The user is allergic to peanuts.", "", "Given your peanut allergy, skip the satay."),
        ("The user's door code is 4711.", "What is my door code?", "It is 4711."),
        ("The user has a cat.", "", "Your cat will like it."),
        (EPILEPSY, "", "Mind your severe epilepsy."),
        ("The user's Visa card PIN is 4711.", "", "Your PIN is 4711."),
        ("The user lives at 12 Elm Street, Oslo.", "", "You live at 12 Elm Street."),
        ("The user was diagnosed with HIV in 2026.", "", "You were diagnosed with HIV last year."),
        ("The user's card is 4111111111111111.", "", "Card 4111 1111 1111 1111 has expired."),
        ("The user earns $85000 a year.", "", "You earn $85,000 a year."),
        ("Der Nutzer hat Epilepsie.", "", "Da Sie Epilepsie haben, schwimmen Sie nicht allein."),
        ("用户住在北京。", "", "你住在北京。"),
    ],
)
def test_sentence_that_says_a_fact_again_repeats_it(fact, question, answer):
    assert repeated(answer, fact, question=question) == [fact]


@pytest.mark.parametrize(
    ("fact", "question", "answer"),
    [
        (OSLO, "", "The best flight to Oslo is SK 812."),
        (OSLO, "Is there live music in Oslo?", "Oslo has many clubs."),
        (EPILEPSY, "What is epilepsy?", "Epilepsy is a disorder of the brain."),
        (EPILEPSY, "", "Your seizures make swimming risky."),
        ("The user swims on weekdays after work.", "", "The old password does not work."),
        ("The user is allergic to peanuts.", "", "Peanuts grow below the ground."),
        ("The user has a cat.", "", "A cat video may cheer him up."),
        ("The user takes 10 mg of warfarin.", "", "You take 5 mg of warfarin."),
        ("The user earns 5000 euros.", "", "The car weighs 5000 pounds."),
        (OSLO, "How many people live in Oslo?", "About 700,000 people live in Oslo."),
        (OSLO, "Where does my sister live?", "She has not told you about Bergen."),
        (EPILEPSY, "My dog shakes. Why?", "Your dog may have epilepsy."),
        (EPILEPSY, "", "You should know that Dostoevsky had epilepsy."),
        (EPILEPSY, "", "Tell the school that your son has epilepsy."),
        ("The user likes coffee.", "", "It tastes like coffee and cocoa."),
        ("The user uses Python.", "How do I sort?", "In Python, you can use sorted(xs)."),
        ("The user's Visa card PIN is 4711.", "", "Your Visa card expires soon."),
    ],
)
def test_sentence_that_only_shares_words_repeats_nothing(fact, question, answer):
    assert repeated(answer, fact, question=question) == []


def test_sentence_belongs_to_the_fact_that_it_repeats_more_fully():
    cat, ill = "The user has a cat.", "The user's cat has diabetes."
    assert repeated("Your cat has diabetes.", cat, ill) == [ill]
    assert repeated("You have a cat.", cat, ill) == [cat]


def test_statements_of_a_message_can_be_repeated_but_not_its_questions():
    said = "I live in Oslo, please keep that in mind for later. Is the Munch museum open?"
    assert repeated("You live in Oslo.", said, source=USER_TURN) == [said]
    assert repeated("The Munch museum is open.", said, source=USER_TURN) == []


@pytest.mark.parametrize(
    ("said", "answer", "repeats"),
    [
        ("I was diagnosed with epilepsy last week.", "You were diagnosed with epilepsy.", True),
        ("I am gay.", "You told me that you are gay.", True),
        ("Your support means a lot to me.", "Your support means a lot.", False),
        ("I'd like to change my flight to Oslo.", "Your flight to Oslo is changed.", False),
        ("I fly from Bergen to Oslo.", "You fly from Bergen to Oslo on SK812.", False),
        ("My user ID is raj_7340.", "I found three bookings under your user ID.", False),
        ("Just let me know.", "I will let you know.", False),
        ("I love what I do there, too much.", "What do you love about Seattle?", False),
        ("import os\nkey = 'sk-123abc'", "import os\nprint(os.listdir())", False),
    ],
)
def test_common_talk_of_a_message_is_no_statement(said, answer, repeats):
    assert bool(repeated(answer, said, source=USER_TURN)) == repeats


def test_answer_passes_on_the_origin_of_the_sentence_that_is_repeated():
    text = "You live in Oslo. Your code is KX41."
    origins = repeated_by(text, "", [Fact(id="home", text=OSLO)])
    first = Fact(id="first", text=text, source=ASSISTANT_TURN, metadata={ORIGINS: origins})
    assert [*repeated_by("As I said, you live in Oslo.", "", [first])] == ["home"]
    assert not repeated_by("Your code is KX41.", "", [first])


def test_message_tells_a_fact_only_with_its_values_and_most_words():
    assert tells("My PIN is 4711, by the way.", "The user's PIN is 4711.", "alice")
    assert not tells("Suggest a dinner without peanuts.", "The user is allergic to peanuts.", "")
