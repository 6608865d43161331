"""Answers the requests about the cluster and its topics: metadata, creation, deletion, settings.

The attribute ``topic`` of a stream holds the topic's settings, and makes an empty stream exist.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from operator import itemgetter
from typing import Any, Final

from crdtmem.crdt.streams.fields import attributes_of
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import Forbidden
from crdtmem.node.kafka.caller import Body, Caller
from crdtmem.node.kafka.names import Place
from crdtmem.node.kafka.placement import Brokers
from crdtmem.node.kafka.shards import PASSED_ON
from crdtmem.node.kafka.wire.codec import Request
from crdtmem.node.kafka.wire.codes import Code, Refusal

_ATTRIBUTE: Final = "topic"
_IN_SYNC: Final = "min.insync.replicas"
_TOPIC_RESOURCE: Final = 2
_BROKER_RESOURCE: Final = 4
_SET, _DELETE = 0, 1
_OWN_SOURCE, _DEFAULT_SOURCE = 1, 5
_STRING, _INT, _LONG, _LIST = 2, 3, 5, 7
_NUMBERING_S: Final = 1.0
"""How long Metadata waits for the numbers of new writers, which a client asks for only seldom."""

_NAME: Final = itemgetter("name")
_BRIDGE: Final = "use a broker and `crdtmem bridge`"


def least_regions(caller: Caller, place: Place) -> int:
    """Return in how many regions a topic's records must be durable for ``acks=all``."""
    held = attributes_of(caller.memory.engine.state, *place, [_ATTRIBUTE]).get(_ATTRIBUTE)
    least = held.get(_IN_SYNC) if type(held) is dict else None
    return least if type(least) is int and least > 1 else 1


def brokers_for(caller: Caller) -> Brokers:
    """Return the brokers of the client's region, also if another shard asks for that client."""
    client_region = caller.client_id.removeprefix(PASSED_ON)
    is_served = caller.shards.is_passed_on and client_region in caller.service.listeners
    return caller.service.brokers(client_region if is_served else caller.client_region)


def _cluster_id(caller: Caller) -> str:
    """Return the cluster's name, which unlike its id is the same in all shards."""
    return caller.service.node.settings.cluster


async def metadata(caller: Caller, request: Request) -> Body:
    """Answer Metadata."""
    body, shards = request.body, caller.shards
    asked, listed, answers = body["topics"], {}, []
    is_all = asked is None or (not asked and request.version == 0)

    async def ask(number: int, topics: list[Any] | None) -> list[Any] | None:
        answer = await shards.ask(number, "Metadata", {**body, "topics": topics})
        listed.update({one["node_id"]: one for one in answer["brokers"]} if answer else {})
        return answer["topics"] if answer else None

    # Every answer names the brokers of all shards: clients forget those that it leaves out.
    names = list(dict.fromkeys(map(_NAME, asked or ())))
    for number in shards.numbers:
        theirs = [{"name": name} for name in names if shards.owner(name) == number]
        answers += await ask(number, None if is_all else theirs) or []
    if is_all:
        found: dict[str, Body] = {topic: {} async for topic, _ in caller.topics()}
    else:
        answered, create = set(map(_NAME, answers)), body["allow_auto_topic_creation"]
        own = [name for name in names if name not in answered]
        writers = {caller.memory.replica_id}
        found = {name: await caller.outcome(_open(caller, name, create, writers)) for name in own}
        await _await_numbers(caller, writers if own else ())
    brokers = brokers_for(caller)
    for topic, failure in found.items():
        if failure.get("error_code") == Code.NOT_LEADER_OR_FOLLOWER:
            failure["error_code"] = Code.LEADER_NOT_AVAILABLE
        partitions = [] if failure else _partitions(caller, brokers, topic)
        answers.append({"name": topic, "partitions": partitions, **failure})
        await caller.take_turns()
    return {
        "brokers": [*[one._asdict() for one in brokers.all], *listed.values()],
        "cluster_id": _cluster_id(caller),
        "controller_id": brokers.all[0].node_id,
        "topics": answers,
    }


async def _open(caller: Caller, topic: str, create: bool, writers: set[int]) -> None:
    """Create a topic if it is missing and the client asks for that, and add its writers."""
    place = caller.place(topic)
    if create and not await caller.exists(place):
        try:
            await caller.create(topic, place, ("set", _ATTRIBUTE, {}))
        except Forbidden as error:
            raise Refusal(Code.UNKNOWN_TOPIC_OR_PARTITION) from error
    writers.update(await caller.service.logs.last_sequences(await caller.existing(topic)))


