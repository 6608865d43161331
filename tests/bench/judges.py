"""Measures how well a small model behind llama.cpp judges the pairs of ``judged_pairs.py``.

A change or conflict counts as found, and another pair as flagged, if the answer is ``replaces`` or
``conflicts``. The server has one thread; the time leaves out the first call, which fills its cache.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from crdtmem.errors import InvalidValue
from crdtmem.learning.model_judge import ModelJudge
from tests.recall.judged_pairs import PAIRS
from tests.support.capabilities import CHAT_MODEL
from tests.support.servers import LlamaServer

_ANSWERS: Final = (*PAIRS, "nonsense")
_FINDINGS: Final = ("replaces", "conflicts")


async def _answer(judge: ModelJudge, earlier: str, later: str) -> str:
    try:
        return await judge(earlier, later)
    except InvalidValue:
        return "nonsense"


async def measure(judge: ModelJudge, each: int | None = None) -> dict[str, Any]:
    """Return the figures of a judge on the first ``each`` pairs of every relation, or on all."""
    matrix = {label: dict.fromkeys(_ANSWERS, 0) for label in PAIRS}
    asked = [(label, pair) for label, pairs in PAIRS.items() for pair in pairs[:each]]
    await _answer(judge, "It is red", "It is round")
    began = time.monotonic()
    for label, pair in asked:
        matrix[label][await _answer(judge, *pair)] += 1
    took_s = time.monotonic() - began

    def flagged(label: str) -> float:
        return sum(matrix[label][answer] for answer in _FINDINGS) / sum(matrix[label].values())

    return {
        "model": judge.name,
        "prompt_version": judge.version,
        "pairs": len(asked),
        "right": sum(matrix[label][label] for label in PAIRS) / len(asked),
        "changes_found": flagged("replaces"),
        "conflicts_found": flagged("conflicts"),
        "compatible_flagged": flagged("compatible"),
        "same_flagged": flagged("same"),
        "nonsense": sum(row["nonsense"] for row in matrix.values()),
        "seconds_per_pair": took_s / len(asked),
        "matrix": matrix,
    }


def show(figures: dict[str, Any]) -> None:
    """Print the figures, and the confusion matrix with a row for each label."""
    for name, value in figures.items():
        if name != "matrix":
            shown = f"{value:.2f}" if isinstance(value, float) else value
            print(f"{name.replace('_', ' '):<20}{shown}")
    print(f"\n{'label / answer':<16}", *(f"{answer:>10}" for answer in _ANSWERS))
    for label, row in figures["matrix"].items():
        print(f"{label:<16}", *(f"{count:>10}" for count in row.values()))


def main() -> None:
    """Start the server with the model that the command line names, and print its figures."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.judges", description=__doc__)
    parser.add_argument("--model", default=CHAT_MODEL, help="a SmolLM2 model of the hub")
    parser.add_argument(
        "--each", type=int, choices=range(1, 16), metavar="N", help="pairs per relation (all 15)"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    given = parser.parse_args()
    model = given.model if "/" in given.model else f"HuggingFaceTB/{given.model}"
    with tempfile.TemporaryDirectory() as folder, LlamaServer(Path(folder), model=model) as server:
        judge = ModelJudge(server.url, server.model, timeout_ms=300_000)
        figures = asyncio.run(measure(judge, given.each))
    if given.json:
        print(json.dumps(figures))
    else:
        show(figures)


if __name__ == "__main__":
    main()
