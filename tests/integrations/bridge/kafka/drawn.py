"""Seeded sequences of requests for any broker, and what a client observes of each.

A position is drawn as a *rank*, the number of records before it in its partition, and is sent as
that broker's offset. So two brokers get the same sequence for as long as they answer alike. The
name of an observation says when it falls under a listed difference; nothing is drawn that would
leave the brokers with different records.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NamedTuple

from crdtmem.node.kafka.wire.codes import Code
from crdtmem.node.kafka.wire.records import write_batches
from crdtmem.node.kafka.wire.tables import APIS
from tests.integrations.bridge.kafka.script import (
    Script,
    as_consumer,
    is_loaded,
    records_in,
    until_led,
)
from tests.node.kafka.raw_client import RawClient

_PARTITIONS: Final = range(4)
_FAR: Final = 1_000_000
_REMEMBERED: Final = 5
"""Kafka recognises a repeat of so many of a producer's last batches."""

_DAY_MS: Final = 86_400_000
_UNCOMPACTED: Final = {"min.compaction.lag.ms": str(_DAY_MS)}
"""Brokers clean up at times of their own, so no setting lets them do so during a sequence."""

_SETTINGS: Final = {
    "cleanup.policy": ["delete", "delete", "compact", "compact,delete", "delete,compact", "all"],
    "retention.ms": ["-1", str(_DAY_MS), str(30 * _DAY_MS), "-2", "soon"],
    "retention.bytes": ["-1", str(1 << 30), "1.5"],
    "max.message.bytes": ["300", "2000", "1000000", "-1"],
    "min.insync.replicas": ["1", "0"],
    "message.timestamp.type": ["CreateTime", "Never"],
    "delete.retention.ms": ["0", "1000", "-1"],
    "segment.bytes": [str(1 << 20), str(1 << 29), "100", str(1 << 31)],
    "flush.messages": ["1", "1000", "0"],
    "compression.type": ["producer", "uncompressed", "zip"],
    "min.cleanable.dirty.ratio": ["0.25", "1.0", "2"],
    "no.such": ["1"],
}
_KEYS: Final = [b"a", b"b", b"c", b"", b"\xff\0", "ключ".encode()] * 3 + [None]
_VALUES: Final = [
    b'{"b": 1.0,  "a": [ ]}', b'{"a":1}', b"[1e3, -0]", b'{"a": 1, "a": 2}', b"{", b"17", b"null",
    b"text", "größer".encode(), b"\xff\0", b"", None, b"x" * 400,
]  # fmt: skip
_HEADERS: Final = [("h", b"1"), ("h", b"\xff"), ("null", None), ("", b""), ("undoes", b"it")]
_OWN_SOURCE: Final = 1
_NO_COMMIT: Final = {
    "committed_offset": -1, "committed_leader_epoch": -1, "metadata": "", "error_code": 0
}  # fmt: skip
"""What a client takes a partition for that an answer leaves out."""


class Observation(NamedTuple):
    """The comparable fields of an answer, or of its part for one partition."""

    case: str
    request: str
    fields: dict[str, Any]


@dataclass
class _Partition:
    """What a client knows of a partition, in the offsets of its broker."""

    first: int = 0
    offsets: list[int] = field(default_factory=list)
    deleted: int = 0
    """The rank of its start."""
    batches: list[bytes] = field(default_factory=list)
    sequence: int = 0
    committed: set[str] = field(default_factory=set)
    passed_over: set[str] = field(default_factory=set)
    """The groups that committed elsewhere in the topic while it was empty, and never here."""

    @property
    def start(self) -> int:
        """The offset that follows the deleted records."""
        return self.after(self.deleted)

    def after(self, rank: int) -> int:
        """Return the offset that follows so many records."""
        if rank > len(self.offsets):
            return self.after(len(self.offsets)) + _FAR
        return self.offsets[rank - 1] + 1 if rank else self.first


