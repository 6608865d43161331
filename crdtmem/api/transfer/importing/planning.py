"""Converts events into operations, and defines when two events are the same.

============ ==================== ==================================================
shape        recognised by        becomes
============ ==================== ==================================================
``turn``     id, speaker, text    map ``fact:SOURCE:ID``; log ``timeline:SOURCE:SESSION``;
                                  counter ``turns:SOURCE:SPEAKER``; set
                                  ``speakers:SOURCE``; a fact
``message``  run, step, role;     log ``run:SOURCE:RUN``; register ``state:SOURCE:RUN``;
             role, content        per tool call, counter ``tool_calls:SOURCE:TOOL`` and
                                  an element of set ``tools:SOURCE``; a fact for the text
                                  of a user or assistant
``details``  beside messages      register ``details:SOURCE:RUN``
``chat``     conversations        log ``chat:CONVERSATION``; a fact
``fact``     memories, CSV        a fact
``item``     LangGraph            register ``KEY`` in the space of the namespace, as a put of
                                  ``CrdtStore`` writes it
``record``   space, type, key,    the operation that it names, in its space
             operation
``object``   anything else        register ``object:SOURCE:ID``; a fact if its members state
                                  one, by the names of a table's columns
============ ==================== ==================================================

SOURCE is the conversation that an event names, else the file's name. Ids that begin anew in each
session include the session: ``fact:SOURCE:SESSION:ID``. An object without an id is identified by
its digest.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from crdtmem.api.facts.claim_input import CheckedStatement, Said
from crdtmem.api.transfer.export import digest_of
from crdtmem.api.transfer.importing.conversations import text_of
from crdtmem.api.transfer.importing.events import ImportEvent, label, locating_errors, refuse
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.codes import FACT, REGISTER
from crdtmem.crdt.edits import UNITES
from crdtmem.replica.subjects.store_items import owner_of
from crdtmem.replica.transaction import Operation, Options, with_added_subjects

APPENDED: Final = frozenset(DATATYPES[name].code for name in ("log", "counter"))
"""The datatypes in which a repeated operation counts twice."""

_AS_ITEM: Final = Options(metadata={UNITES: True})


def plan(event: ImportEvent, space: SpaceName, *, now_us: int | None = None) -> list[Operation]:
    """Return the operations for an event that is no exported record, in ``space``.

    ``now_us`` is the time of facts whose event has none. Raises ``InvalidValue``, with the event's
    position, for members of the wrong type.
    """
    operations = list(_PLANNERS[event.shape](event, space, now_us))
    if event.user is None:
        return operations
    # The registers and logs have the user's words too, so an erasure has to find them.
    return [with_added_subjects(step, (event.user,)) for step in without_counts(operations)]


def without_counts(operations: list[Operation]) -> list[Operation]:
    """Leave out the counts of a person's turns and tool calls, which no erasure would reach."""
    return [step for step in operations if step.datatype != DATATYPES["counter"].code]


def author_of(event: ImportEvent) -> str:
    """Return the author of an event: a speaker, a role, a record's author, else its source."""
    if event.fact and event.fact["author"]:
        return str(event.fact["author"])
    for name in ("speaker", "role", "author"):
        if type(author := event.body.get(name)) is str and author:
            return author
    return event.source


def identity_of(event: ImportEvent) -> list[Any]:
    """Return the identity of an event, which is the same in every file and at every position."""
    body, shape = event.body, event.shape
    if shape == "turn":
        return [shape, event.source, label(event, "session", "0"), label(event, "id")]
    if shape == "message":
        return [shape, event.source, digest_of(body)]
    if shape == "details":
        return [shape, event.source, body["run"]]
    if shape == "chat":
        return [shape, body["conversation"], body["id"]]
    if shape == "item":
        # Markers with the shape's own name stand for maps, which no store reads.
        return ["store item", body["namespace"], body["key"]]
    if shape == "fact":
        said = body["said"]
        scopes = [said.get(name) for name in ("user", "agent", "session", "run")]
        return [shape, *scopes, body["key"] or digest_of(said)]
    return [shape, event.source, _object_id(event)]


def content_of(event: ImportEvent) -> str:
    """Return a digest of an event's content, to detect edits and other meanings of columns."""
    mapped = event.fact and event.fact["mapped"]
    return digest_of(event.body, mapped) if mapped else digest_of(event.body)


# ------------------------------------------------------------------ operations


def _operation(space: SpaceName, datatype: str, key: str, name: str, *arguments: Any) -> Operation:
    return Operation(space, DATATYPES[datatype].code, key, name, arguments)


def _fact(
    space: SpaceName,
    said: Mapping[str, Any],
    key: str | None,
    created_us: int | None,
    now_us: int | None,
    expires_at_us: int | None = None,
) -> Operation:
    """Return the operation that writes a fact, as ``space.facts.add`` does."""
    stated: Said = {name: value for name, value in said.items() if value is not None}  # type: ignore[assignment]
    statement = CheckedStatement(stated, {})
    created_us = now_us if created_us is None else created_us
    created = {} if created_us is None else {"created_at_us": created_us}
    changes = {"claim": {**statement.claim, **created}, **statement.labels()}
    options = statement.options()
    if expires_at_us is not None:
        options = replace(options, expires_at_us=expires_at_us, ttl_ms=None)
    identity = statement.identity(key)
    identity = statement.dated_identity(identity, key) or identity
    return Operation(space, FACT, identity, "write", (changes,), options)


