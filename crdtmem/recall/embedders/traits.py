"""Says how each model is asked, and how its cosines are read.

Cosines of two models have no common scale: unrelated texts get 0.00 from ``static`` and 0.70 from
e5. So a model's cosines are *standardised*: minus their mean among unrelated texts, and divided by
four standard deviations. Three deviations above that mean lies the *floor*, from which a text
counts as related to a question.

Mean and deviation are those between some fixed questions and facts that have nothing to do with
each other. They do not depend on the stored facts, so they hold for a single fact, and for facts
that all answer. For this package's models they are constants. Any other model embeds the fixed
texts once in each process; the results are rounded, so that other processors nearly always agree.

Invariant: standardised cosines are integers, and equal for equal vectors and traits.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.common.shared_cache import SharedCache
from crdtmem.crdt.text.scripts import is_piece
from crdtmem.recall.documents import ONE
from crdtmem.recall.embedders.base import Attempt, Embedder, attempted
from crdtmem.recall.query_terms import focused, is_english, question_words
from crdtmem.recall.vectors import Rows, cosines, inverse_lengths

DEFAULT_FLOOR: Final = 200_000
"""The floor of the default model."""

_DEVIATIONS: Final = 4
_LEAST_DEVIATION: Final = 10_000
_ROUNDED_TO: Final = 2_000
_LEAST_DIMENSIONS: Final = 64
"""Shorter vectors are not those of a trained model, and their cosines are taken as they are."""

_FOREIGN_FLOOR: Final = 6
"""An English model finds all texts of another language alike, so its floor is so much higher."""


class Floor(NamedTuple):
    """The standardised cosine from which a text is related to a question; 0 for none.

    With ``adds_words``, a shared word lowers it. A shared piece must not: 天 (day) is in both
    "tomorrow" and "Sunday", and a model that reads the language has judged the whole words.
    """

    cosine: int = 0
    adds_words: bool = True


class Traits(NamedTuple):
    """The traits of a model. Cosines and the floor are in millionths.

    A model that ``reads_sentences`` gets a question whole, any other its meaningful words. The
    standardised cosine is its distance from ``usual`` in ``unit``s. ``floor`` is standardised too,
    and 0 for a model without one.
    """

    reads_sentences: bool = False
    usual: int = 0
    unit: int = ONE
    floor: int = 0
    is_english: bool = False
    foreign_offset: int = 0
    """How much more alike a multilingual model finds unrelated texts outside English."""

    def to_embed(self, question: str, names: Collection[str]) -> str:
        """Return the text of a question to embed; ``names`` are the words that name speakers.

        Half of all turns have a speaker's name, so it would pull the vector towards all of them.
        """
        if not self.reads_sentences:
            return focused(question, names)
        has_name = any(word in names for word in question_words(question))
        return focused(question, names) if has_name and is_english(question) else question

    def standardised(self, found: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return cosines on the scale of all models; 0, that of a text without a vector, stays."""
        if (self.usual, self.unit) == (0, ONE):
            return found
        return np.where(found, (found - self.usual) * ONE // self.unit, 0)

    def floor_for(self, question: str) -> Floor:
        """Return the floor for a question."""
        if not self.floor or is_english(question):
            return Floor(self.floor)
        if self.is_english:
            return Floor(self.floor * _FOREIGN_FLOOR)
        is_in_pieces = self.reads_sentences and any(map(is_piece, question_words(question)))
        return Floor(self.floor + self.foreign_offset, adds_words=not is_in_pieces)


def _of_transformer(usual: int, deviation: int, floor_deviations: float = 3) -> Traits:
    return Traits(True, usual, _DEVIATIONS * deviation, int(floor_deviations * ONE) // _DEVIATIONS)


PLAIN: Final = Traits()
"""The traits of a model whose cosines are taken as they are."""

_UNMEASURED: Final = Traits(reads_sentences=True)

_KNOWN: Final = {
    # The weights of the score were chosen for these two, whose mean is 0.
    ("wordllama", "l2_supercat"): Traits(floor=DEFAULT_FLOOR, is_english=True),
    ("hashed", "char_wb_3_5"): Traits(floor=DEFAULT_FLOOR),
    ("sentence-transformers", "all-MiniLM-L6-v2"): _of_transformer(36_000, 72_000)._replace(
        is_english=True
    ),
    ("sentence-transformers", "paraphrase-multilingual-MiniLM-L12-v2"): _of_transformer(
        36_000, 88_000, 3.5
    )._replace(foreign_offset=ONE // 8),
}

_FACTS: Final = (
    "The invoice for October was paid late",
    "Keeps two rabbits in the garden",
    "The staging server runs out of disk space every Friday",
    "Prefers an aisle seat on long flights",
    "Our warehouse closes at five",
    "I finished my thesis on coral reefs",
    "Collects old maps",
    "The customer wants a refund for the broken lamp",
    "My grandfather taught me to fish",
    "Is training for a triathlon",
    "The meeting with the auditors was postponed",
    "Does not like crowded restaurants",
    "The build fails when the cache is empty",
    "I sing in a choir on Tuesdays",
    "Rents a small office near the station",
    "The printer on the second floor needs toner",
    "My son starts school in autumn",
    "Gets migraines from bright light",
    "The contract renews automatically each year",
    "I painted the kitchen yellow",
    "Volunteers at an animal shelter",
    "The parcel was left with a neighbour",
    "I usually skip breakfast",
    "Owns shares in a wind farm",
)
_QUESTIONS: Final = (
    "How deep is the Baltic Sea?",
    "Who wrote the national anthem?",
    "What is the boiling point of ethanol?",
    "What is my licence plate?",
    "How do you say thank you in Finnish?",
    "Which planet has the most moons?",
    "Did I ever meet the mayor?",
    "What size is my hat?",
    "Why did the Roman Empire fall?",
    "Who won the chess championship?",
    "How do earthquakes happen?",
    "Which perfume do I wear?",
)

_measured = SharedCache[tuple[str, str, int], Traits](256)


def traits_of(embedder: Embedder) -> Traits:
    """Return the traits of a model as far as they are known, without calling it."""
    if known := _KNOWN.get((embedder.name, embedder.version)):
        return known
    if embedder.dimensions < _LEAST_DIMENSIONS:
        return PLAIN
    return _measured.get(_name(embedder)) or _UNMEASURED


def measured_traits(embedder: Embedder) -> Traits | Attempt:
    """Return the traits of a model, and measure them if need be. Blocks.

    Returns the failed attempt instead if the model is away.
    """
    if (traits := traits_of(embedder)) is not _UNMEASURED:
        return traits
    rows: list[Rows] = []
    for texts in (_FACTS, _QUESTIONS):
        attempt = attempted(embedder, texts, is_question=texts is _QUESTIONS)
        if attempt.is_away:
            return attempt
        rows.append(np.array([vector[0] for vector in attempt.vectors if vector is not None]))
    facts, questions = rows
    traits = PLAIN._replace(reads_sentences=True)
    if len(facts) and len(questions):
        found = cosines(facts, inverse_lengths(facts), questions, inverse_lengths(questions))
        usual, deviation = (
            round(one / _ROUNDED_TO) * _ROUNDED_TO for one in (found.mean(), found.std())
        )
        traits = _of_transformer(usual, max(deviation, _LEAST_DEVIATION))
    _measured[_name(embedder)] = traits
    return traits


def _name(embedder: Embedder) -> tuple[str, str, int]:
    """Return the key of a model's traits: two embedders may ask one model by other prefixes."""
    return embedder.name, embedder.version, id(embedder)
