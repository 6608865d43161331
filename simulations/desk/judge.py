"""The model that the desk's nodes ask as their judge, and the checks of its verdicts.

The model is a rule behind OpenAI's protocol, on loopback: a later fact on a topic replaces an
earlier one. It notes each pair that it is asked about, and fails now and then as a service does.
"""

from __future__ import annotations

import json
import socket
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from aiohttp import web

from crdtmem import Fact
from simulations.desk.app import SPACE, TOPICS
from simulations.desk.chats import extracted
from simulations.desk.findings import Findings, finding_for
from simulations.desk.holdings import NodeContents
from simulations.desk.ledger import Ledger

_FAILS_EVERY: Final = 200
_TAKEOVER_S: Final = 60
"""After an accident, a node may ask again about the pairs of so many seconds before it."""


def topic_of(text: str) -> str:
    """Return the topic of a fact that an agent has added; empty for any other text."""
    head = text.removesuffix(" euros.").rstrip("0123456789,.")
    return next((name for name, (_, news) in TOPICS.items() if news.split("{")[0] == head), "")


class RuleModel:
    """Serves ``/v1/chat/completions`` while ``running``."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._requests = 0
        self._socket = socket.socket()
        self._socket.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{self._socket.getsockname()[1]}/v1"
        self.settings = {"url": url, "model": "rule", "spaces": SPACE, "calls_per_hour": 1_000_000}
        """The section ``judge`` of a node's settings; with other ``spaces`` also ``learn``."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Answer until the block ends."""
        runner = web.ServerRunner(web.Server(self._answer, access_log=None))
        await runner.setup()
        await web.SockSite(runner, self._socket).start()
        try:
            yield
        finally:
            await runner.cleanup()

    async def _answer(self, request: Any) -> web.Response:
        self._requests += 1
        if self._requests % _FAILS_EVERY == 0:
            return web.Response(status=503)
        pair = json.loads((await request.json())["messages"][-1]["content"])
        if "user" in pair:
            return web.json_response({"choices": [{"message": {"content": extracted(pair)}}]})
        self._ledger.judged[frozenset(pair.values())].append(time.time())
        earlier, later = topic_of(pair["earlier"]), topic_of(pair["later"])
        relation = "replaces" if earlier and earlier == later else "compatible"
        return web.json_response({"choices": [{"message": {"content": relation}}]})


def _repeated_texts(ledger: Ledger) -> set[str]:
    """Return the facts that were added again, since their ticket went to a second agent."""
    added = Counter(step.details["text"] for step in ledger.steps["fact"])
    return {text for text, times in added.items() if times > 1}


def judged_once(ledger: Ledger) -> Findings:
    """Check that the model is asked about a pair once, unless an accident has hit its judge."""
    repeated = _repeated_texts(ledger)
    again = [
        " / ".join(sorted(pair))
        for pair, times_s in ledger.judged.items()
        if len(times_s) > 1
        and all(map(topic_of, pair))
        and repeated.isdisjoint(pair)
        and not any(
            one.began_s - _TAKEOVER_S <= times_s[0] and one.began_s <= times_s[-1]
            for one in ledger.accidents
            if one.kind not in ("open", "kill_shard") and times_s[0] <= one.ended_s
        )
    ]
    yield from finding_for(again, "pairs that were judged twice")


def unjudged(facts: list[Fact], ledger: Ledger) -> list[str]:
    """Return the facts that stand beside another one on their topic, and are in no conflict."""
    repeated = _repeated_texts(ledger)
    groups: dict[tuple[str | None, str], list[Fact]] = defaultdict(list)
    for fact in facts:
        if topic_of(str(fact)):
            groups[fact.user, topic_of(str(fact))].append(fact)
    found: list[str] = []
    for group in groups.values():
        holding = [fact for fact in group if not fact.replaced_by]
        # A fact that was added again lives longer than the one that has replaced it.
        if len(holding) > 1 and repeated.isdisjoint(map(str, holding)):
            found += [str(fact) for fact in holding if not fact.rivals]
    return found


def verdicts(ledger: Ledger, held: NodeContents) -> Findings:
    """Check that right verdicts leave one fact per customer and topic, or a conflict."""
    yield from finding_for(unjudged(held.judged, ledger), "facts that no verdict relates")
    wrong = [
        f"{fact} / {verdict.claim}"
        for fact in held.judged
        for verdict in fact.verdicts
        if topic_of(str(fact)) != topic_of(str(verdict.claim)) or verdict.claim.user != fact.user
    ]
    yield from finding_for(wrong, "verdicts that the model has not given")
