"""Reads and writes ADK's sessions in a memory.

Below the space of an app, with digests for USER and SESSION because names of spaces outlast an
erasure:

- ``app`` and ``USER/user`` hold the ``app:`` and ``user:`` state.
- ``USER/sessions/SESSION`` holds the register ``generation``, which each deletion raises, and a
  *head* for each generation N, under the key N. Each event rewrites the head, so a head of an
  earlier generation shows that late events have arrived, which are then removed.
- ``USER/sessions/SESSION/N`` holds the session's own state.
- ``USER/events/SESSION/N`` holds the log of its events, and the blobs of large ones.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, cast

from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError

from crdtmem.api.backend import InternalBackend
from crdtmem.api.select import Item
from crdtmem.api.session import MemoryProtocol, Session
from crdtmem.api.shards.tenants import backend_of, tenant_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes.codes import LOG, REGISTER
from crdtmem.crdt.edits import UNITES
from crdtmem.crdt.subjects import is_refused_as_erased
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.errors import ConditionFailed, Forbidden
from crdtmem.integrations.adk.session_order import (
    Entry,
    is_incomplete_summary,
    ordered,
    reaches_further,
)
from crdtmem.integrations.adk.session_state import (
    StateWrites,
    digest,
    read_state,
    registers_below,
    state_in,
)
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Operation, Options, with_added_subjects

_log = logging.getLogger(__name__)

APP_PREFIX: Final = "app:"
USER_PREFIX: Final = "user:"

_APP, _USER, _SESSIONS, _EVENTS = "app", "user", "sessions", "events"
_GENERATION: Final = "generation"
_ENTRY_BYTES: Final = 64 * 1024
"""A larger event lies in a blob, which is read only if the event is returned."""
_PAGE: Final = 200
"""Entries per request: a page of the largest fits one answer."""
_CATCH_UP_MS: Final = 1_000


class Found(NamedTuple):
    """A session without its events; ``context`` is from before it was read."""

    user_id: str
    id: str
    updated_at: float
    generation: int
    state: dict[str, Any]
    context: Context


class Origin(NamedTuple):
    """What a write was made from: the session's generation, a context, and the writer's state."""

    generation: int
    context: Context
    state: Mapping[str, Any] | None


class StoredEvent(NamedTuple):
    """An event as JSON; ``is_void`` says that its summary lacks events of its period."""

    entry: Entry
    text: str | bytes
    is_void: bool


def user_space(app: SpaceName, user_id: str) -> SpaceName:
    """Return the space below which all data of a user lies."""
    return (*app, digest(user_id))


async def user_state(memory: MemoryProtocol, user: SpaceName) -> dict[str, Any]:
    """Return the ``user:`` state of a user's space, with that prefix."""
    return await read_state(memory, (*user, _USER))


async def list_sessions(
    memory: MemoryProtocol, writer: Session, app: SpaceName, user_id: str | None
) -> list[Found]:
    """Return the sessions of a user, or of all users."""
    if user_id is None:
        users = {name[: len(app) + 1] for name in await memory.spaces(prefix=app)}
    else:
        users = {user_space(app, user_id)}
    of_app, listed = await read_state(memory, (*app, _APP)), []
    for user in sorted(users - {app, (*app, _APP)}):
        context = await _context_of(memory, user)
        shared = of_app | await user_state(memory, user)
        by_session = defaultdict[SpaceName, list[Item]](list)
        for item in await registers_below(memory, (*user, _SESSIONS)):
            by_session[item.space[: len(user) + 2]].append(item)
        for space, items in by_session.items():
            if found := await _found_in(memory, writer, space, items, context):
                listed.append(found._replace(state=found.state | shared))
    return listed


async def _context_of(memory: MemoryProtocol, user: SpaceName) -> Context:
    return (await memory.space(user).register(_GENERATION).read()).context


def _generation_in(reading: Reading) -> int:
    return max([int(one.value) for one in reading.siblings], default=0)


def _events_space(session: SpaceName, generation: int) -> SpaceName:
    return (*session[:-2], _EVENTS, session[-1], str(generation))


async def _found_in(
    memory: MemoryProtocol, writer: Session, space: SpaceName, items: list[Item], context: Context
) -> Found | None:
    """Return the session in the registers below its space, and remove deleted generations."""
    heads = {item.key: item.reading for item in items if item.space == space}
    counted = heads.pop(_GENERATION, None)
    generation = 0 if counted is None else _generation_in(counted)
    try:
        for earlier in [int(key) for key in heads if int(key) < generation]:
            await _remove(writer, space, earlier)
        # Regions that deleted unequally often would otherwise stay listed as a conflict.
        if counted and (lower := [dot for dot, value, _ in counted.entries if value < generation]):
            await writer.space(space).register(_GENERATION).delete(observed=Observed(lower))
    except Forbidden:
        _log.info("late events of a deleted session stay until a writer reads the session")
    if (head := heads.get(str(generation))) is None:
        return None
    latest = max([one.value for one in head.siblings], key=lambda one: one["updated_at"])
    own = [item for item in items if item.space == (*space, str(generation))]
    state = await state_in(memory, own)
    return Found(latest["user_id"], latest["id"], latest["updated_at"], generation, state, context)