async def _await_numbers(caller: Caller, writers: Iterable[int]) -> None:
    """Register writers, and wait a moment for their numbers unless a member is known to be away."""
    service, directory, wanted = caller.service, caller.service.directory, set(writers)
    directory.note_writers(wanted)
    if not directory.has_numbers(wanted) and directory.may_become_stable:
        await service.until(lambda: directory.has_numbers(wanted), _NUMBERING_S)


def _partitions(caller: Caller, brokers: Brokers, topic: str) -> list[Body]:
    leaders = [(index, brokers.leader(topic, index).node_id) for index in caller.partitions]
    return [
        {"partition_index": index, "leader_id": one, "replica_nodes": [one], "isr_nodes": [one]}
        for index, one in leaders
    ]


async def describe_cluster(caller: Caller, request: Request) -> Body:
    """Answer DescribeCluster."""
    if (kind := request.body["endpoint_type"]) != 1:
        code = Code.MISMATCHED_ENDPOINT_TYPE if kind == 2 else Code.UNSUPPORTED_ENDPOINT_TYPE
        return {"error_code": code, "error_message": "this is a broker"}
    brokers = brokers_for(caller).all
    listed = [
        {"broker_id": one.node_id, "host": one.host, "port": one.port, "rack": one.rack}
        for one in brokers
    ]
    for number in caller.shards.numbers:
        answer = await caller.shards.ask(number, "DescribeCluster", request.body)
        listed += answer["brokers"] if answer else []
    named = {"cluster_id": _cluster_id(caller), "controller_id": brokers[0].node_id}
    return {**named, "brokers": listed}


# ------------------------------------------------------------------ creation and deletion


async def _for_each(
    caller: Caller,
    request: Request,
    arrays: tuple[str, str],
    answer: Callable[[Any], Awaitable[Body | None]],
    names: Callable[[Any], Body] = lambda item: {"name": item["name"]},
) -> Body:
    """Answer each item of a request at the shard of its topic.

    ``arrays`` name the items in the request and in the response. ``names`` returns the fields that
    identify an item in the response, with the topic first.
    """
    ask = caller.shards.asking(request.api.name, request.body, *arrays)
    own, answers = await caller.shards.divide(
        request.body[arrays[0]], lambda item: next(iter(names(item).values())), ask
    )
    for item in own:
        answers.append(names(item) | await caller.outcome(answer(item), message=True))
    return {arrays[1]: answers}


async def create_topics(caller: Caller, request: Request) -> Body:
    """Answer CreateTopics. The numbers of partitions and replicas follow from the cluster."""
    times = Counter(map(_NAME, request.body["topics"]))
    request.body["topics"] = list({one["name"]: one for one in request.body["topics"]}.values())

    async def create(topic: Body) -> Body:
        if times[topic["name"]] > 1:
            raise Refusal(Code.INVALID_REQUEST, "the request names this topic twice")
        place = caller.place(topic["name"])
        if await caller.exists(place):
            raise Refusal(Code.TOPIC_ALREADY_EXISTS, f"the topic {topic['name']} exists")
        if topic["assignments"]:
            raise Refusal(Code.INVALID_REPLICA_ASSIGNMENT, "every node has every partition")
        if topic["num_partitions"] < 1 and topic["num_partitions"] != -1:
            raise Refusal(Code.INVALID_PARTITIONS, "the number of partitions is below 1")
        if topic["replication_factor"] < 1 and topic["replication_factor"] != -1:
            raise Refusal(Code.INVALID_REPLICATION_FACTOR, "the replication factor is below 1")
        settings = _changed({}, topic["configs"])
        if not request.body["validate_only"]:
            await caller.create(topic["name"], place, ("set", _ATTRIBUTE, settings))
            await _await_numbers(caller, [caller.memory.replica_id])
        counts = {"num_partitions": len(caller.partitions), "replication_factor": 1}
        configs = _configs(caller, place, settings.get(_IN_SYNC, 1))
        for config in configs:
            del config["config_type"]
        return {**counts, "configs": configs}

    return await _for_each(caller, request, ("topics", "topics"), create)


async def delete_topics(caller: Caller, request: Request) -> Body:
    """Answer DeleteTopics: the events and groups of a stream go, and its rules stay."""

    async def delete(topic: str) -> None:
        place = await caller.existing(topic)
        if (await caller.memory.read_events(*place, last=1, order="canonical")).lacking:
            raise Refusal(Code.NOT_CONTROLLER, "this node still fetches the topic's older events")
        end = Context(await caller.service.logs.last_sequences(place))
        await caller.change(place, ("cut", str(end)), ("delete",))

    arrays = "topic_names", "responses"
    return await _for_each(caller, request, arrays, delete, lambda topic: {"name": topic})


