"""A server of OpenAI's protocol whose answers a test decides, and an extractor's script for it."""

from __future__ import annotations

import itertools
import json
import re
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Reply = str | tuple[int, Any, dict[str, str]]
"""The content of a chat completion; or a status, a body and headers."""


def homes_and_pets(question: str) -> str:
    """Answer an extractor's question: a new home replaces the known ones, a pet adds to them."""
    asked, facts = json.loads(question), []
    known = {int(number): text for number, text in asked["known"].items()}
    for found in re.finditer(r"I (?:moved to|live in) (\w+)|I have a (\w+)", asked["user"]):
        text = f"The user lives in {found[1]}." if found[1] else f"The user has a {found[2]}."
        homes = [at for at, one in known.items() if found[1] and "lives in" in one and one != text]
        repeats = [at for at, one in known.items() if one == text]
        facts.append({"quote": found[0], "text": text, "replaces": homes, "repeats": repeats})
    return json.dumps({"facts": facts})


def with_later_turns(question: str, answer: Callable[[str], str] = homes_and_pets) -> str:
    """Answer a question about several turns, by a script that knows only single turns."""
    asked, lists, numbers = json.loads(question), [], itertools.count(1_001)
    for turn in (asked, *asked.get("later", ())):
        facts = json.loads(answer(json.dumps({**turn, "known": asked["known"]})))["facts"]
        lists.append([{**fact, "number": next(numbers)} for fact in facts])
        asked["known"] |= {str(fact["number"]): fact["text"] for fact in lists[-1]}
    return json.dumps({"facts": lists[0], "later": lists[1:]})


def agent_or_extractor(last: str) -> str:
    """Answer the last message to a model that serves both an agent and its extractor."""
    return homes_and_pets(last) if last.startswith('{"today"') else "All right."


def whole_completion(asked: Any) -> Reply:
    """Answer as ``agent_or_extractor`` does, with all fields that strict clients ask for."""
    last = asked["messages"][-1]["content"]
    message = {"role": "assistant", "content": agent_or_extractor(str(last))}
    choices = [{"index": 0, "message": message, "finish_reason": "stop"}]
    head = {"id": "1", "object": "chat.completion", "created": 1, "model": asked["model"]}
    return 200, {**head, "choices": choices}, {}


class ScriptedModel(ThreadingHTTPServer):
    """Answers each request by ``reply(body)``, and keeps the ``paths`` and bodies in ``asked``.

    With ``keep_alive`` it leaves connections open for further requests, as real services do.
    """

    def __init__(
        self, reply: Callable[[Any], Reply] | None = None, *, keep_alive: bool = False
    ) -> None:
        super().__init__(("127.0.0.1", 0), _KeepingHandler if keep_alive else _Handler)
        self.reply = reply or (lambda asked: homes_and_pets(asked["messages"][-1]["content"]))
        self.asked: list[Any] = []
        self.paths: list[str] = []
        self.headers: list[Any] = []
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.asked.append(asked)
        self.server.paths.append(self.path)
        self.server.headers.append(self.headers)
        reply = self.server.reply(asked)
        if isinstance(reply, str):
            message = {"role": "assistant", "content": reply}
            reply = 200, {"choices": [{"message": message, "finish_reason": "stop"}]}, {}
        status, body, headers = reply
        self.send_response(status)
        for name, value in {"Content-Type": "application/json", **headers}.items():
            self.send_header(name, value)
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        """Keep the output of a test clean."""


class _KeepingHandler(_Handler):
    protocol_version = "HTTP/1.1"
