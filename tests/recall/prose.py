"""Measures recall on plain sentences, none of which updates another: those of Python's reference.

A question has three words of one sentence, and one word of the sentence before it. No rule of
ranking was made for such texts, so a rule can only do harm here.
"""

from __future__ import annotations

import re
from contextlib import closing
from pydoc_data.topics import topics
from random import Random

from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders.base import Embedder
from crdtmem.recall.query_terms import STOP_WORDS
from crdtmem.recall.scoring import DEFAULT_WEIGHTS, Weights
from crdtmem.recall.space_index import SpaceIndex


def _sentences() -> list[str]:
    paragraphs = [
        one for text in topics.values() for one in text.split("\n\n") if one[:1].isalpha()
    ]
    found = [each for one in paragraphs for each in re.split(r"(?<=\.)\s+", " ".join(one.split()))]
    return [one for one in dict.fromkeys(found) if 8 < len(one.split()) < 50][:1_200]


def _questions(sentences: list[str]) -> dict[int, str]:
    chance, asked = Random(1), {}
    for at in range(len(sentences)):
        words = dict.fromkeys(re.findall(r"[a-z]{3,}", sentences[at].lower()))
        own = [word for word in words if word not in STOP_WORDS]
        other = re.findall(r"[a-z]{4,}", sentences[max(at - 1, 0)].lower()) or ["x"]
        if len(own) > 4:
            asked[at + 1] = f"What is {' '.join(chance.sample(own, 3))} {chance.choice(other)}?"
    return asked


def first_in_prose(embedder: Embedder, weights: Weights = DEFAULT_WEIGHTS) -> float:
    """Return the share of the questions whose first hit is their sentence."""
    sentences = _sentences()
    dots = range(1, len(sentences) + 1)
    with closing(SpaceIndex(embedder.dimensions)) as index:
        index.add([SearchDocument(f"{dot}", dot, sentences[dot - 1], since_us=dot) for dot in dots])
        index.add_vectors(dots, embedder.embed(sentences).rows)
        right = []
        for dot, question in _questions(sentences).items():
            vector = embedder.embed([index.to_embed(question)]).rows[0]
            right.append(index.search(question, vector, weights=weights)[0].dot == dot)
    return sum(right) / len(right)
