"""The HTTP forms of values, as a client in another language would write them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote

from crdtmem.api.facts.search_query import RecallHit
from crdtmem.api.versions import Version
from crdtmem.crdt.codec import freeze
from crdtmem.crdt.entries import SUBJECTS, Stamp, pack_dot
from crdtmem.crdt.subjects import MADE_FROM
from crdtmem.errors import InvalidValue
from crdtmem.replica.transaction import CountRun, Operation, PutRun, Transaction, WriteOptions

_DOT: Final = re.compile(r"[0-9a-f]{16}:[0-9]+")


def require_plain(value: Any) -> None:
    """Raise an error for a value that the JSON encoder would change, such as a numeric key."""
    if isinstance(value, dict):
        if not all(type(name) is str for name in value):
            raise InvalidValue("a map's names are texts")
        for item in value.values():
            require_plain(item)
    elif isinstance(value, list | tuple):
        for item in value:
            require_plain(item)


def fact_of(said: Mapping[str, Any]) -> dict[str, Any]:
    """Return a fact in the form of an answer: without its id and observation."""
    return {name: value for name, value in said.items() if name not in ("id", "observed")}


def hit_of(said: Mapping[str, Any]) -> RecallHit:
    """Return a found fact; the parts of its score are integers."""
    parts = {name: round(part * 1_000_000) for name, part in said["parts"].items()}
    score = round(said["score"] * 1_000_000)
    fact, dot = said["fact"], dot_of(said["dot"])
    return RecallHit(fact["id"], dot, score, parts, fact_of(fact), said["instead_of"])


def operations_of(transaction: Transaction) -> list[Operation]:
    """Return every step of a transaction as an operation."""
    found: list[Operation] = []
    for step in transaction.steps:
        if isinstance(step, PutRun):
            name = "increment" if type(step) is CountRun else "set"
            found += [
                Operation(step.space, step.datatype, key, name, (value,))
                for key, value in zip(step.keys, step.values, strict=True)
            ]
        else:
            found.append(step)
    return found


def headers_of(transaction: Transaction, options: WriteOptions) -> dict[str, str]:
    headers = {
        "X-Trust": str(transaction.trust),
        "X-Durability": options.durability,
        "X-Timeout-Ms": str(options.timeout_ms),
    }
    if transaction.author:
        headers["X-Author"] = transaction.author
    if about := transaction.metadata.get(SUBJECTS):
        headers["X-About"] = ",".join(quote(person, safe="") for person in about)
    if MADE_FROM in transaction.metadata:
        headers["X-Made-From"] = transaction.metadata[MADE_FROM]
    if options.after is not None:
        headers["X-Context"] = str(options.after)
    if transaction.operation_id is not None:
        headers["Idempotency-Key"] = transaction.operation_id.decode()
    return headers


def dot_of(text: str) -> int:
    replica, _, sequence = text.partition(":")
    return pack_dot(int(replica, 16), int(sequence))


def results_of(value: Any) -> Any:
    if isinstance(value, list):
        return [results_of(item) for item in value]
    return dot_of(value) if isinstance(value, str) and _DOT.fullmatch(value) else value


def version_of(row: Mapping[str, Any]) -> Version:
    superseded = row["superseded"]
    return Version(
        value=row["value"],
        author=row["author"],
        region=row["region"],
        physical_us=row["time_us"],
        order=row["order"],
        trust=row["trust"],
        dot=row["dot"],
        expires_at_us=row.get("expires_at_us"),
        metadata=row.get("metadata", {}),
        field=row["field"],
        removed=row["removed"],
        superseded=None if superseded is None else tuple(superseded),
    )


def entry_of(sibling: Mapping[str, Any]) -> tuple[int, Any, Stamp]:
    dot = dot_of(sibling["dot"])
    stamp = Stamp(
        dot >> 64,
        sibling["order"],
        sibling["time_us"],
        sibling["author"],
        sibling["region"],
        sibling["trust"],
        sibling.get("expires_at_us"),
        sibling.get("metadata", {}),
    )
    return dot, freeze(sibling["value"]), stamp
