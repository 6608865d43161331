"""Builds and checks receipts: the signed proof that every member has erased a subject.

Once its disk holds nothing more of the subject, a member signs an *acknowledgement* of the erasure,
the time, and the members that it knew. So no acknowledgement can be left out of a receipt
unnoticed, because the remaining ones name its member. The node that issues the receipt signs it as
a whole. An exempt member (``replica.subjects.exemptions``) acknowledges only to issue a receipt.

A member may be evicted, or go away, after others have named it and before it has signed. The
receipt is then valid only because it lists that member as not covered, under the issuer's
signature. An issuer gains nothing by a false entry there, since every member can force an eviction.

A receipt contains the public keys of the members, and can be checked without a node. A forger could
replace all keys together with the signatures, so an auditor should note the *fingerprint* of the
keys beforehand and compare it.

With shards, each signs a receipt of its own, a *part*, which names the shards that there were. A
receipt is valid only with the parts of all these.

Source: Ed25519, RFC 8032.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any, Final

from crdtmem.api.shards.answers import BY_SHARD, merged_receipt, why_part_is_not_enough
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import SEQUENCE_BITS, as_siblings, shard_of_replica
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.streams.fields import BEGIN
from crdtmem.crdt.subjects import BACKUPS, FOUND_NOTHING, Erasure
from crdtmem.crdt.text.counted import counted
from crdtmem.engine import Engine
from crdtmem.errors import UnknownName
from crdtmem.replica.subjects.store_items import DOUBTFUL_ITEMS
from crdtmem.runtime.archive_record import archivist
from crdtmem.runtime.subjects.old_forms import (
    UNTRACEABLE,
    earlier_erasures,
    why_copies_remain,
    written_by_earlier_versions,
)
from crdtmem.runtime.subjects.waits import (
    STORE,
    ErasureBlocker,
    archive_blocker_reason,
    awaited_members,
    evicted_but_listed,
    recorded_erasure_blocker,
    silent_member_reason,
)

VERSION: Final = 1
LIST_ERASURES_HINT: Final = "`crdtmem receipt` and `memory.erasures()` list all"
"""The hint of an error about an unknown erasure."""

_NEVER_US: Final = 1 << 62
_COPIED: Final = (
    "a shard has taken this erasure from another one, and has removed only what is marked; if "
    "words, --derived or --replace were used, erase the person again with them"
)
_DOUBTFUL: Final = (
    f"and stayed; list them with `crdtmem subject NAME --find {DOUBTFUL_ITEMS}NAME`, then erase "
    "the person again: with that --find to remove them, or with --keep-doubtful if they are not "
    "the person's"
)


def acknowledgement(
    cluster: int, erasure: Erasure, replica: int, at_us: int, members: Iterable[int]
) -> bytes:
    """Return the bytes that a member signs once it has erased a subject from its disk."""
    named = erasure.id, erasure.subject, erasure.reason, erasure.by, erasure.at_us
    return _statement(f"{cluster:016x}", named, f"{replica:016x}", at_us, _hex_ids(members))


def _statement(
    cluster: str, erasure: tuple[Any, ...], replica: str, at_us: int, members: Iterable[str]
) -> bytes:
    return pack((VERSION, cluster, erasure, replica, at_us, tuple(members)))


def _hex_ids(replicas: Iterable[int]) -> list[str]:
    return [f"{replica:016x}" for replica in sorted(replicas)]


def receipt_of(engine: Engine, identity: str, own_wait_reason: str = "") -> dict[str, Any]:
    """Return the receipt of an erasure as plain JSON, not signed. Raises ``UnknownName``.

    ``own_wait_reason`` is why this replica cannot erase bytes now.
    """
    erased, epoch, shard = engine.replica.erased, engine.epoch, engine.replica.shard
    erasure = erased.erasures.get(identity)
    if erasure is None:
        raise UnknownName(f"no erasure has the id {identity!r:.60}", hint=LIST_ERASURES_HINT)
    waits = _store_blockers(engine, own_wait_reason)
    done, is_archived = _reports(engine, identity, waits), identity in in_archive(engine)
    rows = [
        {
            "replica": f"{replica:016x}",
            "node": epoch.name_of(replica),
            "erased_us": report["at_us"],
            "members": [*report["members"]],
            "key": report["key"].hex(),
            "signature": report["signature"].hex(),
        }
        for replica, report in sorted(done.items())
    ]
    cleared = done.keys() | (_exempt(engine, identity, epoch.records, waits) - {engine.replica_id})
    former = [one for one in epoch.records.keys() - waits.keys() if _is_of_shard(engine, one)]
    away = epoch.away - evicted_but_listed(engine)
    copies = _reasons_copies_remain(engine, waits).get(identity)
    unmarked = [UNTRACEABLE] if written_by_earlier_versions(engine) else []
    if identity in (copied := _unrepeated_copies(engine)):
        unmarked.append(_COPIED)
        copies = copies or copied[identity]
    if doubts := _doubtful_items(engine).get(identity):
        unmarked.append(doubts)
        copies = copies or doubts
    return {
        "receipt": VERSION,
        "cluster": f"{engine.cluster_id:016x}",
        "id": identity,
        "subject": erasure.subject.hex(),
        "reason": erasure.reason,
        "requested_by": erasure.by,
        "time_us": erasure.at_us,
        "acknowledgements": rows,
        "pending": _hex_ids(waits.keys() - cleared),
        "waits": {
            f"{replica:016x}": _why_member_is_pending(engine, identity, replica, wait)
            for replica, wait in waits.items()
            if replica not in cleared
        }
        | ({"archive": _why_archive_is_pending(engine)} if is_archived else {})
        | ({"copies": copies} if copies else {}),
        "not_covered": {
            "former_members": [
                {"replica": f"{replica:016x}", "node": epoch.name_of(replica)}
                | ({"away": True} if replica in away else {})
                for replica in sorted(former)
                if replica not in cleared
            ],
            "backups": _backups_before_erasure(engine, erasure),
            "archive": is_archived,
            "unmarked": "; ".join(unmarked),
            "places": [
                {"node": epoch.name_of(replica), "place": place}
                for replica, report in sorted(done.items())
                for place in report.get("outside", ())
            ],
        },
        **({"found_nothing": True} if erasure.found == FOUND_NOTHING else {}),
        "issuer": f"{engine.replica_id:016x}",
        **({} if shard is None else {"shard": shard.number, "shards": list(shard.map.sites)}),
    }


def _is_of_shard(engine: Engine, replica: int) -> bool:
    """Return whether a replica is no member of the shard from which this one was split off."""
    shard = engine.replica.shard
    return shard is None or shard_of_replica(replica) == shard.number


def erasures_of(engine: Engine, own_wait_reason: str = "") -> list[dict[str, Any]]:
    """Return the erasures as plain maps, the newest first, each with the progress of all members.

    ``erased_us`` is when a member had erased the bytes, or was admitted as exempt; until then it is
    ``None``, and ``waits`` says why. ``own_wait_reason`` is why this replica cannot erase bytes
    now. With shards, ``complete`` speaks of this shard alone.
    """
    erased, epoch = engine.replica.erased, engine.epoch
    waits, archived = _store_blockers(engine, own_wait_reason), in_archive(engine)
    archive_waits = _why_archive_is_pending(engine) if archived else ""
    earlier = _reasons_copies_remain(engine, waits)
    copies = _unrepeated_copies(engine) | earlier | _doubtful_items(engine)
    listed: list[dict[str, Any]] = []
    for one in sorted(erased.erasures.values(), key=lambda one: (-one.at_us, one.id)):
        done = _erased_times(engine, one.id, waits)
        members = [
            {
                "replica": f"{replica:016x}",
                "node": epoch.name_of(replica),
                "joined": erased.has_seen(one.id, replica),
                "erased_us": done.get(replica),
                "waits": ""
                if replica in done
                else _why_member_is_pending(engine, one.id, replica, wait),
            }
            for replica, wait in waits.items()
        ]
        listed.append(
            {
                "id": one.id,
                "reason": one.reason,
                "requested_by": one.by,
                "time_us": one.at_us,
                "found": one.found,
                "members": members,
                "in_archive": one.id in archived,
                "archive_waits": archive_waits if one.id in archived else "",
                "copies_wait": copies.get(one.id, ""),
                "unmarked": UNTRACEABLE if one.id in earlier else "",
                "complete": _is_erased(one.id, done, waits, archived) and not copies.get(one.id),
            }
        )
    return listed


def _is_erased(
    identity: str, done: Mapping[int, Any], waits: Mapping[int, ErasureBlocker], archived: set[str]
) -> bool:
    return waits.keys() <= done.keys() and identity not in archived


def _reasons_copies_remain(engine: Engine, waits: Mapping[int, ErasureBlocker]) -> dict[str, str]:
    """Map each erasure that may have missed unmarked copies to why some may remain, or ``""``."""
    earlier = earlier_erasures(engine)
    archived = in_archive(engine) if earlier else set()

    def is_complete(identity: str) -> bool:
        return _is_erased(identity, _erased_times(engine, identity, waits), waits, archived)

    return {identity: why_copies_remain(engine, identity, is_complete) for identity in earlier}


def _unrepeated_copies(engine: Engine) -> dict[str, str]:
    """Map each erasure that came from another shard to why it is not whole, or to ``""``."""
    erasures = engine.replica.erased.erasures.values()
    repeated = {identity for one in erasures for identity in one.repeats}
    copies = [one for one in erasures if one.first_us and one.id not in repeated]
    return {one.id: _COPIED if one.is_wider else "" for one in copies}


def _doubtful_items(engine: Engine) -> dict[str, str]:
    """Map each erasure that has left doubtful items to a description, until they are decided on."""
    erasures = engine.replica.erased.erasures.values()
    repeated = {identity for one in erasures for identity in one.repeats}
    return {
        one.id: f"{counted(one.doubtful, 'unmarked store item')} may be the person's, {_DOUBTFUL}"
        for one in erasures
        if one.doubtful and one.id not in repeated
    }


def in_archive(engine: Engine) -> set[str]:
    """Return the ids of the erasures whose events may still be in the archive of streams.

    That is assumed if a stream has archived events, and also if any member reports that it has an
    archive: after a crash, an archive may hold slices that no stream refers to.
    """
    erased = engine.replica.erased
    new = erased.erasures.keys() - erased.archived
    state = engine.state
    tables = [state.table(one, StreamType.code) for one in state.index.spaces(StreamType.code)]
    if new and any(BEGIN + "archive" in slot for table in tables for slot in table.slots.values()):
        return new
    reports = {one: filter(is_erasure_report, erased.done.get(one, {}).values()) for one in new}
    return {one for one in new if any(report.get("archive") for report in reports[one])}


def _store_blockers(engine: Engine, own_wait_reason: str) -> dict[int, ErasureBlocker]:
    """Return for each member what prevents it from erasing its store, if anything."""
    waits = {
        replica: recorded_erasure_blocker(engine, STORE, replica)
        for replica in sorted(awaited_members(engine))
    }
    if own_wait_reason and engine.replica_id in waits:
        waits[engine.replica_id] = waits[engine.replica_id]._replace(reason=own_wait_reason)
    return waits


def _reports(engine: Engine, identity: str, waits: Mapping[int, ErasureBlocker]) -> dict[int, Any]:
    """Return the reports of an erasure, without those of members that have to erase it again."""
    return {
        replica: report
        for replica, report in engine.replica.erased.done.get(identity, {}).items()
        if is_erasure_report(report)
        and identity not in waits.get(replica, ErasureBlocker()).again
        and _is_of_shard(engine, replica)
    }


def _exempt(
    engine: Engine, identity: str, replicas: Iterable[int], waits: Mapping[int, ErasureBlocker]
) -> set[int]:
    """Return the replicas that are exempt from an erasure, and hold no late data of it."""
    return {
        replica
        for replica in replicas
        if engine.replica.erased.owes_no_report(identity, replica)
        and identity not in waits.get(replica, ErasureBlocker()).again
    }


def _erased_times(
    engine: Engine, identity: str, waits: Mapping[int, ErasureBlocker]
) -> dict[int, int]:
    """Return by replica the time of its report, or else of its admission if it is exempt."""
    records, reports = engine.epoch.records, _reports(engine, identity, waits)
    admitted = {one: records[one].order for one in _exempt(engine, identity, waits, waits)}
    return admitted | {one: report["at_us"] for one, report in reports.items()}


def _why_member_is_pending(
    engine: Engine, identity: str, replica: int, wait: ErasureBlocker
) -> str:
    """Return why a member has not reported an erasure yet."""
    if wait.reason:
        return wait.reason
    if engine.replica.erased.has_seen(identity, replica):
        return "it has not reported the end of its pass over the store"
    return silent_member_reason(engine, replica)


def _why_archive_is_pending(engine: Engine) -> str:
    """Return why the archive is not erased yet."""
    epoch = engine.epoch
    cutting = archivist(engine, epoch.lowest_live_member()) or 0
    name = epoch.name_or_id(cutting)
    if cutting in evicted_but_listed(engine):
        name = "the member that cuts streams"
    return (
        archive_blocker_reason(engine) or f"{name} checks it once all members know of the erasure"
    )


def is_erasure_report(report: Any) -> bool:
    """Return whether a value is what a member reports after it has erased the bytes."""
    return (
        type(report) is dict
        and type(report.get("at_us")) is int
        and type(report.get("members")) in (list, tuple)
        and type(report.get("key")) is type(report.get("signature")) is bytes
    )


def _backups_before_erasure(engine: Engine, erasure: Erasure) -> list[dict[str, Any]]:
    """Return the backups that may hold the subject, as their node had not finished erasing."""
    table = engine.state.find(ERASURES_SPACE, REGISTER)
    done = engine.replica.erased.done.get(erasure.id, {})
    found: list[dict[str, Any]] = []
    for key, slot in () if table is None else sorted(table.slots.items()):
        for dot, made, _ in as_siblings(slot) if key.startswith(BACKUPS) else ():
            report: Any = done.get(dot >> SEQUENCE_BITS)
            if report is None and engine.replica.erased.is_done(erasure.id, dot >> SEQUENCE_BITS):
                continue
            end_us = report["at_us"] if is_erasure_report(report) else _NEVER_US
            node = engine.epoch.name_of(dot >> SEQUENCE_BITS)
            found += [
                {"node": node, "path": path, "time_us": at_us}
                for path, at_us in made
                if at_us < end_us
            ]
    return found


def statement_of(receipt: Mapping[str, Any]) -> bytes:
    """Return the bytes that the issuer signs: all but its own signature."""
    signed = {name: part for name, part in receipt.items() if name not in ("key", "signature")}
    return json.dumps(signed, sort_keys=True, ensure_ascii=False, separators=(",", ":")).encode()


def fingerprint(keys: Mapping[str, str]) -> str:
    """Return the fingerprint of the members' public keys, by replica."""
    return blake2b(pack(sorted(keys.items())), digest_size=16).hexdigest()


