"""Writes a memory to topics of Kafka, compares the topics with it, and removes them.

Kafka changes and deletes no single message. So a value is mended by a later message of its key,
events are compared by their dots, and erased and cut events stay until their retention ends.

An event is sent a second time only if no reader can have lost it by retention: it was refused, or
its topic has never dropped a message and would still keep this one.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import closing
from itertools import islice
from typing import Any, Final, NamedTuple

from aiokafka import errors

from crdtmem.crdt.streams.event import Event
from crdtmem.errors import ConfigError
from crdtmem.integrations.bridge.comparing import ItemDigest
from crdtmem.integrations.bridge.dated import Dated, set_clock
from crdtmem.integrations.bridge.kafka.batches import BatchDeclined, Message, refusal_by_settings
from crdtmem.integrations.bridge.kafka.client import (
    COMPACTED,
    HEADER_PREFIX,
    KafkaCluster,
    TopicSettings,
    topic_of,
)
from crdtmem.integrations.bridge.kafka.old_forms import is_selected_stream_topic
from crdtmem.integrations.bridge.kafka.reader import reading
from crdtmem.integrations.bridge.kafka.record import PositionRecord
from crdtmem.integrations.bridge.kafka.schemas import is_schema_error
from crdtmem.integrations.bridge.kafka.survey import (
    BRIDGE,
    CREATED,
    REFUSED,
    ROUND,
    UNREAD,
    USES,
    TopicSurvey,
    checksum,
)
from crdtmem.integrations.bridge.payloads import as_json
from crdtmem.integrations.bridge.target import (
    PAGE,
    STREAM,
    KeyReading,
    Refusal,
    TargetPart,
    TargetPosition,
    TypedKey,
)

_EVENT_HEADERS: Final = ("kind", "author", "region", "answers", "dot")

_logger = logging.getLogger(__name__)


class _OutgoingMessage(NamedTuple):
    """A message to be sent for one key or one event of the memory.

    ``dot`` identifies the event, and is empty for a key. If ``refusal`` is not empty, it is the
    reason why the message cannot be sent.
    """

    place: TypedKey
    dot: str
    message: Message
    refusal: str = ""


class KafkaTarget(Dated):
    """A target that writes a memory to the Kafka topics whose names begin with ``prefix``.

    ``name`` distinguishes bridges that use the same prefix.
    """

    def __init__(self, url: str, *, prefix: str = "crdtmem", name: str = "memory") -> None:
        self._cluster, self._prefix, self._name = KafkaCluster(url), prefix, name
        self._record = PositionRecord(self._cluster, topic_of(f"{prefix}-position", name))
        set_clock(self._record, self.now_us)
        self._values = f"{prefix}-values"
        self._bridge_header = BRIDGE, name.encode()
        # The topics that the record lists as used, each with the reason if it cannot be created.
        self._used: dict[str, str] = {}
        # Both sides of a comparison see the topics at the same moment, whatever retention does.
        self._survey: TopicSurvey | None = None

    async def begin(self) -> TargetPosition | None:
        """Take the lease, and return the position: see ``Target``."""
        self._clear_caches()
        position = await self._record.begin()
        return None if position is None else TargetPosition.of(position)

    async def neighbours(self) -> AsyncIterator[tuple[str, TargetPosition]]:
        """Yield the other bridges with this prefix: see ``SharedTarget``."""
        start, stored = f"{self._prefix}-position.", {}
        with self._cluster.translated_errors():
            async with reading(self._cluster) as reader:
                for topic in await reader.topics() - {self._record.topic}:
                    if not topic.startswith(start):
                        continue
                    try:
                        stored[topic] = await self._record.position_in(reader, topic)
                    except errors.TopicAuthorizationFailedError:
                        _logger.warning("this user may not read what %s selects", topic)
                    await self._record.renew()
        for topic, position in stored.items():
            if position is not None:
                yield topic.removeprefix(start), TargetPosition.of(position)

    def _clear_caches(self) -> None:
        self._cluster.clear_cache()
        self._used.clear()
        self._discard_survey()

    # ------------------------------------------------------------------ writing

    async def write(self, part: TargetPart, position: TargetPosition) -> Sequence[Refusal]:
        """Write a part and the position behind it: see ``Target``."""
        if part:
            self._discard_survey()
        return await self._deliver(await self._build_messages(part, position), position.as_value())

    async def _build_messages(
        self, part: TargetPart, position: TargetPosition
    ) -> list[_OutgoingMessage]:
        found = [await self._key_message(held, position.round) for held in part.keys]
        for some in part.events:
            place = some.space, STREAM, some.stream
            if not some.again:
                found += [await self._event_message(place, event) for event in some.events]
        return found

    async def _key_message(self, held: KeyReading, number: int) -> _OutgoingMessage:
        """Build the message for a key's current value, or a tombstone if the key was deleted.

        ``number`` is the round of the copy, which is sent as a header.
        """
        place = held.space, held.datatype, held.key
        topic, _, key = self.name_of(place).partition("/")
        if held.reading is None:
            return _OutgoingMessage(place, "", self._tombstone(topic, key))
        value = held.reading.value
        if held.datatype == "fact":
            value = {"id": held.key, **value}
        data, refusal = await self._encode(topic, value)
        message = Message(topic, key, data, [self._bridge_header, (ROUND, str(number).encode())])
        return _OutgoingMessage(place, "", message, refusal)

    async def _event_message(self, place: TypedKey, event: Event) -> _OutgoingMessage:
        """Build the message for an event. Header values that are not strings are sent as JSON."""
        headers = [
            (name, value.encode() if isinstance(value, str) else as_json(value))
            for name, value in event.headers.items()
        ]
        own = [(name, getattr(event, name)) for name in _EVENT_HEADERS]
        headers += [
            *[(HEADER_PREFIX + name, value.encode()) for name, value in own if value],
            self._bridge_header,
        ]
        topic = self.name_of(place)
        data, refusal = await self._encode(topic, event.value)
        message = Message(topic, event.key or None, data, headers, event.at_us // 1_000)
        return _OutgoingMessage(place, event.dot, message, refusal)

    def _tombstone(self, topic: str, key: str, partition: int | None = None) -> Message:
        return Message(topic, key, None, [self._bridge_header], partition=partition)

    async def _encode(self, topic: str, value: Any) -> tuple[bytes, str]:
        """Encode a value by its topic's schema, else as JSON; also return why it does not fit."""
        registry = self._cluster.registry
        try:
            found = None if registry is None else await registry.write(topic, value)
        except ConfigError as error:
            if not is_schema_error(error):
                raise
            return b"", str(error)
        return as_json(value) if found is None else found, ""

    async def _deliver(
        self, outgoing: Sequence[_OutgoingMessage], position: Any, more: Sequence[Message] = ()
    ) -> list[Refusal]:
        """Send the messages and the position in one transaction; return the refused ones."""
        rules = await self._prepare({one.message.topic for one in outgoing})
        waiting = [one._replace(refusal=self._refusal(one, rules)) for one in outgoing]
        while True:
            messages = [message for one in waiting for message in self._messages_for(one, rules)]
            try:
                await self._record.write(position, [*more, *messages])
            except BatchDeclined as declined:
                (bad,) = declined.messages
                if not any(one.message is bad for one in waiting):
                    raise ConfigError(
                        f"a key cannot be deleted: {declined}", hint="change that setting"
                    ) from None
                waiting = [
                    one._replace(refusal=str(declined)) if one.message is bad else one
                    for one in waiting
                ]
            else:
                return [Refusal(one.place, one.dot, one.refusal) for one in waiting if one.refusal]

    def _refusal(self, one: _OutgoingMessage, rules: Mapping[str, TopicSettings]) -> str:
        topic = one.message.topic
        return self._used[topic] or one.refusal or self._forbids(rules[topic], one.message)

    def _forbids(self, rules: TopicSettings, message: Message) -> str:
        return refusal_by_settings(message, rules, self.now_us())

    def _messages_for(
        self, one: _OutgoingMessage, rules: Mapping[str, TopicSettings]
    ) -> list[Message]:
        """Return the messages to send for a key or event: normally just its own message.

        A refused event is noted in the position record instead. A refused key gets a tombstone if
        the topic accepts one, so that its previous value does not look current.
        """
        topic = one.message.topic
        if not one.refusal:
            return [one.message]
        if one.dot:
            return [self._record.note(f"{REFUSED}{topic}/{one.dot}")]
        # The value before must not pass for the present one: it may have been erased.
        deletion = self._tombstone(topic, one.message.key or "")
        return [deletion] if topic in rules and not self._forbids(rules[topic], deletion) else []

    async def _prepare(self, topics: set[str]) -> dict[str, TopicSettings]:
        """Create the missing topics; return the settings of all topics that exist then."""
        cluster, record = self._cluster, self._record
        with cluster.translated_errors():
            if new := sorted(topics - self._used.keys()):
                there = await cluster.topics()
                missing = [topic for topic in new if topic not in there]
                # Noted first, so that no crash leaves a topic that the record does not know.
                notes = [USES + topic for topic in new] + [CREATED + topic for topic in missing]
                await record.write(record.position, map(record.note, notes))
                for topic in new:
                    self._used[topic] = await self._create(topic) if topic in missing else ""
            return await cluster.rules([topic for topic in topics if not self._used[topic]])

    async def _create(self, topic: str) -> str:
        """Create a topic that the record lists as created; return the reason if that fails."""
        record = self._record
        await record.renew()
        taken_back = [record.note(CREATED + topic, holds=False)]
        try:
            others = await self._cluster.create(
                {topic: COMPACTED if self._is_values_topic(topic) else {}}
            )
        except ConfigError:
            await record.write(record.position, taken_back)
            raise
        if others:
            await record.write(record.position, taken_back)
        return others.get(topic) or ""

    def _is_values_topic(self, topic: str) -> bool:
        return topic.startswith(f"{self._values}.")

    async def _delete(self, keys: Iterable[tuple[str, str, int | None]]) -> None:
        """Delete keys, a page at a time; the position stays."""
        deletions = (self._tombstone(*key) for key in keys)
        while some := list(islice(deletions, PAGE)):
            await self._deliver([], self._record.position, some)

    async def finish_copy(self, position: TargetPosition) -> None:
        """Delete the keys that the finished copy has not written, and store the position."""
        if position.round > 1:
            with closing(await self._read(events=False)) as survey:
                if survey.unread:
                    raise ConfigError(
                        f"outdated keys cannot be found in {min(survey.unread)}",
                        hint="let this user read that topic",
                    )
                await self._delete(key[:3] for key in survey.held() if key[3] < position.round)
        await self._record.write(position.as_value())

    # ------------------------------------------------------------------ verifying

    def name_of(self, place: TypedKey) -> str:
        """Return the topic of a stream, or ``TOPIC/KEY``: see ``CheckedTarget``."""
        space, datatype, key = place
        if datatype == STREAM:
            return topic_of(self._prefix, *space, key)
        return f"{topic_of(self._values, *space)}/{datatype}:{key}"

    async def digests_of(self, part: TargetPart) -> Sequence[ItemDigest]:
        """Return the digests of a part, without the events that retention may have dropped."""
        survey, found = await self._current_survey(), []
        for held in part.keys:
            one = await self._key_message(held, 0)
            if one.message.value is not None and one.message.topic not in survey.unread:
                found.append(ItemDigest(self.name_of(one.place), "", checksum(one.message.value)))
        for some in part.events:
            topic = self.name_of((some.space, STREAM, some.stream))
            if some.events and topic not in survey.unread:
                since_us = await self._retention_start_us(topic, survey)
                found += [
                    ItemDigest(topic, event.dot, b"")
                    for event in some.events
                    if event.at_us >= since_us
                    or survey.has_event(topic, event.dot)
                    or survey.has_note(f"{REFUSED}{topic}/{event.dot}")
                ]
        return found

    async def _retention_start_us(self, topic: str, survey: TopicSurvey) -> float:
        """Return the time after which retention cannot have deleted any event of a topic.

        Returns infinity if there is no such guarantee. Creates the topic if it is missing.
        """
        rules = (await self._prepare({topic})).get(topic)
        if rules is None or not rules.settings or rules.is_compacted or topic in survey.trimmed:
            return float("inf")
        return self.now_us() - rules.duration_ms("retention.ms") * 1_000

    async def digests(self) -> AsyncIterator[ItemDigest]:
        """Yield the digests of this bridge's keys and events: see ``CheckedTarget``."""
        survey, self._survey = await self._current_survey(), None
        with closing(survey):
            for digest in survey.digests():
                yield digest

    async def _current_survey(self) -> TopicSurvey:
        if self._survey is None:
            self._clear_caches()
            self._survey = survey = await self._read(events=True)
            self._used = {topic: "" for topic in survey.topics if survey.has_note(USES + topic)}
            # One request for all topics.
            await self._prepare(set(self._used))
        return self._survey

    def _discard_survey(self) -> None:
        survey, self._survey = self._survey, None
        if survey is not None:
            survey.close()

    async def _read(self, *, events: bool) -> TopicSurvey:
        """Read the topics of values, and with ``events`` the notes and this bridge's streams."""
        survey = TopicSurvey(self._record, self._name)
        try:
            with self._cluster.translated_errors():
                async with reading(self._cluster) as reader:
                    topics = await reader.topics()
                    if events:
                        await survey.read_notes(reader)
                    for topic in sorted(topics):
                        if self._is_values_topic(topic):
                            await survey.read(reader, topic, has_keys=True)
                        elif events and (
                            survey.has_note(USES + topic)
                            or is_selected_stream_topic(topic, self._prefix, self._record.position)
                        ):
                            await survey.read(reader, topic, has_keys=False)
        except BaseException:
            survey.close()
            raise
        return survey

    async def mend(
        self, part: TargetPart, surplus: Sequence[tuple[str, str]], position: TargetPosition
    ) -> Mapping[tuple[str, str], str]:
        """Send keys and events again, and delete keys: see ``CheckedTarget``."""
        self._discard_survey()
        left = {(name, dot): _reason_surplus_is_kept(name, dot) for name, dot in surplus if dot}
        outgoing = [
            one
            for one in await self._build_messages(part, position)
            if (one.message.topic, one.dot) not in left
        ]
        # An event that is refused again is noted again, behind this.
        notes = [
            self._record.note(f"{REFUSED}{one.message.topic}/{one.dot}", holds=False)
            for one in outgoing
            if one.dot
        ]
        for one in await self._deliver(outgoing, self._record.position, notes):
            left[self.name_of(one.place), one.dot] = one.reason
        names = [name.partition("/") for name, dot in surplus if not dot]
        await self._delete((topic, key, None) for topic, _, key in names)
        return left

    # ------------------------------------------------------------------ removing

    async def remove(self) -> Sequence[str]:
        """Delete the topics that this bridge alone uses, and its keys in the shared ones."""
        said, staying = [], set()
        with closing(await self._read(events=True)) as survey, self._cluster.translated_errors():
            shared = await self._topics_of_other_bridges()
            for topic in sorted(survey.topics):
                count = survey.count(topic)
                if not (count or survey.has_note(USES + topic) or topic in survey.unread):
                    continue
                await self._record.renew()
                reason = _reason_to_keep_topic(topic, survey, shared) or await self._cluster.delete(
                    topic
                )
                if not reason:
                    said.append(f"the topic {topic} is deleted")
                elif topic in survey.unread:
                    said.append(f"the topic {topic} stays as it is: {reason}")
                elif self._is_values_topic(topic):
                    staying.add(topic)
                    said.append(f"the topic {topic} stays, without {count:,} keys: {reason}")
                else:
                    said.append(f"the topic {topic} stays, with {count:,} events: {reason}")
            await self._delete(key[:3] for key in survey.held() if key[0] in staying)
        return [*said, await self._record.remove()]

    async def _topics_of_other_bridges(self) -> set[str] | None:
        """Return the topics that other bridges with the same prefix use.

        Returns ``None`` if the Kafka user may not read the position record of one of those bridges.
        """
        found = set()
        async with reading(self._cluster) as reader:
            for topic in await reader.topics() - {self._record.topic}:
                if not topic.startswith(f"{self._prefix}-position."):
                    continue
                try:
                    async for key, _ in self._record.notes(reader, topic):
                        if key.startswith(USES):
                            found.add(key.removeprefix(USES))
                except errors.TopicAuthorizationFailedError:
                    return None
        return found

    async def close(self) -> None:
        """Give the lease back. Idempotent."""
        self._discard_survey()
        await self._cluster.close()
        await self._record.close()


def _reason_surplus_is_kept(name: str, dot: str) -> str:
    """Return the explanation for a surplus item that a verification cannot delete from Kafka.

    The item is an unreadable topic, an old value in a key's former partition, or an event.
    """
    if dot == UNREAD:
        return "the topic was not compared, because this user may not read it"
    if "/" in name:
        return (
            f"an old value stays in {dot}, because partitions were added; "
            "delete the topic, and a verification writes it anew"
        )
    return "Kafka deletes no single message: the event stays until the retention of its topic ends"


def _reason_to_keep_topic(topic: str, survey: TopicSurvey, shared: set[str] | None) -> str:
    """Return why a topic must not be deleted, ``""`` if it may."""
    if topic in survey.unread:
        return "this user may not read it"
    if not survey.has_note(CREATED + topic):
        return "this bridge has no record of having created it"
    if shared is None:
        return "this user may not read which topics other bridges use"
    if topic in shared:
        return "another bridge uses it"
    return "others have written to it" if topic in survey.foreign else ""
