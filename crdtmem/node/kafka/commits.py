"""Answers the requests about committed offsets; ``positions`` has their rules and stored form.

Sarama takes an offset beyond the end of its partition as invalid, and begins anew. So a client gets
the end in place of a native position beyond it, and of a commit for records that this node lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from operator import itemgetter
from typing import Final

from crdtmem.crdt.entries import FieldSlots, as_siblings
from crdtmem.crdt.streams.fields import GROUP, OFFSETS, joined_position
from crdtmem.crdt.streams.topic import STRIPES
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import CrdtmemError
from crdtmem.node.kafka.caller import Body, Caller
from crdtmem.node.kafka.lines import Line
from crdtmem.node.kafka.names import Place, place_of
from crdtmem.node.kafka.owners import as_owner, owner_after_commit, require_owner, stored_offsets
from crdtmem.node.kafka.positions import NO_OFFSET, Positions
from crdtmem.node.kafka.service import now_ms
from crdtmem.node.kafka.wire.codec import Request
from crdtmem.node.kafka.wire.codes import Code, Refusal
from crdtmem.node.kafka.writer_log import WriterLog

_MOST_METADATA_BYTES: Final = 4_096
_MOST_NAME_BYTES: Final = 255
_ENDS_S: Final = 0.5
"""How long a commit looks for the ends of stripes; the next commit goes on with that."""
_FIRST_ENDS_S: Final = 10.0
"""The same for a group's first commit, whose ends decide for good which partitions were empty."""

_NAME: Final = itemgetter("name")
_OF_GROUPS: Final = {
    Code.NOT_LEADER_OR_FOLLOWER: Code.COORDINATOR_LOAD_IN_PROGRESS,
    Code.KAFKA_STORAGE_ERROR: Code.COORDINATOR_NOT_AVAILABLE,
    Code.MESSAGE_TOO_LARGE: Code.INVALID_COMMIT_OFFSET_SIZE,
}
"""The codes that clients understand from a coordinator, for those of a partition's leader."""


def check_coordinator(caller: Caller, name: str) -> Code:
    """Return whether this node answers for a group. A request that was passed on is checked."""
    if len(name.encode()) > _MOST_NAME_BYTES:
        return Code.INVALID_GROUP_ID
    if caller.shards.is_coordinated_elsewhere:
        return Code.NONE
    if caller.shards.coordinating is not None or not caller.service.leads(
        caller.client_region, name
    ):
        return Code.NOT_COORDINATOR
    is_waiting = caller.memory.engine.membership.state_wait.is_waiting
    return Code.COORDINATOR_LOAD_IN_PROGRESS if is_waiting else Code.NONE


def groups_in(fields: FieldSlots) -> list[str]:
    """Return the groups that have committed in a stream, natively or through Kafka."""
    return [name[1:] for name in fields if type(name) is str and name.startswith(GROUP)]


def _positions(
    caller: Caller, place: Place, group: str, lines: Iterable[Line], lasts: Mapping[int, int]
) -> Positions:
    held = caller.fields(place).get(GROUP + group)
    native = None if held is None else joined_position(as_siblings(held))
    stored = stored_offsets(caller, place, group)
    return Positions(stored, native, lines, lasts, as_owner(caller, group))


async def code_of(caller: Caller, work: Awaitable[None]) -> Code:
    """Return the outcome of some work as a coordinator reports it."""
    code: Code = (await caller.outcome(work)).get("error_code", Code.NONE)
    return _OF_GROUPS.get(code, code)


async def _store(caller: Caller, topic: str, body: Body, parts: Sequence[Body]) -> None:
    """Store the offsets of some partitions; one without ``committed_offset`` loses its offset.

    A member steps back only from an offset that it can know. A higher one that has come from
    another region since, as when a cut heals, is concurrent with the member's commit, and stays.
    """
    place = await caller.existing(topic, consumes=True)
    service, group, is_member = caller.service, body["group_id"], bool(body.get("member_id"))
    if not parts:
        return
    async with service.commit_locks.setdefault((place, group), asyncio.Lock()):
        lasts, lines, ends = await service.logs.last_sequences(place), service.directory.lines, {}
        numbered = {link.writer: line for line in lines for link in line}
        filled = {numbered.get(writer) or Line.of(writer) for writer in lasts}
        logs = [service.logs.of(place, line) for line in filled]
        is_first = GROUP + group not in caller.fields(place)
        # Without the ends, the native position merely stays behind.
        with suppress(TimeoutError, CrdtmemError):
            async with asyncio.timeout(_FIRST_ENDS_S if is_first else _ENDS_S):
                for log in logs:
                    ends[log] = await log.ends(log.line.offset(lasts))
        require_owner(caller, place, group, is_member=is_member)
        positions = _positions(caller, place, group, lines, lasts)
        if not positions.exists:
            positions.begin(
                {
                    (log.line.name, stripe): log.line.offset(lasts)
                    for log in logs
                    for stripe, start in enumerate(log.starts())
                    if log not in ends or ends[log][stripe] > start
                }
            )
        for log, its_ends in ends.items() if positions.are_native else ():
            positions.lower_to(log.line.name, its_ends)
        former = positions.floor
        for part in parts:
            _commit_partition(caller, place, body, part, positions)
        if "member_id" not in body and not positions.has_offset:
            await caller.change(place, ("forget", group))
            return
        for log, its_ends in ends.items():
            last = log.line.offset(lasts)
            positions.pass_to(log.line.name, log.cut, last, log.starts(), its_ends)
        # A native cursor that covers a hidden copy would hide its unread original too.
        for parted in (await service.logs.first_parted(place, former, positions.floor)).items():
            positions.hold_before(*parted)
        floor, released = positions.floor, positions.released
        if released != floor:
            # So would a cut.
            for writer, first in (await service.logs.first_parted(place, floor, released)).items():
                released = released.meet(VersionVector({**released, writer: first - 1}))
        owner = owner_after_commit(caller, group, is_member=is_member)
        stored = "set", OFFSETS + group, positions.as_value(released, owner)
        await caller.change(place, ("commit", group, str(Context(floor))), stored)


