"""Handlers of the verbs that list facts, move and recall them, and maintain the index of recall.

A fact is sent as its id and its reading. The final answer to ``facts`` is the position after
which the next page begins, nil on the last page.

A hit has a fact's id, the dot of the claim that was found, the score in millionths, the score's
parts, and the fact. The final answer to ``recall`` has the context of the index, the number of
facts that it lacks, the model, the context of the facts as shown, and which earlier facts the hits
replace. While the model is loaded or indexes are read, empty lists of hits keep the client waiting.

Single facts are read and written by ``read`` and ``commit``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import astuple
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.wire.values import encode_context, require
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.version_vector import Context
from crdtmem.memory.memory import Memory
from crdtmem.node.access.grant import Grant, may_see
from crdtmem.node.handlers.prompt_queue import PromptQueue
from crdtmem.node.handlers.request import (
    ConnectedRequest,
    Handler,
    VerbRequest,
    Work,
    handlers_of,
    kept_alive,
)
from crdtmem.recall.language_check import ENGLISH_MODELS, LanguageCheck
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.paging import in_parts
from crdtmem.replica.read_results import SpaceReader

# ``wire.queries``, too, is imported with the first request: a node starts sooner without it.
if TYPE_CHECKING:
    from crdtmem.api.facts.search_query import IndexReport, RecallQuery


INDEX_ACTIONS: Final = ("status", "languages", "verify", "repair", "rebuild")
"""The actions of the verb ``index``."""

_FACTS_PER_EVENT: Final = 100
_QUESTION_LETTERS: Final = 200
_KEEP_ALIVE_S: Final = 1.0
"""How often a client that waits for the model or an index gets an empty part."""


def fact_verbs(memory: Memory) -> Mapping[str, Handler]:
    """Return the handlers, by verb."""
    return handlers_of(_FactVerbs(memory))


def _packed_bytes(hit: Any) -> int:
    return len(pack(hit))


class _FactVerbs:
    """The handlers, over one memory."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self._languages = LanguageCheck()
        self._prompts = PromptQueue()

    def facts(self, request: VerbRequest, body: Any) -> None:
        from crdtmem.api.wire.queries import decode_fact_query

        request.run(self._facts(request, *decode_fact_query(body)))

    async def _facts(
        self, request: VerbRequest, space: SpaceName, query: FactQuery
    ) -> tuple[int, ...] | None:
        from crdtmem.api.wire.queries import encode_position

        page = await self._patiently(request, space, self._memory.find_facts(space, query))
        # A page is bounded in bytes.
        for part in sliced(page.facts, _FACTS_PER_EVENT):
            await request.emit(part)
        return encode_position(page.after)

    def count_facts(self, request: VerbRequest, body: Any) -> None:
        from crdtmem.api.wire.queries import decode_fact_query

        request.run(self._count(request, *decode_fact_query(body)))

    async def _count(self, request: VerbRequest, space: SpaceName, query: FactQuery) -> int:
        return await self._patiently(request, space, self._memory.count_facts(space, query))

    async def fact_scopes(self, request: VerbRequest, space: SpaceName, most: int) -> list[Any]:
        replica = self._memory.engine.replica
        name = replica.names.space(space)

        def reader() -> SpaceReader:
            return SpaceReader(self._memory.now_us(), replica.policy(name))

        counting = self._memory.slicer.run(replica.facts.scopes(name, most, reader))
        return [astuple(held) for held in await self._patiently(request, space, counting)]

    async def _patiently[T](
        self, request: VerbRequest, space: SpaceName, query: Coroutine[Any, Any, T]
    ) -> T:
        """Await a query; keep the client waiting with empty parts while it reads users' spaces."""
        replica = self._memory.engine.replica
        has_users = replica.facts.users.of(replica.names.space(space))
        return await (kept_alive(request, query) if has_users else query)

    async def move_facts(
        self, request: VerbRequest, space: SpaceName, dry_run: bool
    ) -> dict[str, int]:
        async def report(moved: int, total: int | None, waiting_for: Sequence[str]) -> None:
            await request.emit((moved, total, waiting_for))

        # It may wait for other members for hours, and commits one small step at a time.
        request.release_admission()
        return (
            await self._memory.local_reads.move_reporting(space, report, dry_run=dry_run)
        ).as_value()

    def recall(self, request: VerbRequest, body: Any) -> None:
        from crdtmem.api.wire.queries import decode_recall_query

        space, query, timeout_ms = decode_recall_query(body)
        self._note_question(request, space, query.question)
        if query.at_least is not None and not self._has_joined(query.at_least):
            request.release_admission()
        request.run(self._recall(request, space, query, timeout_ms))

    def _note_question(self, request: VerbRequest, space: SpaceName, question: str) -> None:
        author = "" if request.grant is None else request.grant.author or request.grant.key_id
        asked = self._memory.now_us(), author, space, question[:_QUESTION_LETTERS]
        self._memory.search_service.asked.append(asked)

    async def turn(
        self, request: ConnectedRequest, space: SpaceName, sent: Any, commit: Any
    ) -> tuple[Any, ...]:
        from crdtmem.api.facts.messages import USER
        from crdtmem.api.facts.prompts.dialogue import as_question
        from crdtmem.api.wire.steps import decode_step
        from crdtmem.node.handlers.steps import answer_step

        step = decode_step(sent)
        answer = partial(answer_step, self._memory, request, space, step, commit)
        if step.prompt is None:
            return await answer()
        asked = [one.text for one in step.prompt.messages if one.role == USER]
        if asked and step.prompt.kept is None:
            self._note_question(request, space, as_question(asked[-1]))
        return await self._while_indexing(request, self._prompts.run(answer))

    async def briefing(self, request: VerbRequest, space: SpaceName, sent: Any) -> tuple[Any, ...]:
        from crdtmem.api.wire.briefings import decode_briefing_request, encode_briefing
        from crdtmem.learning.briefings import read_briefing

        reading = read_briefing(self._memory, space, decode_briefing_request(sent))
        briefing = await self._while_indexing(request, reading)
        return await self._with_facts(request, *encode_briefing(briefing))

    async def review(self, request: VerbRequest, space: SpaceName, sent: Any) -> tuple[Any, ...]:
        from crdtmem.api.wire.briefings import decode_review_request, encode_review
        from crdtmem.learning.briefings import read_review

        wanted = decode_review_request(sent)._replace(at_least=self._memory.engine.replica.context)
        review = await self._while_indexing(request, read_review(self._memory, space, wanted))
        return await self._with_facts(request, *encode_review(review))

    async def _with_facts(
        self, request: VerbRequest, packed: list[bytes], end: tuple[Any, ...]
    ) -> tuple[Any, ...]:
        """Send some packed facts, and return the end of their answer."""
        for part in in_parts(packed, _FACTS_PER_EVENT, len):
            await request.emit(part)
        return end, encode_context(self._memory.engine.replica.context)

    async def team_survey(
        self, request: VerbRequest, space: SpaceName, question: str
    ) -> tuple[Any, ...]:
        from crdtmem.api.wire.surveys import encode_survey

        if question:
            self._note_question(request, space, question)
        survey = await self._while_indexing(request, self._memory._team_survey(space, question))
        return encode_survey(survey), encode_context(self._memory.engine.replica.context)

    async def team_records(
        self, request: VerbRequest, space: SpaceName, agents: Sequence[tuple[str, str]]
    ) -> None:
        rows = await kept_alive(request, self._memory._team_records(space, agents))
        for part in sliced(rows, _FACTS_PER_EVENT):
            await request.emit(part)

    def _has_joined(self, context: Context) -> bool:
        joined: bool = self._memory.engine.replica.state.vector.dominates(context.vector)
        return joined

    async def _recall(
        self, request: VerbRequest, space: SpaceName, query: RecallQuery, timeout_ms: int
    ) -> tuple[Any, ...]:
        recalling = self._memory.local_reads.recall_plain(space, query, timeout_ms=timeout_ms)
        hits, end = await self._while_indexing(request, recalling)
        for part in in_parts(hits, _FACTS_PER_EVENT, _packed_bytes):
            await request.emit(part)
        # Facts are shown as they are now, which may be later than the context of the index.
        # Clients read the context of the facts at index 3, so further values follow it.
        return *end[:3], encode_context(self._memory.engine.replica.context), *end[3:]

    async def _while_indexing[T](self, request: VerbRequest, search: Coroutine[Any, Any, T]) -> T:
        """Await a search; while recall makes progress, empty parts keep the client waiting."""
        indexer = self._memory.recall_indexer
        # Most searches end without a wait.
        steps, work = indexer.steps, asyncio.create_task(search, eager_start=True)
        try:
            while not (work.done() or (await asyncio.wait({work}, timeout=_KEEP_ALIVE_S))[0]):
                before, steps = steps, indexer.steps
                if steps != before or indexer.is_loading:
                    await request.emit([])
            return await work
        finally:
            work.cancel()

    def index(self, request: VerbRequest, space: SpaceName | None, action: str) -> Work:
        require(action in INDEX_ACTIONS, "the action of index")
        require(space is not None or action in ("status", "languages"), "the space of an index")
        name = None if space is None else self._memory.engine.replica.names.space(space)
        if action == "languages":
            return self._foreign_spaces(name, request.grant)
        return self._index(request, name, action, request.grant)

    async def _foreign_spaces(self, space: SpaceName | None, grant: Grant | None) -> list[Any]:
        """Return the sampled spaces whose language the model does not know."""
        indexer = self._memory.recall_indexer
        if (model := indexer.chosen_model) not in ENGLISH_MODELS:
            return []
        found = await indexer.in_turns(
            self._languages.foreign_spaces(self._memory.engine.replica, space)
        )
        return [{"space": name, "model": model} for name in found if may_see(grant, name)]

    async def _index(
        self, request: VerbRequest, space: SpaceName | None, action: str, grant: Grant | None
    ) -> list[Any]:
        indexer = self._memory.recall_indexer
        if space is None or action == "status":
            reports = await indexer.status()
            return [
                self._report_value(report)
                for report in reports
                if space in (None, report.space) and may_see(grant, report.space)
            ]

        async def send_progress(done: int, total: int) -> None:
            await request.emit((done, total))

        if action == "rebuild":
            report = await indexer.rebuild(space, progress=send_progress)
        else:
            report = await indexer.verify(space, repair=action == "repair", progress=send_progress)
        return [self._report_value(report)]

    def _report_value(self, report: IndexReport) -> dict[str, Any]:
        """Return a report as a plain map, with the usage of cached answers."""
        usage = self._memory.search_service.usage(report.space)
        return {**report.as_value(), "answers": usage.as_value()}