class _Sequence:
    """Draws requests, sends them, and keeps the observations."""

    def __init__(self, script: Script, seed: int, start_ms: int) -> None:
        self._script, self._chance, self._start_ms = script, Random(seed), start_ms
        prefix = f"drawn-{seed}-{start_ms}"
        self._names = [f"{prefix}.calls", f"{prefix}-orders"]
        self._groups = [f"{prefix}-{name}" for name in "ab"]
        self._marker, self._marks = f"{prefix}-marker", 0
        self._topics: dict[str, list[_Partition]] = {}
        self._producers: dict[str, int] = {}
        self._members: dict[str, dict[str, Any]] = {}
        self._subscribed: dict[str, str] = {}
        self._request = ""
        self.observed: list[Observation] = []

    async def begin(self) -> None:
        """Wait until the broker's coordinators answer, and create a first topic."""
        script, group = self._script, self._groups[0]
        await script.until("FindCoordinator", is_loaded, coordinator_keys=[group])
        await script.until("OffsetFetch", is_loaded, groups=[{"group_id": group}])
        await script.until("InitProducerId", is_loaded)
        marker = {"name": self._marker, "num_partitions": 1, "replication_factor": 1}
        await script.client.ask("CreateTopics", topics=[marker])
        await self._create(self._names[0], {})

    async def step(self) -> None:
        """Send a drawn request about a drawn topic, which mostly exists."""
        weights = {
            self.produce: 12, self.fetch: 8, self.list_offsets: 6, self.delete_records: 3,
            self.commit: 6, self.fetch_offsets: 5, self.delete_offsets: 2, self.alter: 3,
            self.describe: 2, self.create: 2, self.delete: 0.6, self.join_or_leave: 2,
            self.ask_group: 2, self.delete_group: 0.6,
        }  # fmt: skip
        chance = self._chance
        (step,) = chance.choices([*weights], [*weights.values()])
        is_any = step == self.create or chance.random() < 0.05
        topic = chance.choice(self._names if is_any or not self._topics else sorted(self._topics))
        await (step if self._topics else self.create)(topic)

    async def end(self) -> None:
        """Observe all that is left."""
        for topic in self._topics:
            await self._read(topic, {at: one.start for at, one in self._all(topic)})
            await self.describe(topic)
            for group in self._groups:
                await self._committed(group, topic, [*_PARTITIONS])

    async def _ask(self, api: str, least: int = 0, /, **body: Any) -> Any:
        """Ask in a drawn version."""
        version = self._chance.randint(max(APIS[api].least, least), APIS[api].most)
        self._request = f"{api} v{version} {body!r:.600}"
        return await self._script.client.ask(api, version, **body)

    def _note(self, case: str, answer: Any, partition: _Partition | None = None) -> None:
        self._script.offsets = partition.offsets if partition else []
        self.observed.append(Observation(case, self._request, dict(self._script.fields(answer))))

    def _partition(self, topic: str, index: int) -> _Partition:
        return self._topics[topic][index] if topic in self._topics else _Partition()

    def _all(self, topic: str) -> list[tuple[int, _Partition]]:
        return [(index, self._partition(topic, index)) for index in _PARTITIONS]

    def _some(self, topic: str) -> list[tuple[int, _Partition]]:
        """Draw some partitions; the last ones seldom, so that they often stay empty."""
        indexes = self._chance.choices(_PARTITIONS, [8, 5, 2, 1], k=self._chance.randint(1, 3))
        return [(index, self._partition(topic, index)) for index in sorted(set(indexes))]

    def _position(self, partition: _Partition) -> int:
        """Draw an offset: that of a record, the one after a record, or one far beyond the end."""
        count = len(partition.offsets)
        rank, is_own = self._chance.randint(0, count + 1), self._chance.random() < 0.5
        return partition.offsets[rank] if is_own and rank < count else partition.after(rank)

    def _time_ms(self) -> int:
        return self._start_ms - 10 * self._chance.randint(1, 40)

    # ------------------------------------------------------------------ topics and settings

    async def _settle(self) -> None:
        """Wait until Kafka has applied all changes of topics, which it answers earlier.

        It shows a change before it applies it, but has applied it before it shows a later one.
        """
        for _ in range(2):
            self._marks += 1
            mark, resource = str(_DAY_MS + self._marks), _resource(self._marker)
            configs = [{"name": "segment.ms", "value": mark}]
            await self._script.client.ask(
                "AlterConfigs", resources=[resource | {"configs": configs}]
            )
            wanted = [resource | {"configuration_keys": ["segment.ms"]}]
            await self._script.until(
                "DescribeConfigs", lambda said, mark=mark: repr(mark) in str(said), resources=wanted
            )

    def _settings(self) -> dict[str, str]:
        chance = self._chance
        names = chance.choices([*_SETTINGS, *["cleanup.policy"] * 3], k=chance.randint(0, 2))
        return {name: chance.choice(_SETTINGS[name]) for name in names}

    async def create(self, topic: str) -> None:
        await self._create(topic, self._settings(), is_trial=self._chance.random() < 0.1)

    async def _create(self, topic: str, settings: dict[str, str], is_trial: bool = False) -> None:
        sizes = {"num_partitions": len(_PARTITIONS), "replication_factor": 1}
        new = {"name": topic, **sizes, "configs": _listed(settings | _UNCOMPACTED)}
        answer = await self._ask("CreateTopics", topics=[new], validate_only=is_trial)
        (told,) = answer["topics"]
        told["configs"] = _own(told.get("configs"))
        self._note("CreateTopics drawn", answer)
        if told["error_code"] or is_trial:
            return
        await self._settle()
        await until_led(self._script, topic)
        ask = self._script.client.ask
        asked = [{"partition_index": index, "timestamp": -2} for index in _PARTITIONS]
        said = await ask("ListOffsets", replica_id=-1, topics=[_topic(topic, asked)])
        self._topics[topic] = [_Partition(one["offset"]) for one in _parts(said).values()]
        self._producers[topic] = (await ask("InitProducerId"))["producer_id"]

    async def delete(self, topic: str) -> None:
        answer = await self._ask("DeleteTopics", topic_names=[topic], timeout_ms=30_000)
        self._note("DeleteTopics drawn", answer)
        self._topics.pop(topic, None)
        await self._settle()

    async def alter(self, topic: str) -> None:
        chance, settings = self._chance, self._settings()
        if chance.random() < 0.3:
            api, configs = "AlterConfigs", _listed(settings | _UNCOMPACTED)
        else:
            api, configs = "IncrementalAlterConfigs", _listed(settings)
            for one in configs:
                is_list = one["name"] == "cleanup.policy"
                one["config_operation"] = chance.choice([0, 0, 0, 1, *[2, 3] * (1 + 2 * is_list)])
        resources = [_resource(topic) | {"configs": configs}]
        answer = await self._ask(api, resources=resources, validate_only=chance.random() < 0.1)
        self._note(f"{api} drawn", answer)
        await self._settle()
        await self.describe(topic)

    async def describe(self, topic: str) -> None:
        wanted = [_resource(topic) | {"configuration_keys": None}]
        (told,) = (await self._ask("DescribeConfigs", resources=wanted))["results"]
        self._note("DescribeConfigs drawn", told | {"configs": _own(told["configs"])})
        asked = {"topics": [{"name": topic}], "allow_auto_topic_creation": False}
        self._note("Metadata drawn", await self._ask("Metadata", 4, **asked))

    # ------------------------------------------------------------------ records

    def _batch(self, producer: tuple[int, int, int]) -> bytes:
        chance, records = self._chance, []
        for number in range(chance.randint(1, 4)):
            content = chance.choice(_KEYS), chance.choice(_VALUES)
            headers = chance.choices(_HEADERS, k=chance.choice([0, 0, 1, 3]))
            records.append((number, self._time_ms(), *content, headers))
        return write_batches(records, producer=producer)

    async def produce(self, topic: str) -> None:
        chance, sent = self._chance, {}
        for index, partition in self._some(topic):
            kind = chance.choice(["plain", "plain", "idempotent", "idempotent", "repeated"])
            if kind == "repeated" and partition.batches:
                sent[index] = kind, chance.choice(partition.batches[-_REMEMBERED:])
            elif kind == "plain" or topic not in self._topics:
                sent[index] = "plain", self._batch((-1, -1, -1))
            else:
                producer = self._producers[topic], 0, partition.sequence
                sent[index] = "idempotent", self._batch(producer)
        data = [{"index": index, "records": batch} for index, (_, batch) in sent.items()]
        terms = {"acks": chance.choice([-1, 1]), "timeout_ms": 30_000}
        answer = await self._ask(
            "Produce", 3, **terms, topic_data=[{"name": topic, "partition_data": data}]
        )
        parts = {one["index"]: one for one in answer["responses"][0]["partition_responses"]}
        for index, (kind, batch) in sent.items():
            told, partition = parts[index], self._partition(topic, index)
            if told["error_code"] == Code.INVALID_RECORD:
                kind = "without a key"
            elif not told["error_code"] and kind != "repeated":
                count = len(records_in(batch))
                assert told["base_offset"] >= partition.after(len(partition.offsets)), told
                partition.offsets += range(told["base_offset"], told["base_offset"] + count)
                if kind == "idempotent":
                    partition.batches.append(batch)
                    partition.sequence += count
            self._note(f"Produce {kind}", told, partition)

    async def fetch(self, topic: str) -> None:
        positions = {index: self._position(one) for index, one in self._some(topic)}
        await self._read(topic, positions, self._chance.choice([1, 200, 1 << 20]))

    async def _read(self, topic: str, positions: dict[int, int], most_bytes: int = 1 << 20) -> None:
        """Read to the ends as a consumer does: where an answer ends is up to the broker."""
        version = self._chance.randint(APIS["Fetch"].least, APIS["Fetch"].most)
        self._request = f"Fetch v{version} {topic} {positions}, {most_bytes} bytes at a time"
        read, has_moved = defaultdict[int, list[Any]](list), True
        while has_moved:
            asked = [
                {"partition": index, "fetch_offset": offset, "partition_max_bytes": most_bytes}
                for index, offset in positions.items()
            ]
            topics = [{"topic": topic, "partitions": asked}]
            answer = await self._script.client.ask("Fetch", version, topics=topics)
            parts, has_moved = _parts(answer, "responses"), False
            for index, told in parts.items():
                found = records_in(_whole_batches(told["records"] or b""))
                if new := [one for one in found if one[0] >= positions[index]]:
                    read[index] += new
                    positions[index], has_moved = new[-1][0] + 1, True
        for index, told in parts.items():
            # Ranks hide an end that lies too far out, which a consumer would never reach.
            told["is_at_end"] = bool(read[index]) and positions[index] == told["high_watermark"]
            told["records"] = write_batches(read[index])
            self._note("Fetch drawn", told, self._partition(topic, index))

    async def list_offsets(self, topic: str) -> None:
        chance, some = self._chance, self._some(topic)
        times = {
            index: chance.choice([-1, -2, -3, self._time_ms(), self._time_ms() + 5, 0])
            for index, _ in some
        }
        asked = [{"partition_index": index, "timestamp": one} for index, one in times.items()]
        least = 7 if -3 in times.values() else 0
        answer = await self._ask("ListOffsets", least, replica_id=-1, topics=[_topic(topic, asked)])
        for index, partition in some:
            is_special = times[index] == -3 and partition.deleted
            case = "highest time after a deletion" if is_special else "drawn"
            self._note(f"ListOffsets {case}", _parts(answer)[index], partition)

    async def delete_records(self, topic: str) -> None:
        chance, some, asked = self._chance, self._some(topic), []
        for index, partition in some:
            rank = chance.randint(0, len(partition.offsets) + 1)
            before = chance.choices([partition.after(rank), -1, -2], [8, 1, 1])[0]
            asked.append({"partition_index": index, "offset": before})
        answer = await self._ask("DeleteRecords", topics=[_topic(topic, asked)], timeout_ms=30_000)
        for index, partition in some:
            told = _parts(answer)[index]
            self._note("DeleteRecords drawn", told, partition)
            if not told["error_code"]:
                partition.deleted = sum(one < told["low_watermark"] for one in partition.offsets)

    # ------------------------------------------------------------------ groups

    def _group(self) -> tuple[str, str]:
        """Draw a group; return it, and its name in a case."""
        group = self._chance.choice(self._groups)
        partitions = [one for topic in self._topics.values() for one in topic]
        if group in self._members:
            return group, "drawn"
        has_offsets = any(group in one.committed for one in partitions)
        return group, "without members" if has_offsets else "without members and offsets"

    async def commit(self, topic: str) -> None:
        chance, (group, _), some = self._chance, self._group(), self._some(topic)
        member = self._members.get(group) if chance.random() < 0.9 else None
        sender = {} if member is None else {
            "member_id": member["member_id"],
            "generation_id_or_member_epoch": member["generation_id"] + (chance.random() < 0.1),
        }  # fmt: skip
        asked = [
            {
                "partition_index": index,
                # A node may ignore a member's commit below the start.
                "committed_offset": max(
                    self._position(partition), partition.start if member else 0
                ),
                "committed_metadata": chance.choice(["", None, "note", "größer"]),
            }
            for index, partition in some
        ]
        topics = [_topic(topic, asked)]
        answer = await self._ask("OffsetCommit", group_id=group, **sender, topics=topics)
        self._note("OffsetCommit drawn", answer)
        if not any(one["error_code"] for one in _parts(answer).values()):
            for _, partition in some:
                partition.committed.add(group)
            for _, partition in self._all(topic):
                if group in partition.committed:
                    partition.passed_over.discard(group)
                elif partition.deleted == len(partition.offsets):
                    partition.passed_over.add(group)

    async def fetch_offsets(self, topic: str) -> None:
        indexes = self._chance.choice([None, [index for index, _ in self._some(topic)]])
        await self._committed(self._group()[0], topic, indexes)

    async def _committed(self, group: str, topic: str, indexes: list[int] | None) -> None:
        """Observe a group's offsets in some partitions; without ``indexes`` ask for all it has."""
        topics = indexes and [{"name": topic, "partition_indexes": indexes}]
        asked = {"group_id": group, "topics": topics}
        answer = await self._ask("OffsetFetch", 2, **asked, groups=[asked], require_stable=True)
        (told,) = answer.get("groups") or [answer]
        self._note("OffsetFetch drawn", {"error_code": told["error_code"]})
        found = {one["name"]: _parts({"topics": [one]}) for one in told["topics"]}
        for name in [topic] if indexes else self._names:
            for index in indexes or _PARTITIONS:
                partition = self._partition(name, index)
                part, case = _NO_COMMIT | found.get(name, {}).get(index, {}), "drawn"
                part["partition_index"] = index
                if group in partition.passed_over and part["committed_offset"] <= partition.start:
                    case = "of a partition that was empty"
                self._note(f"OffsetFetch {case}", part, partition)

    async def delete_offsets(self, topic: str) -> None:
        (group, case), some = self._group(), self._some(topic)
        asked = [{"partition_index": index} for index, _ in some]
        answer = await self._ask("OffsetDelete", group_id=group, topics=[_topic(topic, asked)])
        if (
            group in self._members
            and topic not in self._topics
            and topic == self._subscribed[group]
        ):
            case = "of an unknown topic in use"
        self._note(f"OffsetDelete {case}", answer)
        for index, partition in () if answer["error_code"] else some:
            if not _parts(answer)[index]["error_code"]:
                partition.committed.discard(group)
                partition.passed_over.discard(group)

    async def join_or_leave(self, topic: str) -> None:
        group, _ = self._group()
        if member := self._members.pop(group, None):
            named = {"member_id": member["member_id"]}
            answer = await self._ask("LeaveGroup", group_id=group, **named, members=[named])
            self._note("LeaveGroup drawn", answer)
            return
        joining, self._subscribed[group] = as_consumer(group, topic), topic
        joined = await self._ask("JoinGroup", **joining)
        if joined["error_code"] == Code.MEMBER_ID_REQUIRED:
            joining["member_id"] = joined["member_id"]
            joined = await self._ask("JoinGroup", 4, **joining)
        self._note("JoinGroup after all have left", joined)
        member = {"group_id": group, **{at: joined[at] for at in ("member_id", "generation_id")}}
        shares = [{"member_id": joined["member_id"], "assignment": bytes(6) + b"\xff" * 4}]
        agreed = {"protocol_type": "consumer", "protocol_name": "roundrobin"}
        synced = await self._ask("SyncGroup", **member, **agreed, assignments=shares)
        self._note("SyncGroup drawn", synced)
        self._members[group] = member

    async def ask_group(self, _: str) -> None:
        group, case = self._group()
        self._note(f"DescribeGroups {case}", await self._ask("DescribeGroups", groups=[group]))
        member = self._members.get(group) or {"group_id": group, "member_id": "nobody"}
        self._note("Heartbeat drawn", await self._ask("Heartbeat", **member))

    async def delete_group(self, _: str) -> None:
        group, case = self._group()
        self._note(f"DeleteGroups {case}", await self._ask("DeleteGroups", groups_names=[group]))
        for topic in () if group in self._members else self._topics.values():
            for partition in topic:
                partition.committed.discard(group)
                partition.passed_over.discard(group)


