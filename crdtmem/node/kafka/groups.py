"""Answers the requests about groups and their members; ``coordinator`` has the rules."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from crdtmem.node.kafka.caller import Body, Caller
from crdtmem.node.kafka.commits import check_coordinator, code_of, groups_in
from crdtmem.node.kafka.names import Place, place_of
from crdtmem.node.kafka.owners import require_owner
from crdtmem.node.kafka.placement import CLAIM_PATIENCE_MS
from crdtmem.node.kafka.produce import NO_TRANSACTIONS
from crdtmem.node.kafka.service import now_ms
from crdtmem.node.kafka.topics import brokers_for
from crdtmem.node.kafka.wire.codec import Request
from crdtmem.node.kafka.wire.codes import Code

_NO_BROKER: Final = {"node_id": -1, "port": -1}
_MOST_LISTED: Final = 10_000
_LOADING: Final = Code.COORDINATOR_LOAD_IN_PROGRESS
"""Kafka never answers SyncGroup, Heartbeat or LeaveGroup with this code, and clients fail on it."""

_OF_DELETION: Final = {Code.GROUP_ID_NOT_FOUND: 0, Code.GROUP_AUTHORIZATION_FAILED: 1, Code.NONE: 2}
"""Of the outcomes in a group's topics the highest is reported, and any other error before these."""


async def find_coordinator(caller: Caller, request: Request) -> Body:
    """Answer FindCoordinator, for one group or, from version 4 on, for several."""
    body, shard = request.body, caller.shards.coordinating
    if shard is not None:
        if answer := await caller.shards.ask(shard, "FindCoordinator", body, request.version):
            return answer

    def coordinator(name: str) -> Body:
        if body["key_type"]:
            code = Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
            return {**_NO_BROKER, "error_code": code, "error_message": NO_TRANSACTIONS}
        if shard is not None:
            why = f"shard {shard} coordinates groups; it is away, or does not know this API key"
            return {
                **_NO_BROKER,
                "error_code": Code.COORDINATOR_NOT_AVAILABLE,
                "error_message": why,
            }
        node_id, host, port, _ = brokers_for(caller).leader(name)
        return {"node_id": node_id, "host": host, "port": port}

    if request.version < 4:
        return coordinator(body["key"])
    return {"coordinators": [{"key": one, **coordinator(one)} for one in body["coordinator_keys"]]}


async def _answered(caller: Caller, ask: Callable[[asyncio.Future[Body]], None]) -> Body:
    """Give the coordinator a request that may have to wait for other members."""
    ticket: asyncio.Future[Body] = asyncio.get_running_loop().create_future()
    ask(ticket)
    caller.service.hand_out_answers()
    caller.begin_waiting()
    return await ticket


async def join_group(caller: Caller, request: Request) -> Body:
    """Answer JoinGroup, once it is decided whether the group works at this node."""
    body, service = request.body, caller.service
    if code := check_coordinator(caller, body["group_id"]):
        return {"error_code": code, "member_id": body["member_id"]}
    group, client = caller.group(body["group_id"]), (caller.client_id, f"/{caller.host}")

    def ask(ticket: asyncio.Future[Body]) -> None:
        service.client_regions.setdefault(group, set()).add(caller.client_region)
        service.coordinator.join(now_ms(), ticket, group, request.version, body, *client)

    answer = await _answered(caller, ask)
    if not answer.get("error_code"):
        await service.until(lambda: service.is_decided(group), CLAIM_PATIENCE_MS / 1_000 + 1)
    return answer


async def sync_group(caller: Caller, request: Request) -> Body:
    """Answer SyncGroup."""
    body, sync = request.body, caller.service.coordinator.sync
    if code := check_coordinator(caller, body["group_id"]):
        return {"error_code": Code.REBALANCE_IN_PROGRESS if code == _LOADING else code}
    group = caller.group(body["group_id"])
    return await _answered(caller, lambda ticket: sync(now_ms(), ticket, group, body))


async def heartbeat(caller: Caller, request: Request) -> Body:
    """Answer Heartbeat."""
    name, beat = request.body["group_id"], caller.service.coordinator.heartbeat
    code = check_coordinator(caller, name) or beat(now_ms(), caller.group(name), request.body)
    return {"error_code": Code.NONE if code == _LOADING else code}


