"""The MCP door: the SDK's client calls the tools of a server that is connected to the node.

Tools show models less than the API returns, so each translation says what its tool must show.
"""

from __future__ import annotations

from time import monotonic
from typing import Any

from mcp import Client

from crdtmem import Claim, connect
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.integrations.mcp.server import MemoryServer, ServedSpace
from tests.product_model.calls import Call, NotOffered, Refusal
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.doors.base import Answer, Door, Parts, Translations, in_json

TOOLS = Translations()
STREAM = "events"
"""The stream of a server that was started without a user."""


class _Refused(Exception):
    """A tool answered with an error."""


class Mcp(Door):
    name = "mcp"

    def answer(self, call: Call) -> Answer:
        try:
            return TOOLS.answer(self, call)
        except _Refused as refused:
            return Answer(Refusal("", str(refused)))

    def call(self, parts: Parts, tool: str, **arguments: Any) -> Any:
        """Call a tool of a server with the space, the user and the author of a call."""
        if parts.by.get("trust"):
            raise NotOffered
        scopes = parts.scopes or ({"user": parts.by["about"]} if parts.by.get("about") else {})
        # Like a program without a scope, such a server reaches all users' memories and tasks.
        served = ServedSpace(
            space=parts.space,
            scopes=scopes,
            everybody=not scopes,
            author=parts.by.get("author", ""),
        )

        async def called() -> Any:
            server = MemoryServer(
                lambda: connect(self.socket, key=self.key, timeout_ms=PATIENCE_MS), served
            )
            try:
                async with Client(server.sdk) as client:
                    return await client.call_tool(tool, arguments)
            finally:
                await server.close()

        result = self.cluster.run(called)
        if result.is_error:
            raise _Refused(result.content[0].text)
        return result.structured_content


def _claim(claim: Any) -> dict[str, Any]:
    authors = getattr(claim, "authors", None) or [claim.author]
    return {"text": str(claim), "by": ", ".join(authors), "at": as_text(claim.recorded_at_us)}


def _memory(fact: Any, *, weak: bool = False) -> dict[str, Any]:
    ids = {claim.dot: {"id": name} for name, claim in fact.rivals.items()}
    claims = [ids.get(claim.dot, {}) | _claim(claim) for claim in fact.as_conflict().claims]
    contested = {"contested": claims} if fact.contested or ids else {}
    contested |= {"replaced_by": [*fact.replaced_by]} if fact.replaced_by else {}
    contested |= {"true_until": as_text(fact.invalid_at_us)} if fact.invalid_at_us else {}
    dated = [one for one in fact.claims or [fact] if (one.valid_at_us or 0) > one.recorded_at_us]
    for one in dated[-1:]:
        since = {"true_from": as_text(one.valid_at_us)}
        contested |= since if str(one) == str(fact) else {"later": [{"text": str(one), **since}]}
    contested |= {"kind": fact.kind} if fact.kind else {}
    return {"id": fact.id, **_claim(fact), **contested, **({"weak": True} if weak else {})}


@TOOLS.of("facts.add")
def _remember(door, parts, text, kind=None):
    return in_json(door.call(parts, "remember", text=text, **({"kind": kind} if kind else {})))


@TOOLS.of("facts.prompt")
def _prompt(door, parts, messages, **asked):
    made = door.call(parts, "prompt", messages=messages, **asked)
    shown = [made["text"], made.get("standing_left_out", 0)]
    return in_json(shown, lambda prompt: [prompt.text, prompt.standing_left_out])


@TOOLS.of("facts.delete")
def _forget(door, parts, fact_id):
    return in_json(door.call(parts, "forget", id=fact_id))


@TOOLS.of("facts.recall")
def _recall(door, parts, question, count=10, as_of=None):
    if as_of is None:
        found = door.call(parts, "recall", question=question, count=count)["memories"]
        return in_json(found, lambda hits: [_memory(hit.fact, weak=hit.weak) for hit in hits])
    if count != 10 or _forgotten_at(door, parts, as_of):
        raise NotOffered
    found = door.call(parts, "as_of", question=question, moment=str(as_of))["memories"]
    return in_json(found, lambda hits: [_memory(hit.fact) for hit in hits])


@TOOLS.of("facts.get_all")
def _newest(door, parts, limit=100):
    return in_json(door.call(parts, "recall", count=limit)["memories"], _memories)


@TOOLS.of("facts.relate")
def _relate(door, parts, fact_id, relation, other):
    return in_json(door.call(parts, "relate", id=fact_id, relation=relation, other=other))


@TOOLS.of("facts.conflicts", "facts.conflicts_page")
def _conflicts(door, parts):
    return in_json(door.call(parts, "conflicts")["conflicts"], _memories)


@TOOLS.of("facts.as_of")
def _as_of(door, parts, moment):
    gone = _forgotten_at(door, parts, moment)
    found = door.call(parts, "as_of", moment=str(moment))["memories"]
    return in_json(found, lambda facts: _memories([fact for fact in facts if fact.id not in gone]))


