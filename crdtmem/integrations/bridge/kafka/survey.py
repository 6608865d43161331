"""Reads back what one bridge has in the topics: to verify it, finish a copy, or remove it.

A topic is a log, so the value of a key is known only at its end. The findings therefore go into a
temporary SQLite database, which keeps 2 MiB in memory and the rest in an unnamed file. It holds
names and checksums, but no values.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from typing import Any, Final

from aiokafka import errors

from crdtmem.integrations.bridge.comparing import ItemDigest, checksum_of
from crdtmem.integrations.bridge.kafka.batches import partition_of
from crdtmem.integrations.bridge.kafka.client import HEADER_PREFIX
from crdtmem.integrations.bridge.kafka.reader import TopicReader
from crdtmem.integrations.bridge.kafka.record import PositionRecord
from crdtmem.integrations.bridge.payloads import as_text

BRIDGE: Final = f"{HEADER_PREFIX}bridge"
ROUND: Final = f"{HEADER_PREFIX}round"

USES: Final = "uses:"
CREATED: Final = "created:"
REFUSED: Final = "refused:"
"""The prefixes of the notes in a record. A topic follows, or for an event ``TOPIC/DOT``."""

UNREAD: Final = "unread"
"""Stands for the dot in the digest of a topic that this user may not read."""

_TABLES: Final = """
PRAGMA journal_mode = OFF;
CREATE TABLE notes (key TEXT PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE events (topic, dot, copies, PRIMARY KEY (topic, dot)) WITHOUT ROWID;
CREATE TABLE keys (topic, key, stray, checksum, round, PRIMARY KEY (topic, key, stray))
    WITHOUT ROWID;
"""
_KEY: Final = "topic = ? AND key = ? AND stray = ?"


def checksum(value: bytes) -> bytes:
    """Return the checksum of a message's value; the order of fields in JSON does not count."""
    try:
        return checksum_of(json.dumps(json.loads(value.decode()), sort_keys=True))
    except ValueError, RecursionError:
        return checksum_of(value)


class TopicSurvey:
    """A snapshot of the keys, events and notes that the bridge ``name`` has in Kafka.

    ``topics`` lists all surveyed topics, and has three subsets: ``foreign`` topics contain messages
    from other producers, ``trimmed`` topics have lost their oldest messages, and ``unread`` topics
    could not be read for lack of permission.
    """

    def __init__(self, record: PositionRecord, name: str) -> None:
        self._record, self._name = record, name.encode()
        self._db = sqlite3.connect("")
        self._db.executescript(_TABLES)
        self.topics: set[str] = set()
        self.foreign: set[str] = set()
        self.trimmed: set[str] = set()
        self.unread: set[str] = set()

    async def read_notes(self, reader: TopicReader) -> None:
        """Load the notes, such as ``created:TOPIC``, from the bridge's position record."""
        async for key, holds in self._record.notes(reader):
            change = "REPLACE INTO notes VALUES (?)" if holds else "DELETE FROM notes WHERE key = ?"
            self._db.execute(change, [key])

    async def read(self, reader: TopicReader, topic: str, *, has_keys: bool) -> None:
        """Read a topic of values, or one of events."""
        await self._record.renew()
        self.topics.add(topic)
        extent = await reader.offset_ranges(topic)
        if any(offsets.start for offsets in extent.values()):
            self.trimmed.add(topic)
        # An event that names no bridge counts as this one's: see ``old_forms``.
        names = (None, self._name) if self.has_note(USES + topic) else (None,)
        try:
            async for message in reader.whole(topic, self._record.renew):
                headers = dict(message.headers)
                if headers.get(BRIDGE) != self._name:
                    self.foreign.add(topic)
                if has_keys:
                    self._add_key(topic, len(extent), message, headers)
                elif (dot := headers.get(f"{HEADER_PREFIX}dot")) and headers.get(BRIDGE) in names:
                    self._db.execute(
                        "INSERT INTO events VALUES (?, ?, 1) "
                        "ON CONFLICT (topic, dot) DO UPDATE SET copies = copies + 1",
                        [topic, dot.decode(errors="replace")],
                    )
        except errors.TopicAuthorizationFailedError:
            self.unread.add(topic)

    def _add_key(self, topic: str, count: int, message: Any, headers: dict[str, Any]) -> None:
        key = None if message.key is None else as_text(message.key)
        if not isinstance(key, str):
            return
        # A key is *stray* if added partitions have moved it: no later message replaces this one.
        is_stray = partition_of(message.key, count) != message.partition
        place = [topic, key, f"partition {message.partition}" if is_stray else ""]
        run, number = self._db.execute, headers.get(ROUND) or b""
        if message.value is None:
            run(f"DELETE FROM keys WHERE {_KEY}", place)
        elif headers.get(BRIDGE) == self._name:
            found = [checksum(message.value), int(number) if number.isdigit() else 0]
            run("REPLACE INTO keys VALUES (?, ?, ?, ?, ?)", [*place, *found])
        elif BRIDGE in headers:
            # Another bridge has the key now, unless both have written the same.
            run(
                f"DELETE FROM keys WHERE checksum != ? AND {_KEY}",
                [checksum(message.value), *place],
            )
        else:
            run(f"UPDATE keys SET checksum = ? WHERE {_KEY}", [checksum(message.value), *place])

    def has_note(self, key: str) -> bool:
        """Return whether the note ``key`` is set in the bridge's position record."""
        return bool(self._db.execute("SELECT 1 FROM notes WHERE key = ?", [key]).fetchall())

    def has_event(self, topic: str, dot: str) -> bool:
        """Return whether the event with this dot was found in a topic."""
        query = "SELECT 1 FROM events WHERE topic = ? AND dot = ?"
        return bool(self._db.execute(query, [topic, dot]).fetchall())

    def count(self, topic: str) -> int:
        """Return the number of the bridge's keys or events in a topic."""
        query = (
            "SELECT (SELECT count(*) FROM keys WHERE topic = :topic)"
            " + (SELECT count(*) FROM events WHERE topic = :topic)"
        )
        return int(self._db.execute(query, {"topic": topic}).fetchone()[0])

    def held(self) -> Iterator[tuple[str, str, int | None, int]]:
        """Yield topic, key, partition (only of a stray key) and round of each key."""
        for topic, key, stray, number in self._db.execute(
            "SELECT topic, key, stray, round FROM keys"
        ):
            yield topic, key, int(stray.split()[1]) if stray else None, number

    def digests(self) -> Iterator[ItemDigest]:
        """Yield the digests of all keys and events, and one for each topic that was not read."""
        for topic, key, stray, found in self._db.execute(
            "SELECT topic, key, stray, checksum FROM keys"
        ):
            yield ItemDigest(f"{topic}/{key}", stray, found)
        for topic, dot, copies in self._db.execute("SELECT topic, dot, copies FROM events"):
            yield from [ItemDigest(topic, dot, b"")] * copies
        for topic in self.unread:
            yield ItemDigest(topic, UNREAD, b"")

    def close(self) -> None:
        """Delete the findings. Idempotent."""
        self._db.close()
