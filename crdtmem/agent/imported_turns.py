"""Stores imported conversations as one user's turns, through ``Conversation.store``.

That method keeps forgotten and erased messages out. A purge by ``delete_all`` leaves no trace that
lasts, so each conversation also gets a note with digests of the ids of its imported messages. A
repeated import reads only that note. The note lies beside the turns, and is erased with its user.

An interrupted import may have stored messages without their note; ``store`` knows them by id.

Exports begin with the newest conversation, but a prompt looks for the previous one among the turns
that were stored last. So all conversations are read first, and the newest is stored after the rest.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import IO, Any, Final, NamedTuple

from crdtmem.agent.agent_memory import AgentMemory
from crdtmem.agent.participant import Participant
from crdtmem.api.facts.messages import ASSISTANT, USER, Message, message_of
from crdtmem.api.facts.notes import Notes
from crdtmem.api.session import Session
from crdtmem.api.transfer.export import digest_of
from crdtmem.api.transfer.importing.conversations import SKIP_REASON, is_attachment, text_of
from crdtmem.api.transfer.importing.events import (
    ImportEvent,
    label,
    located_error,
    locating_errors,
    refuse,
)
from crdtmem.api.transfer.importing.reading import Progress
from crdtmem.api.transfer.importing.writing import ImportTotals, with_progress
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.text.spelling import same_text
from crdtmem.errors import CrdtmemError, LimitExceeded
from crdtmem.learning.dated_writes import unless_erased
from crdtmem.learning.edits import is_held
from crdtmem.learning.turns import check_length

_IN_FLIGHT: Final = 16
"""So many conversations are stored at a time, and share the node's fsyncs."""

_MOST_MESSAGES: Final = 1_000
"""A longer conversation is stored in several calls, each of which begins with a question."""

_SPOOLED_BYTES: Final = 32 * 1024 * 1024
"""More text waits for its turn in a temporary file without a name."""

_IDS_PER_NOTE: Final = 100
_DIGEST_LENGTH: Final = 16

_UNDATED_US: Final = 1
"""Precedes every erasure. A turn takes no time before 1973, so it gets that of the import."""

_CITATION: Final = re.compile(" ?\ue200(?:file)?cite\ue202[^\ue201]{0,1000}\ue201")
"""ChatGPT's mark of a source, which its own pages show as a link."""

_ATTACHED: Final = "attached files, which are not the user's words"
_GONE: Final = "messages that were deleted here, or whose user was erased"


class _Imported(NamedTuple):
    """The digests of some messages' ids, joined by spaces."""

    digests: str = ""


class _Talk(NamedTuple):
    """Consecutive messages of a conversation, and the event of the first."""

    name: str
    first: ImportEvent
    said: list[Message]


class _Place(NamedTuple):
    """The time at which a ``_Talk`` ends, and where it waits to be stored."""

    end_us: int
    offset: int
    name: str
    first: ImportEvent
    messages: int


async def import_turns(
    memory: AgentMemory,
    user: str,
    events: Iterable[ImportEvent],
    progress: Progress = lambda _done, _total: None,
) -> ImportTotals:
    """Store the messages among some events as a user's turns; return the totals when all are.

    ``progress`` gets the numbers of finished and of all messages. Raises ``InvalidValue`` before
    anything is stored, if an event is no message of this user. An error of the memory has the
    position and the number of messages in finished conversations; all stored messages stay.
    """
    totals = ImportTotals()
    with SpooledTemporaryFile(_SPOOLED_BYTES) as spool:
        try:
            places = _spooled(_talks(events, user, totals), spool)
            done, total = 0, sum(one.messages for one in places)

            async def store(place: _Place) -> None:
                nonlocal done
                spool.seek(place.offset)
                said = [Message(*one) for one in json.loads(spool.readline())]
                await _store(memory, user, _Talk(place.name, place.first, said), totals)
                progress(done := done + place.messages, total)

            await _each(places[:-1], store)
            await _each(places[-1:], store)
        except CrdtmemError as error:
            raise with_progress(error, totals) from error
    return totals


def _spooled(talks: Iterable[_Talk], spool: IO[bytes]) -> list[_Place]:
    """Write conversations to a file of this process; return their places, the oldest first."""
    places, ends_us = list[_Place](), dict[str, int]()
    for talk in talks:
        # The parts of one conversation keep their order, whatever their times.
        end_us = max([ends_us.get(talk.name, 0), *(one.at_us or 0 for one in talk.said)])
        ends_us[talk.name] = end_us
        places.append(_Place(end_us, spool.tell(), talk.name, talk.first, len(talk.said)))
        spool.write(f"{json.dumps(talk.said)}\n".encode())
    return sorted(places)


