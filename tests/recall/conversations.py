"""Reads real conversations with questions, and measures how well recall finds the answers.

Each question names the turns that answer it. The score is the share of these turns among the first
hits, averaged over the questions. Turns are indexed as a user would index them: "speaker: text
caption", in their session, in order.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from crdtmem.api.facts.search_query import ANY_SCORE
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders.base import Embedder, for_questions
from crdtmem.recall.embedders.traits import PLAIN, measured_traits
from crdtmem.recall.scoring import DEFAULT_WEIGHTS, Weights
from crdtmem.recall.space_index import SpaceIndex
from crdtmem.recall.vectors import Rows

DEPTHS = (1, 5, 10, 20)
_UNANSWERABLE = 5


@dataclass(frozen=True)
class Conversation:
    """The turns, and the questions with the numbers (dots) of the turns that answer them."""

    name: str
    turns: list[SearchDocument]
    questions: list[tuple[str, set[int]]]


def conversations(folder: Path) -> Iterable[Conversation]:
    """Read all conversations in a folder, by name."""
    for path in sorted(folder.glob("*.events.jsonl")):
        name = path.name.partition(".")[0]
        told = [json.loads(line) for line in path.read_text("utf-8").splitlines()]
        turns = [
            SearchDocument(
                key=each["id"],
                dot=number,
                text=f"{each['speaker']}: {each['text']} {each.get('image_caption', '')}".strip(),
                thread=f"session {each['session']}",
                position=number,
                since_us=_us(each["session_time"]),
            )
            for number, each in enumerate(told, 1)
        ]
        numbers = {turn.key: turn.dot for turn in turns}
        asked = path.with_name(f"{name}.questions.jsonl").read_text("utf-8").splitlines()
        questions = []
        for question in map(json.loads, asked):
            evidence = {numbers[key] for key in question["evidence"] if key in numbers}
            if evidence and question["category"] != _UNANSWERABLE:
                questions.append((question["question"], evidence))
        yield Conversation(name, turns, questions)


def _us(time: str) -> int:
    said = datetime.strptime(time, "%I:%M %p on %d %B, %Y").replace(tzinfo=UTC)
    return int(said.timestamp()) * 1_000_000


def found_turns(
    conversation: Conversation, embedder: Embedder | None, weights: Weights = DEFAULT_WEIGHTS
) -> list[list[float]]:
    """Return for each question the share of its turns among the first ``DEPTHS`` hits."""
    index = SpaceIndex(embedder.dimensions if embedder else 1)
    index.add(conversation.turns)
    traits = measured_traits(embedder) if embedder else PLAIN
    vectors: list[Rows | None] = [None] * len(conversation.questions)
    if embedder:
        texts = [turn.text for turn in conversation.turns]
        index.add_vectors([turn.dot for turn in conversation.turns], embedder.embed(texts).rows)
        asked = [index.to_embed(question, traits) for question, _ in conversation.questions]
        vectors = list(for_questions(embedder).embed(asked).rows)
    shares, now_us = [], conversation.turns[-1].since_us
    for (question, evidence), vector in zip(conversation.questions, vectors, strict=True):
        hits = index.search(
            question,
            vector,
            count=max(DEPTHS),
            least=ANY_SCORE,
            weights=weights,
            now_us=now_us,
            traits=traits,
        )
        found = [hit.dot for hit in hits]
        shares.append([len(evidence.intersection(found[:n])) / len(evidence) for n in DEPTHS])
    index.close()
    return shares
