"""Extracts the messages of users and assistants from the conversations of other products.

Their exports also hold much else, which is skipped: tool calls, the model's reasoning, context that
the product added, and the abandoned branches of edited questions. Of several branches, only the one
that was continued last is imported.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from crdtmem.api.transfer.export import digest_of
from crdtmem.api.transfer.importing.events import ImportEvent, located_error
from crdtmem.crdt.text.timestamps import microseconds
from crdtmem.errors import CrdtmemError

Body = dict[str, Any]
ShapedBodies = Iterator[tuple[str, Body]]

SKIP_REASON: Final = "messages of other branches, of tools, or without text"
_LAST_SECOND: Final = 10**11


class ChatMessage(NamedTuple):
    """A message, or a text that was attached to one."""

    identity: str
    role: str
    text: str
    time: Any
    file: str | None = None


class TreeNode(NamedTuple):
    """A message's place in the tree of a conversation.

    ``is_choice`` says that it is an alternative to its siblings, such as an edited question.
    """

    identity: str
    parent: str | None
    is_choice: bool = True


_UNSAID: Final = frozenset(
    {"thinking", "reasoning", "reasoning_text", "summary_text", "tool_result"}
)


def text_of(content: Any) -> str:
    """Return the text of a message's content, which is text or a list of parts."""
    if type(content) is str:
        return content
    texts = []
    for part in content if type(content) is list else ():
        is_said = type(part) is dict and part.get("type") not in _UNSAID
        texts.append(part.get("text") if is_said else part)
    return "\n".join(text for text in texts if type(text) is str and text.strip())


def numbered(counts: Counter[str], digest: str) -> str:
    """Return the identity of a message without an id; equal ones of a conversation are numbered."""
    counts[digest] += 1
    return digest if counts[digest] == 1 else f"{digest}-{counts[digest]}"


def time_us(given: Any) -> int | None:
    """Return a time of another product, ISO 8601 text or seconds since 1970, in microseconds."""
    if given is None or given == "":
        return None
    if isinstance(given, int | float):
        # Larger numbers are milliseconds: as seconds they would be after the year 5000.
        return round(given * (1_000 if given > _LAST_SECOND else 1_000_000))
    return microseconds(given)


def skip_report(reason: str, count: int) -> ShapedBodies:
    """Yield one event that reports ``count`` deliberately skipped items; none if it is 0."""
    if count > 0:
        yield "skipped", {"reason": reason, "count": count}


def chat_event(
    event: ImportEvent, conversation: str, message: ChatMessage, title: Any = None
) -> tuple[str, Body]:
    """Return shape and body of a message's event: ``chat``, or ``refused`` for an invalid time."""
    try:
        at = time_us(message.time)
    except CrdtmemError as error:
        return "refused", {"error": located_error(event, error)}
    said: Body = {
        "conversation": conversation,
        "id": message.identity,
        "role": message.role,
        "text": message.text,
        "at": at,
    }
    named = {"title": title, "file": message.file}
    return "chat", {**said, **{name: text for name, text in named.items() if type(text) is str}}


# ------------------------------------------------------------------ branches


def last_branches(links: list[TreeNode]) -> set[str]:
    """Return the messages of a conversation tree without its abandoned branches.

    ``links`` are in the order of writing. Among siblings that are alternatives, such as a question
    and its edited form, the one with the latest descendant is kept. A message whose parent is
    absent begins a branch. If no message has a parent, all are kept.
    """
    if not any(link.parent for link in links):
        return {link.identity for link in links}
    latest: dict[str | None, int] = {}
    for at in range(len(links) - 1, -1, -1):
        link = links[at]
        last = latest.setdefault(link.identity, at)
        latest[link.parent] = max(latest.get(link.parent, 0), last)
    chosen: dict[str | None, int] = {}
    for link in links:
        if link.is_choice:
            chosen[link.parent] = max(chosen.get(link.parent, 0), latest[link.identity])
    left_out: set[str | None] = set()
    kept: set[str] = set()
    for link in links:
        is_replaced = link.is_choice and latest[link.identity] < chosen[link.parent]
        if is_replaced or link.parent in left_out:
            left_out.add(link.identity)
        else:
            kept.add(link.identity)
    return kept


def shown_branch(nodes: Mapping[str, Body | None], current: Any) -> list[Body]:
    """Return the nodes of a ChatGPT conversation that were shown last, from its beginning.

    Without a current node it is the branch that ends with the latest message.
    """
    if type(current) is not str or current not in nodes:
        current = max(nodes, key=lambda name: _creation_time(nodes[name]), default=None)
    branch: list[Body] = []
    seen: set[Any] = set()
    while current in nodes and current not in seen:
        seen.add(current)
        node = nodes[current] or {}
        branch.append(node)
        current = node.get("parent")
    return branch[::-1]


def _creation_time(node: Body | None) -> float:
    message = (node or {}).get("message")
    time = message.get("create_time") if type(message) is dict else None
    return time if isinstance(time, int | float) else 0.0


# ------------------------------------------------------------------ messages