async def _each(
    places: Iterable[_Place], store: Callable[[_Place], Coroutine[Any, Any, None]]
) -> None:
    """Store ``_IN_FLIGHT`` different conversations at a time, until the first failure."""
    running: dict[str, asyncio.Task[None]] = {}
    try:
        for place in places:
            while place.name in running or len(running) >= _IN_FLIGHT:
                await asyncio.wait(running.values(), return_when=asyncio.FIRST_COMPLETED)
                for name in [name for name, task in running.items() if task.done()]:
                    running.pop(name).result()
            running[place.name] = asyncio.create_task(store(place))
        await asyncio.gather(*running.values())
    except CrdtmemError:
        await asyncio.gather(*running.values(), return_exceptions=True)
        raise
    finally:
        for task in running.values():
            task.cancel()
        await asyncio.gather(*running.values(), return_exceptions=True)


# ------------------------------------------------------------------ from events to conversations


def _talks(events: Iterable[ImportEvent], user: str, totals: ImportTotals) -> Iterator[_Talk]:
    """Yield the conversations in some events."""
    talk: _Talk | None = None
    for event in events:
        if (read := _message_in(event, user, totals)) is None:
            continue
        name, message = read
        is_full = talk and len(talk.said) >= _MOST_MESSAGES and message.role == USER
        if talk is None or talk.name != name or is_full:
            yield from [talk] if talk else []
            talk = _Talk(name, replace(event, body={}), [])
        talk.said.append(message)
    yield from [talk] if talk else []


def _message_in(event: ImportEvent, user: str, totals: ImportTotals) -> tuple[str, Message] | None:
    """Return the conversation and the message of an event, or count why it is left out."""
    body = event.body
    if event.shape == "skipped":
        totals.skip(body["reason"], body["count"])
        return None
    if event.shape == "details":
        totals.skip("members beside messages", len(body["members"]))
        return None
    if event.shape == "refused":
        totals.refused.append(body["error"])
        return None
    if event.shape == "chat":
        name, text = body["conversation"], _CITATION.sub("", body["text"])
        message = Message(body["role"], text, body["id"], body["at"])
    elif event.shape == "message":
        if event.user is not None and not same_text(event.user, user):
            refuse(event, f"is a message of the user {event.user!r:.60}", "import one user's file")
        name, message = f"{event.source}:{label(event, 'run')}", message_of(body)
        text = message.text or text_of(body.get("parts"))
        message = message._replace(text=text, id=message.id or digest_of(body))
    else:
        hint = "import it without --user; a column user names the owner of a fact"
        refuse(event, "is no message of a user or an assistant", hint)
    if event.shape == "chat" and is_attachment(body):
        totals.skip(_ATTACHED, 1)
    elif message.role not in (USER, ASSISTANT) or not message.text.strip():
        totals.skip(SKIP_REASON, 1)
    else:
        try:
            check_length(message)
        except LimitExceeded as error:
            totals.refused.append(located_error(event, error))
        else:
            return name, message
    return None


def _dated(said: Sequence[Message]) -> list[Message]:
    """Give a message without a time that of its neighbour, so that an erasure keeps it out."""
    at_us = next((one.at_us for one in said if one.at_us), _UNDATED_US)
    return [one._replace(at_us=(at_us := one.at_us or at_us)) for one in said]


# ------------------------------------------------------------------ into the memory


async def _store(memory: AgentMemory, user: str, talk: _Talk, totals: ImportTotals) -> None:
    """Store those messages of a conversation that no earlier import has stored."""
    with locating_errors(talk.first):
        chat = memory.of(user, talk.name)
        speaker, said = chat._speaker, _dated(talk.said)
        noted: list[_Imported] = await speaker.ask(lambda one: _notes(speaker, one).read(), [])
        known = {digest for note in noted for digest in note.digests.split()}
        new = [one for one in said if _digest(one) not in known]
        held: list[Message] = []
        if new:
            await chat.astore(_with_questions(said, {*new}))
            for some in sliced(new, _IDS_PER_NOTE):
                held += await speaker.ask(partial(_note_stored, speaker, some), [])
    totals.events += len(said) - len(new) + len(held)
    totals.repeated += len(said) - len(new)
    totals.skip(_GONE, len(new) - len(held))


def _with_questions(said: Sequence[Message], new: set[Message]) -> list[Message]:
    """Return the new messages and the questions that they answer, which may be forgotten."""
    passed, question = list[Message](), None
    for message in said:
        if message.role == USER:
            question = message
        if message in new:
            passed += [message] if question in (None, message) else [question, message]
            question = None
    return passed


async def _note_stored(
    speaker: Participant, said: Sequence[Message], session: Session
) -> list[Message]:
    """Note which of some messages are stored, and return them."""
    facts = speaker.own_facts(session)
    found = await asyncio.gather(*[is_held(facts, one) for one in said])
    held = [one for one, is_found in zip(said, found, strict=True) if is_found]

    async def note(writer: Session) -> None:
        imported = _Imported(" ".join(map(_digest, held)))
        await writer._commit_steps(_notes(speaker, writer).adding([imported]))

    if held:
        await unless_erased(session, held[-1].at_us, partial(speaker.author.write, call=note))
    return held


def _notes(speaker: Participant, session: Session) -> Notes[_Imported]:
    return Notes.of(speaker.own_facts(session), "imported", speaker.scopes, _Imported)


def _digest(message: Message) -> str:
    return digest_of(message.id)[:_DIGEST_LENGTH]
