"""Has Claude Code or Codex write a session on one machine, and go on with it on another.

``test_real_agents`` runs this program in a network namespace that has only its loopback, on which a
model with fixed answers listens. Its arguments are the agent, its program, and an empty folder.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

import zstandard

from tests.integrations.sessions.machines import Machine, offset_of
from tests.support.capabilities import ROOT

THINKING = {"type": "thinking", "thinking": "", "signature": "c2lnbmVk"}


class Model(BaseHTTPRequestHandler):
    """Answers "done"; Claude Code is first told to run a command with a long output."""

    asked: ClassVar[list[dict[str, Any]]] = []

    def log_message(self, *_: Any) -> None:
        """Print nothing."""

    def do_POST(self) -> None:
        """Answer as the agent's provider does."""
        raw = self.rfile.read(int(self.headers["content-length"]))
        body = json.loads(raw)
        self.asked.append(body)
        is_first = bool(body.get("tools")) and b'"type":"tool_result"' not in raw
        events = responses() if "input" in body else messages(body["model"], is_first=is_first)
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.end_headers()
        for event in events:
            self.wfile.write(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n".encode())


def responses() -> Iterator[dict[str, Any]]:
    """Yield the events of an answer to Codex."""
    content = [{"type": "output_text", "text": "done"}]
    item = {"type": "message", "role": "assistant", "content": content}
    yield {"type": "response.created", "response": {"id": "r"}}
    yield {"type": "response.output_item.done", "item": item}
    yield {"type": "response.completed", "response": {"id": "r"}}


def messages(model: str, *, is_first: bool) -> Iterator[dict[str, Any]]:
    """Yield the events of an answer to Claude Code."""
    usage, number = {"input_tokens": 1, "output_tokens": 1}, len(Model.asked)
    message = {"id": f"msg_{number}", "role": "assistant", "model": model, "content": []}
    blocks: list[tuple[dict[str, Any], dict[str, Any]]] = [
        ({"type": "text", "text": ""}, {"type": "text_delta", "text": "done"})
    ]
    if is_first:
        call = {"type": "tool_use", "id": f"toolu_{number}", "name": "Bash", "input": {}}
        command = {"type": "input_json_delta", "partial_json": '{"command":"seq 30000"}'}
        signature = {"type": "signature_delta", "signature": THINKING["signature"]}
        blocks = [(THINKING, signature), (call, command)]
    yield {"type": "message_start", "message": {"type": "message", **message, "usage": usage}}
    for index, (block, delta) in enumerate(blocks):
        yield {"type": "content_block_start", "index": index, "content_block": block}
        yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    stop = {"stop_reason": "tool_use" if is_first else "end_turn"}
    yield {"type": "message_delta", "delta": stop, "usage": usage}
    yield {"type": "message_stop"}


class User:
    """Runs the agent and crdtmem in the checkout of a machine."""

    def __init__(self, machine: Machine, agent: str, program: str, url: str) -> None:
        self.machine, self._agent, self._program = machine, agent, program
        environment = {
            "HOME": str(machine.home), "PATH": "/usr/bin:/bin", "PYTHONPATH": str(ROOT),
            "ANTHROPIC_BASE_URL": url, "ANTHROPIC_API_KEY": "invented",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        }  # fmt: skip
        self._where: dict[str, Any] = {"env": environment, "cwd": machine.checkout, "text": True}
        if agent == "codex":
            provider = f'{{name = "fixed", base_url = "{url}/v1", wire_api = "responses"}}'
            (machine.agent.home / "config.toml").write_text(
                f'model = "fixed"\nmodel_provider = "fixed"\nmodel_providers.fixed = {provider}\n'
            )

    def _run(self, *command: str) -> str:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, check=False, timeout=90,
            **self._where,
        )  # fmt: skip
        assert done.returncode == 0, done
        return str(done.stdout + done.stderr)

    def ask(self, *words: str) -> str:
        """Run the agent, and return what it last sent to the model."""
        Model.asked.clear()
        self._run(self._program, *words)
        return json.dumps([one for one in Model.asked if one.get("tools")][-1], ensure_ascii=False)

    def sync(self) -> None:
        """Make the sessions equal, over a store that both machines reach."""
        store = f"--node=sqlite:///{self.machine.home.parent}/store.db"
        command = "sessions", "sync", self._agent, "--once", f"--author={self.machine.name}"
        said = self._run(sys.executable, "-m", "crdtmem", *command, store)
        assert said.startswith("equal; "), said

    @contextmanager
    def server(self) -> Iterator[Any]:
        """Yield a function that calls the server behind Codex's own lists of sessions."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([self._program, "app-server"], **pipes, **self._where) as process:

            def call(method: str, **params: Any) -> Any:
                assert process.stdin is not None
                request = {"id": 1, "method": method, "params": params}
                print(json.dumps(request), file=process.stdin, flush=True)
                answers = map(json.loads, process.stdout or ())
                answer = next(one for one in answers if one.get("id") == 1)
                assert "result" in answer, answer
                return answer["result"]

            call("initialize", clientInfo={"name": "test", "version": "1"})
            yield call

    def listed(self, *, archived: bool) -> set[str]:
        """Return the threads that Codex lists for the checkout."""
        with self.server() as call:
            kinds, cwd = ["cli", "exec", "vscode", "appServer"], str(self.machine.checkout)
            found = call("thread/list", archived=archived, cwd=cwd, sourceKinds=kinds)
        return {one["id"] for one in found["data"]}


def with_claude_code(ann: User, bob: User) -> None:
    """Go on with a session that has a signed block and the file of a tool's result."""
    ann.ask("-p", "first words", "--allowedTools", "Bash(seq:*)")
    ann.sync()
    bob.sync()
    sent = bob.ask("-p", "--continue", "second words")
    assert "first words" in sent
    assert THINKING["signature"] in sent
    assert str(bob.machine.checkout) in sent, "the model is told of the new folder"
    results = [[*one.machine.agent.root.rglob("tool-results/*")] for one in (ann, bob)]
    assert results[0][0].read_bytes() == results[1][0].read_bytes()
    bob.sync()
    ann.sync()
    assert "second words" in ann.ask("-p", "--continue", "third words")