def _commit_partition(
    caller: Caller, place: Place, body: Body, part: Body, positions: Positions
) -> None:
    index, offset = part["partition_index"], part.get("committed_offset", NO_OFFSET)
    log, stripe, known = caller.log(place, index), index % STRIPES, caller.service.known_offsets
    held = positions.of(log.line.name, stripe, log.starts()[stripe]).offset
    is_known = known.get((place, body["group_id"], index)) == held
    if log.line.name and (offset >= held or is_known or not body.get("member_id")):
        metadata = part.get("committed_metadata") or ""
        positions.commit(log.line.name, stripe, max(offset, NO_OFFSET), metadata)
        known[place, body["group_id"], index] = offset


async def _change(caller: Caller, request: Request, check: Callable[[str], Code]) -> list[Body]:
    """Store the partitions of a request; ``check`` returns the code that refuses a topic."""
    body = request.body
    own = [topic for topic in body["topics"] if check(topic["name"])]
    allowed = [topic for topic in body["topics"] if not check(topic["name"])]
    ask = caller.shards.asking(request.api.name, body, "topics", "topics")
    allowed, answers = await caller.shards.divide(allowed, _NAME, ask)
    refusals = [check(topic["name"]) for topic in own] + [Code.NONE] * len(allowed)
    for topic, refused in zip(own + allowed, refusals, strict=True):
        parts = topic["partitions"]
        codes = [refused or _check_partition(caller, part) for part in parts]
        sound = [part for part, code in zip(parts, codes, strict=True) if not code]
        stored = refused or await code_of(caller, _store(caller, topic["name"], body, sound))
        partitions = [
            {"partition_index": part["partition_index"], "error_code": code or stored}
            for part, code in zip(parts, codes, strict=True)
        ]
        answers.append({"name": topic["name"], "partitions": partitions})
    return answers


def _check_partition(caller: Caller, part: Body) -> Code:
    if part["partition_index"] not in caller.partitions:
        return Code.UNKNOWN_TOPIC_OR_PARTITION
    is_long = len((part.get("committed_metadata") or "").encode()) > _MOST_METADATA_BYTES
    return Code.OFFSET_METADATA_TOO_LARGE if is_long else Code.NONE


async def offset_commit(caller: Caller, request: Request) -> Body:
    """Answer OffsetCommit."""
    body = request.body
    code = check_coordinator(caller, body["group_id"])
    if not code and not caller.shards.is_coordinated_elsewhere:
        generation, member = body["generation_id_or_member_epoch"], body["member_id"]
        group = (caller.group if member else caller.managed_group)(body["group_id"])
        code = caller.service.coordinator.check_commit(
            now_ms(), group, generation, member, body["group_instance_id"]
        )
        if not member and caller.service.is_claimed_elsewhere(group):
            code = Code.UNKNOWN_MEMBER_ID
    return {"topics": await _change(caller, request, lambda _: code)}


async def offset_delete(caller: Caller, request: Request) -> Body:
    """Answer OffsetDelete."""
    name, service = request.body["group_id"], caller.service
    group, code = caller.managed_group(name), check_coordinator(caller, name)
    if not code and not caller.shards.is_coordinated_elsewhere:
        is_consumer = service.coordinator.summary(group)["protocol_type"] == "consumer"
        if service.is_claimed_elsewhere(group) or not is_consumer:
            code = Code.NON_EMPTY_GROUP
        elif not service.has_members(group) and not await committed_topics(caller, name):
            code = Code.GROUP_ID_NOT_FOUND
    if code:
        return {"error_code": code}
    used = dict.fromkeys(service.coordinator.topics(group), Code.GROUP_SUBSCRIBED_TO_TOPIC)
    return {"topics": await _change(caller, request, lambda topic: used.get(topic, Code.NONE))}


async def offset_fetch(caller: Caller, request: Request) -> Body:
    """Answer OffsetFetch, for one group or, from version 8 on, for several."""
    body = request.body
    if request.version >= 8:
        asked = {one["group_id"]: one for one in body["groups"]}
        return {
            "groups": [{"group_id": name, **await _offsets(caller, asked[name])} for name in asked]
        }
    answer = await _offsets(caller, body)
    if code := answer.get("error_code"):
        # Version 1 has no code for the whole, and aiokafka ignores it: it would reset its offsets.
        answer["topics"] = [_without_offsets(topic, code) for topic in body["topics"] or ()]
    return answer


