"""``Layout``: sets up how an agent's space stores its users, and warns of a wrong ``spread``."""

from __future__ import annotations

import logging
from typing import Final

from crdtmem.api.facts import Facts
from crdtmem.api.facts.other_layout import note_on_other_layout
from crdtmem.api.policies import find_policy, turn_on_facts_per_user
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.space_names import space_text
from crdtmem.errors import Forbidden

_CHECKS: Final = 100
"""The empty prompts that cost a further read. A wrong ``spread`` shows at the first known user."""

_CHECK_SHARE: Final = 0.1
"""The share of a turn's time-out that such a read may take."""

_log = logging.getLogger("crdtmem.agent")


class Layout:
    """The part of ``AgentMemory`` that looks after the layout of its space."""

    def __init__(self, space: SpaceName, *, facts_per_user: bool, timeout_ms: int) -> None:
        self._space = space
        self._needs_policy = facts_per_user
        self._checks_left = _CHECKS
        self._wait_s = timeout_ms / 1_000 * _CHECK_SHARE

    async def prepare(self, session: Session, used: SpaceName) -> None:
        """Turn ``facts_per_user`` on before the first call, if the program has asked for it."""
        if self._needs_policy:
            # The shard of a user's group knows the policy too, so no other has to answer.
            policy, _ = await find_policy(session._backend, used)
            if not policy.facts_per_user:
                await self._turn_policy_on(session)
            self._needs_policy = False

    async def _turn_policy_on(self, session: Session) -> None:
        try:
            await turn_on_facts_per_user(session._backend, self._space)
        except Forbidden as error:
            name = space_text(self._space)
            raise Forbidden(
                f"the agent's API key may not turn facts_per_user on in {name}",
                hint=f"run `crdtmem policy {name} --facts-per-user` as an admin",
            ) from error

    async def check_empty_prompt(self, facts: Facts) -> None:
        """Warn if the user has facts in the other layout. A warning or failure ends the checks."""
        if self._checks_left:
            self._checks_left -= 1
            note = await note_on_other_layout(facts, "spread=True", self._wait_s)
            if note != "":
                self._checks_left = 0
            if note:
                _log.warning("a prompt is empty, but %s", note)
