"""Converts the values of a file into events, in the format that each value has.

Every format becomes a few shapes (see ``planning``): facts, messages of a conversation, items of a
store. The identity of an event follows from the ids in its file. A value in a known format that
cannot be imported is refused with the format's name. Parts that are left out on purpose become an
event of the shape ``skipped``, which the totals count.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from crdtmem.api.facts.graph_keys import (
    ENTITY,
    OBSERVATION,
    RELATION,
    entity_key,
    observation_key,
    relation_key,
)
from crdtmem.api.transfer.export import digest_of
from crdtmem.api.transfer.importing.conversations import (
    SKIP_REASON,
    ChatMessage,
    TreeNode,
    chat_event,
    chatgpt_messages,
    claude_messages,
    last_branches,
    letta_reader,
    shown_branch,
    skip_report,
    text_of,
    time_us,
)
from crdtmem.api.transfer.importing.events import ImportEvent, label, locating_errors, refuse
from crdtmem.api.transfer.importing.old_forms import is_audit_record
from crdtmem.api.transfer.importing.reading import Progress, Value, read_values
from crdtmem.api.transfer.importing.sessions import SessionReader
from crdtmem.api.transfer.importing.tables import Columns
from crdtmem.crdt.text.timestamps import as_text, end_of_day
from crdtmem.errors import CrdtmemError

_SUFFIXES: Final = (".gz", ".jsonl", ".ndjson", ".json", ".events", ".csv", ".tsv")
_RECORD: Final = frozenset({"space", "type", "key", "operation", "arguments"})
_TURN: Final = frozenset({"id", "speaker", "text"})
_MESSAGE: Final = frozenset({"run", "step", "role"})
_ROLES: Final = frozenset({
    "system", "developer", "user", "assistant", "model", "tool", "function",
})  # fmt: skip
_CONVERSATION: Final = ("conversation", "conversation_id", "thread_id", "chat_id")
_MEMORY_MARKS: Final = ("hash", "user_id", "agent_id", "run_id", "created_at", "categories")

_OF_A_MEMORY: Final = frozenset({
    "user", "agent", "session", "run", "valid_at", "invalid_at", "confidence", "tags",
})  # fmt: skip
"""The fields that a memory of mem0 shares with a table's rows, which may look like it."""

_OTHER_FILES: Final = "files other than conversations.json"
_NAMELESS: Final = "items without a text or name"

Body = dict[str, Any]
ShapedBodies = Iterator[tuple[str, Body]]
Unpack = Callable[..., ShapedBodies]
Formats = tuple[tuple[Callable[[Body], bool], Unpack], ...]
"""Tests whether an object has a format, each with the method that converts it; the first counts."""


def read_events(
    path: Path,
    progress: Progress | None = None,
    *,
    encoding: str | None = None,
    columns: Mapping[str, str] | None = None,
) -> Iterator[ImportEvent]:
    """Yield the events of a file, in order; ``-`` is standard input.

    The file holds lines of JSON, a JSON document or a table of facts, as text in UTF-8, UTF-16 or
    ``encoding``, plain or gzip; or it is a download (``archives``). ``columns`` gives columns and
    members a meaning: the name of a known column, or ``metadata``. Raises ``InvalidValue`` for a
    file that cannot be read or has another format, and for an invalid value, ``LimitExceeded`` for
    one that is longer than ``LINE_BYTES`` or has too many parts; the message and ``details`` name
    file and line.
    """
    own_source = source_of(path)
    table = Columns(columns or {})
    unpacker = _Unpacker(table)
    sessions = SessionReader()
    try:
        for value in _raise_parse_errors(
            read_values(path, progress, encoding, table.statement_columns, _LISTED)
        ):
            source = own_source if value.file is None else source_of(value.file)
            event = ImportEvent(
                "value",
                source,
                str(value.file or path),
                value.number,
                value.body,
                value.in_document,
                in_table=value.is_row,
            )
            if value.error is not None:
                yield replace(event, shape="refused", body={"error": value.error})
                continue
            if value.other_files:
                for shape, body in skip_report(_OTHER_FILES, value.other_files):
                    yield replace(event, shape=shape, body=body)
                continue
            if not value.is_row and (due := sessions.take(event)) is not None:
                yield from due
                continue
            for shape, body in unpacker.events(event, value):
                named = next((str(body[n]) for n in _CONVERSATION if body.get(n)), source)
                owner = named if shape in ("turn", "message") else source
                made = replace(event, shape=shape, source=owner, body=body)
                yield _with_fields(made, event, table)
    except CrdtmemError:
        yield from sessions.end()
        raise
    yield from sessions.end()


