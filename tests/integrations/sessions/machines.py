"""Machines with a home, a checkout and an agent each, over one memory."""

from __future__ import annotations

import json
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from crdtmem.api.session import MemoryProtocol
from crdtmem.integrations.folder.service import make_equal
from crdtmem.integrations.sessions import ClaudeCode, Codex, Sessions
from crdtmem.memory.memory import Memory
from tests.support.memories import fresh_url, with_memory

REMOTE = "git@example.org:me/App.git"
SESSION = "5b0e2f6e-31a8-4c55-9f6b-2f8d1c9b7a10"
ROLLOUT = f"2026/12/01/rollout-2026-12-01T10-00-00-{SESSION}.jsonl"


def clone(folder: Path, remote: str = REMOTE) -> Path:
    """Make the least that git takes for a clone, and return its folder."""
    for inner in ("objects", "refs"):
        (folder / ".git" / inner).mkdir(parents=True)
    (folder / ".git" / "HEAD").write_text("ref: refs/heads/main\n")
    (folder / ".git" / "config").write_text(f'[remote "origin"]\n\turl = {remote}\n')
    return folder


def as_line(content: dict[str, Any]) -> bytes:
    """Return a line as both agents write it."""
    return json.dumps(content, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"


class Machine:
    """A machine; ``checkout`` is its clone of the common project."""

    def __init__(self, root: Path, checkout: str, program: str = "claude-code") -> None:
        self.name, self.home = root.name, root
        self.checkout = clone(root / checkout)
        kind, folder = (ClaudeCode, ".claude") if program == "claude-code" else (Codex, ".codex")
        (root / folder).mkdir()
        settings = root / ".claude.json" if kind is ClaudeCode else root / folder / "config.toml"
        if kind is ClaudeCode:
            settings.write_text(json.dumps({"projects": {str(self.checkout): {}}}))
            (root / folder / "sessions").mkdir()
        else:
            settings.write_text(
                f"[projects.{json.dumps(str(self.checkout), ensure_ascii=False)}]\n"
            )
            (root / folder / "thread-writer-locks").mkdir()
        self.agent = kind(root / folder, settings)
        self.done: list[tuple[str, str]] = []

    def transcripts(self) -> list[Path]:
        """Return the files of all sessions that can be synced."""
        return [path for path, reason in self.agent.files() if not reason]

    @property
    def transcript(self) -> Path:
        """The file of the common session."""
        within = f"{SESSION}.jsonl" if isinstance(self.agent, ClaudeCode) else ROLLOUT
        path = self.agent.place(self.checkout.resolve(), within)
        assert path is not None
        return path

    def say(self, text: str, *, second: int, parent: str | None = None, **more: Any) -> str:
        """Write a message as Claude Code does, and return its id."""
        identity = str(uuid.uuid4())
        line = {
            "parentUuid": parent, "isSidechain": False, "cwd": str(self.checkout.resolve()),
            "sessionId": SESSION, "version": "2.1.100", "type": "user",
            "message": {"role": "user", "content": text}, "uuid": identity,
            "timestamp": f"2026-12-01T10:00:{second:02}.000Z", **more,
        }  # fmt: skip
        self.write(line)
        return identity

    def write(self, *lines: dict[str, Any], path: Path | None = None) -> None:
        """Append lines to the common session, or to another file."""
        path = path or self.transcript
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            file.writelines(map(as_line, lines))

    def said(self) -> list[str]:
        """Return the messages of the common session."""
        lines = map(json.loads, self.transcript.read_text().splitlines())
        return [line["message"]["content"] for line in lines if "message" in line]

    def sessions(self, memory: MemoryProtocol, **more: Any) -> Sessions:
        """Return the program of this machine."""
        journal = self.home / "share" / "sessions.db"
        self.done.clear()
        return Sessions(
            self.agent,
            memory,
            ("sessions",),
            journal,
            machine=self.name,
            report=lambda done, name: self.done.append((done, name)),
            **more,
        )

    async def sync(self, memory: MemoryProtocol, **more: Any) -> dict[str, str]:
        """Make the sessions equal once, and return what is left alone."""
        return await make_equal(self.sessions(memory, **more), lambda *_: None)


def play(
    tmp_path: Path,
    body: Callable[[Memory, Machine, Machine], Awaitable[None]],
    program: str = "claude-code",
) -> None:
    """Run a test on the machines of Ann and Bob, whose paths differ in length."""

    async def run(memory: Memory) -> None:
        ann = Machine(tmp_path / "ann", "src/app", program)
        bob = Machine(tmp_path / "bob", "work/clients/app", program)
        await body(memory, ann, bob)

    with_memory(fresh_url(), run)


def rollout(machine: Machine, *texts: str, first: int | None = None) -> None:
    """Write lines as Codex does, numbered from ``first`` on."""
    if not machine.transcript.exists():
        form = {} if first is None else {"history_mode": "paginated"}
        cwd = str(machine.checkout)
        meta = {"id": SESSION, "cwd": cwd, "cli_version": "0.140.0", **form}
        machine.write(numbered(first, "session_meta", meta))
    for number, text in enumerate(texts, start=1):
        item = {"type": "message", "role": "user", "content": text}
        machine.write(numbered(first and first + number, "response_item", item))


def numbered(number: int | None, kind: str, payload: dict[str, object]) -> dict[str, object]:
    """Return a line of Codex."""
    place = {} if number is None else {"ordinal": number}
    return {"timestamp": "2026-12-01T10:00:00.000Z", **place, "type": kind, "payload": payload}


def fork(machine: Machine, base: Path, ordinal: int) -> Path:
    """Write a fork that has the lines of a transcript below a number, and return its file."""
    thread = str(uuid.uuid4())
    place = {"end_ordinal_exclusive": ordinal, "end_byte_offset": length_below(base, ordinal)}
    meta = {
        "id": thread, "cwd": str(machine.checkout), "history_mode": "paginated",
        "history_base": {"thread_id": base.stem[-36:], **place},
    }  # fmt: skip
    path = machine.transcript.with_name(f"rollout-2026-12-01T10-00-00-{thread}.jsonl")
    said = numbered(ordinal + 1, "response_item", {"content": thread})
    machine.write(numbered(ordinal, "session_meta", meta), said, path=path)
    return path


def length_below(path: Path, ordinal: int) -> int:
    """Return the bytes of the lines of a transcript whose numbers are below one."""
    lines = path.read_bytes().splitlines(keepends=True)
    return sum(len(line) for line in lines if json.loads(line)["ordinal"] < ordinal)


def offset_of(path: Path) -> int:
    """Return the byte of its base that a fork names."""
    meta = json.loads(path.read_bytes().splitlines()[0])["payload"]
    return int(meta["history_base"]["end_byte_offset"])
