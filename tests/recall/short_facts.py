"""Generates hundreds of short facts of a few forms, and measures whether the right one is first.

All names are made of random syllables. A subject has facts of several forms, and is the value of
other subjects' facts, so most facts share words with a question that they do not answer. A changed
fact is stated again once or twice with another value, by default without a word of change.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from random import Random

from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders.base import Embedder
from crdtmem.recall.scoring import DEFAULT_WEIGHTS, Weights
from crdtmem.recall.space_index import SpaceIndex

_FORMS = (
    # The kinds of subject and value, the fact, and its questions: the last one in other words.
    ("land", "town", "The capital of {} is {}.", "What is the capital of {}?",
     "Which city is the capital of {}?"),
    ("land", "word", "The official language of {} is {}.", "What is the official language of {}?",
     "Which language is spoken in {}?"),
    ("land", "person", "The name of the current head of state of {} is {}.",
     "What is the name of the current head of state of {}?", "Who is the head of {}?"),
    ("person", "person", "{} is married to {}.", "Who is {} married to?", "Who is the wife of {}?"),
    ("person", "town", "{} lives in {}.", "Where does {} live?", "In which town does {} live?"),
    ("person", "town", "{} was born in the city of {}.", "Which city was {} born in?",
     "What is the birthplace of {}?"),
    ("person", "land", "{} is a citizen of {}.", "Which country is {} a citizen of?",
     "What is the country of citizenship of {}?"),
    ("person", "firm", "{} works for {}.", "Who does {} work for?", "Which company employs {}?"),
    ("firm", "person", "The chief executive officer of {} is {}.",
     "Who is the chief executive officer of {}?", "Who is the chief of {}?"),
    ("firm", "town", "The headquarters of {} is located in the city of {}.",
     "Which city is the headquarters of {} located in?", "Where are the headquarters of {}?"),
)  # fmt: skip
_NEWS = ("{} moved to {}.", "{} met a friend in {}.", "{} started a choir in {}.")
"""Facts with a word of change, about people of whom nothing is asked."""


@dataclass(frozen=True)
class ShortFacts:
    """The facts in the order of writing, and questions with their kind and their answer's dot.

    ``matters`` has the subject and the form of each fact by its key.
    """

    texts: list[SearchDocument]
    questions: list[tuple[str, str, int]]
    matters: dict[str, tuple[str, str]]


def _names(chance: Random) -> dict[str, list[str]]:
    """Return distinct names by kind. Some people share a first name or a surname."""
    syllables = [first + second for first in "bdfgklmnprstvz" for second in "aeiou"]
    made = ("".join(chance.choices(syllables, k=3)) + chance.choice("kmnr") for _ in range(900))
    unused = iter(dict.fromkeys(word.title() for word in made))

    def some(count: int) -> list[str]:
        return [next(unused) for _ in range(count)]

    given, family = some(50), some(70)
    people = dict.fromkeys(f"{chance.choice(given)} {chance.choice(family)}" for _ in range(110))
    return {
        "land": some(40), "town": some(80), "word": some(40), "person": [*people],
        "firm": [f"{name} {chance.choice(['Mills', 'Press', 'Foods'])}" for name in some(40)],
        "other": [f"{chance.choice(given)} {name}" for name in some(30)],
    }  # fmt: skip


def short_facts(seed: int, *, with_cues: bool = False) -> ShortFacts:
    """Return about 600 facts; a third of the 400 matters change.

    ``with_cues`` puts *now* before or after each fact that changes an earlier one.
    """
    chance = Random(seed)
    names = _names(chance)
    told = [
        (name, news, news.format(name, chance.choice(names["town"])))
        for name in names["other"]
        for news in [chance.choice(_NEWS)]
    ]
    asked = []
    for subjects, values, form, *questions in _FORMS:
        for subject in chance.sample(names[subjects], 40):
            others = [name for name in names[values] if name != subject]
            stated = chance.sample(others, chance.choice([1, 1, 1, 1, 2, 2, 1, 1, 3]))
            told += [(subject, form, form.format(subject, value)) for value in stated]
            asked.append((subject, form, questions, "changed" if stated[1:] else "unchanged"))
    chance.shuffle(told)
    newest: dict[tuple[str, str], int] = {}
    for dot, (subject, form, text) in enumerate(told, 1):
        if with_cues and (subject, form) in newest:
            cued = chance.choice([f"Now {text.replace('The ', 'the ')}", f"{text[:-1]} now."])
            told[dot - 1] = subject, form, cued
        newest[subject, form] = dot
    return ShortFacts(
        [SearchDocument(f"{dot}", dot, each[2], since_us=dot) for dot, each in enumerate(told, 1)],
        [
            (question.format(subject), kind + wording, newest[subject, form])
            for subject, form, questions, kind in asked
            for question, wording in zip(questions, ("", ", in other words"), strict=True)
        ],
        {f"{dot}": each[:2] for dot, each in enumerate(told, 1)},
    )


def first_places(
    facts: ShortFacts, embedder: Embedder, weights: Weights = DEFAULT_WEIGHTS
) -> dict[str, float]:
    """Return for each kind of question the share whose first hit is the newest answer.

    ``wrongly replaced`` is the share of questions with a hit whose ``instead_of`` names a fact
    about another matter, and ``replaced`` that of changed facts whose first hit names one.
    """
    index = SpaceIndex(embedder.dimensions)
    index.add(facts.texts)
    rows = embedder.embed([document.text for document in facts.texts]).rows
    index.add_vectors([document.dot for document in facts.texts], rows)
    found: dict[str, list[bool]] = defaultdict(list)
    for question, kind, answer in facts.questions:
        vector = embedder.embed([index.to_embed(question)]).rows[0]
        hits = index.search(question, vector, weights=weights)
        found[kind].append(hits[0].dot == answer)
        if kind == "changed":
            found["replaced"].append(bool(hits[0].instead_of))
        pairs = [(hit.key, hit.instead_of) for hit in hits if hit.instead_of]
        found["wrongly replaced"].append(
            any(facts.matters[later] != facts.matters[earlier] for later, earlier in pairs)
        )
    index.close()
    return {kind: sum(each) / len(each) for kind, each in sorted(found.items())}