def _with_fields(event: ImportEvent, whole: ImportEvent, columns: Columns) -> ImportEvent:
    """Return an event with the fact that it states, and the user that it or its value names."""
    if event.shape == "object":
        event.fact = columns.fact_of_object(event)
        event.user = event.fact["said"].get("user") if event.fact else None
    elif event.shape in ("turn", "message", "details"):
        named = columns.fields_in(event, ("user",)) or columns.fields_in(whole, ("user",))
        event.user = named.get("user")
    return event


def _raise_parse_errors(values: Iterator[Value]) -> Iterator[Value]:
    """Yield the values of a file, and raise the parse error of the first malformed one.

    If the first well-formed value shows that another product wrote the file, malformed values are
    yielded instead, so that the import can continue.
    """
    unread: list[Value] = []
    is_tolerant: bool | None = None
    for value in values:
        if value.error is not None:
            unread.append(value)
        elif is_tolerant is None:
            is_tolerant = _format_of(value.body, _FORMATS) not in (None, *_OWN)
        if is_tolerant is None:
            continue
        if unread and not is_tolerant:
            break
        yield from unread
        unread.clear()
        if value.error is None:
            yield value
    for value in unread:
        assert value.error is not None
        raise value.error


def source_of(path: Path) -> str:
    """Return a file's name without the suffixes of its format."""
    if str(path) == "-":
        return "stdin"
    name = path.name
    for suffix in _SUFFIXES:
        if name.lower().endswith(suffix):
            name = name[: -len(suffix)]
    return name or path.name


