"""Makes the manual's tables of figures from the saved results, for ``tests.tools.manual``.

``tables.toml`` chooses and labels the rows of most tables. Tables with other columns are functions.
The tables show figures and peers; targets stay in the suites and their saved results.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

from tests.bench.line_chart import line_chart
from tests.support.capabilities import ROOT

RESULTS: Final = Path(__file__).with_name("results")
GROWTH_PICTURE: Final = ROOT / "docs" / "pictures" / "growth.svg"
Lines = Iterator[tuple[str, ...]]
"""The cells of a table; the first line is its head."""

_CHOSEN: Final = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
_PEERS: Final = _CHOSEN.pop("peers")
_UNITS: Final = _CHOSEN.pop("units")
_LIMITS: Final = {"limit", "the limit", "bound", "bound: log n", "the bound", "the aim", "target"}
"""Rows name these in the place of a peer if their target is a fixed figure, which is not shown."""


@cache
def saved(run: str) -> dict[str, Any]:
    """Return the results of a run, by the name of its file."""
    return json.loads((RESULTS / f"{run}.json").read_text(encoding="utf-8"))


def row_of(run: str, key: str) -> dict[str, Any]:
    """Return the first saved row that matches ``NAME`` or ``NAME @ PEER``."""
    for row in saved(run)["rows"]:
        if key in (row["name"], f"{row['name']} @ {row['peer']}"):
            return row
    raise LookupError(f"{run}.json has no row {key!r}: name its successor in tables.toml")


def figure(value: float, unit: str = "") -> str:
    """Return a figure with three significant digits."""
    digits = f"{float(f'{value:.3g}'):,f}".rstrip("0").rstrip(".")
    return f"{digits} {_UNITS.get(unit, unit)}".rstrip()


def cells(row: Mapping[str, Any]) -> tuple[str, ...]:
    """Return a row's figure, its peer's figure and their ratio."""
    own, theirs, unit = figure(row["value"], row["unit"]), row["peer_value"], row["unit"]
    if theirs is None or row["peer"] in _LIMITS:
        return own, "", ""
    peer = f"{_PEERS.get(row['peer'], row['peer'])}: {figure(theirs, unit)}"
    return own, peer, "" if row["ratio"] is None else f"{row['ratio']:.2f}"


def _chosen(table: str) -> Lines:
    lines = [
        (label, *cells(row_of(run, key)))
        for run, labels in _CHOSEN[table].items()
        for key, label in labels.items()
    ]
    head = "measure", "crdtmem", "peer", "ratio"
    return zip(*(one for one in zip(head, *lines, strict=True) if any(one[1:])), strict=True)


def _suites() -> Lines:
    yield "suite", "version", "Python", "minutes", "loop time", "all results"
    for path in sorted(RESULTS.glob("*.json")):
        run = saved(path.stem)
        suite, about = run["options"]["suite"], run["about"]
        part = f" (`{only}`)" if (only := run["options"].get("only")) else ""
        part += " with `--whole`" if run["options"].get("whole") else ""
        yield (
            f"[`{suite}`](../tests/bench/{suite}.py){part}",
            about["run"]["version"],
            about["interpreter"].split()[1].rstrip(","),
            f"{about['run']['seconds'] / 60:.1f}",
            about["a million steps of a loop"],
            f"[{path.name}](../tests/bench/results/{path.name})",
        )


def _found(run: str, name: str, field: str = "value") -> str:
    """Return the share of successes for a row that holds the share of misses."""
    return f"{1 - row_of(run, name)[field]:.2f}"


def _disagreements() -> Lines:
    """Yield how often each rule picks a right answer; the saved rows count the wrong ones."""
    yield "measure", "a crdtmem team", "last write wins", "most frequent text"
    rows = [
        row_of("conflicts", f"first value is wrong @ {one}") for one in ("last write", "majority")
    ]
    wrong = rows[0]["value"], *(one["peer_value"] for one in rows)
    yield "right answers", *(figure(100 - percent, "%") for percent in wrong)


def _merges() -> Lines:
    """Yield the share of real merges with each outcome, by what has merged them."""
    rates = {
        "complete": "both sides' changes are read",
        "equal": "equal to what people committed",
        "flagged": "flagged as a conflict",
        "silently wrong": "silently wrong",
    }
    doors = {
        "register": "a register",
        "CrdtStore": "`CrdtStore`",
        "files": "a file",
        "latest": "last write wins",
        "git merge-file": "`git merge-file`",
    }
    yield "result", *doors.values()
    for rate, label in rates.items():
        rows = [row_of("merges-rates", f"{door}: {rate}") for door in doors]
        yield label, *(figure(row["value"], "%") for row in rows)


def _merged_shapes() -> Lines:
    """Yield the share of drawn edits with each outcome, by the policy of the register."""
    yield "result", "a register", "with a schema", "last write wins"
    for outcome, label in {
        "right": "valid, with all edits, and no conflict",
        "flagged": "flagged as a conflict",
        "flagged invalid": "flagged, and invalid until it is settled",
        "lost": "an edit is silently lost",
        "invalid": "silently invalid",
    }.items():
        rows = [
            row_of("merges-shapes", f"shapes, {by}: {outcome}")
            for by in ("register", "schema", "latest")
        ]
        yield label, *(figure(row["value"], "%") for row in rows)


def _locomo() -> Lines:
    tops = 1, 5, 10, 20
    yield "search by", *(f"top {top}" for top in tops)
    for name, label in {
        "words": "keywords only",
        "static alone": "vectors only, with the `static` model",
        "all with static": "**all, with `static`: the default**",
        "all with hashed": "all, with `hashed`",
        "all with sentences": "all, with `sentences`",
        "all with static, reranked": "the default, [reranked](#other-models)",
    }.items():
        row = row_of("recall-models" if "reranked" in name else "recall", f"not found: {name}")
        yield label, *(f"{row[f'recall@{top}']:.2f}" for top in tops)


def _changing() -> Lines:
    yield "expected answer", "tuning set", "held-out set", "other languages"
    for kind, label in {
        "what holds now, before what is outdated": "the current fact, above the outdated one",
        "both sides of a contradiction": "both sides of a contradiction",
        "a standing wish": "a standing preference",
        "a fact that never changed": "a fact that never changed",
    }.items():
        names = [f"missed, {part}: {kind}" for part in ("tuned", "held out", "other languages")]
        found = partial(_found, "recall")
        yield label, *(f"{found(name)} ({found(name, 'peer_value')})" for name in names)


def _languages(run: str, model: str) -> Lines:
    yield "share of questions", "English", "German", "French", "Russian", "Chinese", "Japanese"
    for kind, label in {
        "other words, first three": "paraphrased: answer in the top 3 (chance: 0.19)",
        "other words, not weak": "paraphrased: answer is not weak",
        "shared word, not weak": "with a shared word: answer is not weak",
        "unanswerable, only weak hits": "unanswerable: all hits are weak",
    }.items():
        codes = "en", "de", "fr", "ru", "zh", "ja"
        yield label, *(_found(run, f"missed, {model}, {code}: {kind}") for code in codes)


def _verdicts() -> Lines:
    columns = {
        "calls": "judge calls per fact",
        "newer first": "current fact first",
        "contradiction": "both sides of a contradiction",
        "wish": "standing preference",
        "fact": "unchanged fact",
        "ms": "ms per recall",
    }
    yield "verdicts", *columns.values()
    for name, label in {
        "no judge": "none",
        "3 nearest judged": "on the 3 nearest facts: the default",
        "10 nearest judged": "on the 10 nearest facts",
        "all labels": "on all labelled pairs",
    }.items():
        row = row_of("recall", f"missed, held out, {name}: what holds now, before what is outdated")
        yield label, *(f"{row[field]:.2f}" if field in row else "" for field in columns)


def _console() -> Lines:
    yield "page", "median", "first fetch", "first complete result", "client's slowest read"
    for path, label in {
        "/": "the home page",
        "/work": "*Work*",
        "/events/team?stream=calls&words=999": "a stream, filtered by text",
        "/persons?name=eve": "a person by name",
        "/persons?words=miller": "text search of all data",
    }.items():
        fields = "value", "first ms", "first complete ms", "longest wait ms"
        yield label, *(figure(row_of("console", path)[field], "ms") for field in fields)


def _shards() -> Lines:
    counts = "1", "2", "4", "16"
    yield "shards", *counts
    for kind in "update", "read":
        rows = [row_of("shards", f"processor time of {n} shards per {kind}") for n in counts]
        yield f"{kind}s a second", *(figure(row["a second"]) for row in rows)
        yield f"node CPU time per {kind}", *(figure(row["value"], "µs") for row in rows)


def _bridges() -> Lines:
    systems = {"postgres": "PostgreSQL", "redis": "Redis", "kafka": "Kafka"}
    yield "measure", *systems.values()
    for name, label in {
        "alone": "changes a second: the destination's client, without a bridge",
        "copied": "a bridge's initial copy",
        "followed": "ongoing changes",
        "lag p50": "milliseconds of lag for one change: median",
        "lag p99": "p99",
    }.items():
        yield label, *(figure(row_of("bridges", f"{one}: {name}")["value"]) for one in systems)


def _walks() -> Lines:
    users = saved("tenants-walks")["about"]["users of the walks"]
    yield "milliseconds per user", "packed", "unpacked"
    for name, label in {
        "select all facts": "selecting all facts",
        "select facts by a range": "selecting facts [with a filter](users.md#what-questions-cost)",
        "select facts by a text": "selecting facts whose text equals an ASCII string",
        "select all registers": "selecting all registers",
        "select registers by a range": "selecting registers with a filter that few match",
        "count the facts of everybody": "`count(everybody=True)`",
        "list the facts of everybody by a text": "`get_all(everybody=True)`, if few facts match",
        "recall among everybody": "`recall(everybody=True)`, once the indexes are built",
        "mentions of words": "a text search with `mentions`",
        "export": "an export",
        "read the first copy of a bridge": "reading for a bridge's initial copy",
        "erase a user, bytes included": "erasing one user, until the bytes are gone",
    }.items():
        row = row_of("tenants-walks", name)
        yield label, figure(row["value"] / users), figure(row["peer_value"] / users)


_EXTRACTORS = {
    "right": "correct marks",
    "wrong": "a fifth of marks wrong",
    "none": "no marks",
    "missing": "a third of facts missed",
    "turns": "no extractor",
}


def _prompts() -> Lines:
    yield "the prompt has", "prompts", *_EXTRACTORS.values()
    for kind, label in {
        "no rule after 2,000 turns": "a standing rule, after 2,000 turns",
        "no preference after 300 turns": "a preference in other words, after 300 turns",
        "no preference after 2,000 turns": "the same after 2,000",
        "no remark": "an earlier remark that matters in other words",
        "no entry of a sum": "an entry of a sum",
        "a sum lacks entries": "all entries of a sum",
        "no evidence for a question": "the turn that answers a question",
        "no evidence after a follow-up": 'the same after "Yes, please"',
        "no new statement": "the new statement after a change",
        "outdated statement, unmarked": "no outdated statement, unless it is flagged",
    }.items():
        names = [f"held-out, {marks}: {kind}" for marks in _EXTRACTORS]
        count = row_of("prompts-held-out", names[0])["unit"].removeprefix("of ")
        yield label, count, *(_found("prompts-held-out", name) for name in names)


def _growth() -> Lines:
    """Yield the calls whose cost grows faster than what they return or change."""
    yield "milliseconds with this many items", *map(figure, saved("growth")["about"]["sizes"])
    for row in saved("growth")["rows"]:
        if "ms" in row and not row["pass"]:
            yield row["name"], *map(figure, _times_ms(row["name"]))


def _times_ms(call: str) -> list[float]:
    return [float(one) for one in row_of("growth", call)["ms"]]


def growth_picture() -> str:
    """Return the picture of some calls whose cost is nearly flat, and some whose cost grows."""
    flat = {
        "recall (ms)": "Facts.recall",
        "undo of one author (ms)": "MemoryProtocol.undo",
        "a page of facts (ms)": "Facts.get_all, one user's later page",
    }
    growing = {
        "export (s)": "MemoryProtocol.export",
        "erasure, until the bytes are gone (s)": "MemoryProtocol.erase, until the bytes are gone",
        "first recall, which builds the index (s)": "Facts.recall, the first",
    }
    return line_chart(
        "items stored",
        saved("growth")["about"]["sizes"],
        {label: _times_ms(call) for label, call in flat.items()},
        {label: [ms / 1_000 for ms in _times_ms(call)] for label, call in growing.items()},
    )


FIGURES: Final[dict[str, Callable[[], Lines]]] = {
    **{name: partial(_chosen, name) for name in _CHOSEN},
    "suites": _suites,
    "disagreements": _disagreements,
    "merges": _merges,
    "merged_shapes": _merged_shapes,
    "locomo": _locomo,
    "changing": _changing,
    "languages": partial(_languages, "recall", "static"),
    "multilingual": partial(_languages, "recall-models", "multilingual"),
    "bridges": _bridges,
    "walks": _walks,
    "verdicts": _verdicts,
    "console": _console,
    "shards": _shards,
    "prompts": _prompts,
    "growth": _growth,
}