def _resource(topic: str) -> dict[str, Any]:
    return {"resource_type": 2, "resource_name": topic}


def _listed(settings: dict[str, str]) -> list[dict[str, Any]]:
    return [{"name": name, "value": value} for name, value in settings.items()]


def _own(configs: Any) -> list[Any]:
    """Return the settings that a client has given; the script compares the defaults."""
    return [one for one in configs or () if one["config_source"] == _OWN_SOURCE]


def _topic(name: str, partitions: list[Any]) -> dict[str, Any]:
    return {"name": name, "partitions": partitions}


def _parts(answer: Any, array: str = "topics") -> dict[int, Any]:
    """Return the partitions of an answer about one topic, by their rising indexes."""
    (topic,) = answer[array]
    return dict(sorted([(one["partition_index"], one) for one in topic["partitions"]]))


def _whole_batches(data: bytes) -> bytes:
    """Drop the last batch if Kafka has cut it off at the limit of bytes."""
    end = 0
    while (following := end + 12 + int.from_bytes(data[end + 8 : end + 12])) <= len(data):
        end = following
    return data[:end]


async def observations_of(address: str, seed: int, start_ms: int, steps: int) -> list[Observation]:
    """Play a sequence. Its names and timestamps follow from ``start_ms``, the present time."""
    async with await RawClient.connect(address) as client:
        sequence = _Sequence(Script(address, client), seed, start_ms)
        await sequence.begin()
        for _ in range(steps):
            await sequence.step()
        await sequence.end()
    return sequence.observed