class _Unpacker:
    """Converts the values of one file; equal messages without an id are numbered."""

    def __init__(self, columns: Columns) -> None:
        self._columns = columns
        self._counts: Counter[tuple[str, str]] = Counter()

    def events(self, event: ImportEvent, value: Value) -> ShapedBodies:
        """Yield the shape and body of each event in a value."""
        body = value.body
        if value.is_row:
            yield "fact", self._columns.fact_in(event)
            return
        _refuse_known(event, body)
        unpack = _format_of(body, _LISTED[value.member] if value.member else _FORMATS)
        if unpack is not None:
            yield from self._unpacked(event, unpack)
        elif value.member:
            yield from skip_report(_NAMELESS, 1)
        else:
            yield "object", body

    def _unpacked(self, event: ImportEvent, unpack: Unpack) -> ShapedBodies:
        """Convert a value; a malformed one of another product is only reported."""
        try:
            with _translating_format_errors(event):
                yield from unpack(self, event, event.body)
        except CrdtmemError as error:
            if unpack in _OWN:
                raise
            yield "refused", {"error": error}

    def _lists(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert the items in the lists of an object; those without a format are skipped."""
        for name, formats in _LISTED.items():
            nameless, listed = 0, body.get(name)
            for number, item in enumerate(listed if type(listed) is list else (), 1):
                unpack = _format_of(item, formats) if type(item) is dict else None
                if unpack is None:
                    nameless += 1
                    continue
                part = f", {item.get('id') or number}"
                yield from self._unpacked(replace(event, body=item, part=part), unpack)
            yield from skip_report(_NAMELESS, nameless)

    # -------------------------------------------------------------- this product's own

    def _own(self, event: ImportEvent, body: Body) -> ShapedBodies:
        names = body.keys()
        if names >= _RECORD and is_audit_record(body):
            yield from skip_report("records of the audit log", 1)
            return
        yield "record" if names >= _RECORD else "turn" if names >= _TURN else "message", body

    # -------------------------------------------------------------- messages of models

    def _messages(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a conversation given as a list of messages, with or without an id."""
        messages = [m for m in body["messages"] if type(m) is dict and m.get("role") in _ROLES]
        named = next((body[name] for name in (*_CONVERSATION, "id") if body.get(name)), None)
        if named is None:
            # A longer export of the conversation has the same messages up to the first answer.
            roles = [message["role"] for message in messages]
            end = roles.index("assistant") + 1 if "assistant" in roles else len(messages)
            named = digest_of(messages[:end])
        for message in messages:
            yield from self._message(event, {**message, "run": str(named)})
        yield from skip_report(
            "values that are not messages", len(body["messages"]) - len(messages)
        )
        further = {
            name: value
            for name, value in body.items()
            if name != "messages"
            and value not in (None, "", [], {})
            and not (name in (*_CONVERSATION, "id") and value == named)
            and self._columns.meaning(name) != "user"
        }
        if further:
            yield "details", {"run": str(named), "members": further}

    def _message(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a message without a run and step; equal ones of a run are numbered."""
        run = label(replace(event, body=body), "run", "0")
        said = {name: value for name, value in body.items() if name != "run"}
        digest = digest_of(said)
        self._counts[run, digest] += 1
        number = self._counts[run, digest]
        yield "message", {"run": run, **said, **({"nth": number} if number > 1 else {})}

    # -------------------------------------------------------------- chat histories

    def _tree(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a conversation of ChatGPT: a tree, of which the last shown branch is imported."""
        nodes = _messages_in(event, "mapping", dict)
        conversation = str(
            body.get("conversation_id") or body.get("id") or digest_of(sorted(nodes))
        )
        branch = shown_branch(nodes, body.get("current_node"))
        spoken = [node for node in branch if node.get("message")]
        others = sum(1 for node in nodes.values() if (node or {}).get("message")) - len(spoken)
        yield from self._convert_conversation(
            event, conversation, body.get("title"), spoken, chatgpt_messages, others
        )

    def _chat(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a conversation of Claude."""
        conversation = str(body.get("uuid") or digest_of(body.get("created_at"), body.get("name")))
        numbered = {
            str(message.get("uuid") or number): {**message, "number": number}
            for number, message in enumerate(_messages_in(event, "chat_messages", list))
        }
        parents = [(name, message.get("parent_message_uuid")) for name, message in numbered.items()]
        kept = last_branches([TreeNode(name, parent, bool(parent)) for name, parent in parents])
        messages = [message for name, message in numbered.items() if name in kept]
        others = len(numbered) - len(messages)
        yield from self._convert_conversation(
            event, conversation, body.get("name"), messages, claude_messages, others
        )

    def _convert_conversation(
        self,
        event: ImportEvent,
        conversation: str,
        title: Any,
        messages: Iterable[Body],
        read: Callable[[Body], list[ChatMessage]],
        others: int,
    ) -> ShapedBodies:
        """Convert the messages of a conversation to events.

        A malformed message becomes a ``refused`` event and does not stop the import. ``others`` is
        the number of messages that the caller has already skipped.
        """
        for number, message in enumerate(messages, 1):
            place = replace(event, part=f", message {number}")
            try:
                with _translating_format_errors(place):
                    said = read(message)
            except CrdtmemError as error:
                yield "refused", {"error": error}
                continue
            others += not said
            for each in said:
                yield chat_event(place, conversation, each, title)
        yield from skip_report(SKIP_REASON, others)

    def _convert_letta_agents(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a Letta agent file: messages to chat events, and memory blocks to facts."""
        owners: dict[Any, str] = {}
        agents = body.get("agents", [body])
        for agent in agents:
            name = str(agent.get("name") or agent.get("id") or event.source)
            messages = agent.get("messages") or []
            owners |= dict.fromkeys(agent.get("block_ids") or (), name)
            yield from self._convert_conversation(
                event, name, None, messages, letta_reader(messages), 0
            )
            blocks = [*(agent.get("memory_blocks") or ()), *(agent.get("core_memory") or ())]
            for block in blocks:
                yield from _fact_from_foreign_memory(
                    block.get("value"), "letta", name, block=block.get("label")
                )
        for block in body.get("blocks") or ():
            owner = owners.get(block.get("id"), event.source)
            yield from _fact_from_foreign_memory(
                block.get("value"), "letta", owner, block=block.get("label")
            )

    # -------------------------------------------------------------- memories of other products

    def _convert_claude_memories(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert Claude's account memory, project memories and memory files to one fact each."""
        account = str(body.get("account_uuid") or event.source)
        yield from _fact_from_foreign_memory(
            text_of(body.get("conversations_memory")), "claude", account
        )
        for project, text in (body.get("project_memories") or {}).items():
            yield from _fact_from_foreign_memory(text_of(text), "claude", account, project=project)
        for file in body.get("memory_files") or ():
            yield from _fact_from_foreign_memory(
                file.get("content"), "claude", account, file=file.get("path")
            )

    def _project(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a project of Claude: its instructions and documents."""
        named = {"project": body.get("name")}
        owner = str(body["uuid"])
        yield from _fact_from_foreign_memory(body["prompt_template"], "claude", owner, **named)
        for file in body["docs"]:
            name = file.get("filename")
            yield from _fact_from_foreign_memory(
                file.get("content"), "claude", owner, **named, file=name
            )

    def _entity(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert an entity of the MCP memory server: a fact for its type and each observation."""
        name = body["name"]
        kind = body.get("entityType") or "unknown"
        typed = {"subject": name, "predicate": "is_a", "object": kind, "tags": [ENTITY]}
        yield _fact(typed, key=entity_key(name))
        observations = body.get("observations") or ()
        for text in observations:
            if type(text) is not str:
                refuse(event, f"has the observation {text!r:.60}, no text")
        for text in dict.fromkeys(observations):
            seen = {"subject": name, "predicate": "observed", "object": text, "tags": [OBSERVATION]}
            yield _fact(seen, key=observation_key(name, text))

    def _relation(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a relation of the MCP memory server."""
        source, kind, target = body.get("from"), body["relationType"], body.get("to")
        if type(source) is not str or type(target) is not str:
            refuse(event, "is a relation whose from or to is not text")
        stated = {"subject": source, "predicate": kind, "object": target, "tags": [RELATION]}
        yield _fact(stated, key=relation_key(source, kind, target))

    def _memory(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a memory of mem0."""
        named = {"session": body.get("app_id"), "run": body.get("run_id")}
        said = self._columns.fields_in(replace(event, body={**named, **body}), _OF_A_MEMORY)
        said["text"] = body["memory"]
        metadata = {n: v for n, v in (body.get("metadata") or {}).items() if v is not None}
        categories = body.get("categories") or ()
        listed = [categories] if type(categories) is str else [*categories]
        listed.append(metadata.get("category"))
        tags = [*said.get("tags", ()), *(tag for tag in listed if type(tag) is str and tag)]
        if body.get("updated_at"):
            metadata["updated_at"] = body["updated_at"]
        if last_day := time_us(body.get("expiration_date")):
            # mem0 hides the memory after that day, and keeps it.
            metadata["expiration_date"] = day = as_text(last_day)[:10]
            said["invalid_at"] = max(end_of_day(day), time_us(body.get("created_at")) or 0)
        if tags:
            said["tags"] = tags
        if metadata:
            said["metadata"] = metadata
        yield _fact(said, key=str(body["id"]), at=body.get("created_at"), source="mem0")

    def _edge(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert a relation of mem0's graph."""
        named = {"subject": body["source"], "predicate": body["relationship"]}
        yield _fact({**named, "object": body.get("target") or body.get("destination")})

    def _item(self, event: ImportEvent, body: Body) -> ShapedBodies:
        """Convert an item of a LangGraph store."""
        namespace = body.get("namespace") or body.get("prefix")
        labels = namespace.split(".") if type(namespace) is str else list(namespace or ())
        parts = [str(part) for part in labels]
        yield "item", {"namespace": parts, "key": body["key"], "value": body["value"]}


@contextmanager
def _translating_format_errors(event: ImportEvent) -> Iterator[None]:
    """Turn the errors of a missing or mistyped member into ``InvalidValue`` with the position."""
    try:
        with locating_errors(event):
            yield
    except KeyError as error:
        refuse(event, f"lacks {error}, which its format has")
    except AttributeError, TypeError, ValueError:
        refuse(event, "has a value of another type than its format has")


# ------------------------------------------------------------------ which format


def _format_of(body: Body, formats: Formats) -> Unpack | None:
    return next((unpack for matches, unpack in formats if matches(body)), None)


def _has(**types: type) -> Callable[[Body], bool]:
    """Return a test whether an object has members of the given types."""
    return lambda body: all(type(body.get(name)) is kind for name, kind in types.items())


def _lists(name: str, matches: Callable[[Body], bool]) -> Callable[[Body], bool]:
    """Return a test whether an object has a list with a matching object."""

    def test(body: Body) -> bool:
        listed = body.get(name)
        return type(listed) is list and any(type(i) is dict and matches(i) for i in listed)

    return test


def _is_memory(body: Body) -> bool:
    text = body.get("memory")
    stated = type(text) is str and bool(text.strip())
    return stated and "id" in body and any(name in body for name in _MEMORY_MARKS)


def _is_tree(body: Body) -> bool:
    nodes = body.get("mapping")
    if not nodes and body.keys() >= {"mapping", "conversation_id"}:
        return True
    return type(nodes) is dict and any(type(n) is dict and "parent" in n for n in nodes.values())


def _is_item(body: Body) -> bool:
    located = type(body.get("namespace")) is list or type(body.get("prefix")) is str
    return located and _has(key=str, value=dict)(body)


def _is_own(body: Body) -> bool:
    names = body.keys()
    return names >= _RECORD or names >= _TURN or names >= _MESSAGE


def _is_agent(body: Body) -> bool:
    """Return whether an object is an agent of Letta."""
    lists = ("core_memory", "block_ids", "in_context_message_ids", "in_context_message_indices")
    is_named = type(body.get("agent_type")) is str and type(body.get("messages")) is list
    return is_named or any(type(body.get(name)) is list for name in lists)


def _is_claude_memory(body: Body) -> bool:
    return "conversations_memory" in body or body.keys() >= {"project_memories", "memory_files"}


_is_entity: Final = _has(name=str, entityType=str, observations=list)
_is_relation: Final = _has(relationType=str)
_is_edge: Final = _has(source=str, relationship=str)
_U: Final = _Unpacker
_FORMATS: Final[Formats] = (
    (_is_own, _U._own),
    (_is_tree, _U._tree),
    (lambda body: "chat_messages" in body, _U._chat),
    (_is_agent, _U._convert_letta_agents),
    (_lists("agents", _is_agent), _U._convert_letta_agents),
    (_is_claude_memory, _U._convert_claude_memories),
    (_has(uuid=str, prompt_template=str, docs=list), _U._project),
    (_lists("messages", lambda item: item.get("role") in _ROLES), _U._messages),
    (lambda body: body.get("role") in _ROLES and not body.keys().isdisjoint(
        {"content", "parts", "tool_calls", "function_call"}), _U._message),
    (_is_entity, _U._entity),
    (_is_relation, _U._relation),
    (_lists("entities", _is_entity), _U._lists),
    (_is_memory, _U._memory),
    (_lists("results", _is_memory), _U._lists),
    (_lists("memories", _is_memory), _U._lists),
    (_is_item, _U._item),
    (_lists("items", _is_item), _U._lists),
)  # fmt: skip

_OWN: Final = (_U._own, _U._messages, _U._message)
"""The formats that users write themselves: a malformed value ends the import."""

_LISTED: Final[Mapping[str, Formats]] = {
    "entities": ((_is_entity, _U._entity),),
    "results": ((_is_memory, _U._memory),),
    "memories": ((_is_memory, _U._memory),),
    "items": ((_is_item, _U._item),),
    "relations": ((_is_relation, _U._relation), (_is_edge, _U._edge)),
}
"""The formats of single items, by the member whose list holds them: of the graph of the MCP memory
server, of mem0's ``get_all``, and of a search in a LangGraph store."""

_REFUSED: Final = (
    (_has(channel_values=dict), "a LangGraph checkpoint", "export the items of its store"),
    (_has(checkpoint=dict), "a LangGraph checkpoint", "export the items of its store"),
    (
        _has(type=str, user=str, text=str, ts=str),
        "a Slack export",
        'write lines like {"session": 1, "id": 1, "speaker": "Ann", "text": "…"}',
    ),
)


def _refuse_known(event: ImportEvent, body: Body) -> None:
    """Refuse a value in a known format that cannot be imported."""
    for matches, name, hint in _REFUSED:
        if matches(body) and not _is_own(body):
            refuse(event, f"is part of {name}, which is not imported", hint)


# ------------------------------------------------------------------ parts of events


def _messages_in(event: ImportEvent, name: str, kind: type) -> Any:
    """Return the messages of a conversation; refuse a value of another type in their place."""
    found = event.body[name]
    if type(found) is not kind:
        refuse(event, f"is a conversation whose {name} is {found!r:.40}", "export it again")
    return found


def _fact_from_foreign_memory(text: Any, source: str, owner: str, **named: Any) -> ShapedBodies:
    """Yield a fact for a text that another product has stored as a memory, unless it is blank.

    The strings in ``named`` become the fact's metadata, and follow ``source`` and ``owner`` in its
    key.
    """
    if type(text) is str and text.strip():
        metadata = {name: value for name, value in named.items() if type(value) is str}
        said = {"text": text.strip(), **({"metadata": metadata} if metadata else {})}
        yield _fact(said, key="/".join([source, owner, *metadata.values()]), source=source)


def _fact(
    said: Body, *, key: str | None = None, at: Any = None, source: str = "", author: str = ""
) -> tuple[str, Body]:
    """Return shape and body of a fact's event; ``said`` has the fields of ``Said``."""
    time = time_us(at)
    if time is not None:
        said.setdefault("valid_at", time)
    if source:
        said.setdefault("source", source)
    return "fact", {"said": said, "key": key, "at": time, "author": author}
