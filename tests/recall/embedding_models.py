"""Embedding models for the tests of recall, and the facts that they index."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
import pytest

from crdtmem.api.facts import Facts, Recalled
from crdtmem.errors import Unreachable
from crdtmem.memory.memory import Memory
from crdtmem.recall import indexer
from crdtmem.recall.embedders import make_embedder, sentences
from crdtmem.recall.embedders.base import FunctionEmbedder

MODELS = functools.cache(make_embedder)
TEXTS = (
    "Alice lives in Rome, near the river",
    "Alice has a dog called Bruno",
    "The quarterly report is due in March",
    "Bruno is afraid of thunder",
    "Bob plays the cello in an orchestra",
)


def count_all_as_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every index the files of a large one."""
    monkeypatch.setattr(indexer, "SMALL_FACTS", 0)


def fake_transformers(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Let every transformer count letters, without a library; return the texts that they get."""
    asked: list[str] = []

    def encode(texts: list[str], prefix: str) -> Any:
        asked.extend(prefix + text for text in texts)
        return letters(texts)

    monkeypatch.setattr(sentences, "require_packages", lambda _: None)
    monkeypatch.setattr(sentences, "_load", lambda _: sentences._Model(encode, encode))
    return asked


def model_folder(folder: Path, weights: str = "weights") -> Path:
    """Make the folder of a model for ``fake_transformers``."""
    (folder / "1_Pooling").mkdir(parents=True)
    (folder / "1_Pooling" / "config.json").write_text("{}")
    (folder / "model.safetensors").write_text(weights)
    return folder


def told(found: Recalled) -> list[tuple[str, float, dict[str, float]]]:
    return [(str(hit.fact), hit.score, hit.parts) for hit in found.hits]


def blind() -> FunctionEmbedder:
    """Return a model that gives all texts the same vector, so that words alone decide."""
    return FunctionEmbedder(lambda texts: np.ones((len(texts), 2), np.float32), "blind", 2)


async def remember(facts: Facts, texts: Sequence[str] = TEXTS) -> None:
    for text in texts:
        await facts.add(text)


def letters(texts: list[str]) -> Any:
    """Embed texts by counts of letters, which is enough for different answers."""
    return np.array([[1 + text.count(letter) for letter in "abetrs"] for text in texts], np.float32)


class Model:
    """A model that records its texts, and rounds as its processor does."""

    def __init__(self, processor: int = 0) -> None:
        self.asked: list[list[str]] = []
        self._chance = np.random.default_rng(processor)
        self.may_answer = Event()
        self.may_answer.set()
        self.is_away = False

    def embed(self, texts: list[str]) -> Any:
        self.asked.append(texts)
        assert self.may_answer.wait(20)
        if self.is_away:
            raise Unreachable("the model is away", hint="try again")
        made = letters(texts)
        return made * (1 + 0.1 * self._chance.random(made.shape))

    def used_by(self, memory: Memory) -> None:
        memory.recall_indexer.use(FunctionEmbedder(self.embed, "letters", 6))

    @property
    def texts(self) -> list[str]:
        return [text for texts in self.asked for text in texts]