async def committed_topics(caller: Caller, group: str) -> list[Body]:
    """Return all offsets of a group, by topic."""
    topics: list[Body] = (await _offsets(caller, {"group_id": group, "topics": None}))["topics"]
    return topics


async def _offsets(caller: Caller, asked: Body) -> Body:
    """Return the offsets of a group in some topics, or in all in which it has any."""
    group, wanted, shards = asked["group_id"], asked["topics"], caller.shards
    if code := check_coordinator(caller, group):
        return {"error_code": code, "topics": []}
    # Only the coordinator knows the members. It tells other shards by a field that has no other
    # use here, since there are no transactions.
    is_member = caller.service.has_members(caller.group(group))
    if shards.is_coordinated_elsewhere:
        is_member = bool(asked.get("require_stable"))
    passed_on = {"group_id": group, "require_stable": is_member}
    ask = shards.asking("OffsetFetch", passed_on, "topics", "topics", version=7)
    if wanted is None:
        indexes = {"partition_indexes": caller.partitions}
        found = [
            await _of_topic(caller, group, {"name": topic, **indexes}, every=False)
            async for topic, fields in caller.topics()
            if GROUP + group in fields
        ]
        for number in shards.numbers:
            if (theirs := await ask(number, None)) is None:
                return {"error_code": Code.COORDINATOR_LOAD_IN_PROGRESS, "topics": []}
            found += theirs
        return {"topics": [topic for topic in found if topic["partitions"]]}
    # Each partition once: a request that repeats one would multiply its metadata.
    by_topic: dict[str, dict[int, None]] = {}
    for topic in wanted:
        by_topic.setdefault(topic["name"], {}).update(dict.fromkeys(topic["partition_indexes"]))
    wanted = [{"name": name, "partition_indexes": list(one)} for name, one in by_topic.items()]
    own, found = await shards.divide(wanted, _NAME, ask)
    for topic in own:
        code = await code_of(caller, _require_readable(caller, topic["name"], group, is_member))
        if code == Code.COORDINATOR_LOAD_IN_PROGRESS:
            return {"error_code": code, "topics": []}
        is_unknown = code == Code.INVALID_TOPIC_EXCEPTION
        refused = _without_offsets(topic, Code.NONE if is_unknown else code)
        found.append(refused if code else await _of_topic(caller, group, topic, every=True))
    codes = {part.get("error_code") for topic in found for part in topic["partitions"]}
    # Clients expect this code for the whole group. From a shard, that would mean "try again".
    if Code.GROUP_AUTHORIZATION_FAILED in codes and not shards.is_coordinated_elsewhere:
        return {"error_code": Code.GROUP_AUTHORIZATION_FAILED, "topics": []}
    return {"topics": found}


async def _require_readable(caller: Caller, topic: str, group: str, is_member: bool) -> None:
    require_owner(caller, caller.place(topic, consumes=True), group, is_member=is_member)


def _without_offsets(topic: Body, code: Code) -> Body:
    none = {"committed_offset": NO_OFFSET, "error_code": code}
    partitions = [{"partition_index": index, **none} for index in topic["partition_indexes"]]
    return {"name": topic["name"], "partitions": partitions}


async def _ends_of(log: WriterLog) -> list[int]:
    """Return the ends of a line's stripes; none if they cannot be found at once."""
    with suppress(TimeoutError, CrdtmemError):
        last = await log.last()
        async with asyncio.timeout(_ENDS_S):
            return await log.ends(last)
    return []


async def _of_topic(caller: Caller, group: str, topic: Body, *, every: bool) -> Body:
    """Return the offsets of some partitions; without ``every`` only those that there are."""
    place, partitions = place_of(topic["name"]), []
    lines = caller.service.directory.lines
    has_successors = any(len(line) > 1 for line in lines) and GROUP + group in caller.fields(place)
    lasts = await caller.service.logs.last_sequences(place) if has_successors else VersionVector()
    positions = _positions(caller, place, group, lines, lasts)
    ends: dict[Line, list[int]] = {}
    for index in topic["partition_indexes"]:
        try:
            log, stripe = caller.log(place, index), index % STRIPES
        except Refusal:
            partitions.append({"partition_index": index, "committed_offset": NO_OFFSET})
            continue
        offset, _, metadata = positions.of(log.line.name, stripe, log.starts()[stripe])
        if offset > 0 and (positions.are_native or log.lacks(offset - 1)):
            if log.line not in ends:
                ends[log.line] = await _ends_of(log)
            offset = min([offset, *ends[log.line][stripe : stripe + 1]])
        if every:
            caller.service.known_offsets[place, group, index] = offset
        if every or offset != NO_OFFSET:
            told = {"committed_offset": offset, "metadata": metadata}
            partitions.append({"partition_index": index, **told})
    return {"name": topic["name"], "partitions": partitions}