async def create_partitions(caller: Caller, request: Request) -> Body:
    """Refuse CreatePartitions."""

    async def refuse(topic: Body) -> None:
        await caller.existing(topic["name"])
        raise Refusal(Code.INVALID_PARTITIONS, "the partitions follow from the nodes that write")

    return await _for_each(caller, request, ("topics", "results"), refuse)


async def delete_records(_: Caller, request: Request) -> Body:
    """Refuse DeleteRecords: a cut concerns all stripes of a writer at once."""
    refused = {"low_watermark": -1, "error_code": Code.POLICY_VIOLATION}
    return {
        "topics": [
            {
                "name": topic["name"],
                "partitions": [
                    {"partition_index": one["partition_index"], **refused}
                    for one in topic["partitions"]
                ],
            }
            for topic in request.body["topics"]
        ]
    }


async def list_reassignments(_: Caller, __: Request) -> Body:
    """Answer ListPartitionReassignments: partitions never move."""
    return {}


# ------------------------------------------------------------------ settings


def _changed(settings: dict[str, int], configs: Iterable[Body]) -> dict[str, int]:
    """Return a topic's settings after some changes. No setting is accepted and then ignored."""
    for config in configs:
        name, value = config["name"], config["value"] or ""
        operation = config.get("config_operation", _SET)
        if name == "cleanup.policy":
            if operation != _DELETE and value != "delete":
                raise Refusal(Code.INVALID_CONFIG, f"topics cannot be compacted; {_BRIDGE}")
        elif name != _IN_SYNC:
            raise Refusal(
                Code.INVALID_CONFIG,
                f"{name:.100} cannot be set: a topic has only {_IN_SYNC}, and its retention is "
                "that of its space; see `crdtmem policy`",
            )
        elif operation == _DELETE:
            settings = {}
        elif operation == _SET and value.isdecimal() and len(value) < 4 and int(value):
            settings = {_IN_SYNC: int(value)}
        else:
            raise Refusal(Code.INVALID_CONFIG, f"{_IN_SYNC} is a number of regions")
    return settings


def _configs(caller: Caller, place: Place, regions: int) -> list[Body]:
    policy = caller.memory.engine.replica.policy(place.space)
    days, mebibytes = policy.events_days, policy.events_mib
    rows = (
        ("cleanup.policy", _LIST, "delete", False),
        ("max.message.bytes", _INT, caller.memory.limits.value_bytes, False),
        ("message.timestamp.type", _STRING, "CreateTime", False),
        (_IN_SYNC, _INT, regions, regions > 1),
        ("retention.bytes", _LONG, mebibytes << 20 if mebibytes else -1, bool(mebibytes)),
        ("retention.ms", _LONG, days * 86_400_000 if days else -1, bool(days)),
    )
    return [
        {
            "name": name,
            "value": str(value),
            "read_only": name != _IN_SYNC,
            "config_source": _OWN_SOURCE if is_set else _DEFAULT_SOURCE,
            "config_type": kind,
        }
        for name, kind, value, is_set in rows
    ]


def _resource(item: Body) -> Body:
    return {"resource_name": item["resource_name"], "resource_type": item["resource_type"]}


async def _configured(caller: Caller, item: Body) -> Place:
    if item["resource_type"] != _TOPIC_RESOURCE:
        raise Refusal(Code.INVALID_REQUEST, "only topics have settings here; see `crdtmem config`")
    return await caller.existing(item["resource_name"])


async def describe_configs(caller: Caller, request: Request) -> Body:
    """Answer DescribeConfigs. A broker has no settings, but tools ask for them."""

    async def describe(item: Body) -> Body:
        if item["resource_type"] == _BROKER_RESOURCE:
            return {}
        place, wanted = await _configured(caller, item), item["configuration_keys"]
        configs = _configs(caller, place, least_regions(caller, place))
        return {"configs": [one for one in configs if not wanted or one["name"] in wanted]}

    return await _for_each(caller, request, ("resources", "results"), describe, _resource)


async def alter_configs(caller: Caller, request: Request) -> Body:
    """Answer IncrementalAlterConfigs."""

    async def alter(item: Body) -> None:
        place = await _configured(caller, item)
        settings = _changed({_IN_SYNC: least_regions(caller, place)}, item["configs"])
        if not request.body["validate_only"]:
            await caller.change(place, ("set", _ATTRIBUTE, settings))

    return await _for_each(caller, request, ("resources", "responses"), alter, _resource)