async def leave_group(caller: Caller, request: Request) -> Body:
    """Answer LeaveGroup."""
    name, service = request.body["group_id"], caller.service
    if code := check_coordinator(caller, name):
        return {"error_code": Code.UNKNOWN_MEMBER_ID if code == _LOADING else code}
    answer = service.coordinator.leave(now_ms(), caller.group(name), request.version, request.body)
    service.hand_out_answers()
    return answer


# ------------------------------------------------------------------ for tools


async def _committed_groups(caller: Caller) -> set[str] | None:
    """Return the groups with commits in the client's topics; ``None`` if a shard is away."""
    names: set[str] = set()
    async for _, fields in caller.topics():
        names.update(groups_in(fields)[: _MOST_LISTED - len(names)])
    for number in caller.shards.numbers:
        if (answer := await caller.shards.ask(number, "ListGroups", {})) is None:
            return None
        names.update([one["group_id"] for one in answer["groups"]])
    return names


async def list_groups(caller: Caller, request: Request) -> Body:
    """Answer ListGroups. Tools ask every broker, so each lists the groups that it coordinates."""
    coordinator, listed = caller.service.coordinator, dict[str, Any]()
    if caller.shards.coordinating is not None:
        return {}
    if (names := await _committed_groups(caller)) is None:
        return {"error_code": Code.COORDINATOR_NOT_AVAILABLE}
    for name in sorted(names):
        listed[name] = {"group_id": name, "protocol_type": "consumer", "group_state": "Empty"}
    for group in () if caller.shards.is_passed_on else coordinator.groups():
        if group == caller.group(group[1]) or caller.manages_all_groups:
            listed[group[1]] = coordinator.summary(group)
    states = {state.lower() for state in request.body["states_filter"]}
    wanted = [one for one in listed.values() if not states or one["group_state"].lower() in states]
    return {"groups": [one for one in wanted if not check_coordinator(caller, one["group_id"])]}


async def describe_groups(caller: Caller, request: Request) -> Body:
    """Answer DescribeGroups."""
    committed, described = await _committed_groups(caller), []
    for name in dict.fromkeys(request.body["groups"]):
        code = check_coordinator(caller, name)
        found = caller.service.coordinator.describe(caller.managed_group(name))
        if code or (found is None and committed is None):
            found = {"error_code": code or Code.COORDINATOR_NOT_AVAILABLE}
        elif found is None:
            is_known = name in (committed or ())
            found = {"group_state": "Empty", "protocol_type": "consumer"} if is_known else None
        described.append({"group_id": name, **(found or {"group_state": "Dead"})})
        await caller.take_turns()
    return {"groups": described}


async def _forget(caller: Caller, place: Place, group: str) -> None:
    require_owner(caller, place, group, is_member=False)
    await caller.change(place, ("forget", group))


async def delete_groups(caller: Caller, request: Request) -> Body:
    """Answer DeleteGroups: a group without members is forgotten in all the client's topics.

    Offsets that belong to keys with other rights are those of another group, and stay.
    """
    service, shards = caller.service, caller.shards
    codes: dict[str, Code] = {}
    for name in request.body["groups_names"]:
        group = caller.managed_group(name)
        is_used = service.has_members(group) or service.is_claimed_elsewhere(group)
        in_use = Code.NON_EMPTY_GROUP if is_used else Code.GROUP_ID_NOT_FOUND
        codes[name] = check_coordinator(caller, name) or in_use
        await caller.take_turns()
    free = {name for name, code in codes.items() if code == Code.GROUP_ID_NOT_FOUND}

    def note(name: str, code: Code) -> None:
        codes[name] = max(codes[name], code, key=lambda one: _OF_DELETION.get(one, 3))

    async for topic, fields in caller.topics():
        for name in free.intersection(groups_in(fields)):
            note(name, await code_of(caller, _forget(caller, place_of(topic), name)))
    for number in shards.numbers if free else ():
        answer = await shards.ask(number, "DeleteGroups", {"groups_names": sorted(free)})
        theirs = {one["group_id"]: one["error_code"] for one in answer["results"]} if answer else {}
        for name in free:
            note(name, Code(theirs.get(name, Code.COORDINATOR_NOT_AVAILABLE)))
    return {"results": [{"group_id": name, "error_code": code} for name, code in codes.items()]}