def keys_in(receipt: Mapping[str, Any]) -> dict[str, str]:
    """Return the public key of each member that signed a receipt."""
    return {row["replica"]: row["key"] for row in receipt["acknowledgements"]}


def faults_of(receipt: Any, keys: Mapping[str, str] | None = None, mark: str = "") -> list[str]:
    """Return what is wrong with a receipt; an empty list if it proves the erasure on every member.

    To detect replaced keys, pass the members' public keys from a trusted source as ``keys``, by
    replica, or their fingerprint as ``mark``.
    """
    try:
        if BY_SHARD in receipt:
            return list(_faults_of_shards(receipt, keys, mark))
        faults = list(_faults(receipt, keys, mark))
        lacking = why_part_is_not_enough(receipt) if "shards" in receipt else ""
        return [*faults, lacking] if lacking else faults
    except KeyError as error:
        return [f"this is not a receipt: it lacks {error}"]
    except TypeError, ValueError, AttributeError:
        return ["this is not a receipt: `crdtmem receipt ID --json` prints one"]


def _faults_of_shards(receipt: Any, keys: Mapping[str, str] | None, mark: str) -> Iterable[str]:
    """Check the receipt of each shard, and that the whole is made of exactly these."""
    parts = receipt[BY_SHARD]
    for part in parts:
        yield from (f"shard {part['shard']}: {fault}" for fault in _faults(part, keys, ""))
    if not parts or receipt != merged_receipt(parts) or len({one["id"] for one in parts}) > 1:
        yield "the receipt was changed after it was signed"
    elif missing := receipt["waits"].get("shards"):
        yield missing
    if mark and (found := fingerprint(keys_in(receipt))) != mark:
        yield f"the keys have the fingerprint {found}, not {mark}"


