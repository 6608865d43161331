"""Remembers whether the embedding model of a memory works, for the alarm ``embedding``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crdtmem.recall.embedders import is_quick

if TYPE_CHECKING:
    from crdtmem.recall.embedders.base import Attempt, Embedder


class ModelHealth:
    """The outcome of the latest call of a model. Any thread may note one."""

    def __init__(self) -> None:
        self.failure = ""
        """Why the latest call gave no vector; empty if it gave one."""

    def note(self, embedder: Embedder, attempt: Attempt) -> bool:
        """Take the outcome of a call, and return whether the model has failed.

        A model that gives no vector at all has failed, also if it was reached: its vectors may have
        the wrong size. Only crdtmem's own models are known to refuse nothing but empty texts,
        and a service that refuses a text has been checked with a plain word.
        """
        works = any(attempt.vectors) or attempt.is_refusal or is_quick(embedder)
        has_failed = attempt.is_away or not works
        self.failure = attempt.failure if has_failed else ""
        return has_failed

    def probe(self, embedder: Embedder) -> None:
        """Ask the model for the vector of a plain word, and note the outcome. Blocks."""
        from crdtmem.recall.embedders.base import PLAIN_WORD, attempted

        self.note(embedder, attempted(embedder, [PLAIN_WORD]))
