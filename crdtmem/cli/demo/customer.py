"""The part of the demo that is told: two agents, one customer and one budget.

Two regions each hold half of a budget. While the link between them is cut, an agent on each side
learns the opposite about the customer, and spends until it is done or refused. Afterwards every
region must give the same prompt with both claims, and count exactly what the agents were granted.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from crdtmem.cli.demo.agents import TEAMS, Entered
from crdtmem.cli.demo.ledger import Ledger
from crdtmem.cli.demo.report import Part, Told
from crdtmem.client.client import Client
from crdtmem.errors import InsufficientRights

_SPACE: Final = "support"
_USER: Final = "dana"
_QUESTION: Final = "What does Dana want?"
_COUNTER: Final = "vouchers"
_BUDGET: Final = 100
_VOUCHER: Final = 10
_ROLES: Final = (("Dana wants a refund.", 30), ("Dana wants no refund, but a repair.", 80))
"""What each agent learns and wants to spend. Together they want more than the budget."""

_WAIT_MS: Final = 30_000


class Customer:
    """Plays the two agents, and checks the outcome. ``told`` has what happened."""

    def __init__(self, clients: Mapping[str, Client], cut_region: str, ledger: Ledger) -> None:
        self._clients = clients
        self._ledger = ledger
        regions = (next(region for region in clients if region != cut_region), cut_region)
        parts = [
            Part(region, TEAMS[region][0], learned, wanted)
            for region, (learned, wanted) in zip(regions, _ROLES, strict=True)
        ]
        self.told = Told(_BUDGET, parts)

    async def fund(self) -> None:
        """Mint the budget in the first agent's region, and hand half of it to the other's."""
        here, there = (self._clients[part.region] for part in self.told.parts)
        budget = here.space(_SPACE).bounded_counter(_COUNTER)
        await budget.mint(_BUDGET)
        shared = await budget.transfer(_BUDGET // 2, there.replica_id)
        await there.wait_for(shared.context, timeout_ms=_WAIT_MS)

    async def serve(self) -> None:
        """Let each agent write what it has learned, and spend one voucher after the other."""
        for part in self.told.parts:
            session = self._clients[part.region].session(author=part.agent)
            async with Entered(session, part.region, self._ledger) as opened:
                await opened.space(_SPACE).facts.of(user=_USER).add(part.learned, key="wish")
            while part.spent < part.wanted:
                try:
                    async with Entered(session, part.region, self._ledger) as opened:
                        opened.space(_SPACE).bounded_counter(_COUNTER).consume(_VOUCHER)
                except InsufficientRights:
                    break
                part.spent += _VOUCHER

    async def check(self) -> list[str]:
        """Read the prompt and the budget in every region; return what is wrong with them."""
        told, faults = self.told, []
        for region, client in self._clients.items():
            space = client.space(_SPACE)
            prompt = await space.facts.of(user=_USER).assemble(
                _QUESTION, budget_tokens=200, at_least=self._ledger.context
            )
            told.prompt = told.prompt or prompt.text
            if prompt.text != told.prompt:
                faults.append(f"{region} gives another prompt: {prompt.text}")
            faults += [
                f"{region}: the prompt lacks the claim of {part.agent}"
                for part in told.parts
                if part.learned not in prompt.text
            ]
            consumed = (await space.bounded_counter(_COUNTER).get())["consumed"]
            if consumed != told.spent:
                faults.append(f"{region} counts {consumed} as spent, not {told.spent}")
        if told.spent > told.budget:
            faults.append(f"the agents spent {told.spent} of a budget of {told.budget}")
        return faults