def _as_program(door, parts, read):
    """Return the result of a function of the facts, whose whole past a program may read."""

    async def called():
        async with await connect(door.socket, timeout_ms=PATIENCE_MS) as memory:
            facts = memory.space(*parts.space).facts
            return await read(facts.of(**parts.scopes) if parts.scopes else facts)

    return door.cluster.run(called)


async def _forgotten_texts(facts, fact_id) -> set[str]:
    """Return the texts that a fact had before it was deleted, and has not had since.

    Raises ``NotOffered`` for a turn, an expiry, or a deletion of only some claims.
    """
    history, standing, texts, forgotten = await facts.history(fact_id), {}, set(), set()
    if history.missing or history.cursor:
        raise NotOffered
    for version in [version for version in history.versions if version.field == "claim"]:
        ended = [standing.pop(dot) for dot in version.superseded or () if dot in standing]
        if not version.removed:
            claim = standing[version.dot] = Claim.of(version.value)
            texts.add(str(claim))
            forgotten.discard(str(claim))
            if claim.source in SPEAKERS:
                raise NotOffered
        elif not standing:
            forgotten |= texts
        elif not ended or {*map(str, ended)} - {*map(str, standing.values())}:
            raise NotOffered
    if standing and await facts.get(fact_id) is None:
        raise NotOffered
    return forgotten


def _forgotten_at(door, parts, moment) -> set[str]:
    """Return the ids of the facts of a moment that a model may no longer read."""

    async def read(facts):
        gone = set()
        for fact in (past := await facts.as_of(moment, everybody=True)):
            texts = {str(claim) for claim in fact.claims or [fact]}
            if forgotten := texts & await _forgotten_texts(facts, fact.id):
                gone.add(fact.id)
            if forgotten and forgotten != texts:
                raise NotOffered
        if any(gone & fact.rivals.keys() for fact in past):
            raise NotOffered
        return gone

    return _as_program(door, parts, read)


def _memories(facts: Any) -> list[dict[str, Any]]:
    return list(map(_memory, facts))


@TOOLS.of("facts.history")
def _history(door, parts, fact_id):
    forgotten = _as_program(door, parts, lambda facts: _forgotten_texts(facts, fact_id))

    def shown(history):
        claims = [version for version in history.versions if version.field == "claim"]
        texts = [None if version.removed else str(Claim.of(version.value)) for version in claims]
        times = [as_text(version.physical_us) for version in claims]
        return [pair for pair in zip(texts, times, strict=True) if pair[0] not in forgotten]

    versions = door.call(parts, "history", id=fact_id)["versions"]
    return in_json([[one["text"], one["at"]] for one in versions], shown)


@TOOLS.of("stream.publish")
def _log_event(door, parts, value, kind="", key="", answers=""):
    if parts.key != STREAM or type(value) is not str or parts.by.get("about"):
        raise NotOffered
    logged = door.call(parts, "log_event", text=value, kind=kind, about=key, answers=answers)
    return in_json({"dot": logged["id"]})


@TOOLS.of("stream.read")
def _events(door, parts, *, last):
    def shown(page):
        return [(one.dot, one.kind, str(one.value), one.key, one.answers) for one in page.events]

    if parts.key != STREAM:
        raise NotOffered
    names = "id", "kind", "text", "about", "answers"
    events = door.call(parts, "events", count=last)["events"]
    return in_json([[event.get(name, "") for name in names] for event in events], shown)


@TOOLS.of("tasks.add")
def _add_task(door, parts, value, kind="", priority=0, key="", delay_ms=0):
    if parts.by.get("about") or delay_ms % 60_000:
        # The server of a user keeps its tasks in a space of their own.
        raise NotOffered
    options = {"kind": kind, "priority": priority, "key": key, "delay_minutes": delay_ms // 60_000}
    return in_json(door.call(parts, "add_task", task=value, **options))


@TOOLS.of("tasks.claim")
def _claim_task(door, parts, *, kinds, for_ms, timeout_ms):
    # The tool waits only for a moment.
    asked, ends_s = {"kinds": kinds, "minutes": for_ms // 60_000}, monotonic() + timeout_ms / 1e3
    while "claim" not in (claimed := door.call(parts, "claim_task", **asked)):
        if monotonic() > ends_s:
            return in_json(None)
    name, _, number = claimed["claim"].partition(":")
    return in_json({"id": name, "number": int(number), "value": claimed["task"]})


@TOOLS.of("tasks.done", "tasks.release")
def _finish_task(door, parts, claim, **outcome):
    # Without an error, the tool finishes the task.
    if not any(outcome.values()):
        raise NotOffered
    door.call(parts, "finish_task", claim=claim, **outcome)
    return in_json(None)


@TOOLS.of("tasks.cancel", "tasks.retry")
def _change_task(door, parts, name):
    door.call(parts, f"{parts.method}_task", id=name)
    return in_json(None)


@TOOLS.of("tasks.counts")
def _count_tasks(door, parts):
    return in_json(door.call(parts, "task_status"))


@TOOLS.of("tasks.wait")
def _await_task(door, parts, name):
    status = door.call(parts, "task_status", id=name, wait_seconds=30)
    return in_json([status["state"], status.get("result")], lambda task: (task.state, task.result))
