"""Measures recall: how many answers it finds, its speed and its memory, beside other engines.

The quality is measured on questions about real conversations: the share of answering turns that are
not among the first ten hits. The speed is measured on sentences from the docstrings of the
installed packages, which are as uneven as real texts, and on a mixture of random vectors. Each
engine runs on one thread of one process and gets the same questions, which are not among the stored
texts. Limits are longer on slow machines: see ``yardstick``.

``--only models`` measures the optional models instead: the embedders in six languages, and a
reranker. It needs the extra ``semantic``.

LoCoMo is read from ``../shared/data/locomo``, beside the clone. Its turns are stored with their
dates, which adds about 0.03 to the share found in the top ten. Boosting a turn by the question
before it adds 0.015.

These scoring rules were measured and rejected:

- Boosting a turn by its session's best match adds 0.004 on LoCoMo, but loses 0.03 on questions
  about the current fact.
- Matching irregular verbs adds nothing, and matching similar words from the model's table adds
  0.004 to 0.01.
- Boosting later texts by similarity alone raises the held-out questions about the current fact to
  0.58. But it lowers correct first hits from 0.81 to 0.69 on Python's language reference, where a
  query has three words of a sentence and one other.

The thresholds for weak hits were chosen on 40 facts about one person. There ``multilingual`` finds
0.90 to 0.97 of the answers in the top three, and 0.50 to 0.75 of the answers to paraphrased
questions are not weak. A static table distilled from it finds only 0.48 to 0.60 outside English, so
none is offered.
"""

from __future__ import annotations

import os
import platform
import re
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from time import perf_counter, process_time
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from crdtmem.errors import UnknownName
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.embedders import make_embedder
from crdtmem.recall.embedders.base import Embedder
from crdtmem.recall.embedders.traits import traits_of
from crdtmem.recall.scoring import DEFAULT_WEIGHTS, Weights
from crdtmem.recall.space_index import SpaceIndex
from tests.bench.decisions import decisions
from tests.bench.recall_engines import PEERS, Engine, Floats, Ours
from tests.bench.report import Row, show_progress
from tests.bench.reranking import reranking
from tests.bench.verdicts import verdicts
from tests.bench.yardstick import slower_here
from tests.recall.conversations import DEPTHS, conversations, found_turns
from tests.recall.dialogues import TUNED, measured, talks
from tests.recall.languages import LANGUAGES, shares
from tests.recall.prose import first_in_prose
from tests.recall.short_facts import first_places, short_facts
from tests.support.capabilities import SHARED_DATA

MISSED_LIMIT = 0.28
NEAREST_LIMIT_MS = 1.0
NEAREST_MISSED_LIMIT = 0.05
SEARCH_LIMIT_MS = 10.0
PROCESSOR_LIMIT_MS = 3.0
SHORT_MISSED_LIMIT = 0.1
QUESTIONS = 200
_WRITES = 100  # between two searches: at 100 searches a second, 10,000 writes a second


@dataclass(frozen=True)
class Plan:
    """The sizes of a run."""

    sentences: int = 100_000
    synthetic: int = 1_000_000
    only: str = ""

    @classmethod
    def quick(cls) -> Plan:
        """Return a small plan that ends in seconds, to try the benchmark itself."""
        return cls(5_000, 20_000)


# ------------------------------------------------------------------ what is searched


def sentences(count: int) -> list[str]:
    """Return distinct sentences from the docstrings of this Python and its packages."""

    def found() -> Iterator[str]:
        for place in ("stdlib", "purelib"):
            for path in sorted(Path(sysconfig.get_path(place)).rglob("*.py")):
                for text in re.findall(
                    r'"""(.+?)"""', path.read_text("utf-8", "replace"), re.DOTALL
                ):
                    for sentence in re.split(r"(?<=[.!?])\s+|\n\s*\n", text):
                        joined = " ".join(sentence.split())
                        if 20 <= len(joined) <= 400:
                            yield joined

    distinct: dict[str, None] = {}
    for sentence in found():
        distinct[sentence] = None
        if len(distinct) == count:
            break
    return list(distinct)


def mixture(count: int, dimensions: int = 256) -> Floats:
    """Return random vectors from a mixture of a thousand normal distributions."""
    chance = np.random.default_rng(7)
    middles = chance.normal(size=(1000, dimensions)).astype(np.float32)
    found = middles[chance.integers(0, len(middles), count)]
    for first in range(0, count, 50_000):
        block = found[first : first + 50_000]
        block += 0.5 * chance.standard_normal(block.shape, np.float32)
    return found


