"""Learns from the verdicts of a space which pairs of facts are worth a call of the judge.

Most pairs are compatible. A logistic regression over a few features of two claims, such as the
cosine of their vectors and whether their numbers differ, ranks each new pair among the latest ones.
Only the better ones go to the judge. The classifier never stores a verdict, so its errors cost a
finding, and hide no fact. It keeps numbers only, and so no text of an erased person.
"""

from __future__ import annotations

from collections import deque
from math import log1p
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from crdtmem.crdt.units import DAY_US
from crdtmem.recall.cues import CHANGE, OWN, marks_of
from crdtmem.recall.embedders import make_embedder
from crdtmem.recall.query_terms import STOP_WORDS, words

if TYPE_CHECKING:
    from crdtmem.api.facts.fact import Claim
    from crdtmem.recall.embedders.base import Embedder

_LEAST_OF_EACH: Final = 20
"""With fewer findings than this, or fewer compatible pairs, every pair is asked about."""

_SPARED: Final = 0.55
"""The share of the latest pairs that a pair has to outrank."""

_EXAMPLES_KEPT: Final = 5_000
_LATEST_KEPT: Final = 1_000
_FIT_AFTER: Final = 50
"""The classifier is fitted again after so many further pairs."""

_LETTERS: Final = 1_000
_NEGATIONS: Final = frozenset({"no", "not", "never", "t", "nothing", "none"})


class PairScreen:
    """Spares a judge about half of its calls: pass it as ``screen`` to ``Facts.judge``.

    It first learns from the verdicts that the space has, and then from each new one. Until it has
    seen twenty findings it passes every pair. A pair that it holds back gets no verdict, so a later
    run without a screen asks about it.
    """

    def __init__(self) -> None:
        self._embedder: Embedder | None = None
        # Apart, so that the many compatible pairs push no finding out.
        self._examples = {kind: deque[list[float]](maxlen=_EXAMPLES_KEPT) for kind in (False, True)}
        self._latest = deque[list[float]](maxlen=_LATEST_KEPT)
        self._model: Any = None
        self._least_score = 0.0
        self._unfitted = 0

    def learn(self, earlier: Claim, later: Claim, is_finding: bool) -> None:
        """Take a judged pair as an example; a finding is any verdict but ``compatible``."""
        features = self._features(earlier, later)
        self._examples[is_finding].append(features)
        if self._model is None:
            self._latest.append(features)

    def passes(self, earlier: Claim, later: Claim) -> bool:
        """Return whether a pair is worth a call."""
        if min(map(len, self._examples.values())) < _LEAST_OF_EACH:
            return True
        features = self._features(earlier, later)
        self._latest.append(features)
        self._unfitted += 1
        if self._model is None or self._unfitted >= _FIT_AFTER:
            self._fit()
        return bool(self._model.decision_function([features])[0] >= self._least_score)

    def _fit(self) -> None:
        # Imported late: it takes a second.
        from sklearn.linear_model import LogisticRegression
        from sklearn.pipeline import make_pipeline
        from sklearn.preprocessing import StandardScaler

        rows = [row for examples in self._examples.values() for row in examples]
        labels = [kind for kind, examples in self._examples.items() for _ in examples]
        model = make_pipeline(StandardScaler(), LogisticRegression(class_weight="balanced"))
        self._model, self._unfitted = model.fit(rows, labels), 0
        self._least_score = float(np.quantile(model.decision_function([*self._latest]), _SPARED))

    def _features(self, earlier: Claim, later: Claim) -> list[float]:
        self._embedder = self._embedder or make_embedder()
        texts = [str(claim)[:_LETTERS] for claim in (earlier, later)]
        vectors = self._embedder.embed(texts).rows.astype(np.float64)
        old, new = (set(words(text)) for text in texts)
        numbers = [{word for word in side if word.isdigit()} for side in (old, new)]
        first_us, last_us = (one.valid_at_us or one.recorded_at_us for one in (earlier, later))
        features = (
            vectors[0] @ vectors[1] / (np.prod(np.linalg.norm(vectors, axis=1)) or 1),
            len(old & new - STOP_WORDS) / (len(old | new) or 1),
            log1p(len(old)),
            log1p(len(new)),
            log1p(abs(last_us - first_us) / DAY_US),
            all(numbers) and numbers[0] != numbers[1],
            old.isdisjoint(_NEGATIONS) != new.isdisjoint(_NEGATIONS),
            earlier.author == later.author,
            earlier.session == later.session,
            *[bool(marks_of(text) & mark) for text in texts for mark in (CHANGE, OWN)],
        )
        return [float(feature) for feature in features]
