"""Merges the answers of several shards into the answer that one cluster would have given."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from crdtmem.crdt.placement import shard_of_replica
from crdtmem.crdt.version_vector import Context

BY_SHARD: Final = "by_shard"
"""The field of a merged receipt with the signed receipt of each shard."""

LACKING: Final = "lacking_shards"
"""The field of a listed erasure with the shards that it has not reached."""

Row = dict[str, Any]


def own_parts(contexts: Mapping[int, Context]) -> Context:
    """Return the context that has, of each shard's context, the writes of that shard's replicas.

    A shard also holds early writes of the shard that it came from, but cannot speak for that one.
    """
    return Context(
        {
            replica: last
            for number, context in contexts.items()
            for replica, last in context.vector.items()
            if shard_of_replica(replica) == number
        }
    )


def _of_shard(rows: Iterable[Mapping[str, Any]], number: int) -> list[Row]:
    """Return rows about members with the shard in their names, which shards may have in common."""
    return [{**row, "node": f"{row['node']} of shard {number}"} for row in rows]


def merged_erasures(listed: Mapping[int, Sequence[Row]]) -> list[Row]:
    """Return the erasures of all shards, the newest first.

    One that a shard lacks is not complete, unless crdtmem made it for a single shard.
    """
    by_id: dict[str, dict[int, Row]] = {}
    for number, rows in listed.items():
        for row in rows:
            by_id.setdefault(row["id"], {})[number] = row
    merged = []
    for parts in by_id.values():
        rows = list(parts.values())
        is_local = rows[0]["requested_by"] == "crdtmem"
        lacking = [] if is_local else sorted(listed.keys() - parts.keys())
        members = [one for at, row in parts.items() for one in _of_shard(row["members"], at)]
        texts = ("archive_waits", "copies_wait", "unmarked")
        merged.append(
            {
                **rows[0],
                **{name: max(row[name] for row in rows) for name in texts},
                "time_us": min(row["time_us"] for row in rows),
                "members": members,
                "in_archive": any(row["in_archive"] for row in rows),
                "complete": all(row["complete"] for row in rows) and not lacking,
                **({LACKING: lacking} if lacking else {}),
            }
        )
    return sorted(merged, key=lambda row: (-row["time_us"], row["id"]))


def merged_receipt(parts: Sequence[Mapping[str, Any]]) -> Row:
    """Return one receipt that shows those of all shards, and has them whole under ``BY_SHARD``.

    Each signed part names the shards that it knew, so a missing part shows as a wait.
    """
    first = parts[0]
    lacking = {number for part in parts for number in part["shards"]}
    lacking -= lacking if first["requested_by"] == "crdtmem" else {part["shard"] for part in parts}
    waits = {name: why for part in parts for name, why in part["waits"].items()}
    if lacking:
        waits["shards"] = f"shard {min(lacking)} has not got the erasure: erase the person again"
    left = [(part["not_covered"], part["shard"]) for part in parts]
    return {
        **{name: first[name] for name in ("receipt", "id", "reason", "requested_by", "time_us")},
        "acknowledgements": [
            row for part in parts for row in _of_shard(part["acknowledgements"], part["shard"])
        ],
        "pending": [name for part in parts for name in part["pending"]],
        "waits": waits,
        "not_covered": {
            **{
                name: [row for one, number in left for row in _of_shard(one[name], number)]
                for name in ("former_members", "backups", "places")
            },
            **{name: max(one[name] for one, _ in left) for name in ("archive", "unmarked")},
        },
        BY_SHARD: list(parts),
    }


def merged_keys(listed: Iterable[Sequence[Row]]) -> list[Row]:
    """Return the API keys of all shards. A key counts as revoked only where all have revoked it.

    Its last use, if the rows have one, is the latest at any shard.
    """
    by_id: dict[str, Row] = {}
    for row in [row for rows in listed for row in rows]:
        known = by_id.setdefault(row["id"], row)
        if known["revoked_us"] is not None and row["revoked_us"] is None:
            by_id[row["id"]] = row
        if used_us := max(known.get("used_us") or 0, row.get("used_us") or 0):
            by_id[row["id"]] = {**by_id[row["id"]], "used_us": used_us}
    return sorted(by_id.values(), key=lambda row: (row["created_us"], row["id"]))