def directions(vectors: Any) -> Floats:
    """Return vectors of length one."""
    floats = np.asarray(vectors, np.float32)
    made: Floats = floats / np.linalg.norm(floats, axis=1, keepdims=True)
    return made


# ------------------------------------------------------------------ what is found


def retrieval() -> list[Row]:
    """Return the share of answers missed on real conversations, for each embedding model."""
    folder = SHARED_DATA / "locomo"
    if not folder.is_dir():
        return []
    told = list(conversations(folder))
    words_only = Weights(neighbours=(), speaker=0, date=0)
    meaning_only = replace(words_only, lexical=0, semantic=1000)
    rows = []

    def measure(name: str, embedder: Embedder | None, weights: Weights, judged: bool) -> None:
        found = np.concatenate([found_turns(each, embedder, weights) for each in told]).mean(axis=0)
        extra = {
            f"recall@{depth}": round(float(at), 4) for depth, at in zip(DEPTHS, found, strict=True)
        }
        missed = 1 - float(found[DEPTHS.index(10)])
        limit = MISSED_LIMIT if judged else None
        rows.append(Row(f"not found: {name}", missed, "of turns", "limit", limit, extra=extra))

    measure("words", None, words_only, False)
    measure("words, neighbours, speaker", None, DEFAULT_WEIGHTS, True)
    for name in ("static", "hashed", "sentences"):
        try:
            embedder = make_embedder(name)
        except UnknownName as missing:
            rows.append(Row(f"not found: {name} ({missing.message})", 1, "of turns", "limit", None))
            continue
        measure(f"{name} alone", embedder, meaning_only, False)
        measure(f"all with {name}", embedder, DEFAULT_WEIGHTS, name != "hashed")
    return rows


_ASKED = {
    "newer first": "what holds now, before what is outdated",
    "contradiction": "both sides of a contradiction",
    "wish": "a standing wish",
    "fact": "a fact that never changed",
    "past": "what held before",
}


def dialogues() -> list[Row]:
    """Return how often recall misses what questions about changing facts ask for.

    The peer is the same search without the parts ``manner`` and ``update`` of its score.
    """
    embedder = make_embedder()
    plain = replace(DEFAULT_WEIGHTS, manner=0, update=0)
    rows = []
    every = list(talks())
    for which, some in (
        ("tuned", [each for each in every if each.name in TUNED]),
        ("held out", [each for each in every if each.name not in TUNED and each.language == "en"]),
        ("other languages", [each for each in every if each.language != "en"]),
    ):
        ours, theirs = (measured(some, embedder, weights) for weights in (DEFAULT_WEIGHTS, plain))
        for kind, what in _ASKED.items():
            now, before = (1 - sum(found[kind]) / len(found[kind]) for found in (ours, theirs))
            rows.append(Row(f"missed, {which}: {what}", now, "of questions", "without", before))
    return rows


def languages() -> list[Row]:
    """Return how often short facts are missed in each language, by each model that is installed."""
    rows = []
    for name in ("static", "sentences", "multilingual"):
        try:
            embedder = make_embedder(name)
        except UnknownName as missing:
            rows.append(Row(f"missed: {name} ({missing.message})", 1, "of questions"))
            continue
        for language in LANGUAGES:
            for kind, share in shares(language, embedder).items():
                rows.append(Row(f"missed, {name}, {language}: {kind}", 1 - share, "of questions"))
    return rows


def plain_sentences() -> Row:
    """Return how often the asked sentence is not first, beside a search without ``update``."""
    embedder = make_embedder()
    ours, plain = (first_in_prose(embedder, replace(DEFAULT_WEIGHTS, update=w)) for w in (1000, 0))
    return Row("not first, plain sentences", 1 - ours, "of questions", "without", 1 - plain)


def facts_of_one_form() -> list[Row]:
    """Return how often the newest answer is not first among hundreds of short facts."""
    embedder = make_embedder()
    plain = first_places(short_facts(3), embedder, replace(DEFAULT_WEIGHTS, update=0))
    ours = first_places(short_facts(3), embedder)
    rows = []
    for kind in ("unchanged", "changed", "unchanged, in other words", "changed, in other words"):
        limit = None if kind.endswith("words") else SHORT_MISSED_LIMIT
        name, extra = f"not first, short facts: {kind}", {"without": round(1 - plain[kind], 4)}
        rows.append(Row(name, 1 - ours[kind], "of questions", "limit", limit, 1.0, extra))
    wrong = first_places(short_facts(3, with_cues=True), embedder)["wrongly replaced"]
    return [*rows, Row("short facts: wrong instead_of", wrong, "of questions", "limit", None)]


