"""Reads dialogues with questions, and measures whether recall finds what holds at the time.

Each file of ``tests/recall/dialogues`` holds the talks of one user with an assistant over a year.
They were written for this project by language models, and the labels are theirs too. Five users
served for tuning (``TUNED``); the others were never looked at meanwhile.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from crdtmem.api.facts.search_query import ANY_SCORE
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders.base import Embedder
from crdtmem.recall.embedders.traits import PLAIN, traits_of
from crdtmem.recall.scoring import DEFAULT_WEIGHTS, Weights
from crdtmem.recall.space_index import SpaceIndex

FOLDER = Path(__file__).with_name("dialogues")
TUNED = frozenset({"bashir", "idris", "kezia", "rosamund", "vesna"})
HITS = 10


@dataclass(frozen=True)
class Question:
    """A question, with the numbers (dots) of the texts that answer it, and of outdated ones."""

    text: str
    kind: str
    answer: frozenset[int]
    outdated: frozenset[int]


@dataclass(frozen=True)
class Talks:
    """All texts of one user, and the questions about them."""

    name: str
    language: str
    texts: list[SearchDocument]
    questions: list[Question]


def talks(folder: Path = FOLDER) -> Iterator[Talks]:
    """Read all users in a folder, by name."""
    for path in sorted(folder.glob("*.jsonl")):
        rows = [json.loads(line) for line in path.read_text("utf-8").splitlines()]
        texts = list(_texts(rows))
        numbers = {document.key: document.dot for document in texts}
        yield Talks(
            path.stem,
            rows[0]["language"],
            texts,
            [
                Question(
                    row["ask"],
                    row["kind"],
                    frozenset(numbers[key] for key in row["answer"]),
                    frozenset(numbers[key] for key in row.get("outdated", ())),
                )
                for row in rows
                if "ask" in row
            ],
        )


def _texts(rows: list[dict[str, Any]]) -> Iterator[SearchDocument]:
    """Yield the turns and facts of a user as documents, in the order in which they were said."""
    user = rows[0]["user"]
    said: list[tuple[int, dict[str, Any]]] = []
    for row in rows:
        for number, (speaker, text) in enumerate(row.get("turns", ())):
            us = _us(row["date"]) + number
            thread = f"{row['dialogue']}"
            name = user if speaker == "user" else speaker
            about = {"key": f"{thread}.{number}", "text": text, "speaker": name, "thread": thread}
            said.append((us, {**about, "since_us": us}))
    for number, row in enumerate([row for row in rows if "fact" in row]):
        about = {"key": f"f{number}", "text": row["fact"], "since_us": _us(row["valid_at"])}
        said.append((_us(row["said"]), about))
    said.sort(key=lambda one: one[0])
    for dot, (us, about) in enumerate(said, 1):
        yield SearchDocument(dot=dot, position=us, recorded_us=us, **about)


def _us(date: str) -> int:
    return int(datetime.fromisoformat(f"{date}T12:00:00+00:00").timestamp()) * 1_000_000


def measured(
    every: Iterable[Talks], embedder: Embedder | None, weights: Weights = DEFAULT_WEIGHTS
) -> dict[str, list[float]]:
    """Return for each kind of question the share of its answers among the first ``HITS``.

    ``newer first`` has for each question about the present whether its answer is found, and comes
    before all that is outdated.
    """
    found: dict[str, list[float]] = defaultdict(list)
    for each in every:
        for question, hits in answered(each, embedder, weights):
            share = len(question.answer.intersection(hits)) / len(question.answer)
            if question.kind == "contradiction":
                share = float(share == 1)
            found[question.kind].append(share)
            if question.kind == "current":
                first = [dot for dot in hits if dot in question.answer | question.outdated][:1]
                found["newer first"].append(float(first != [] and first[0] in question.answer))
    return dict(found)


def answered(
    each: Talks, embedder: Embedder | None, weights: Weights = DEFAULT_WEIGHTS
) -> Iterator[tuple[Question, list[int]]]:
    """Yield each question with the dots of its first ``HITS``."""
    index = SpaceIndex(embedder.dimensions if embedder else 1)
    index.add(each.texts)
    traits = traits_of(embedder) if embedder else PLAIN
    if embedder:
        rows = embedder.embed([document.text for document in each.texts]).rows
        index.add_vectors([document.dot for document in each.texts], rows)
    now_us = max(document.recorded_us for document in each.texts) + 1
    for question in each.questions:
        vector = (
            embedder.embed([index.to_embed(question.text, traits)]).rows[0] if embedder else None
        )
        hits = index.search(
            question.text,
            vector,
            count=HITS,
            least=ANY_SCORE,
            now_us=now_us,
            weights=weights,
            traits=traits,
        )
        yield question, [hit.dot for hit in hits]
    index.close()
