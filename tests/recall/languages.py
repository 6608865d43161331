"""Measures recall on the short facts of ``languages.toml``, and on questions that none answers."""

from __future__ import annotations

import tomllib
from contextlib import closing
from pathlib import Path
from statistics import fmean

from crdtmem.api.facts.search_query import ANY_SCORE
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders.base import Embedder, for_questions
from crdtmem.recall.embedders.traits import measured_traits
from crdtmem.recall.space_index import SpaceIndex

LANGUAGES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))


def shares(language: str, embedder: Embedder) -> dict[str, float]:
    """Return the shares of the questions of each kind that recall answers rightly."""
    rows = [line.split(" | ") for line in LANGUAGES[language]["facts"].splitlines()]
    traits = measured_traits(embedder)
    with closing(SpaceIndex(embedder.dimensions, is_small=True)) as index:
        index.add([SearchDocument(row[0], dot, row[0]) for dot, row in enumerate(rows, 1)])
        index.add_vectors(range(1, len(rows) + 1), embedder.embed([row[0] for row in rows]).rows)

        def found(question: str, count: int = 10, least: int = 1) -> list[str]:
            (vector,) = for_questions(embedder).embed([index.to_embed(question, traits)]).rows
            hits = index.search(question, vector, count=count, least=least, traits=traits)
            return [hit.key for hit in hits]

        return {
            "other words, first three": fmean(
                fact in found(other, 3, ANY_SCORE) for fact, _, other in rows
            ),
            "other words, not weak": fmean(fact in found(other) for fact, _, other in rows),
            "shared word, not weak": fmean(fact in found(shared) for fact, shared, _ in rows),
            "unanswerable, only weak hits": fmean(
                not found(question) for question in LANGUAGES[language]["unanswerable"].split(" | ")
            ),
        }