def _turn(event: ImportEvent, space: SpaceName, now_us: int | None) -> Iterator[Operation]:
    body, source = event.body, event.source
    turn, speaker = label(event, "id"), label(event, "speaker")
    session = label(event, "session", "0")
    members = {name: value for name, value in body.items() if name != "id" and value is not None}
    yield _operation(space, "map", _key_of_turn(source, session, turn), "update", members)
    yield _operation(space, "log", f"timeline:{source}:{session}", "append", turn)
    yield _operation(space, "counter", f"turns:{source}:{speaker}", "increment", 1)
    yield _operation(space, "set", f"speakers:{source}", "add", speaker)
    if type(text := body["text"]) is str and text.strip():
        said = {"text": text, "source": f"{source}/{turn}", "user": event.user}
        if body.get("session") is not None:
            said["session"] = session
        yield _fact(space, said, f"{source}/{session}/{turn}", None, now_us)


def _key_of_turn(source: str, session: str, turn: str) -> str:
    """Return the key of a turn; an id such as ``D1:3`` contains its session already."""
    if session == "0" or re.match(rf"\D*{re.escape(session)}\D+\w", turn):
        return f"fact:{source}:{turn}"
    return f"fact:{source}:{session}:{turn}"


def _message(event: ImportEvent, space: SpaceName, now_us: int | None) -> Iterator[Operation]:
    body, source = event.body, event.source
    run, role = label(event, "run"), label(event, "role")
    entry = {name: value for name, value in body.items() if name not in ("run", "nth")}
    state = {"step": body.get("step"), "role": role, "line": event.line}
    yield _operation(space, "log", f"run:{source}:{run}", "append", entry)
    yield _operation(space, "register", f"state:{source}:{run}", "set", state)
    for call in body.get("tool_calls") or ():
        named = call if type(call) is dict else {}
        function = named.get("function")
        tool = named.get("name") or (function.get("name") if type(function) is dict else None)
        if type(tool) is not str:
            refuse(event, "has a tool call without a name")
        yield _operation(space, "counter", f"tool_calls:{source}:{tool}", "increment", 1)
        yield _operation(space, "set", f"tools:{source}", "add", tool)
    text = text_of(body.get("content")) or text_of(body.get("parts"))
    if role in ("user", "assistant", "model") and text:
        said = {"text": text, "run": run, "source": source, "user": event.user}
        yield _fact(space, said, None, None, now_us)


def _details(event: ImportEvent, space: SpaceName, _now_us: int | None) -> Iterator[Operation]:
    key = f"details:{event.source}:{event.body['run']}"
    yield _operation(space, "register", key, "set", event.body["members"])


def _chat(event: ImportEvent, space: SpaceName, now_us: int | None) -> Iterator[Operation]:
    body = event.body
    conversation, identity, text, at = (body[n] for n in ("conversation", "id", "text", "at"))
    entry = {"id": identity, "role": body["role"], "text": text, "time_us": at}
    yield _operation(space, "log", f"chat:{conversation}", "append", entry)
    said = {"text": text, "session": conversation, "source": event.source, "valid_at": at}
    named = {"title": "conversation", "file": "file"}
    if metadata := {named[name]: body[name] for name in named if name in body}:
        said["metadata"] = metadata
    yield _fact(space, said, f"{conversation}/{identity}", at, now_us)


def _stated_fact(event: ImportEvent, space: SpaceName, now_us: int | None) -> Iterator[Operation]:
    body = event.body
    with locating_errors(event):
        expires_at_us = body.get("expires_at")
        yield _fact(space, body["said"], body["key"], body["at"], now_us, expires_at_us)


def _item(event: ImportEvent, space: SpaceName, _now_us: int | None) -> Iterator[Operation]:
    body = event.body
    put = Operation(space, REGISTER, body["key"], "set", (body["value"],), _AS_ITEM)
    owner = owner_of([*body["namespace"], body["key"]])
    yield put if owner is None else with_added_subjects(put, (owner,))


def _object(event: ImportEvent, space: SpaceName, now_us: int | None) -> Iterator[Operation]:
    source, named = event.source, _named(event)
    yield _operation(space, "register", f"object:{source}:{_object_id(event)}", "set", event.body)
    if event.fact is not None:
        named = named or event.fact["key"]
        key = None if named is None else f"{source}/{named}"
        with locating_errors(event):
            yield _fact(space, {"source": source, **event.fact["said"]}, key, None, now_us)


def _object_id(event: ImportEvent) -> str:
    return _named(event) or digest_of(event.body)


def _named(event: ImportEvent) -> str | None:
    """Return the id that an object has of its own."""
    for name in ("id", "uuid", "_id"):
        value = event.body.get(name)
        if type(value) in (str, int, float) and value != "":
            return label(event, name)
    return None


_PLANNERS: Final[dict[str, Callable[[ImportEvent, SpaceName, int | None], Iterator[Operation]]]] = {
    "turn": _turn,
    "message": _message,
    "details": _details,
    "chat": _chat,
    "fact": _stated_fact,
    "item": _item,
    "object": _object,
}
