"""``MessageSteps``: stores messages by one step, and keeps the context at which its turn began.

A message may take several attempts, such as one with another author. The first of them begins the
turn, also if it is refused, so that an erasure between two attempts applies to the whole turn.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from crdtmem.api.facts.messages import Message
from crdtmem.api.facts.turn_step import Step, StepOutcome
from crdtmem.api.session import Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import CrdtmemError
from crdtmem.learning.steps import BEGAN, take_step
from crdtmem.learning.turns import StoredTurn, first_key, store_turns
from crdtmem.replica.transaction import Committed, Transaction


class OutdatedLayout(Exception):
    """Ends a call whose step has done nothing, since its assumptions were out of date."""


class MessageSteps:
    """The attempts at one step. ``outcome`` is ``None`` until one of them has succeeded."""

    def __init__(self, space: SpaceName, step: Step) -> None:
        self._space = space
        self._step = step
        self.began: Context | None = None
        self.outcome: StepOutcome | None = None
        self.is_erased = False

    def note_erased(self) -> None:
        """Note that the message is older than an erasure, which then applies to its whole turn."""
        self.is_erased, self.began = True, Context()

    async def take(
        self, session: Session, transaction: Transaction | None = None, **conditions: Any
    ) -> StepOutcome:
        """Make an attempt, with further conditions of ``Step``."""
        step = self._step._replace(begins=self._step.begins and self.began is None, **conditions)
        if transaction is not None and self.began is not None:
            transaction.note_read(self.began)
        try:
            self.outcome = await take_step(session, self._space, step, transaction)
        except CrdtmemError as error:
            if BEGAN in error.details:
                self.began = Context.parse(error.details.pop(BEGAN))
            raise
        if self.outcome.is_as_assumed is False:
            raise OutdatedLayout
        if step.begins:
            self.began = self.outcome.began
        return self.outcome

    async def store(
        self, session: Session, parts: Sequence[tuple[str, Message]], **options: Any
    ) -> list[StoredTurn]:
        """Store some messages if all are new, with the ``options`` of ``store_turns``."""
        # The keys of a message without an id are random.
        absent = tuple([key for key, turn in parts if turn.id])
        unseen = (*dict.fromkeys(map(first_key, absent)),) if options.get("basis") is None else ()
        space, scopes = self._space, self._step.scopes

        async def commit(transaction: Transaction) -> Committed | None:
            done = (await self.take(session, transaction, absent=absent, unseen=unseen)).committed
            if done is not None and done.repeated and self._step.begins:
                # The turn's first context was lost with an answer. If the message has gone since,
                # the empty context lets an erasure apply to the rest of the turn.
                if await session.space(space)._facts().of(**scopes).get(key=parts[0][0]) is None:
                    self.began = Context()
            return done

        return await store_turns(session, space, scopes, parts, commit_if_new=commit, **options)