# ------------------------------------------------------------------ how soon


def processor_times(slower: float) -> list[Row]:
    """Return the mean processor time of a search, with the embedding of its question."""
    embedder = make_embedder()
    facts = short_facts(3)
    spaces = {
        "short facts": [(facts.texts, [question for question, _, _ in facts.questions])],
        "dialogues": [(each.texts, [one.text for one in each.questions]) for each in talks()],
    }
    if (SHARED_DATA / "locomo").is_dir():
        told = conversations(SHARED_DATA / "locomo")
        spaces["conversations"] = [(each.turns, [q for q, _ in each.questions]) for each in told]
    rows = []
    for name, some in spaces.items():
        spent_s = sum(_searching_s(texts, questions, embedder) for texts, questions in some)
        mean_ms = 1000 * spent_s / sum(len(questions) for _, questions in some)
        limit_ms = PROCESSOR_LIMIT_MS * slower
        rows.append(Row(f"{name}: processor time of a search", mean_ms, "ms", "limit", limit_ms, 1))
    return rows


def _searching_s(texts: list[SearchDocument], questions: list[str], embedder: Embedder) -> float:
    index = SpaceIndex(embedder.dimensions, is_small=True)
    index.add(texts)
    rows = embedder.embed([document.text for document in texts]).rows
    index.add_vectors([document.dot for document in texts], rows)
    start, traits = process_time(), traits_of(embedder)
    for question in questions:
        index.search(question, embedder.embed([index.to_embed(question)]).rows[0], traits=traits)
    spent_s = process_time() - start
    index.close()
    return spent_s


@dataclass(frozen=True)
class Timing:
    """The measured values of one engine."""

    build_s: float
    p50_ms: float
    p99_ms: float
    missed: float
    bytes_each: float


def waits_ms(action: Callable[[int], Any], count: int) -> tuple[float, float]:
    """Return the median and the 99th percentile of the times of single calls."""
    times = []
    for at in range(count):
        start = perf_counter()
        action(at)
        times.append(1000 * (perf_counter() - start))
    return median(times), sorted(times)[int(0.99 * count)]


def timed(engine: Engine, vectors: Floats, questions: Floats, truth: Any) -> Timing:
    """Build an engine, ask it all questions, and compare its answers with the exact ones."""
    start = perf_counter()
    engine.build(vectors)
    build_s = perf_counter() - start
    answers = [engine.nearest(question) for question in questions]
    found = sum(len(np.intersect1d(a, b)) for a, b in zip(answers, truth, strict=True))
    p50_ms, p99_ms = waits_ms(lambda at: engine.nearest(questions[at]), len(questions))
    missed = 1 - found / truth.size
    return Timing(build_s, p50_ms, p99_ms, missed, engine.size_bytes() / len(vectors))


def nearest(
    name: str, every: Floats, peers: tuple[str, ...], slower: float, *, judged: bool
) -> list[Row]:
    """Measure all engines on the same vectors; the last vectors serve as questions."""
    vectors, questions = every[:-QUESTIONS], every[-QUESTIONS:]
    truth = np.concatenate(
        [
            np.argpartition(-(some @ vectors.T), 10, axis=1)[:, :10]
            for some in np.array_split(questions, 20)
        ]
    )
    ours = timed(Ours(), vectors, questions, truth)
    figures = {"p99_ms": round(ours.p99_ms, 3), "recall@10": round(1 - ours.missed, 4)}
    rows = [
        Row(
            f"{name}: ten nearest, p50",
            ours.p50_ms,
            "ms",
            "limit",
            NEAREST_LIMIT_MS * slower if judged else None,
            extra=figures,
        ),
        Row(f"{name}: not among them", ours.missed, "of ten", "limit", NEAREST_MISSED_LIMIT, 1.0),
    ]
    for peer in peers:
        show_progress(f"{name}: {peer}")
        theirs = timed(PEERS[peer](), vectors, questions, truth)
        found = {"their_recall@10": round(1 - theirs.missed, 4)}
        rows += [
            Row(f"{name}: ten nearest, p50", ours.p50_ms, "ms", peer, theirs.p50_ms, 0.5, found),
            Row(f"{name}: build", ours.build_s, "s", peer, theirs.build_s),
            Row(f"{name}: memory", ours.bytes_each, "bytes each", peer, theirs.bytes_each),
        ]
    return rows


