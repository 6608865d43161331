"""Performs the verbs of ``space.facts`` and consumes streams, like an agent would.

An agent reads facts, decides, and writes based on them. Random operations on the datatype would not
test that. ``remember`` translates a step into calls of the production API. It is a coroutine, and
runs unchanged on a real node. In a simulated world, ``AgentStep`` drives it: it yields writes to
commit and contexts to wait for, and receives refusals as exceptions.

A *ledger* is a fact whose object is a list of words. An agent adds a word by reading all claims and
writing their union with it, on condition that nothing has changed. So no word may ever be lost,
however many agents write at once.

``consume`` takes the next events for a group and commits. Agents move, and their groups with them.

A verb writes at most once, as its last action.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextvars import copy_context
from types import coroutine
from typing import Any, Final

from crdtmem.api.facts import Decision, Fact, Facts, Proposal
from crdtmem.api.streams.stream import Stream
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.fact_ids import fact_id
from crdtmem.crdt.slices import finish
from crdtmem.crdt.streams.event import Event, EventsRead
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, CrdtmemError, HistoryGap
from crdtmem.replica.facts.index import FactPage, FactQuery
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Operation
from crdtmem.runtime.streams.reader import EventReader
from simulations.ground_truth import Call
from simulations.node import Machine

USERS: Final = ("u1", "u2")
"""The users. Facts belong to them in turn, so that both have similar ones."""

_TRIES: Final = 3

_Request = list[Operation] | Context


def user_of(name: str) -> str:
    """Return the user of the fact with this name, chosen by its last digit."""
    return USERS[int(name[-1]) % len(USERS)]


def key_of(name: str) -> str:
    """Return the key of the fact with this name."""
    return fact_id({"user": user_of(name)}, "key", name)


async def remember(facts: Facts, arguments: Mapping[str, Any]) -> None:
    """Perform a step on a fact; does nothing if the fact it needs does not exist.

    Raises ``CrdtmemError``.
    """
    name, verb = arguments["name"], arguments["verb"]
    facts = facts.of(user=user_of(name))
    said = arguments.get("said", {})
    if verb == "append":
        await _append(facts, name, arguments["word"])
        return
    fact = await facts.get(key_of(name))
    expect = fact.observed if fact is not None and arguments.get("expect") else None
    if verb == "add" or (verb == "update" and fact is None):
        await facts.add(key=name, **said)
    elif fact is None:
        return
    elif verb == "update":
        await facts.update(fact.id, expect=expect, **said)
    elif verb == "delete":
        await facts.delete(fact.id, expect=expect)
    elif fact.contested:
        chosen = fact.claims[arguments["choice"] % len(fact.claims)]
        await facts.resolve(fact.id, dot=chosen.dot, expect=expect)


async def _append(facts: Facts, name: str, word: str) -> None:
    """Add a word to a ledger, with retries after concurrent changes."""
    for tries_left in reversed(range(_TRIES)):
        fact = await facts.get(key_of(name))
        if fact is None:
            made = await facts.decided_by(_OnlyOnce()).add(key=name, object=[word])
            if made.action == "add":
                return
            continue
        words = {each for claim in fact.claims or (fact,) for each in claim.object}
        try:
            await facts.update(fact.id, expect=fact.observed, object=sorted({*words, word}))
        except ConditionFailed:
            if not tries_left:
                raise
        else:
            return


class _OnlyOnce:
    """A decision rule that adds a fact only if there is none."""

    name = "only_once"
    version = 1

    async def decide(self, proposal: Proposal, held: Sequence[Fact]) -> Decision:
        return Decision("noop" if held else "add", proposal.id)


async def consume(stream: Stream[Any], client: int, count: int, taken: list[Event]) -> None:
    """Add the next events for the client's group to ``taken``, and commit."""
    subscription = await stream.subscribe(f"client {client}")
    try:
        taken += await subscription.take(count, timeout_ms=0)
    except HistoryGap as gap:
        subscription.seek(gap.details["resume"])
    await subscription.commit()


