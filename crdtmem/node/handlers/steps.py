"""Carries out a step of an agent's turn for a client: see ``learning.steps``.

The verb ``turn`` is checked as a read of its space, and reads only that and those below it. Its
commit goes to the caller's own handler of ``commit``, so the API key's role, spaces, author, trust
and rate of bytes apply, as do the audit log and the refusal of a read-only copy.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from crdtmem.api.facts.turn_step import Step
from crdtmem.api.space import Space
from crdtmem.api.wire.framing import decode_body
from crdtmem.api.wire.steps import encode_outcome
from crdtmem.api.wire.values import checked, decode_committed, encode_committed, encode_context
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.version_vector import Context
from crdtmem.learning.steps import run_step
from crdtmem.memory.memory import Memory
from crdtmem.node.handlers.handler_call import VerbCall
from crdtmem.node.handlers.request import ConnectedRequest
from crdtmem.replica.transaction import Committed, Transaction


class _CommitCall(VerbCall):
    """The commit within a request of a connection."""

    def __init__(self, request: ConnectedRequest) -> None:
        super().__init__(on_release=request.release_admission, grant=request.grant)
        self._request = request

    def has_left(self) -> bool:
        return self._request.has_left()

    def set_encoded(self, body: bytes) -> None:
        """Take the outcome of a single put, which its handler has encoded already."""
        self.set_result(decode_committed(decode_body(body)))


async def answer_step(
    memory: Memory, request: ConnectedRequest, space: SpaceName, step: Step, commit: Any
) -> tuple[Any, ...]:
    """Return the answer to ``turn``; ``commit`` is the body of that verb, or ``None``."""
    facts = Space(memory, space, memory._commit_operation, memory._commit_put)._facts()
    write = None if commit is None else partial(_commit, request, commit)
    outcome = await run_step(facts, step, write)
    committed = None if outcome.committed is None else encode_committed(outcome.committed)
    return encode_outcome(outcome), committed, encode_context(memory.engine.replica.context)


async def _commit(request: ConnectedRequest, body: Any, began: Context | None) -> Committed:
    @checked
    def decode_commit(body: Any) -> tuple[Any, ...]:
        options, (*head, metadata, steps), *parent = body
        stamped = Transaction(metadata=metadata or {})
        if began is not None:
            stamped.note_read(began)
        return options, (*head, stamped.metadata or None, steps), *parent

    call = _CommitCall(request)
    request.handler_of("commit")(call, decode_commit(body))
    committed: Committed = await call.answer()
    return committed