def whole_searches(texts: list[str], embedder: Embedder, slower: float) -> list[Row]:
    """Measure searches by words and meaning, without other work and between writes."""
    documents = [
        SearchDocument(f"{at}", at + 1, text, thread=f"{at // 50}", position=at)
        for at, text in enumerate(texts)
    ]
    rows = embedder.embed(texts).rows
    questions = [" ".join(text.split()[:8]) for text in texts[:: max(len(texts) // QUESTIONS, 1)]]
    index = SpaceIndex(embedder.dimensions)
    held = len(texts) * 4 // 5

    def write(first: int, last: int) -> None:
        index.add(documents[first:last])
        index.add_vectors(range(first + 1, last + 1), rows[first:last])

    def search(at: int) -> None:
        question = questions[at % len(questions)]
        index.search(question, embedder.embed([index.to_embed(question)]).rows[0])

    start = perf_counter()
    write(0, held)
    added_us = (perf_counter() - start) / held * 1e6
    p50_ms, p99_ms = waits_ms(search, len(questions))
    busy = []
    steps = min((len(texts) - held) // _WRITES, QUESTIONS)
    start = perf_counter()
    for at in range(steps):
        write(held + at * _WRITES, held + (at + 1) * _WRITES)
        busy.append(waits_ms(search, 1)[0])
    each_us = (perf_counter() - start - sum(busy) / 1000) / (steps * _WRITES) * 1e6
    start = perf_counter()
    index.remove(range(1, held // 10))
    removed_us = (perf_counter() - start) / (held // 10) * 1e6
    index.close()
    size, limit_ms = f"{held:,} texts", SEARCH_LIMIT_MS * slower
    return [
        Row(f"{size}: whole search, p50", p50_ms, "ms", "limit", limit_ms, 1.0),
        Row(f"{size}: whole search, p99", p99_ms, "ms", "limit", None),
        Row(
            f"{size}: between writes of {_WRITES}, p50",
            median(busy),
            "ms",
            "limit",
            limit_ms,
            1.0,
        ),
        Row(f"{size}: add, all at once", added_us, "µs each", "limit", None),
        Row(f"{size}: add, {_WRITES} at once", each_us, "µs each", "limit", 100.0 * slower, 1.0),
        Row(f"{size}: remove", removed_us, "µs each", "limit", None),
    ]


def run(plan: Plan) -> tuple[list[Row], dict[str, Any]]:
    """Run the suite; return its rows, and what they were measured on."""
    about = {
        "python": platform.python_version(),
        "processors": os.cpu_count(),
        "load": round(os.getloadavg()[0], 2),
        **{name: version(name) for name in ("numpy", "scikit-learn", "tokenizers")},
    }
    if plan.only not in ("", "models"):
        raise SystemExit(f"the suite recall has no part {plan.only}; it has models")
    with threadpool_limits(1):
        if plan.only:
            show_progress("what is found in other languages, and with a reranker")
            return [*languages(), *reranking()], about
        show_progress("what is found in conversations")
        rows = retrieval()
        show_progress("what is found in dialogues with changes")
        rows += dialogues()
        show_progress("what is found in other languages")
        rows += languages()
        show_progress("the same with verdicts")
        rows += verdicts()
        rows += [*facts_of_one_form(), plain_sentences()]
        texts = sentences(plan.sentences + QUESTIONS)
        show_progress("decisions of agents")
        slower = slower_here()
        rows += decisions(texts[:-QUESTIONS], slower)
        show_progress("whole searches")
        rows += processor_times(slower)
        embedder = make_embedder()
        rows += whole_searches(texts, embedder, slower)
        meant = directions(embedder.embed(texts).rows)
        peers = tuple(peer for peer in PEERS if find_spec(peer))
        size = f"{len(texts) - QUESTIONS:,}"
        rows += nearest(f"{size} × 256", meant, peers, slower, judged=True)
        # Real texts in 384 dimensions: what they mean, and a quarter of how they are spelled.
        spelled = make_embedder("hashed").embed(texts).rows[:, :128]
        both = np.hstack([meant, 0.5 * directions(spelled + 0.01)])
        rows += nearest(f"{size} × 384", directions(both), peers, slower, judged=False)
        synthetic = directions(mixture(plan.synthetic + QUESTIONS))
        rows += nearest(
            f"{plan.synthetic:,} of a mixture", synthetic, peers[-1:], slower, judged=False
        )
    about |= {"sentences": len(texts), "embedder": embedder.name, "slower": round(slower, 2)}
    return rows, about
