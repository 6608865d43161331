"""Turns items into values, facts or events of a memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, cast

from crdtmem.api.facts.claim_input import CheckedStatement, Said
from crdtmem.api.facts.facts import Facts
from crdtmem.api.session import MemoryProtocol, OpenTransaction, Session
from crdtmem.api.space import Space
from crdtmem.api.transfer.importing.events import ImportEvent
from crdtmem.api.transfer.importing.tables import Columns
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.fact import scopes_in
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import SUBJECTS, WRITTEN, ascending
from crdtmem.crdt.own_records import BRIDGES
from crdtmem.crdt.subjects import CHANGED_AT_SOURCE, subjects_of
from crdtmem.errors import InvalidValue, UnknownName
from crdtmem.integrations.bridge.memory_pages import value_pages
from crdtmem.integrations.bridge.source import SourceItem
from crdtmem.integrations.bridge.target import PAGE, Selection
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Operation, Options, with_added_subjects

AS: Final = ("values", "facts", "events")
"""What items can become."""

_NO_FIELDS: Final = dict.fromkeys(("id", "key", "author"), "metadata")
"""Columns without their usual meaning, since a fact gets the item's key and the bridge's author."""

_ARGUMENTS: Final = ("about", "evidence", "instruction", "ttl_ms")
"""Arguments of ``facts.add`` that a source passes as they are."""

_ORIGIN: Final = "crdtmem.origin"
_TIME: Final = "crdtmem.time_us"


@dataclass(frozen=True, slots=True)
class Sink:
    """Specifies where and how the items of a source are stored in the memory.

    ``become`` is ``values``, ``facts`` or ``events``, and ``stream`` names the stream for events.
    ``about`` names the field or header of an item that identifies the persons it concerns, so that
    their data can be erased later.

    With ``plain_keys``, the keys of values and facts get no prefix even if the space has another
    table, whose rows they may then replace. Without ``source_times``, an event has the time at
    which it is taken, and a header has the time of its source. ``columns`` gives the fields of
    facts their meanings, as for an import.
    """

    space: SpaceName
    become: str = "values"
    stream: str = "events"
    about: str = ""
    plain_keys: bool = False
    source_times: bool = True
    columns: Columns = field(default_factory=lambda: source_columns({}))

    def __post_init__(self) -> None:
        if self.become not in AS:
            raise InvalidValue(
                f"items cannot become {self.become!r:.40}", hint=f"choose {', '.join(AS)}"
            )

    def persons_of(self, item: SourceItem) -> list[str]:
        """Return the persons that an item concerns, from the field or header named by ``about``.

        Raises ``InvalidValue`` if the item has a value but no such field. ``about="key"`` means the
        item's key, unless the item has a field of that name. A deletion has no value, so only its
        key columns and headers can name a person.
        """
        own = item.value if isinstance(item.value, Mapping) else {}
        fields = {"key": item.key, **item.headers, **item.key_fields, **own}
        if self.about and self.about not in fields and item.value is not None:
            raise InvalidValue(
                f"the item {item.key!r:.60} has no field or header {self.about!r:.60}",
                hint=f"--about names its person; it has {', '.join(map(str, fields)):.200}",
            )
        named = fields.get(self.about) if self.about else None
        names = named if isinstance(named, list | tuple) else [named]
        return [str(name) for name in names if name not in (None, "")]

    def known_persons(self, item: SourceItem) -> list[str]:
        """Like ``persons_of``, but never raise for a missing field.

        For facts, the result also includes the value's ``user`` and ``about``.
        """
        named: list[Any] = []
        with suppress(InvalidValue):
            named += self.persons_of(item)
        if self.become == "facts" and isinstance(item.value, Mapping):
            about = item.value.get("about")
            named += about if isinstance(about, list) else ()
            with suppress(InvalidValue):  # An unreadable id names nobody, and its item is rejected.
                named += self.columns.fields_in(_row_of(item.value), ("user",)).values()
        return [name for name in named if name and isinstance(name, str)]

    def statement_in(self, value: Any) -> dict[str, Any]:
        """Return the arguments of ``facts.add`` for an item's value. Raises ``InvalidValue``.

        A row is read as an import reads it. One that states no fact gets a text of its strings.
        """
        if not isinstance(value, Mapping):
            return {"text": str(value)}
        row = _row_of(value)
        passed = {name: row.body.pop(name) for name in _ARGUMENTS if name in row.body}
        said = self.columns.fields_in(row)
        if "text" not in said and "predicate" not in said:
            metadata = said.setdefault("metadata", {})
            for name, cell in row.body.items():
                if (meaning := self.columns.meaning(name)) in ("subject", "object"):
                    metadata[name] = cell
                    said.pop(meaning, None)
            texts = [f"{n}: {v}" for n, v in row.body.items() if type(v) is str and n in metadata]
            said["text"] = "; ".join(texts) or str(dict(value))
        return said | passed


def source_columns(given: Mapping[str, str]) -> Columns:
    """Return the meanings of a source's fields; ``given`` are those of ``--column``."""
    return Columns({**_NO_FIELDS, **given})


