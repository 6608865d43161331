"""Imports of what was said in ChatGPT, Claude, Letta and coding agents, and of nothing else."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import ImportTotals, import_events
from crdtmem.errors import LimitExceeded

SKIPPED = "messages of other branches, of tools, or without text"


def imported(path: Path, *values: Any, text: str | None = None) -> tuple[list[str], ImportTotals]:
    """Import a file twice; return the texts of its messages and other facts, and the totals."""
    lines = "\n".join(map(json.dumps, values)) if text is None else text
    path.write_text(lines, encoding="utf-8")

    async def run() -> tuple[list[str], ImportTotals]:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            totals = await import_events(memory, read_events(path), ("me",))
            assert (await import_events(memory, read_events(path), ("me",))).operations == 0
            facts = [fact async for fact in memory.space("me").facts.every(everybody=True)]
            logs = await memory.space("me").keys("log")
            said = [
                entry["text"] for key in logs for entry in await memory.space("me").log(key).get()
            ]
            others = [fact.text for fact in facts if fact.text not in said]
            assert len(facts) == len(said) + len(others)
            return said + sorted(map(str, others)), totals

    return asyncio.run(run())


# ------------------------------------------------------------------ ChatGPT


def node(
    name: str, parent: str | None, role: str, *parts: Any, at: float = 1.5, **more: Any
) -> tuple[str, Any]:
    content = {"content_type": "multimodal_text", "parts": list(parts)}
    message = {"id": name, "author": {"role": role}, "create_time": at, "content": content, **more}
    return name, {"id": name, "parent": parent, "message": message}


def chat(identity: str, *nodes: tuple[str, Any], **more: Any) -> dict[str, Any]:
    mapping = {"root": {"id": "root", "parent": None, "message": None}, **dict(nodes)}
    return {"title": "Talk", "conversation_id": identity, "mapping": mapping, **more}


def spoken(text: str) -> list[dict[str, Any]]:
    return [
        {"content_type": "audio_transcription", "text": text, "direction": "in"},
        {"content_type": "audio_asset_pointer", "asset_pointer": "sediment://file_1"},
    ]


def test_spoken_and_typed_words_of_chatgpt_are_imported(tmp_path: Path) -> None:
    hidden = {"metadata": {"is_visually_hidden_from_conversation": True}}
    talk = chat(
        "c1",
        node("a", "root", "user", *spoken("Mira cannot eat nuts.")),
        node("b", "a", "assistant", "Mira: nuts", recipient="bio"),
        node("c", "b", "user", "Her profile", **hidden),
        node("d", "c", "assistant", *spoken("I will remember that.")),
        current_node="d",
    )
    said, totals = imported(tmp_path / "conversations.json", [talk])
    assert said == ["Mira cannot eat nuts.", "I will remember that."]
    assert totals.skipped == {SKIPPED: 2}


def test_latest_branch_is_imported_without_current_node(tmp_path: Path) -> None:
    talk = chat(
        "c1",
        node("a", "root", "user", "A room in Rome", at=1),
        node("b", "a", "assistant", "Rome is full.", at=2),
        node("c", "root", "user", "A room in Oslo", at=3),
        node("d", "c", "assistant", "Room 12 is free.", at=4),
    )
    said, totals = imported(tmp_path / "conversations.json", [talk])
    assert said == ["A room in Oslo", "Room 12 is free."]
    assert totals.skipped == {SKIPPED: 2}


def test_odd_conversations_are_reported_and_later_ones_imported(tmp_path: Path) -> None:
    good = chat("c3", node("a", "root", "user", "Tea at four."), current_node="a")
    late = chat(
        "c2",
        node("a", "root", "user", "Once"),
        node("b", "a", "user", "When", at="soon"),  # type: ignore[arg-type]
        node("c", "b", "user", "Long " + 2**20 * "x"),
        current_node="c",
    )
    odd = {"conversation_id": "c1", "mapping": None}
    said, totals = imported(tmp_path / "conversations.json", [odd, late, good])
    assert said == ["Once", "Tea at four."]
    path = str(tmp_path / "conversations.json")
    reasons = [error.message for error in totals.refused]
    assert [reason.split(" ", 1)[0] for reason in reasons] == [f"{path},"] * 3
    assert "item 1 is a conversation whose mapping is None" in reasons[0]
    assert "item 2, message 2: expected a valid time, got 'soon'" in reasons[1]
    assert type(totals.refused[2]) is LimitExceeded
    assert [item["line"] for item in totals.as_value()["refused"]] == [1, 2, 2]


def test_conversation_that_is_too_long_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("crdtmem.api.transfer.importing.reading.LINE_BYTES", 20_000)
    monkeypatch.setattr("crdtmem.api.transfer.importing.json_document._PART", 1_000)
    talks = [
        chat(f"c{number}", node("a", "root", "user", text), current_node="a")
        for number, text in enumerate(["[\\" * 10_000, "Tea at four.", '{"' * 10_000])
    ]
    said, totals = imported(tmp_path / "conversations.json", [*talks, None, talks[1]])
    assert said == ["Tea at four."]
    reasons = [error.message.partition(", item ")[2] for error in totals.refused]
    assert reasons == [
        "1 is longer than 20000 bytes", "3 is longer than 20000 bytes",
        "4 is a JSON NoneType, not an object",
    ]  # fmt: skip


# ------------------------------------------------------------------ Claude


def letter(name: str, parent: str, sender: str, text: str, *attached: str) -> dict[str, Any]:
    files = [{"file_name": "notes.txt", "extracted_content": content} for content in attached]
    unsaid = [{"type": "thinking", "thinking": "hm"}, {"type": "tool_result", "text": "42"}]
    content = [*unsaid, {"type": "text", "text": text}]
    return {
        "uuid": name, "parent_message_uuid": parent, "sender": sender, "text": "",
        "content": content, "attachments": files, "created_at": "2026-03-01T09:00:00Z",
    }  # fmt: skip


def test_pasted_attachments_and_last_continued_branch_of_claude_are_imported(
    tmp_path: Path,
) -> None:
    messages = [
        letter("q1", "0000", "human", "Read my notes.", "Mira cannot eat nuts."),
        letter("a1", "q1", "assistant", "She cannot eat nuts."),
        letter("q2", "a1", "human", "Given up"),
        letter("a2", "q2", "assistant", "An answer to it"),
        letter("q3", "a1", "human", "Book a table."),
    ]
    talk = {"uuid": "c1", "name": "Notes", "chat_messages": messages}
    said, totals = imported(tmp_path / "conversations.json", [talk])
    assert said == [
        "Read my notes.", "Mira cannot eat nuts.", "She cannot eat nuts.", "Book a table.",
    ]  # fmt: skip
    assert totals.skipped == {SKIPPED: 2}
    # The person went back to the first branch.
    messages.append(letter("a4", "a2", "human", "Back again"))
    assert imported(tmp_path / "conversations.json", [talk])[0][3:] == [
        "Given up", "An answer to it", "Back again",
    ]  # fmt: skip


def test_memories_and_projects_of_claude_are_facts(tmp_path: Path) -> None:
    memories = {
        "account_uuid": "me", "conversations_memory": "Alice lives in Rome.",
        "project_memories": {"p1": "The garden has two gates.", "p2": ""},
        "memory_files": [{"path": "/tea.md", "content": "Alice likes tea."}],
    }  # fmt: skip
    said, _ = imported(tmp_path / "memories.json", [memories])
    assert said == ["Alice likes tea.", "Alice lives in Rome.", "The garden has two gates."]
    project = {
        "uuid": "p1", "name": "Garden", "prompt_template": "Answer in verse.",
        "docs": [{"uuid": "d1", "filename": "plan.md", "content": "Roses by the gate."}],
    }  # fmt: skip
    assert imported(tmp_path / "projects.json", [project])[0] == [
        "Answer in verse.", "Roses by the gate.",
    ]  # fmt: skip


# ------------------------------------------------------------------ coding agents


def line(name: str, parent: str | None, role: str, content: Any, **more: Any) -> dict[str, Any]:
    return {
        "type": role, "uuid": name, "parentUuid": parent, "sessionId": "s1",
        "timestamp": "2026-03-01T09:00:00Z", "message": {"role": role, "content": content}, **more,
    }  # fmt: skip


def test_session_of_claude_code_holds_only_what_was_said(tmp_path: Path) -> None:
    result = [{"type": "tool_result", "tool_use_id": "t", "content": "ok"}]
    reminder = "<system-reminder>Be brief.</system-reminder>"
    queued = {"type": "queued_command", "prompt": "Use port 99.", "commandMode": "prompt"}
    said, totals = imported(
        tmp_path / "s1.jsonl",
        {"type": "summary", "summary": "Database", "leafUuid": "z"},
        {"type": "file-history-snapshot", "messageId": "a", "snapshot": {}},
        line("a", None, "user", "Caveat", isMeta=True),
        line(
            "b", "a", "user", "<command-name>/clear</command-name>\n<command-args></command-args>"
        ),
        line("c", "b", "user", f"{reminder}\nThe database is called heron.\n{reminder}"),
        line("d", "c", "assistant", [{"type": "text", "text": "Understood, heron."}]),
        line("e", "d", "assistant", [{"type": "tool_use", "id": "t", "name": "Bash", "input": {}}]),
        line("f", "e", "user", result),
        line("g", "f", "user", "Search for osprey", isSidechain=True),
        line("h", "f", "user", "Given up"),
        line("i", "h", "assistant", "An answer to it"),
        line(
            "j", "f", "user", "<command-name>/review</command-name><command-args>it</command-args>"
        ),
        {**line("k", "j", "attachment", None), "message": None, "attachment": queued},
        line("l", "k", "user", [{"type": "text", "text": "[Request interrupted by user]"}]),
        line("m", "l", "user", "This session is being continued", isCompactSummary=True),
        {"type": "cost-state", "sessionId": "s1"},
    )
    assert said == [
        "The database is called heron.", "Understood, heron.", "/review it", "Use port 99.",
    ]  # fmt: skip
    assert totals.skipped == {SKIPPED: 12}


@pytest.mark.parametrize("parents", [{}, {"parentUuid": None}])
def test_session_without_links_is_imported_whole(tmp_path: Path, parents: dict[str, Any]) -> None:
    lines = [line(name, None, "user", f"Question {name}") for name in "abc"]
    for each in lines:
        del each["parentUuid"]
        each.update(parents)
    said, _ = imported(tmp_path / "s1.jsonl", *lines)
    assert said == ["Question a", "Question b", "Question c"]


def test_messages_before_a_cut_line_of_a_session_are_imported(tmp_path: Path) -> None:
    path = tmp_path / "s1.jsonl"
    whole = json.dumps(line("a", None, "user", "The database is called heron."))
    path.write_text(f'{whole}\n{{"type": "us', encoding="utf-8")
    events = read_events(path)
    assert next(events).body["text"] == "The database is called heron."


@pytest.mark.parametrize("is_framed", [True, False])
def test_session_of_codex_holds_only_what_was_said(tmp_path: Path, is_framed: bool) -> None:
    def item(role: str, text: str) -> dict[str, Any]:
        kind = "output_text" if role == "assistant" else "input_text"
        return {"type": "message", "role": role, "content": [{"type": kind, "text": text}]}

    meta = {"id": "x1", "timestamp": "2026-03-01T09:00:00Z", "instructions": None}
    items = [
        item("developer", "Be brief."),
        item("user", "<environment_context>\n<cwd>/tmp</cwd>\n</environment_context>"),
        item("user", "# AGENTS.md instructions for /tmp\n\n<INSTRUCTIONS>x</INSTRUCTIONS>"),
        item("user", "The database is called heron."),
        {"type": "reasoning", "summary": [{"type": "summary_text", "text": "hm"}]},
        item("assistant", "Understood, heron."),
        item("user", "Go on."),
        item("user", "Go on."),
    ]
    lines = [meta, *items]
    if is_framed:
        kinds = ["session_meta", *["response_item"] * len(items)]
        lines = [
            {"timestamp": f"2026-03-01T09:00:0{at}Z", "type": kind, "payload": payload}
            for at, (kind, payload) in enumerate(zip(kinds, lines, strict=True))
        ]
        typed = {"type": "user_message", "message": "Taken back"}
        rolled = {"type": "thread_rolled_back", "num_turns": 1}
        lines += [
            {"timestamp": "2026-03-01T09:01:00Z", "type": kind, "payload": payload}
            for kind, payload in (
                ("response_item", item("user", "Taken back")),
                ("event_msg", typed),
                ("response_item", item("assistant", "An answer to it")),
                ("event_msg", rolled),
            )
        ]
    said, _ = imported(tmp_path / "rollout.jsonl", *lines)
    assert said == ["The database is called heron.", "Understood, heron.", "Go on.", "Go on."]


def test_other_lines_with_names_of_sessions_are_kept(tmp_path: Path) -> None:
    lines: list[dict[str, Any]] = [
        {"id": "1", "timestamp": "2026-03-01", "instructions": "Mix flour and water."},
        {"type": "progress", "sessionId": "s1", "text": "Half of it is done."},
        {"type": "summary", "text": "All is done."},
        {"conversation_id": "c1", "mapping": {"a": "b"}, "text": "A table"},
    ]
    path = tmp_path / "own.jsonl"
    path.write_text("\n".join(map(json.dumps, lines)), encoding="utf-8")
    assert [event.body for event in read_events(path)] == lines


# ------------------------------------------------------------------ Letta


@pytest.mark.parametrize("is_former", [True, False])
def test_agent_file_of_letta_becomes_messages_and_facts(tmp_path: Path, is_former: bool) -> None:
    packed = json.dumps({"type": "user_message", "message": "Mira cannot eat nuts."})
    call = {"name": "send_message", "arguments": json.dumps({"message": "I will remember that."})}
    thoughts = [{"type": "text", "text": "A fact to keep."}]
    messages = [
        {"role": "system", "content": [{"type": "text", "text": "You are Letta."}]},
        {"role": "user", "content": [{"type": "text", "text": packed}]},
        {"role": "user", "content": [{"type": "text", "text": '{"type": "heartbeat"}'}]},
        {"role": "assistant", "content": thoughts, "tool_calls": [{"function": call}]},
    ]
    block = {"id": "block-0", "label": "human", "value": "\nMira's father.\n"}
    agent = {"name": "helper", "agent_type": "memgpt_agent", "messages": messages}
    if is_former:
        body: dict[str, Any] = {**agent, "core_memory": [block]}
    else:
        agent = {**agent, "agent_type": None, "block_ids": ["block-0"]}
        body = {"agents": [agent], "blocks": [block], "tools": [], "metadata": {}}
    said, _ = imported(tmp_path / "helper.af", text=json.dumps(body, indent=2))
    assert said == ["Mira cannot eat nuts.", "I will remember that.", "Mira's father."]