def _faults(receipt: Any, keys: Mapping[str, str] | None, mark: str) -> Iterable[str]:
    if receipt["receipt"] != VERSION:
        yield f"the receipt has version {receipt['receipt']!r:.20}; this program reads {VERSION}"
        return
    found, rows = keys_in(receipt), receipt["acknowledgements"]
    erasure = (
        receipt["id"], bytes.fromhex(receipt["subject"]), receipt["reason"],
        receipt["requested_by"], receipt["time_us"],
    )  # fmt: skip
    if not _is_signed(receipt["key"], receipt["signature"], statement_of(receipt)):
        yield "the receipt was changed after it was signed"
    if receipt["issuer"] not in found:
        yield (
            f"the issuer {receipt['issuer']} has not acknowledged the erasure, and may be a copy "
            "of a store; save the receipt at a member that has acknowledged"
        )
    elif found[receipt["issuer"]] != receipt["key"]:
        yield f"the receipt was signed by a key that is not that of {receipt['issuer']}"
    for row in rows:
        fields = row["replica"], row["erased_us"], row["members"]
        if not _is_signed(
            row["key"], row["signature"], _statement(receipt["cluster"], erasure, *fields)
        ):
            yield f"{row['node'] or row['replica']} did not sign this"
    former = {one["replica"] for one in receipt["not_covered"]["former_members"]}
    missing = {name for row in rows for name in row["members"]} - found.keys() - former
    for name in sorted(missing | set(receipt["pending"])):
        yield f"the member {name} has not acknowledged"
    if copies := receipt.get("waits", {}).get("copies"):
        yield f"unmarked copies may be left: {copies}"
    if not rows:
        yield "no member has acknowledged"
    if mark and fingerprint(found) != mark:
        yield f"the keys have the fingerprint {fingerprint(found)}, not {mark}"
    for name, key in found.items():
        if keys is not None and keys.get(name) != key:
            yield f"the key of {name} is not the one that this cluster knows"


def _is_signed(key: str, signature: str, statement: bytes) -> bool:
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(key)).verify(
            bytes.fromhex(signature), statement
        )
    except InvalidSignature, ValueError:
        return False
    return True
