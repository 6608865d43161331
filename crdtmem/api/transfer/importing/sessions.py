"""Reads the session files of the coding agents Claude Code and Codex, which hold JSON lines.

Most lines are the agent's own records, and are skipped: tool calls and results, context, summaries,
conversations with subagents. Only later lines show that a question was edited or rolled back, so
the messages of a session are buffered until it ends. A very long session is flushed earlier, and
later lines cannot remove the flushed messages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from crdtmem.api.transfer.export import digest_of
from crdtmem.api.transfer.importing.conversations import (
    SKIP_REASON,
    Body,
    ChatMessage,
    TreeNode,
    chat_event,
    last_branches,
    numbered,
    skip_report,
    text_of,
    typed_text,
)
from crdtmem.api.transfer.importing.events import ImportEvent
from crdtmem.api.transfer.importing.reading import LINE_BYTES

_MOST_LINES: Final = 100_000
_NOTES: Final = frozenset({
    "agent-name", "ai-title", "custom-title", "file-history-snapshot", "last-prompt",
    "permission-mode", "pr-link", "queue-operation",
})  # fmt: skip
_LINKS: Final = frozenset({"leafUuid", "parentUuid"})
"""Members that, like the types above, identify a line of Claude Code before the first message."""

_ROLLOUT: Final = frozenset({
    "session_meta", "response_item", "event_msg", "turn_context", "compacted",
    "inter_agent_communication",
})  # fmt: skip
_SKIP_FLAGS: Final = (
    "isSidechain", "isMeta", "isCompactSummary", "isVisibleInTranscriptOnly", "isApiErrorMessage",
)  # fmt: skip


_ITEM: Final = frozenset({"type", "record_type"})


class _Session:
    """The buffered messages of a session, and the number of its skipped lines."""

    def __init__(self, name: str = "") -> None:
        self.name = name
        self._links: list[TreeNode] = []
        self._events: dict[str, ImportEvent] = {}
        self._skipped = 0
        self._length = 0
        self._last: ImportEvent | None = None

    def add(self, event: ImportEvent, link: TreeNode | None, message: ChatMessage | None) -> None:
        """Add a line with its place in the tree; one without a message counts as skipped."""
        self._last = event
        if link is not None:
            self._links.append(link)
        if message is None:
            self._skipped += 1
            return
        shape, body = chat_event(event, self.name, message)
        self._events[message.identity] = replace(event, shape=shape, body=body)
        self._length += len(message.text)

    def drop_last_turns(self, turns: int) -> None:
        """Drop the messages of the last turns, each of which begins with a user's message."""
        names = list(self._events)
        asked = [
            at for at, name in enumerate(names) if self._events[name].body.get("role") == "user"
        ]
        for name in names[asked[-turns] if turns <= len(asked) else 0 :] if turns > 0 else ():
            del self._events[name]
            self._skipped += 1

    @property
    def is_full(self) -> bool:
        return self._length > LINE_BYTES or len(self._links) > _MOST_LINES

    def end(self) -> Iterator[ImportEvent]:
        """Yield the messages of the last branches and the count of skipped lines; then reset."""
        kept = last_branches(self._links)
        for identity, event in self._events.items():
            if identity in kept:
                yield event
            else:
                self._skipped += 1
        for shape, body in skip_report(SKIP_REASON, self._skipped):
            assert self._last is not None
            yield replace(self._last, shape=shape, body=body)
        self.__init__(self.name)  # type: ignore[misc]