async def _remove(writer: Session, session: SpaceName, generation: int) -> None:
    """Remove a deleted generation. Its head goes last, so an interrupted removal is repeated."""
    head = writer.space(session).register(str(generation))
    observed = (await head.read()).observed
    events = writer.space(*_events_space(session, generation))
    await events.log(_EVENTS).delete()
    for space in events, writer.space(*session, str(generation)):
        for datatype in "register", "map":
            while keys := await space.keys(datatype, limit=_PAGE):
                await asyncio.gather(*[space.handle(datatype, key).delete() for key in keys])
    await head.delete(observed=observed)


def _unchanged(space: SpaceName, key: str, reading: Reading) -> Operation:
    """Return a step that only requires a register to be as it was read."""
    condition = Options(reading.observed.dots, conditional=True)
    return Operation(space, REGISTER, key, "prolong", (0,), condition)


class StoredSession:
    """One session, during one call. ``writer`` lacks the user's mark, as ``app:`` state does."""

    def __init__(
        self, memory: MemoryProtocol, writer: Session, app: SpaceName, user_id: str, session_id: str
    ) -> None:
        self._memory, self._writer = memory, writer
        self._user_id, self._id = user_id, session_id
        self._app, self._user = (*app, _APP), user_space(app, user_id)
        self._space = (*self._user, _SESSIONS, digest(session_id))
        self._persons = (*writer.options.about, *filter(None, [user_id]))

    async def _register(self, key: object) -> Reading:
        return await self._memory.space(self._space).register(str(key)).read()

    async def find(self) -> Found | None:
        """Return the session with all its state, as this node holds it."""
        context = await _context_of(self._memory, self._user)
        items = await registers_below(self._memory, self._space)
        found = await _found_in(self._memory, self._writer, self._space, items, context)
        if found is None:
            return None
        shared = await read_state(self._memory, self._app)
        shared |= await user_state(self._memory, self._user)
        return found._replace(state=found.state | shared)

    async def catch_up(self) -> bool:
        """Wait briefly for the writes of the other members; return whether all have answered."""
        backend = await backend_of(cast("InternalBackend", self._memory), self._user)
        if silent := await backend._catch_up(self._user, _CATCH_UP_MS):
            _log.info("a session is unknown here, and %s could not be asked", ", ".join(silent))
        return not silent

    async def read(
        self, count: int | None, since: float | None
    ) -> tuple[Found, list[Entry], list[StoredEvent]] | None:
        """Return the session, its last entries, and its last ``count`` events ``since`` a time."""
        while True:
            counted = await self._register(_GENERATION)
            generation = _generation_in(counted)
            entries, events = await self._events(generation, count, since)
            # The state is read last, so it holds the changes of all these events.
            if (found := await self.find()) is None:
                return None
            if found.generation == generation:
                return found._replace(context=counted.context), entries, events

    async def _events(
        self, generation: int, count: int | None, since: float | None
    ) -> tuple[list[Entry], list[StoredEvent]]:
        space = self._memory.space(*_events_space(self._space, generation))
        logged: list[Entry] = []
        size, before = _PAGE if count is None else min(count + 1, _PAGE), None
        while True:
            page = await space.log(_EVENTS).read(last=size, before=before)
            logged[:0] = page.value
            size, before = min(2 * size, _PAGE), page.before
            if before is not None and count is None:
                continue
            entries = ordered(logged, is_whole=before is None)
            wanted = [one for one in entries if since is None or one["timestamp"] >= since]
            if count is not None:
                wanted = wanted[max(len(wanted) - count, 0) :]
            if before is None or (
                len(wanted) == count and not any(reaches_further(one, entries) for one in wanted)
            ):
                break
        events = []
        for entry in wanted:
            text = entry["event"] if "event" in entry else await space.blob(entry["blob"]).read()
            if text is not None:
                events.append(StoredEvent(entry, text, is_incomplete_summary(entry, entries)))
        return entries or logged, events

    async def create(self, state: Mapping[str, Any], now: float) -> None:
        """Create the session. Raises ``AlreadyExistsError`` if this node holds it."""
        while True:
            counted = await self._register(_GENERATION)
            generation = _generation_in(counted)
            if (head := await self._register(generation)).exists:
                raise AlreadyExistsError(f"Session with id {self._id} already exists.")
            conditions = [
                _unchanged(self._space, _GENERATION, counted),
                _unchanged(self._space, str(generation), head),
            ]
            with _unless_changed():
                origin = Origin(generation, counted.context, None)
                return await self._write(origin, state, now, conditions, None)

    async def append(
        self, origin: Origin | None, entry: Entry, text: str, delta: Mapping[str, Any]
    ) -> Origin:
        """Append an event, and change the state. Raises ``SessionNotFoundError``.

        Without an ``origin``, the event goes to the present generation, which is returned.
        """
        while True:
            counted = await self._register(_GENERATION)
            generation = _generation_in(counted)
            origin = origin or Origin(generation, counted.context, None)
            if origin.generation < generation:
                # An attempt that the deletion has overtaken may have left blobs.
                await _remove(self._writer, self._space, origin.generation)
            if origin.generation != generation or not (await self._register(generation)).exists:
                raise SessionNotFoundError(f"Session {self._id} not found.")
            conditions = [_unchanged(self._space, _GENERATION, counted)]
            with _unless_changed():
                await self._write(origin, delta, entry["timestamp"], conditions, (entry, text))
                return origin

    async def _write(
        self,
        origin: Origin,
        delta: Mapping[str, Any],
        updated_at: float,
        conditions: list[Operation],
        event: tuple[Entry, str] | None,
    ) -> None:
        """Write state, an event and the head: in one transaction if its limits and shards allow."""
        guarded = self._writer.made_from(origin.context)
        marked, number = guarded.session(about=self._persons), str(origin.generation)
        of_app = StateWrites(self._memory, self._writer, self._app)
        of_user = StateWrites(self._memory, marked, (*self._user, _USER))
        own = StateWrites(self._memory, marked, (*self._space, number))
        for name, value in delta.items():
            shared = of_app if name.startswith(APP_PREFIX) else of_user
            scope = shared if name.startswith((APP_PREFIX, USER_PREFIX)) else own
            await scope.add({name: value}, origin.state)
        steps = [*of_user.steps, *own.steps]
        if event is not None:
            steps.append(await self._logged(marked, origin.generation, *event))
        head = {"id": self._id, "user_id": self._user_id, "updated_at": updated_at}
        uniting = Options(metadata={UNITES: True})
        steps.append(Operation(self._space, REGISTER, number, "set", (head,), uniting))
        if self._persons:
            steps = [with_added_subjects(step, self._persons) for step in steps]
        if tenant_of(self._memory, self._app) == tenant_of(self._memory, self._user):
            await self._commit(guarded, conditions, [*of_app.steps, *steps])
        else:
            await self._commit(guarded, conditions, steps)
            await self._commit(self._writer, [], of_app.steps)
        for scope in of_app, of_user, own:
            await scope.remove_replaced_parts()

    async def _logged(self, writer: Session, generation: int, entry: Entry, text: str) -> Operation:
        space, entry = _events_space(self._space, generation), entry.copy()
        if len(data := text.encode()) <= min(_ENTRY_BYTES, self._memory.limits.value_bytes // 2):
            entry["event"] = text
        else:
            entry["blob"] = digest(text)
            await writer.space(space).blob(entry["blob"]).write(data)
        return Operation(space, LOG, _EVENTS, "append", (entry,))

    async def _commit(
        self, writer: Session, conditions: list[Operation], steps: Sequence[Operation]
    ) -> None:
        """Commit steps in as few transactions as the limits allow, each under the conditions."""
        limits, left = self._memory.limits, [*reversed(steps)]
        while left:
            async with writer.transaction() as part:
                for condition in conditions:
                    part.transaction.add(condition)
                size = count = 0
                while left and size < limits.batch_bytes // 2 and count < limits.batch_deltas // 10:
                    size, count = size + len(pack(left[-1].arguments)), count + 1
                    part.transaction.add(left.pop())

    async def delete(self) -> None:
        """Delete the session, also one that is only at a member which cannot be asked."""
        is_certain = await self.find() is not None or await self.catch_up()
        while True:
            counted = await self._register(_GENERATION)
            generation = _generation_in(counted)
            # A repeated deletion must not reach a session that another region has created since.
            if not (await self._register(generation)).exists and (is_certain or counted.exists):
                return
            marked = self._writer.session(about=self._persons)
            with _unless_changed():
                async with marked.transaction() as draft:
                    draft.transaction.add(_unchanged(self._space, _GENERATION, counted))
                    draft.space(self._space).put(_GENERATION, generation + 1)
                await _remove(self._writer, self._space, generation)
                return


@contextmanager
def _unless_changed() -> Iterator[None]:
    """Leave the block of an attempt whose condition fails, so that its loop reads again."""
    try:
        yield
    except ConditionFailed as error:
        if is_refused_as_erased(error):
            raise SessionNotFoundError("The session's user has been erased.") from error
        _log.debug("a session changed during a write, which is tried again")
