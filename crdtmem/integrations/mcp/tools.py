"""The tools of the MCP server: their arguments, descriptions and results.

A ``ToolSpec`` describes one tool; ``TOOLS`` lists them all. First come the memory's own tools: for
facts with their authors, conflicts and past, for events, and for tasks. The others are those of
MCP's reference memory server. This module does not import the SDK.

A tool that reads the past does so through ``UnforgottenPast``, which withholds forgotten texts.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from heapq import merge
from operator import attrgetter
from typing import Any, Final, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from crdtmem.api.choices import Choice
from crdtmem.api.facts import Claim, Fact, Facts, Remembered
from crdtmem.api.facts.fact import is_ahead, later_claims
from crdtmem.api.facts.graph_keys import OBSERVATION
from crdtmem.api.facts.hits import Recalled
from crdtmem.api.facts.lines import MOST_QUOTED
from crdtmem.api.facts.outdated_turns import changes_of, with_changes
from crdtmem.api.facts.reader import note_on_gaps
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.api.facts.unforgotten import UnforgottenPast
from crdtmem.api.moments import parse_as_of, parse_moment
from crdtmem.api.session import MemoryProtocol
from crdtmem.api.shards.tenants import concerning
from crdtmem.api.streams.stream import Stream
from crdtmem.api.transfer.export import value_of_json
from crdtmem.crdt.edits import ABSENT
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue, UnknownName
from crdtmem.integrations.mcp.graph import KnowledgeGraph, observation_start
from crdtmem.integrations.mcp.tasks import AgentTasks
from crdtmem.integrations.mcp.values import ValueConflicts

_MOST_LISTED: Final = 100
"""The most facts that a tool lists at once."""

_LETTERS: Final = 40_000
"""The most letters of the texts of an answer, about 10,000 tokens; clients refuse much more."""

_RECALL_TOKENS: Final = 12_000
"""The most tokens of the memories that ``recall`` returns, with their ids, authors and times."""

_NEAREST: Final = 3
"""The number of earlier memories that ``remember`` returns."""

_PAST_HITS: Final = 10
"""The number of memories with which ``as_of`` answers a question."""

_CUT_LETTERS: Final = 300
"""The letters that remain of a text that would exceed the limit of an answer."""


@dataclass(frozen=True, slots=True)
class ToolContext:
    """The objects that a tool call uses: the memory, and its graph, facts, events and tasks."""

    memory: MemoryProtocol
    graph: KnowledgeGraph
    facts: Facts
    streams: Sequence[Stream[Any]]
    tasks: AgentTasks
    values: ValueConflicts


Run = Callable[[ToolContext, Any], Awaitable[Any]]
"""Carries out a tool with its arguments."""


# ------------------------------------------------------------------ arguments


class _Strict(BaseModel):
    """Arguments among which an unknown one is an error: a model would take it for obeyed.

    Only the tools that add to the graph ignore unknown ones, as the reference server does.
    """

    model_config = ConfigDict(extra="forbid")


class _NoArguments(_Strict):
    pass


class _Entity(BaseModel):
    name: str = Field(description="The name of the entity")
    entity_type: str = Field(alias="entityType", description="The type of the entity")
    observations: list[str] = Field(
        description="An array of observation contents associated with the entity"
    )


class _Relation(BaseModel):
    source: str = Field(
        alias="from", description="The name of the entity where the relation starts"
    )
    to: str = Field(description="The name of the entity where the relation ends")
    relation_type: str = Field(alias="relationType", description="The type of the relation")


class _Observations(BaseModel):
    entity_name: str = Field(
        alias="entityName", description="The name of the entity to add the observations to"
    )
    contents: list[str] = Field(description="An array of observation contents to add")


class _Deletions(_Strict):
    entity_name: str = Field(
        alias="entityName", description="The name of the entity containing the observations"
    )
    observations: list[str] = Field(description="An array of observations to delete")


class _CreateEntities(BaseModel):
    entities: list[_Entity]


class _CreateRelations(BaseModel):
    relations: list[_Relation]


class _AddObservations(BaseModel):
    observations: list[_Observations]


class _DeleteEntities(_Strict):
    entity_names: list[str] = Field(
        alias="entityNames", description="An array of entity names to delete"
    )


class _DeleteObservations(_Strict):
    deletions: list[_Deletions]


class _DeleteRelations(_Strict):
    relations: list[_Relation]


class _SearchNodes(_Strict):
    query: str = Field(
        description="The search query to match against entity names, types, and observation content"
    )


class _OpenNodes(_Strict):
    names: list[str] = Field(description="An array of entity names to retrieve")


class _Remember(_Strict):
    text: str = Field(min_length=1, description="One fact, as a sentence that stands on its own")
    replaces: str | None = Field(
        None, description="The id of an outdated or contested memory that this one replaces"
    )
    kind: Literal["always", "wish", "none"] | None = Field(
        None,
        description="always: every prompt needs it, such as identity, health or how to answer. "
        "wish: a preference for some topic. none: remove such a mark. To change the mark of a "
        "memory, repeat its text and pass its id as replaces",
    )


class _Relate(_Strict):
    id: str = Field(min_length=1, description="The id of a memory, usually the newer one")
    relation: Literal["replaces", "conflicts", "same", "compatible"] = Field(
        description="replaces: the other one is outdated. conflicts: both cannot be true, and you "
        "do not know which is. same: they say the same. compatible: both hold"
    )
    other: str = Field(min_length=1, description="The id of the other memory")


class _Recall(_Strict):
    question: str | None = Field(
        None,
        min_length=1,
        description="What you want to know, in your own words; without it, the newest memories",
    )
    count: int = Field(10, ge=1, le=_MOST_LISTED, description="The most memories to return")


class _Message(_Strict):
    role: str = Field(description="user or assistant")
    content: str = Field(description="The text of the message")


class _Prompt(_Strict):
    messages: list[_Message] = Field(
        min_length=1, max_length=1_000, description="The conversation so far, the oldest first"
    )
    conversation: str = Field("", description="The name under which its turns are stored, if any")
    budget_tokens: int = Field(
        1_000, ge=1, le=_RECALL_TOKENS, description="The most tokens of the text"
    )


class _Id(_Strict):
    id: str = Field(min_length=1, description="The id of a memory, as recall returns it")


class _Part(_Strict):
    path: list[str | int] = Field(description="A path that the siblings list")
    value: Any = Field(None, description="The value of that part; leave it out to remove the part")


class _Settle(_Strict):
    key: str = Field(min_length=1, description="The key of a value that conflicts lists")
    dots: list[str] = Field(min_length=1, description="The dots of all its siblings")
    side: str | None = Field(None, description="The dot of the sibling that is right")
    parts: list[_Part] = Field([], description="Contested parts to decide one by one")


class _AsOf(_Strict):
    moment: str = Field(
        min_length=1,
        description="A time such as 2026-03-01T12:30, yesterday or 2h (ago); UTC without a zone",
    )
    question: str | None = Field(
        None, description="What you want to know; without it, the newest memories of that time"
    )


class _LogEvent(_Strict):
    text: str = Field(min_length=1, description="What happened, as a sentence")
    kind: str = Field("note", description="Such as decision, approval, result or note")
    about: str = Field("", description="What it belongs to, such as a task, to find it by")
    answers: str = Field("", description="The id of the event that this one answers")


class _Events(_Strict):
    count: int = Field(20, ge=1, le=_MOST_LISTED, description="The most events to return")
    kind: str = Field("", description="Only events of this kind, among the last 1,000")
    about: str = Field("", description="Only events about this")
    since: str = Field("", description="Only events since a time such as 2h (ago) or yesterday")


class _AddTask(_Strict):
    task: str = Field(min_length=1, description="What to do, with all that a worker has to know")
    kind: str = Field("", description="A kind, for workers that do only some kinds")
    delay_minutes: int = Field(0, ge=0, description="How long no agent is to begin it")
    priority: int = Field(0, description="Tasks with a higher priority are handed out first")
    key: str = Field(
        "", description="A name for this piece of work: no second task with it is added"
    )


class _TaskStatus(_Strict):
    id: str = Field("", description="The id that add_task returned; without it, counts of all")
    wait_seconds: int = Field(0, ge=0, le=30, description="How long to wait for the task to end")


class _TaskId(_Strict):
    id: str = Field(min_length=1, description="The id that add_task returned")


class _ClaimTask(_Strict):
    kinds: list[str] = Field([], description="Only tasks of these kinds; by default of any")
    minutes: int = Field(30, ge=1, le=1_440, description="How long you need at most")


class _FinishTask(_Strict):
    claim: str = Field(min_length=1, description="The claim that claim_task returned")
    result: str = Field("", description="What came out, for other agents")
    error: str = Field("", description="Why it could not be done; another agent then tries")


# ------------------------------------------------------------------ the graph's tools


def _graph(name: str, result: str = "") -> Run:
    """Return the call of that method of the graph, whose argument is that of the tool."""

    async def run(caller: ToolContext, given: Any) -> Any:
        found = await getattr(caller.graph, name)(*given.model_dump(by_alias=True).values())
        if result == "message":
            deleted = name.removeprefix("delete_").capitalize()
            return {"success": True, "message": f"{deleted} deleted successfully"}
        return {result: found} if result else found

    return run


# ------------------------------------------------------------------ the memory's tools


def _filled(**fields: Any) -> dict[str, Any]:
    """Return the optional fields of a result without those that are empty or false."""
    return {name: value for name, value in fields.items() if value}


def _shown(fact: Fact) -> dict[str, Any]:
    """Return what a model needs to know of a fact."""
    is_observation = OBSERVATION in fact.tags
    shown: dict[str, Any] = {
        "id": fact.id,
        "text": _claim_text(fact, is_observation=is_observation),
        **_author_and_time(fact),
    }
    ids = {claim.dot: {"id": name} for name, claim in fact.rivals.items()}
    if (conflict := fact.as_conflict()).contested:
        shown["contested"] = [
            {
                **ids.get(claim.dot, {}),
                "text": _claim_text(claim, is_observation=is_observation),
                **_author_and_time(claim),
            }
            for claim in conflict.claims
        ]
    later = [
        {"text": _claim_text(claim, is_observation=is_observation), **_period(claim)}
        for claim in later_claims(fact)[:MOST_QUOTED]
    ]
    now = [
        {"text": str(change), **_author_and_time(change)}
        for change in changes_of(fact).values()
        if str(change)
    ]
    return shown | _filled(
        later=later, **_period(fact), replaced_by=[*fact.replaced_by], now=now, kind=fact.kind
    )


def _period(claim: Claim) -> dict[str, str]:
    """Return the end of a claim, and its beginning if it was written ahead of that."""
    times = {"true_from": is_ahead(claim) and claim.valid_at_us, "true_until": claim.invalid_at_us}
    return {name: as_text(time_us) for name, time_us in times.items() if time_us}


def _claim_text(claim: Claim, *, is_observation: bool) -> str:
    """Return a claim as text; an observation reads ``Alice: likes tea``."""
    if is_observation and claim.text is None:
        return f"{observation_start(claim.subject)}{claim.object}"
    return str(claim)


def _author_and_time(claim: Any) -> dict[str, Any]:
    """Return the author and time of a claim or version."""
    authors = getattr(claim, "authors", ()) or filter(None, [claim.author])
    recorded_us = getattr(claim, "recorded_at_us", None) or claim.physical_us
    return {"by": ", ".join(authors) or claim.region, "at": as_text(recorded_us)}


def _listed(name: str, facts: Sequence[Fact], *, more: bool) -> dict[str, Any]:
    """Return a list of facts, which says if there are more than it shows."""
    shown = _truncate_texts([_shown(fact) for fact in facts])
    return {name: shown, **_filled(more=more)}


def _truncate_texts(
    shown: list[dict[str, Any]], hint: str = "history shows all", left: int = _LETTERS
) -> list[dict[str, Any]]:
    """Truncate, in place, the texts that exceed a response's size limit; return ``shown``.

    Each truncated fact or version gets a field ``cut`` with its full length and ``hint``.
    """
    for one in (
        part
        for fact in shown
        for part in (fact, *fact.get("contested", ()), *fact.get("now", ()), *fact.get("later", ()))
    ):
        text = one["text"] or ""
        if len(text) > max(left, _CUT_LETTERS):
            one["text"] = text[:_CUT_LETTERS]
            one["cut"] = f"the first {_CUT_LETTERS} of {len(text):,} letters; {hint}"
        left -= len(one["text"] or "")
    return shown


def _within_tokens(shown: list[dict[str, Any]], *, more: bool = False) -> dict[str, Any]:
    """Return the first memories that fit ``_RECALL_TOKENS``; a long one is cut to fit."""

    def size(memory: dict[str, Any]) -> int:
        return about_tokens(json.dumps({"memories": [memory]}, ensure_ascii=False, indent=2))

    left = _RECALL_TOKENS
    for at, memory in enumerate(_truncate_texts(shown)):
        if size(memory) > left:
            _truncate_texts([memory], left=0)
        left -= size(memory)
        if left < 0:
            return {"memories": shown[:at], "more": True}
    return {"memories": shown, **_filled(more=more)}


async def _remember(caller: ToolContext, given: Any) -> Any:
    mark: dict[str, Any] = {}
    if given.kind is not None:
        mark["kind"] = "" if given.kind == "none" else given.kind
    if given.replaces is None:
        done = await caller.facts.add(given.text, nearest=_NEAREST, **mark)
    elif mark and str(await caller.facts.get(given.replaces) or "") == given.text:
        # Only the mark changes, so the memory keeps its author.
        done = await caller.facts.update(given.replaces, **mark)
    else:
        done = await caller.graph.replace(given.replaces, given.text)
        if mark:
            await caller.facts.update(done.id, **mark)
    if done.action != "add" or not done.nearest:
        return _outcome(done)
    return {**_outcome(done), **_listed("nearest", done.nearest, more=False)}


async def _relate(caller: ToolContext, given: Any) -> Any:
    return _outcome(await caller.facts.relate(given.id, given.relation, given.other))


async def _forget(caller: ToolContext, given: Any) -> Any:
    return _outcome(await caller.graph.forget(given.id))


def _outcome(done: Remembered) -> dict[str, Any]:
    """Return the outcome of a write, with the reason if it is not what was asked for."""
    notes = _filled(reason=done.reason, linked=[*done.linked])
    return {"id": done.id, "action": done.action, **notes}


async def _recall(caller: ToolContext, given: Any) -> Any:
    if given.question is None:
        newest = await caller.facts.get_all(limit=given.count)
        facts = newest.facts
        for place in caller.facts._places():
            facts = await place._stored().ruled(partial(with_changes, facts))
        return _within_tokens([*map(_shown, facts)], more=newest.after is not None)
    found = await caller.facts.recall(given.question, count=given.count)
    shown = [_shown(hit.fact) | _filled(weak=hit.weak) for hit in found.hits]
    return {**_within_tokens(shown), **_degradation(found)}


async def _prompt(caller: ToolContext, given: Any) -> Any:
    if "user" not in caller.facts.scopes:
        raise InvalidValue(
            "a prompt is made for one user, and this server has none",
            hint="use recall, or start the server with --user",
        )
    made = await caller.facts.prompt(
        given.messages, conversation=given.conversation, budget_tokens=given.budget_tokens
    )
    notes = _filled(standing_left_out=made.standing_left_out, degraded=made.degraded)
    return {"text": made.text, **notes}


def _degradation(found: Recalled) -> dict[str, str]:
    """Return a note if a search may have missed memories, so that the agent concludes nothing."""
    return _filled(degraded=found.degraded)


async def _history(caller: ToolContext, given: Any) -> Any:
    page = await caller.facts.history(given.id, limit=_MOST_LISTED)
    note = await note_on_gaps(caller.facts, page)
    if not page.versions:
        hint = "take an id from recall" + (note and f"; or it was deleted, and is {note}")
        raise UnknownName(f"there is no memory {given.id!r:.60}", hint=hint)
    is_observation = any(version.field == f"tag:{OBSERVATION}" for version in page.versions)
    versions = await UnforgottenPast(caller.facts).versions(given.id)
    return {
        "versions": [
            {
                "text": None
                if version.removed
                else _claim_text(Claim.of(version.value), is_observation=is_observation),
                **_author_and_time(version),
            }
            for version in versions[-_MOST_LISTED:]
        ],
        **_filled(more=len(versions) > _MOST_LISTED, incomplete=note),
    }


async def _conflicts(caller: ToolContext, _: Any) -> Any:
    found = await caller.facts.conflicts_page(limit=_MOST_LISTED)
    result = _listed("conflicts", found.facts, more=found.after is not None)
    left = _LETTERS - len(str(result))
    values, has_more = await caller.values.listed(_MOST_LISTED, left)
    return result | _filled(values=values, more=has_more)


async def _settle(caller: ToolContext, given: Any) -> Any:
    parts = {
        tuple(part.path): value_of_json(part.value) if "value" in part.model_fields_set else ABSENT
        for part in given.parts
    }
    await caller.values.settle(given.key, given.dots, Choice(given.side, parts))
    return {"settled": given.key}


async def _as_of(caller: ToolContext, given: Any) -> Any:
    asked = parse_as_of(given.moment, caller.memory.now_us())
    moment = asked
    if not isinstance(moment, Context):
        with concerning(caller.facts._spaces):
            moment = await caller.memory.moment(**asked._asdict())  # type: ignore[union-attr]
    past = UnforgottenPast(caller.facts)
    if given.question is not None:
        found = await past.recall(given.question, moment, _PAST_HITS)
        return {
            **_listed("memories", [hit.fact for hit in found], more=False),
            **_degradation(found),
        }
    facts = await past.as_of(moment, _MOST_LISTED + 1)
    return _listed("memories", facts[:_MOST_LISTED], more=len(facts) > _MOST_LISTED)


async def _log_event(caller: ToolContext, given: Any) -> Any:
    event = await caller.streams[0].publish(
        given.text, kind=given.kind, key=given.about, answers=given.answers
    )
    return {"id": event.dot}


async def _events(caller: ToolContext, given: Any) -> Any:
    last = 10 * _MOST_LISTED if given.kind or given.since else given.count
    pages = [await stream.read(last=last, key=given.about) for stream in caller.streams]
    events = merge(*[page.events for page in pages], key=attrgetter("at_us"))
    since_us = parse_moment(given.since, caller.memory.now_us()) if given.since else 0
    found = [
        {
            "id": event.dot,
            "kind": event.kind,
            "text": str(event.value),
            "by": event.author or event.region,
            "at": as_text(event.at_us),
            **_filled(about=event.key, answers=event.answers),
        }
        for event in events
        if event.at_us >= since_us and given.kind in ("", event.kind)
    ]
    # The newest keep their texts whole.
    return {
        "events": _truncate_texts(found[: -given.count - 1 : -1], "ask for fewer to see all")[::-1]
    }


async def _add_task(caller: ToolContext, given: Any) -> Any:
    task = await caller.tasks.own.add(
        given.task,
        delay_ms=given.delay_minutes * 60_000,
        kind=given.kind,
        priority=given.priority,
        key=given.key,
    )
    if task.is_new:
        return {"id": task.id, "added": True}
    reason = f"nothing was added: a task with this key exists, and is {task.state}"
    return {"id": task.id, "added": False, "state": task.state, "reason": reason}


async def _task_status(caller: ToolContext, given: Any) -> Any:
    if not given.id:
        return (await caller.tasks.own.counts()).as_value()
    tasks = await caller.tasks.queue_of(given.id)
    task = await tasks.get(given.id)
    if task is None:
        raise UnknownName(f"there is no task {given.id!r:.60}", hint="take an id from add_task")
    if given.wait_seconds:
        task = await tasks.wait(task, timeout_ms=given.wait_seconds * 1_000)
    status = {"state": task.state, **_filled(worker=task.worker, error=task.error)}
    if task.state != "done":
        return status
    (shown,) = _truncate_texts([{"text": str(task.result)}], "`crdtmem tasks wait` shows all")
    if "cut" in shown:
        return {**status, "result": shown["text"], "cut": shown["cut"]}
    return {**status, "result": task.result}


async def _cancel_task(caller: ToolContext, given: Any) -> Any:
    await (await caller.tasks.own_queue(given.id)).cancel(given.id)
    return {"state": "cancelled"}


async def _retry_task(caller: ToolContext, given: Any) -> Any:
    await (await caller.tasks.own_queue(given.id)).retry(given.id)
    return {"state": "waiting"}


async def _claim_task(caller: ToolContext, given: Any) -> Any:
    task = await caller.tasks.claim(given.kinds, given.minutes * 60_000)
    if task is None:
        return {"task": None}
    # The claim comes first, since a client may cut a long answer.
    return {"claim": str(task), **_filled(failed_before=task.error), "task": task.value}


async def _finish_task(caller: ToolContext, given: Any) -> Any:
    tasks = await caller.tasks.queue_of(given.claim)
    if given.error:
        await tasks.release(given.claim, given.error)
    else:
        await tasks.done(given.claim, given.result)
    return {"state": "released" if given.error else "done"}


# ------------------------------------------------------------------ the table


@dataclass(frozen=True, slots=True)
class ToolSpec:
    """One tool.

    ``bare`` is the part of the result that its text shows, as the reference server does; the
    structured result always has all of it.
    """

    name: str
    description: str
    arguments: type[BaseModel]
    run: Run
    bare: str = ""
    reads: bool = False
    destroys: bool = False

    @property
    def title(self) -> str:
        """The name in words."""
        return self.name.replace("_", " ").title()


TOOLS: Final[Mapping[str, ToolSpec]] = {
    spec.name: spec
    for spec in (
        ToolSpec(
            "recall",
            "Find memories that answer a question, by words and by meaning. Use it before you "
            "answer from what you do not know. The best come first. The nearest are returned even "
            "if none answers, so use only those that do; weak ones rarely do. It also finds the "
            "observations and relations of the knowledge graph",
            _Recall, _recall, reads=True,
        ),
        ToolSpec(
            "remember",
            "Remember one fact for all agents, on every machine. Use it for what matters beyond "
            "this conversation: preferences, decisions, facts about people and projects. To "
            "correct a memory, pass its id as replaces. The result lists the nearest earlier "
            "memories: if the new one outdates or contradicts one of them, say so with relate",
            _Remember, _remember,
        ),
        ToolSpec(
            "prompt",
            "Get one text with what you should know about the user for a conversation: the facts "
            "that always matter, and the memories that fit its last messages. Nothing is stored",
            _Prompt, _prompt, reads=True,
        ),
        ToolSpec(
            "relate",
            "Say that one memory replaces another, conflicts with it, or says the same. Nothing is "
            "deleted: all agents then get the newer one first, or see the disagreement",
            _Relate, _relate,
        ),
        ToolSpec(
            "forget",
            "Delete a memory and the messages that it came from, for all agents; no tool shows it "
            "again. Use remember with replaces for what has changed",
            _Id, _forget, destroys=True,
        ),
        ToolSpec(
            "history",
            "Show who wrote a memory, when, and what it said before; a text of null is a deletion",
            _Id, _history, reads=True,
        ),
        ToolSpec(
            "conflicts",
            "List memories about which agents disagree, with each claim. To settle one, call "
            "remember with its id as replaces. Also lists values and files with contested parts",
            _NoArguments, _conflicts, reads=True,
        ),
        ToolSpec(
            "settle",
            "Settle a value or file that conflicts lists: choose a side, decide parts, or both. "
            "All other edits stay",
            _Settle, _settle,
        ),
        ToolSpec(
            "as_of", "Show what was remembered at an earlier time", _AsOf, _as_of, reads=True
        ),
        ToolSpec(
            "log_event",
            "Record what happened, for all agents: a decision, an approval, a result. Events are "
            "kept in order and never change; use remember for what holds from now on",
            _LogEvent, _log_event,
        ),
        ToolSpec(
            "events", "Show the last events that agents have recorded, the oldest first",
            _Events, _events, reads=True,
        ),
        ToolSpec(
            "add_task", "Add a task that one agent, on any machine, is to do", _AddTask, _add_task
        ),
        ToolSpec(
            "claim_task",
            "Take the next task that no other agent has. Do it, and call finish_task; after the "
            "minutes that you name, another agent gets it. A task of null means that none waits",
            _ClaimTask, _claim_task,
        ),
        ToolSpec(
            "finish_task",
            "Report that a claimed task is done, or why not. If another agent has it by now, this "
            "is refused: then leave it to that one",
            _FinishTask, _finish_task,
        ),
        ToolSpec(
            "task_status",
            "Show the state of a task, and its result once it is done; or count all tasks by state",
            _TaskStatus, _task_status, reads=True,
        ),
        ToolSpec(
            "cancel_task",
            "Cancel a task that is no longer needed. An agent that has it cannot finish it then",
            _TaskId, _cancel_task, destroys=True,
        ),
        ToolSpec(
            "retry_task", "Hand a failed or cancelled task out again", _TaskId, _retry_task
        ),
        ToolSpec(
            "create_entities", "Create multiple new entities in the knowledge graph",
            _CreateEntities, _graph("create_entities", "entities"), "entities",
        ),
        ToolSpec(
            "create_relations",
            "Create multiple new relations between entities in the knowledge graph. Relations "
            "should be in active voice",
            _CreateRelations, _graph("create_relations", "relations"), "relations",
        ),
        ToolSpec(
            "add_observations", "Add new observations to existing entities in the knowledge graph",
            _AddObservations, _graph("add_observations", "results"), "results",
        ),
        ToolSpec(
            "delete_entities",
            "Delete multiple entities and their associated relations from the knowledge graph",
            _DeleteEntities, _graph("delete_entities", "message"), "message", destroys=True,
        ),
        ToolSpec(
            "delete_observations",
            "Delete specific observations from entities in the knowledge graph",
            _DeleteObservations, _graph("delete_observations", "message"), "message", destroys=True,
        ),
        ToolSpec(
            "delete_relations", "Delete multiple relations from the knowledge graph",
            _DeleteRelations, _graph("delete_relations", "message"), "message", destroys=True,
        ),
        ToolSpec(
            "read_graph",
            "Read the entire knowledge graph: its entities and relations, without the facts that "
            "remember keeps, which recall finds",
            _NoArguments, _graph("read_graph"), reads=True,
        ),
        ToolSpec(
            "search_nodes",
            "Search for nodes in the knowledge graph based on a query: a text that their name, "
            "type or observations contain. To search by meaning, use recall",
            _SearchNodes, _graph("search_nodes"), reads=True,
        ),
        ToolSpec(
            "open_nodes", "Open specific nodes in the knowledge graph by their names",
            _OpenNodes, _graph("open_nodes"), reads=True,
        ),
    )
}  # fmt: skip
"""Every tool, by name."""


def schema_of(model: type[BaseModel]) -> dict[str, Any]:
    """Return a model's JSON schema without references, which some clients do not resolve."""
    schema = model.model_json_schema(by_alias=True)
    definitions = schema.pop("$defs", {})

    def inlined(part: Any) -> Any:
        if isinstance(part, list):
            return [inlined(item) for item in part]
        if not isinstance(part, dict):
            return part
        if "$ref" in part:
            return inlined(definitions[part["$ref"].rpartition("/")[2]])
        return {name: inlined(item) for name, item in part.items() if name != "title"}

    result: dict[str, Any] = inlined(schema)
    return result


def explain_arguments(spec: ToolSpec, error: ValidationError) -> str:
    """Return what is wrong with the arguments of a call, and which ones the tool takes."""
    wrong = [
        f"{'.'.join(map(str, one['loc']))}: "
        f"{'unknown argument' if one['type'] == 'extra_forbidden' else one['msg']}"
        for one in error.errors()
    ]
    known = schema_of(spec.arguments)["properties"]
    return (
        f"Invalid arguments for tool {spec.name}: {'; '.join(wrong)} "
        f"(it takes {', '.join(known) or 'none'})"
    )