def _row_of(value: Mapping[Any, Any]) -> ImportEvent:
    fields = {str(name): one for name, one in value.items() if one not in (None, "")}
    return ImportEvent("fact", "", "", 0, fields)


async def read_latest_write(register: Any, **how: Any) -> tuple[Any, Reading]:
    """Read a register; return the value of its latest write, and the whole reading.

    This bypasses the conflict policy of the space, which might resolve to another value.
    """
    reading: Reading = await register.read(**how)
    latest = max(reading.siblings, key=lambda one: one.order, default=None)
    return None if latest is None else latest.value, reading


class ItemWriter:
    """Turns source items into writes of values, facts or events within a transaction.

    The id of a fact depends on its scopes, such as its user, but a deletion carries only the key.
    The scopes of each scoped fact are therefore kept in a register in the space ``bridges/scopes``.
    """

    def __init__(self, memory: MemoryProtocol | Session, sink: Sink) -> None:
        self._sink = sink
        self._space = memory.space(sink.space)
        self._scopes = memory.space(*sink.space, BRIDGES, "scopes")
        self.prefix = ""
        """The prefix of the key of each value or fact: see ``TakeRecord.prefix``."""
        self.sets_times = True
        """Whether the API key may backdate writes. If not, a header has the time of each event."""

    def key_of(self, item: SourceItem) -> str:
        """Return the key of an item's value or fact. An item without a key uses its origin."""
        return self.prefix + (item.key or item.origin)

    def guard_against_erasure(
        self, transaction: OpenTransaction, items: Sequence[SourceItem]
    ) -> None:
        """Add the oldest source timestamp of the items that concern a person to the transaction.

        The node then refuses the transaction if such a person was erased after that time, so that
        old source data cannot bring erased data back.
        """
        times = [
            one.time_us if one.changed_us is None else one.changed_us
            for one in items
            if (one.time_us > 0 or one.changed_us is not None) and self._sink.known_persons(one)
        ]
        if times:
            draft = transaction.transaction
            draft.metadata = ascending({**draft.metadata, CHANGED_AT_SOURCE: min(times)})

    async def _stored_scopes(self, key: str) -> dict[str, Any]:
        return (await read_latest_write(self._scopes.register(key)))[0] or {}

    async def add(self, transaction: OpenTransaction, item: SourceItem) -> None:
        """Add the writes of an item. Raises ``InvalidValue`` for one that is unfit."""
        sink, key = self._sink, self.key_of(item)
        persons = sink.persons_of(item)
        if sink.become == "events":
            self._publish(transaction, item, persons)
        elif sink.become == "facts":
            await self._write_fact(transaction, item, persons)
        elif item.value is None:
            transaction.space(sink.space, about=persons).delete(key)
        else:
            transaction.space(sink.space, about=persons).put(key, item.value)

    def _publish(
        self, transaction: OpenTransaction, item: SourceItem, persons: Sequence[str]
    ) -> None:
        headers, options = dict(item.headers), None
        if item.origin:
            headers[_ORIGIN] = item.origin
        if item.time_us > 0 and self.sets_times and self._sink.source_times:
            options = Options(metadata={WRITTEN: item.time_us})
        elif item.time_us > 0:
            headers[_TIME] = item.time_us
        arguments = item.value, item.kind, item.key, headers, ""
        sink, draft = self._sink, transaction.transaction
        operation = Operation(
            sink.space, StreamType.code, sink.stream, "publish", arguments, options
        )
        # An operation's metadata comes before the transaction's.
        draft.add(
            with_added_subjects(
                operation, (*draft.metadata.get(SUBJECTS, ()), *subjects_of(persons))
            )
        )

    async def _write_fact(
        self, transaction: OpenTransaction, item: SourceItem, persons: list[str]
    ) -> None:
        key, space = self.key_of(item), transaction.space(self._sink.space, about=persons)
        said = {} if item.value is None else self._sink.statement_in(item.value)
        scopes, former = scopes_in(said), await self._stored_scopes(key)
        if item.value is None or scopes != former:
            with suppress(UnknownName):
                await _facts(space, former).delete(key=key)
        if item.value is not None:
            # The fact mirrors its record, also if a correction has given that an earlier date.
            statement = CheckedStatement(cast("Said", said), {})
            await space._facts()._stating(statement)._propose(statement, key, revises=True)
        if scopes != former:
            noted = transaction.space(self._scopes.name, about=self._sink.known_persons(item))
            if scopes:
                noted.put(key, scopes)
            else:
                noted.delete(key)

    async def last_written_us(self, key: str) -> int:
        """Return when the value or fact of a key was last written; 0 if there is none."""
        key = self.prefix + key
        if self._sink.become == "values":
            siblings = (await self._space.register(key).read()).siblings
            return max((one.physical_us for one in siblings), default=0)
        fact = await _facts(self._space, await self._stored_scopes(key)).get(key=key)
        return 0 if fact is None else fact.recorded_at_us

    async def held_rows(self) -> AsyncIterator[SourceItem]:
        """Yield an item without a value for each row that the memory may have of the source.

        The id of a fact does not show its key, so one without scopes comes with its columns.
        """
        sink = self._sink
        if sink.become == "events":
            stream = self._space.stream(sink.stream)
            page = await stream.read()
            while page.events:
                for event in page.events:
                    yield SourceItem(event.key, None)
                page = await stream.read(after=page.cursor)
            return
        space, after = self._space if sink.become == "values" else self._scopes, ""
        while keys := await space.keys(prefix=self.prefix, after=after, limit=PAGE):
            after = keys[-1]
            for key in keys:
                yield SourceItem(key.removeprefix(self.prefix), None)
        if sink.become == "facts":
            memory = cast("MemoryProtocol", self._space._backend)
            facts = Selection(datatypes=frozenset({"fact"}))
            async for some in value_pages(memory, facts, sink.space):
                for fact in [one.reading.value for one in some if one.reading is not None]:
                    yield SourceItem("", None, key_fields={**fact, **fact.get("metadata", {})})

    async def holds(self, item: SourceItem) -> bool | None:
        """Return whether a row equals its value or fact in the memory; ``None`` without one."""
        key = self.key_of(item)
        if self._sink.become == "values":
            held, _ = await read_latest_write(self._space.register(key))
            return (
                None if held is None else bool(_without_nulls(held) == _without_nulls(item.value))
            )
        said = self._sink.statement_in(item.value)
        fact = await _facts(self._space, scopes_in(said)).get(key=key)
        if fact is None:
            return None
        parts = [getattr(fact, name) == said.get(name) for name in ("text", "predicate", "object")]
        metadata = said.get("metadata", {}).items()
        return all(parts) and all(fact.metadata.get(name) == value for name, value in metadata)


def _without_nulls(row: Any) -> Any:
    """Return a row without its empty columns, which may have been added since it was taken."""
    if isinstance(row, Mapping):
        return {name: value for name, value in row.items() if value is not None}
    return row


def _facts(space: Space[Any], scopes: Mapping[str, Any] | None) -> Facts:
    return space._facts().of(**scopes) if scopes else space._facts()