def chatgpt_messages(node: Body) -> list[ChatMessage]:
    """Return the typed or spoken message in a node of a ChatGPT conversation, if it has one."""
    message = node.get("message") or {}
    role = (message.get("author") or {}).get("role")
    is_hidden = (message.get("metadata") or {}).get("is_visually_hidden_from_conversation")
    if role not in ("user", "assistant") or is_hidden:
        return []
    if message.get("recipient") not in (None, "all") or message.get("channel") == "analysis":
        return []
    text = text_of((message.get("content") or {}).get("parts"))
    identity = str(message.get("id") or node.get("id"))
    return [ChatMessage(identity, role, text, message.get("create_time"))] if text else []


def claude_messages(message: Body) -> list[ChatMessage]:
    """Return a message of a Claude export, and one more for each text that was attached to it."""
    identity = str(message.get("uuid") or message["number"])
    time = message.get("created_at")
    sender = message.get("sender") or "user"
    role = "user" if sender == "human" else sender
    text = text_of(message.get("content")) or message.get("text") or ""
    said = [ChatMessage(identity, role, text, time)]
    for place, attached in enumerate(message.get("attachments") or (), 1):
        text, name = attached.get("extracted_content") or "", attached.get("file_name") or None
        said.append(ChatMessage(f"{identity}/{place}", role, text, time, name))
    return [each for each in said if each.text.strip()]


def is_attachment(body: Body) -> bool:
    """Return whether a ``chat`` event is a text that was attached to a message of Claude."""
    return re.fullmatch(r".+/\d+", body["id"]) is not None


def letta_reader(messages: list[Any]) -> Callable[[Body], list[ChatMessage]]:
    """Return a function that converts one of a Letta agent's ``messages``.

    Some agents answer through the tool ``send_message``. Their other texts are reasoning, and are
    skipped.
    """
    calls = [call for m in messages if type(m) is dict for call in m.get("tool_calls") or ()]
    texts: Counter[str] = Counter()
    speaks_by_tool = any(_sent_by(call) is not None for call in calls)

    def read(message: Body) -> list[ChatMessage]:
        role, time = message.get("role"), message.get("created_at")
        text = text_of(message.get("content")) or message.get("text") or ""
        if role == "user" and (packed := _unpacked(text, "type")) is not None:
            text = str(packed.get("message", "")) if packed["type"] == "user_message" else ""
        elif role == "assistant" and speaks_by_tool:
            text = "\n".join(_sent_by(call) or "" for call in message.get("tool_calls") or ())
        if role not in ("user", "assistant") or not text.strip():
            return []
        # The ids in an agent file are numbered anew by each export.
        identity = numbered(texts, digest_of(role, time, text))
        return [ChatMessage(identity, role, text.strip(), time)]

    return read


def _sent_by(call: Any) -> str | None:
    """Return the message that a tool call of a Letta agent sends, if it sends one."""
    function = call.get("function") if type(call) is dict else None
    if type(function) is not dict or function.get("name") != "send_message":
        return None
    sent = _unpacked(function.get("arguments"), "message") or {}
    return str(sent.get("message", ""))


def _unpacked(text: Any, name: str) -> Body | None:
    """Return the object in a JSON text if it has a member, else ``None``."""
    if type(text) is not str or not text.startswith("{"):
        return None
    try:
        found = json.loads(text)
    except ValueError, RecursionError:
        return None
    return found if type(found) is dict and name in found else None


# ------------------------------------------------------------------ typed text

_ADDED: Final = frozenset({
    "system-reminder", "command-name", "command-message", "command-args", "command-contents",
    "bash-input", "bash-stdout", "bash-stderr", "local-command-stdout", "local-command-stderr",
    "local-command-caveat", "user-prompt-submit-hook", "ide_opened_file", "ide_selection",
    "ide_diagnostics", "task-notification", "teammate-message", "environment_context",
    "user_instructions", "permissions", "collaboration_mode", "apps_instructions",
    "skills_instructions", "plugins_instructions", "user_shell_command", "turn_aborted",
    "subagent_notification", "skill", "INSTRUCTIONS",
})  # fmt: skip
"""The elements that Claude Code and Codex add to the messages of a user."""

_OPENING: Final = re.compile(r"\s*<([\w-]{1,40})[^<>]{0,1000}>")
_NOT_TYPED: Final = (
    "[Request interrupted by user",
    "Caveat: The messages below were generated by the user while running local commands",
    "# AGENTS.md instructions",
)
_REQUEST: Final = "## My request for Codex:"


def typed_text(text: str) -> str:
    """Return what a user typed in a message of a coding agent, without what the agent added.

    Of a command, such as ``/review the tests``, it is the command if it has arguments.
    """
    command = arguments = ""
    while (opening := _OPENING.match(text)) and opening[1] in _ADDED:
        end = text.find(f"</{opening[1]}", opening.end())
        if end < 0:
            break
        inner = text[opening.end() : end].strip()
        command = inner if opening[1] == "command-name" else command
        arguments = inner if opening[1] == "command-args" else arguments
        text = text[text.find(">", end) + 1 or len(text) :]
    while (text := text.strip()).endswith("</system-reminder>"):
        text = text[: max(text.rfind("<system-reminder>"), 0)]
    if text.startswith("# Context from my IDE"):
        text = text.partition(_REQUEST)[2].strip()
    if text.startswith(_NOT_TYPED):
        text = ""
    return "\n".join(part for part in (f"{command} {arguments}" if arguments else "", text) if part)