class AgentStep:
    """Drives one ``remember`` or ``consume`` step on a simulated machine.

    ``commit`` receives the operations of one transaction, ``wait`` the context to wait for. Both
    call ``go_on`` with an error if refused; ``wait`` also calls it on success.
    """

    def __init__(
        self,
        machine: Machine,
        call: Call,
        commit: Callable[[list[Operation]], None],
        wait: Callable[[Context], None],
        ended: Callable[[CrdtmemError | None], None],
    ) -> None:
        self._machine = machine
        self._commit = commit
        self._wait = wait
        self._ended = ended
        # As in a task: steps that overlap would otherwise leave their context variables set.
        self._variables = copy_context()
        # ``Facts`` and ``Stream`` use only these methods of a backend: see ``api.backend``.
        backend: Any = self
        write: Any = _write
        commit_steps: Any = _request
        arguments = call.step.arguments
        space: SpaceName = tuple(arguments["space"])
        self._verb: Coroutine[Any, Any, None]
        if call.step.kind == "remember":
            instructions: Any = None
            facts = Facts(backend, space, write, instructions, commit=commit_steps)
            self._verb = remember(facts, arguments)
        else:
            self._verb = self._consume(Stream(backend, space, arguments["key"], write), call)

    def go_on(self, refusal: CrdtmemError | None = None) -> None:
        """Continue the coroutine, with an exception if the last request was refused."""
        try:
            if refusal is None:
                request = self._variables.run(self._verb.send, None)
            else:
                request = self._variables.run(self._verb.throw, refusal)
        except StopIteration:
            self._ended(None)
        except CrdtmemError as error:
            self._ended(error)
        else:
            (self._wait if isinstance(request, Context) else self._commit)(request)

    async def _consume(self, stream: Stream[Any], call: Call) -> None:
        """Consume a stream once the machine has joined what the client has seen."""
        await _request(Context(call.demanded))
        await consume(stream, call.client, call.step.arguments["count"], call.taken)

    def now_us(self) -> int:
        """Return the node's date."""
        return self._machine.date_us()

    async def read(
        self,
        space: SpaceName,
        datatype: int,
        key: str,
        *,
        at_least: Context | None = None,
        as_of: Context | None = None,
        timeout_ms: int = 0,
    ) -> Reading:
        """Read a place of the machine, after it has joined ``at_least``."""
        assert as_of is None, "the verbs of ``remember`` do not read the past"
        if at_least is not None:
            await _request(at_least)
        return self._machine.replica.read(space, datatype, key, self.now_us())

    async def read_member(
        self, space: SpaceName, datatype: int, key: str, member: Any, *, at_least: None
    ) -> Reading:
        """Read a group of a stream."""
        return finish(
            self._machine.replica.read_member(space, datatype, key, member, self.now_us())
        )

    async def find_facts(self, space: SpaceName, query: FactQuery) -> FactPage:
        """List facts of the machine, such as those that a deletion takes along."""
        replica = self._machine.replica
        return finish(replica.find_facts(replica.names.space(space), query, self.now_us))

    async def read_events(
        self, space: SpaceName, stream: str, *, after: Context | None, last: None, **options: Any
    ) -> EventsRead:
        """Read the next events of a stream."""
        return await event_reader(self._machine).read(space, stream, after, **options)

    async def _shard_clients(self, _space: SpaceName | None) -> list[AgentStep]:
        """Return this backend: a simulated cluster has no shards."""
        return [self]

    async def erasures_digest(self) -> int:
        """Return a number that changes with each erasure that the machine joins."""
        return self._machine.replica.erased.digest


def event_reader(machine: Machine) -> EventReader:
    """Return a reader of the machine's streams."""
    runtime: Any = machine.executor
    return EventReader(runtime, runtime.in_store)


async def _write(operation: Operation) -> Any:
    return await _request([operation])


@coroutine
def _request(request: _Request) -> Generator[_Request, Any, Any]:
    """Yield a request to ``AgentStep.go_on``. Returns after a wait; after a write, only raises."""
    return (yield request)
