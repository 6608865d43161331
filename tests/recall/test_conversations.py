"""Tests recall on real conversations, with and without the default model."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from crdtmem.recall.embedders import make_embedder
from tests.recall.conversations import DEPTHS, conversations, found_turns

pytestmark = [pytest.mark.needs_data, pytest.mark.slow]


@pytest.mark.deep
@pytest.mark.parametrize(("embedder", "least"), [(None, 0.72), ("static", 0.8)])
def test_first_ten_hits_hold_most_answers_of_real_conversations(
    shared_data: Path, embedder: str | None, least: float
) -> None:
    model = make_embedder(embedder) if embedder else None
    told = list(conversations(shared_data / "locomo"))
    found = np.concatenate([found_turns(each, model) for each in told])
    assert len(found) > 700
    assert found.mean(axis=0)[DEPTHS.index(10)] >= least
