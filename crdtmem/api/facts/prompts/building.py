"""Builds a prompt in this process: finds its candidates, chooses among them, and drops orphans."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from crdtmem.api.facts.fact import Fact
from crdtmem.api.facts.holds import about_to_go
from crdtmem.api.facts.orphans import Orphan, orphans_among, without_orphans
from crdtmem.api.facts.prompt import Assembled
from crdtmem.api.facts.prompts.candidates import Candidates
from crdtmem.api.facts.prompts.requests import CandidateRequests
from crdtmem.api.facts.prompts.selection import chosen
from crdtmem.api.facts.reader import FactsRead
from crdtmem.api.facts.turn_step import PromptRequest


async def built_prompt(facts: FactsRead, wanted: PromptRequest) -> Assembled:
    """Return the prompt for a request to some facts, without those that are about to go."""
    local, checked = facts._backend._local_prompts, set[str]()
    orphans = await about_to_go(facts, wanted.without)
    choose = partial(_chosen_without, orphans, wanted.budget_tokens)
    requested: Candidates | None = None
    while True:
        prompt = None
        if local is not None and requested is None:
            prompt = await local.choose(facts._space, wanted, choose)
        if prompt is None:
            requested = requested or await CandidateRequests(facts, wanted).candidates()
            prompt = choose(requested)
        checked.update([one.id for one in (*prompt.facts, *prompt.quoted)])
        if not (found := await orphans_among(facts, (*prompt.facts, *prompt.quoted), checked)):
            return prompt
        orphans |= found


def _chosen_without(
    orphans: Mapping[str, Orphan], budget_tokens: int, found: Candidates
) -> Assembled:
    def find(name: str) -> Fact | None:
        fact = found.find(name)
        return next(iter(without_orphans([fact], orphans)), None) if fact else None

    return chosen(replace(found, find=find) if orphans else found, budget_tokens)
