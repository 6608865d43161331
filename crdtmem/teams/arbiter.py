"""Runs a team's judge and its rule in the background.

The judge finds disagreements between findings of different topics. It only ever marks a pair as
contested, so neither a wrong model nor the text of a tool can hide a colleague's finding.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from crdtmem.api.facts import Fact
from crdtmem.api.facts.judging import PairJudge
from crdtmem.api.jobs.job import ItemFailed, Job
from crdtmem.api.session import Session
from crdtmem.common.callbacks import run_callback
from crdtmem.crdt.facts.findings import SETTLED
from crdtmem.crdt.facts.verdicts import COMPATIBLE, CONFLICTS, REPLACES, SAME
from crdtmem.learning.authors import PreferredAuthor
from crdtmem.learning.extractor import Extractor
from crdtmem.learning.jobs import job_of
from crdtmem.teams.findings import Findings
from crdtmem.teams.rules import TeamSettler
from crdtmem.teams.team import Rule, Team

_log = logging.getLogger("crdtmem.team")

_RULE_AUTHOR: Final = "rule"
_NEAREST: Final = 3


async def arbitrate(
    session: Session, team: Team, extractor: Extractor | None, calls_per_hour: int
) -> None:
    """Judge and settle a team's findings until the call is cancelled or the memory is closed."""
    ask = team.judge
    if ask is None and extractor is not None:
        ask = partial(_ask_extractor, extractor)
    async with asyncio.TaskGroup() as group:
        if ask is not None:
            judge, facts = _Contesting(ask, team.judge or extractor), Findings(session, team).facts
            judging = facts._judging(judge, _NEAREST, None, below=False, everybody=False)
            job = job_of(session, "judge", team.space, _log)
            group.create_task(facts._keep_judging(job, judging, calls_per_hour))
        if team.rule is not None:
            job, author = job_of(session, "rule", team.space, _log), PreferredAuthor(_RULE_AUTHOR)
            settle = partial(_keep_settling, job, team, partial(_apply_rule, team.rule))
            group.create_task(job.run(partial(author.write, session, settle)))


async def _keep_settling(job: Job, team: Team, rule: Rule, writer: Session) -> None:
    findings = Findings(writer, team, _RULE_AUTHOR)
    async with await findings.facts.disagreements() as feed:
        settler = TeamSettler(findings, rule, feed, job)
        async with job.retrying(settler.retry):
            await settler.keep_settling()


class _Contesting:
    """A judge that shows another judge the topics too, and lets it hide no finding."""

    def __init__(self, ask: PairJudge, model: object) -> None:
        self._ask = ask
        self.name = getattr(model, "name", None) or getattr(model, "__name__", "function")
        self.version = getattr(model, "version", "")

    async def __call__(self, earlier: Fact, later: Fact) -> str:
        relation = str(await run_callback(self._ask, _with_topic(earlier), _with_topic(later)))
        return {REPLACES: CONFLICTS, SAME: COMPATIBLE}.get(relation, relation)


async def _ask_extractor(extractor: Extractor, earlier: Fact, later: Fact) -> str:
    found = await extractor.extract(later, (), [earlier])
    is_opposed = any(earlier.id in (*new.contradicts, *new.replaces) for new in found)
    return CONFLICTS if is_opposed else COMPATIBLE


def _with_topic(fact: Fact) -> Fact:
    return replace(fact, text=f"{fact.subject}: {fact}") if fact.subject else fact


async def _apply_rule(rule: Rule, fact: Fact) -> Any:
    try:
        said = await run_callback(rule, fact)
    except Exception as error:
        raise ItemFailed from error
    return {"source": SETTLED, **said} if said and isinstance(said, Mapping) else said