class SessionReader:
    """Recognises the lines of sessions among the values of a file, and turns them into events."""

    def __init__(self) -> None:
        self._session = _Session()
        self._origins: set[Any] = set()
        self._is_subagent = False
        self._texts: Counter[str] = Counter()
        self._is_old_codex = False

    def take(self, event: ImportEvent) -> Iterator[ImportEvent] | None:
        """Buffer a line of a session, and return the events of a session that it ends.

        Returns ``None`` if the value is no line of a session.
        """
        body = event.body
        kind, payload = body.get("type"), body.get("payload")
        if type(kind) is str and kind in _ROLLOUT and type(payload) is dict:
            return self._add_codex_line(event, kind, payload)
        if _begins_old_codex(body):
            self._is_old_codex = True
            return self._add_codex_line(event, "session_meta", body)
        if self._is_old_codex and "sessionId" not in body and not body.keys().isdisjoint(_ITEM):
            return self._add_codex_line(event, "response_item", body)
        if type(kind) is not str:
            return None
        is_named = type(body.get("sessionId")) is str
        is_message = (
            is_named and type(body.get("uuid")) is str and type(body.get("message")) is dict
        )
        is_note = kind in _NOTES or not _LINKS.isdisjoint(body) or (is_named and self._session.name)
        return self._add_claude_line(event) if is_message or is_note else None

    def end(self) -> Iterator[ImportEvent]:
        """Return the events of the session that is still buffered at the end of the file."""
        return self._session.end()

    def _switch_session(self, name: str) -> Iterator[ImportEvent]:
        """Flush the buffered session if the next line is of another one, or the buffer is full."""
        if name != self._session.name or self._session.is_full:
            yield from self._session.end()
            self._session.name = name

    def _add_claude_line(self, event: ImportEvent) -> Iterator[ImportEvent]:
        """Buffer a line of a Claude Code session; yield the events that this flushes."""
        body = event.body
        yield from self._switch_session(str(body.get("sessionId") or self._session.name))
        message = _claude_code_message(body)
        identity, parent = body.get("uuid"), body.get("parentUuid")
        link = None
        if type(identity) is str:
            asks = message is not None and message.role == "user" and "parentUuid" in body
            link = TreeNode(identity, parent if type(parent) is str else None, asks)
        self._session.add(event, link, message)

    def _add_codex_line(
        self, event: ImportEvent, kind: str, payload: Body
    ) -> Iterator[ImportEvent]:
        """Buffer a line of a Codex session; yield the events that this flushes.

        ``session_meta`` begins a session, a ``response_item`` may hold a message, and the event
        ``thread_rolled_back`` drops the last turns. Sessions of subagents are skipped.
        """
        if kind == "session_meta" and payload.get("id") not in self._origins:
            yield from self._switch_session(str(payload.get("id")))
            # A fork repeats the lines of its origin, whose own first line is among them.
            self._origins = {payload.get("forked_from_id"), payload.get("parent_thread_id")} - {
                None
            }
            source = payload.get("source")
            self._is_subagent = type(source) is dict and "subagent" in source
            self._texts.clear()
        yield from self._switch_session(self._session.name)
        if kind == "event_msg" and payload.get("type") == "thread_rolled_back":
            turns = payload.get("num_turns")
            self._session.drop_last_turns(turns if type(turns) is int else 1)
        message = None
        if kind == "response_item" and payload.get("type") == "message" and not self._is_subagent:
            message = _codex_message(payload, event.body.get("timestamp"), self._texts)
        link = None if message is None else TreeNode(message.identity, None, is_choice=False)
        self._session.add(event, link, message)


def _begins_old_codex(body: Body) -> bool:
    """Return whether a line begins a Codex session in the format until September 2025.

    Lines of that format have no ``type`` and ``payload`` around them.
    """
    names = {"id", "timestamp", "instructions"}
    is_whole = names <= body.keys() <= names | {"git"}
    return is_whole and ("git" in body or body["instructions"] is None)


def _claude_code_message(body: Body) -> ChatMessage | None:
    """Return the user's or assistant's message in a line of Claude Code, else ``None``."""
    origin = body.get("origin")
    if any(body.get(mark) for mark in _SKIP_FLAGS):
        return None
    if type(origin) is dict and origin.get("kind", "human") != "human":
        return None
    message, queued = body.get("message"), body.get("attachment")
    if type(queued) is dict and queued.get("type") == "queued_command":
        # Typed while the agent worked.
        origin = queued.get("origin")
        is_typed = type(origin) is not dict or origin.get("kind", "human") == "human"
        if queued.get("commandMode", "prompt") != "prompt" or not is_typed:
            return None
        message = {"role": "user", "content": queued.get("prompt")}
    if type(message) is not dict or message.get("model") == "<synthetic>":
        return None
    role = str(message.get("role") or body.get("type"))
    text = text_of(message.get("content"))
    text = typed_text(text) if role == "user" else text
    said = ChatMessage(str(body.get("uuid")), role, text, body.get("timestamp"))
    return said if text.strip() else None


def _codex_message(payload: Body, time: Any, texts: Counter[str]) -> ChatMessage | None:
    """Return the message in an item of Codex; ``None`` if it is context that Codex added."""
    role, text = payload.get("role"), text_of(payload.get("content"))
    text = typed_text(text) if role == "user" else text
    if role not in ("user", "assistant") or not text.strip():
        return None
    identity = payload.get("id") or numbered(texts, digest_of(time, role, text))
    return ChatMessage(str(identity), role, text, time)