def with_codex(ann: User, bob: User) -> None:
    """List and go on with a compressed session, its fork, and an archived one."""
    bob.ask("exec", "own words")
    (own,) = bob.listed(archived=False)
    ann.ask("exec", "first words")
    (base,) = ann.listed(archived=False)
    ann.ask("exec", "old words")
    (old,) = ann.listed(archived=False) - {base}
    with ann.server() as call:
        fork = call("thread/fork", threadId=base)["thread"]["id"]
        call("thread/archive", threadId=old)
    ann.ask("exec", "resume", fork, "forked words")
    (plain,) = ann.machine.agent.root.rglob(f"*{base}.jsonl")
    plain.with_suffix(".jsonl.zst").write_bytes(zstandard.compress(plain.read_bytes()))
    plain.unlink()
    ann.sync()
    bob.sync()
    forks = [next(one.machine.agent.root.rglob(f"*{fork}.jsonl")) for one in (ann, bob)]
    assert offset_of(forks[0]) > offset_of(forks[1])
    listed = bob.listed(archived=False), bob.listed(archived=True)
    assert listed == ({own, base, fork}, {old}), (listed, own, base, fork, old)
    sent = bob.ask("exec", "resume", fork, "second words")
    assert "first words" in sent
    assert "forked words" in sent
    assert f"<cwd>{bob.machine.checkout}</cwd>" in sent, "the model is told of the new folder"
    bob.ask("exec", "resume", base, "third words")
    bob.sync()
    ann.sync()
    assert "second words" in ann.ask("exec", "resume", fork, "more")
    assert "third words" in ann.ask("exec", "resume", base, "more")


def main(agent: str, program: str, folder: str) -> None:
    """Run the story of an agent."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    model = ThreadingHTTPServer(("127.0.0.1", 0), Model)
    threading.Thread(target=model.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{model.server_port}"
    ann, bob = [
        User(Machine(Path(folder, name), checkout, agent), agent, program, url)
        for name, checkout in (("ann", "work/for/clients/app"), ("bob", "🚀/app"))
    ]
    (with_codex if agent == "codex" else with_claude_code)(ann, bob)


if __name__ == "__main__":
    main(*sys.argv[1:])
