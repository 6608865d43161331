"""Simulated clients: sessions that write, read, move between machines and retry.

A ``Client`` carries a causal context. Every answer extends it, and every request demands that the
node covers it. The client remembers the dots that it read at each place, for writes that supersede
exactly those. If a node refuses temporarily or does not answer, the client repeats the request at
the next machine under the same operation id. Each attempt is a ``Call`` in the history. ``Clients``
starts each ``Step`` at its time.

``STEPS`` maps each kind of step to the method that performs it. Arguments are JSON:

=============  ==============================================================================
``write``      ``operations``: a list of ``[space, datatype, key, operation, arguments]``, with
               an optional sixth item ``{"ttl_ms", "renews", "metadata"}``, as one transaction.
               ``observe`` reads the first operation's place first and supersedes only that.
               ``expect`` makes this a condition. ``remembered`` uses the client's last read of
               the place instead, at any node. ``durability`` names the level to wait for.
               The argument of ``prolong`` is a lifetime in milliseconds.
               A ``cut`` without an argument gets the client's context; an event that answers
               ``latest`` answers the latest event that the node holds.
``read``       ``space``, ``datatype``, ``key``; the answer covers the session's context.
``edit``       ``space``, ``key``, ``position``, ``insert``, ``delete``: one edit of a document's
               text, based on the machine's state.
``update``     ``space``, ``key``, ``update`` (Base64): a document update made elsewhere.
``revise``     reads a record or a text, edits it and writes it back: see ``edit_steps``.
``transfer``   ``space``, ``key``, ``amount``, ``to`` (a machine's number): rights of a bounded
               counter, to the replica that runs on that machine now.
``policy``     ``space``, ``resolver``, ``version``, ``trust_ordered``, ``history_days``,
               ``events_days``.
``remember``   a verb of ``space.facts`` on the fact called ``name``: see ``fact_agents``.
``consume``    takes the next ``count`` events of the stream ``key`` for the client's own group.
``share``      a turn of the client's consumer in a shared group: see ``group_steps``.
``erase``      erases ``subject``: see ``erasure_steps``.
=============  ==============================================================================

All kinds but ``read`` also take ``author``, ``trust``, ``about`` (a list of subjects),
``timeout_ms`` (the limit for waits), ``retries`` and ``session`` (false: neither demand nor extend
the context).

A ``lasting`` client behaves like the Python client. It leaves a silent node after ``patience_ms``,
goes on at the node that has answered, and keeps its context unless a node says that writes in it
are lost. Its ``pop`` names the entry that its first node has shown last, and an attempt after one
that is in doubt records its id even if it changes nothing.
With ``stays`` it is the agent beside a node, and uses no other while that one exists.

A client performs one step at a time, in order. A call without an answer stays ``unknown``. Clients
use a node only like an embedded caller does: submit, wait, read, await durability.
"""

from __future__ import annotations

import base64
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

import pycrdt

from crdtmem.coordination.task_homes import members_by_age
from crdtmem.crdt.batch import KeyPlace
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.document import updates_of
from crdtmem.crdt.datatypes.log import canonical_order
from crdtmem.crdt.datatypes.yjs_updates import materialise
from crdtmem.crdt.entries import SUBJECTS, Entry, as_siblings, unpack_dot
from crdtmem.crdt.id_records import IdKeeping
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.crdt.streams.fields import EVENT
from crdtmem.crdt.version_vector import Context, VersionVector
from crdtmem.errors import CrdtmemError, InvalidValue, Overloaded
from crdtmem.replica.read_results import Reading
from crdtmem.replica.transaction import Committed, Operation, Options, Transaction
from simulations.client_steps import Step
from simulations.edit_steps import Revision, operation_for, revise
from simulations.erasure_steps import submit_erasure
from simulations.errors import BadPlan
from simulations.executor import Ticket, VirtualExecutor
from simulations.fact_agents import AgentStep
from simulations.ground_truth import Call, History
from simulations.group_steps import GroupClient
from simulations.node import Machine
from simulations.task_steps import task_operation
from simulations.world import World

GRACE_US: Final = 5_000_000
"""How long after its deadline a client waits for an answer before it moves to another node."""

ROOT: Final = "text"
"""The name of the document's root that holds its text."""

_TIMEOUT_MS: Final = 5_000
_PAUSE_US: Final = 50_000
_TEMPORARY: Final = frozenset({"overloaded", "replica_halted", "not_covered", "closed"})


def place_of(space: Iterable[str], datatype: str, key: str) -> KeyPlace:
    """Return a place: the space's name, the datatype's code and the key."""
    return tuple(space), DATATYPES[datatype].code, key


class Clients:
    """All clients of a world. Each is created for its first step."""

    def __init__(self, world: World, history: History) -> None:
        self.world = world
        self.history = history
        self._clients: dict[int, Client] = {}

    def client(self, number: int) -> Client:
        """Return the client with this number."""
        found = self._clients.get(number)
        if found is None:
            found = self._clients[number] = Client(self.world, self.history, number)
        return found

    def schedule(self, steps: Iterable[Step], begins_us: int | None = None) -> None:
        """Schedule steps relative to ``begins_us``, by default now. Raises ``BadPlan``."""
        kernel = self.world.kernel
        begins_us = kernel.now_us if begins_us is None else begins_us
        for step in steps:
            if step.kind not in STEPS:
                raise BadPlan(f"there is no kind of step {step.kind!r:.80}")
            kernel.at(begins_us + step.at_us, self.perform, step)

    def perform(self, step: Step) -> None:
        """Let the step's client perform it, after its earlier steps."""
        self.client(step.client).perform(step)

    @property
    def idle(self) -> bool:
        """Whether no client has a call in progress or steps left."""
        return all(client.idle for client in self._clients.values())


class Client:
    """One session. See the module."""

    def __init__(self, world: World, history: History, number: int) -> None:
        self.world = world
        self.history = history
        self.number = number
        self.random = world.kernel.random(f"client/{number}")
        self.context = VersionVector()
        self.remembered: dict[KeyPlace, frozenset[int]] = {}
        self._consumer = GroupClient(history, partial(self.random.getrandbits, 64))
        self._operations = 0
        self._node = ""
        self._queue: deque[Step] = deque()
        self._step: Step | None = None
        self._call: Call | None = None
        self._revision: Revision | None = None
        self._offered: tuple[Entry, ...] | None = None
        self._is_in_doubt = False

    @property
    def idle(self) -> bool:
        """Whether the client has no call in progress and no steps left."""
        return self._step is None and not self._queue

    def perform(self, step: Step) -> None:
        """Perform a step after the earlier ones."""
        self._queue.append(step)
        self._next()

    def _next(self) -> None:
        if self._step is None and self._queue:
            self._step = self._queue.popleft()
            self._operations += 1
            self._revision, self._offered, self._is_in_doubt = None, None, False
            name = f"client {self.number}, {self._operations}"
            self._attempt(self._step, 0, name.encode())

    # ------------------------------------------------------------------ attempts

    def _attempt(self, step: Step, attempt: int, operation_id: bytes) -> None:
        world = self.world
        machine = self._machine_for(step, attempt)
        arguments = step.arguments
        timeout_us = arguments.get("timeout_ms", _TIMEOUT_MS) * 1_000
        now_us = world.kernel.now_us
        in_session = arguments.get("session", True)
        call = Call(
            len(self.history.calls),
            self.number,
            machine.name,
            step,
            now_us,
            attempt,
            None if step.kind == "read" else operation_id,
            self.context.copy() if in_session else {},
            now_us + timeout_us,
            machine.engine.replica_id if machine.up else 0,
            machine.run_number,
        )
        self._call = call
        call.ended = self._ended
        self.history.begin(call)
        world.note("ask", machine.name, step.kind, self.number)
        patience_us = arguments.get("patience_ms", 0) * 1_000 or timeout_us + GRACE_US
        world.kernel.after(patience_us, self._give_up, call)
        if machine.executor is None:
            self.history.answered(call, None, Overloaded("the node is down"))
            return
        try:
            STEPS[step.kind](self, machine, call)
        except CrdtmemError as error:
            self.history.answered(call, None, error)

    def _machine_for(self, step: Step, attempt: int) -> Machine:
        machines, arguments = self.world.machines, step.arguments
        names, at = list(machines), step.machine + attempt
        if arguments.get("lasting") and self._node in machines:
            at = names.index(self._node) + (attempt > 0 and not arguments.get("stays"))
        machine = machines[names[at % len(names)]]
        # The agent that a plan puts beside a short-lived node moves there once that exists.
        is_early = arguments.get("stays") and step.machine < 0 and not machine.is_short_lived
        self._node = "" if is_early else machine.name
        return machine

    def _ended(self, call: Call) -> None:
        """Extend the context by the answer, then continue or retry."""
        self.world.note(call.outcome, call.machine, call.code, self.number)
        if call.context is not None and call.step.arguments.get("session", True):
            self._extend_context(call.context)
        if call is self._call:
            self._call = None
            self._continue(call)

    def _extend_context(self, vector: Mapping[int, int]) -> None:
        self.context = self.context.copy()
        self.context.join(vector)

    def _give_up(self, call: Call) -> None:
        if call is self._call:
            call.given_up_us = self.world.kernel.now_us
            self.world.sometimes("a client gave up waiting")
            self._call = None
            self._continue(call)

    def _continue(self, call: Call) -> None:
        step = call.step
        again = call.attempt < step.arguments.get("retries", 0) and _may_succeed_later(call)
        if again:
            if call.outcome == "unknown" and call.operation_id is not None:
                self._is_in_doubt = True
                self.world.sometimes("a write repeated without knowing what became of it")
            pause_us = int(_PAUSE_US * (1 + self.random.random()) * (1 + call.attempt))
            name = b"" if call.operation_id is None else call.operation_id
            self.world.kernel.after(pause_us, self._attempt, step, call.attempt + 1, name)
            return
        if step.arguments.get("lasting"):
            lost = {} if call.error is None else call.error.details.get("lost", {})
            self.context = self.context.copy()
            self.context.update({int(replica, 16): last for replica, last in lost.items()})
        elif call.code == "not_covered":
            # The demanded deltas may never arrive: their writer was evicted, or is unreachable.
            self.world.sometimes("a client began a new session")
            self.context = VersionVector()
            self.remembered.clear()
        self._step = None
        self.world.kernel.after(0, self._next)

    # ------------------------------------------------------------------ asking

    def _ask(
        self,
        machine: Machine,
        call: Call,
        submit: Callable[[VirtualExecutor, Ticket], None],
        answered: Callable[[Any], None],
        refused: Callable[[CrdtmemError], None] | None = None,
    ) -> None:
        """Submit a request to a node. By default, an error ends the call."""
        executor = machine.executor
        if executor is None:
            self.history.answered(call, None, Overloaded("the node is down"))
            return

        def answer(result: Any, error: CrdtmemError | None) -> None:
            if not call.is_open:
                return
            if error is None:
                answered(result)
            elif refused is not None:
                refused(error)
            else:
                self.history.answered(call, call.result, error)

        ticket = Ticket(answer)

        def work() -> None:
            try:
                submit(executor, ticket)
            except CrdtmemError as error:
                ticket.set_exception(error)

        machine.enter(work)

    def read(self, machine: Machine, call: Call) -> None:
        """Perform a ``read``: wait for the session's context, then read."""
        arguments = call.step.arguments
        place = place_of(arguments["space"], arguments["datatype"], arguments["key"])

        def read_now(_: Any) -> None:
            reading = machine.replica.read(*place, machine.date_us())
            self.remembered[place] = reading.observed.dots
            call.clock_us = machine.date_us()
            call.context = reading.context.vector
            self.history.answered(call, reading, None)

        self._ask(machine, call, partial(_wait, call, call.demanded), read_now)

    def write(self, machine: Machine, call: Call) -> None:
        """Perform a ``write``."""
        arguments = call.step.arguments
        now_us = machine.date_us()
        operations = [operation_of(row) for row in arguments["operations"]]
        for at, operation in enumerate(operations):
            if is_log_removal(operation):
                place = (operation.space, operation.datatype, operation.key)
                operations[at] = with_dots_of_first_entries(
                    operation, machine.replica.read(*place, now_us)
                )
            elif operation.name == "pop" and arguments.get("lasting"):
                operations[at] = self._named_pop(machine, call, operation)
            elif operation.name == "cut" and not operation.arguments:
                operations[at] = replace(operation, arguments=(str(Context(self.context)),))
            elif operation.name == "publish" and operation.arguments[-1] == "latest":
                operations[at] = as_answer_to_latest(operation, machine)
        conditional = bool(arguments.get("expect"))
        if conditional or arguments.get("observe"):
            first = operations[0]
            place = (first.space, first.datatype, first.key)
            if arguments.get("remembered"):
                dots = self.remembered.get(place, frozenset())
            else:
                dots = machine.replica.read(*place, now_us).observed.dots
            operations[0] = with_observed_dots(first, dots, conditional=conditional)
            call.observed, call.conditional = dots, conditional
        self._commit(machine, call, operations)

    def _named_pop(self, machine: Machine, call: Call, pop: Operation) -> Operation:
        """Return a pop of the entry that the first attempt has found, if it found one."""
        if self._offered is None:
            reading = machine.replica.read(pop.space, pop.datatype, pop.key, machine.date_us())
            # A node that stands still may have done so just after its offer.
            self._offered = tuple(sorted(reading.entries, key=canonical_order)[-1:])
            if self._offered:
                self._extend_context(reading.context.vector)
        call.offered = [thaw(value) for _, value, _ in self._offered]
        dot = "".join(str(unpack_dot(entry[0])) for entry in self._offered)
        return replace(pop, arguments=(dot,))

    def edit(self, machine: Machine, call: Call) -> None:
        """Perform an ``edit``: change a copy of the document, and write the resulting update."""
        arguments = call.step.arguments
        place = place_of(arguments["space"], "document", arguments["key"])
        reading = machine.replica.read(*place, machine.date_us())
        update = text_edit_update(reading, self.random.getrandbits(52) | 1, arguments)
        self._commit(machine, call, [Operation(*place, "update", (update,))])

    def update(self, machine: Machine, call: Call) -> None:
        """Perform an ``update``."""
        arguments = call.step.arguments
        place = place_of(arguments["space"], "document", arguments["key"])
        update = base64.b64decode(arguments["update"])
        self._commit(machine, call, [Operation(*place, "update", (update,))])

    def revise(self, machine: Machine, call: Call) -> None:
        """Perform a ``revise``: read and edit, unless an earlier attempt has, then write."""
        arguments = call.step.arguments

        def write() -> None:
            assert self._revision is not None
            call.revision = self._revision
            self._commit(machine, call, [operation_for(call.revision, arguments)])

        def read_and_write(_: Any) -> None:
            place = place_of(arguments["space"], arguments["datatype"], arguments["key"])
            try:
                if call is not self._call:
                    raise Overloaded("the client has left the node before its answer")
                revision = revise(machine.replica.read(*place, machine.date_us()), arguments)
            except CrdtmemError as error:
                self.history.answered(call, None, error)
                return
            self._revision = revision
            self._extend_context(revision.reading.context.vector)
            write()

        if self._revision is None:
            self._ask(machine, call, partial(_wait, call, call.demanded), read_and_write)
        else:
            write()

    def transfer(self, machine: Machine, call: Call) -> None:
        """Perform a ``transfer`` to the replica that runs on the other machine now."""
        arguments = call.step.arguments
        machines = list(self.world.machines.values())
        other = machines[arguments["to"] % len(machines)]
        if not other.up:
            raise Overloaded("the node that should receive the rights is down")
        place = place_of(arguments["space"], "bounded_counter", arguments["key"])
        to = (arguments["amount"], other.engine.replica_id)
        self._commit(machine, call, [Operation(*place, "transfer", to)])

    def policy(self, machine: Machine, call: Call) -> None:
        """Perform a ``policy``, like ``Space.set_policy``."""
        arguments = call.step.arguments
        code = DATATYPES["register"].code
        key = policy_key(tuple(arguments["space"]))
        value = (policy_of(arguments).as_value(),)
        self._commit(machine, call, [Operation(SYSTEM_SPACE, code, key, "set", value)])

    def task(self, machine: Machine, call: Call) -> None:
        """Perform a ``task`` step, which adds, claims or changes a task: see ``task_steps``."""
        arguments = call.step.arguments
        granted: list[Any] = []
        if "of" in arguments:
            place = place_of(arguments["space"], "register", arguments["of"])
            reading = machine.replica.read(*place, machine.date_us())
            granted = [entry[1] for entry in reading.entries]
        engine, now_us = machine.engine, machine.date_us()
        oldest = next(iter(members_by_age(engine.epoch)), 0)
        operation = task_operation(arguments, engine.replica_id, now_us, granted, oldest)
        self._commit(machine, call, [operation])

    def remember(self, machine: Machine, call: Call) -> None:
        """Perform a ``remember`` or ``consume``, with all attempts that its verb makes."""

        def commit(operations: list[Operation]) -> None:
            # The marker of a deletion precedes the write of the fact, and removals may follow it.
            own = [one for one in operations if one.key == call.step.arguments["key"]]
            options = (own or operations[-1:])[0].options or Options()
            call.observed, call.conditional = options.observed, options.conditional
            self._commit(machine, call, operations, played.go_on)

        def wait(context: Context) -> None:
            submit = partial(_wait, call, context.vector)
            self._ask(machine, call, submit, lambda _: played.go_on(), played.go_on)

        def ended(error: CrdtmemError | None) -> None:
            self.history.answered(call, None, error)

        played = AgentStep(machine, call, commit, wait, ended)
        played.go_on()

    def share(self, machine: Machine, call: Call) -> None:
        """Perform a ``share``: the client's consumer goes on until it writes, or its turn ends."""

        def wait(context: Context, waited: Callable[[CrdtmemError | None], None]) -> None:
            submit = partial(_wait, call, context.vector)
            self._ask(machine, call, submit, lambda _: waited(None), waited)

        ended = partial(self.history.answered, call, None, None)
        self._consumer.perform(machine, call, partial(self._commit, machine, call), wait, ended)

    def erase(self, machine: Machine, call: Call) -> None:
        """Perform an ``erase`` step, which erases all data of a subject."""
        subject, identity = call.step.arguments["subject"], call.operation_id
        assert identity is not None

        def submit(executor: VirtualExecutor, ticket: Ticket) -> None:
            executor.check_open()
            engine, now_us = executor.engine, executor.steady_us()
            waits = {"after": call.demanded, "deadline_us": now_us + call.deadline_us - call.at_us}
            executor.attempt(
                lambda: submit_erasure(engine, ticket, subject, identity, now_us, **waits)
            )

        self._ask(machine, call, submit, partial(self._committed, machine, call))

    def _commit(
        self,
        machine: Machine,
        call: Call,
        operations: list[Operation],
        refused: Callable[[CrdtmemError], None] | None = None,
    ) -> None:
        arguments = call.step.arguments
        transaction = Transaction(
            author=arguments.get("author", f"agent {self.number}"),
            trust=arguments.get("trust", 0),
            operation_id=call.operation_id,
            metadata={SUBJECTS: tuple(arguments["about"])} if arguments.get("about") else {},
        )
        if self._is_in_doubt and arguments.get("lasting"):
            transaction.id_keeping = IdKeeping.ALWAYS
        for operation in operations:
            transaction.add(operation)

        def submit(executor: VirtualExecutor, ticket: Ticket) -> None:
            machine.memory.admit(transaction)
            executor.check_open()
            transaction.finalize(executor.engine.limits)
            now_us = executor.steady_us()
            deadline_us = now_us + call.deadline_us - call.at_us
            executor.attempt(
                lambda: executor.engine.submit(
                    ticket, transaction, now_us, after=call.demanded, deadline_us=deadline_us
                )
            )

        self._ask(machine, call, submit, partial(self._committed, machine, call), refused)

    def _committed(self, machine: Machine, call: Call, committed: Committed) -> None:
        """Record that the write is durable here, then wait for the requested durability."""
        vector = committed.context.vector
        call.repeated, call.result = committed.repeated, committed
        self.history.noted_durable(call, committed.first, committed.count, vector)
        durability = call.step.arguments.get("durability", "local")
        if durability == "local":
            self.history.answered(call, committed, None)
            return

        def submit(executor: VirtualExecutor, ticket: Ticket) -> None:
            executor.check_alive()
            now_us = executor.steady_us()
            deadline_us = now_us + max(0, call.deadline_us - self.world.kernel.now_us)
            executor.attempt(
                lambda: executor.engine.await_durability(
                    ticket, vector, durability, now_us, deadline_us
                )
            )

        done = partial(self.history.answered, call, error=None)
        self._ask(machine, call, submit, done)


STEPS: Final[Mapping[str, Callable[[Client, Machine, Call], None]]] = {
    "write": Client.write,
    "read": Client.read,
    "edit": Client.edit,
    "update": Client.update,
    "revise": Client.revise,
    "transfer": Client.transfer,
    "policy": Client.policy,
    "remember": Client.remember,
    "consume": Client.remember,
    "share": Client.share,
    "task": Client.task,
    "erase": Client.erase,
}
"""The method that performs each kind of step."""


def _may_succeed_later(call: Call) -> bool:
    """Return whether a retry may succeed, elsewhere or later."""
    if call.outcome == "ok" or call.dots is not None:
        return False
    return call.outcome == "unknown" or call.code in _TEMPORARY or call.code.startswith("store")


def _wait(call: Call, vector: Mapping[int, int], executor: VirtualExecutor, ticket: Ticket) -> None:
    executor.check_alive()
    now_us = executor.steady_us()
    deadline_us = now_us + call.deadline_us - call.at_us
    executor.attempt(lambda: executor.engine.wait(ticket, vector, now_us, deadline_us))


def operation_of(row: list[Any]) -> Operation:
    """Build the ``Operation`` for one row of a ``write`` step."""
    space, datatype, key, name, arguments, *rest = row
    options: Options | None = None
    if name == "prolong":
        options = Options(ttl_ms=arguments[0])
        arguments = ()
    elif rest and rest[0]:
        options = Options(
            ttl_ms=rest[0].get("ttl_ms"),
            renews=rest[0].get("renews", False),
            metadata=dict(rest[0].get("metadata", {})),
        )
    return Operation(*place_of(space, datatype, key), name, tuple(arguments), options)


def is_log_removal(operation: Operation) -> bool:
    """Return whether an operation removes from a log; plans give that as a number of entries."""
    return operation.datatype == DATATYPES["log"].code and operation.name == "remove"


def with_dots_of_first_entries(operation: Operation, reading: Reading) -> Operation:
    """Turn "remove the first N entries of a log" into a removal of their dots in ``reading``."""
    (count,) = operation.arguments
    dots = [list(unpack_dot(entry[0])) for entry in reading.entries[:count]]
    return replace(operation, arguments=(dots,))


def as_answer_to_latest(operation: Operation, machine: Machine) -> Operation:
    """Return a ``publish`` operation changed to answer the stream's latest event, if it has one."""
    table = machine.engine.state.find(operation.space, operation.datatype)
    slot = None if table is None else table.slot(operation.key, EVENT)
    dots = [str(unpack_dot(entry[0])) for entry in as_siblings(slot)]
    return replace(operation, arguments=(*operation.arguments[:-1], "".join(dots[:1])))


def with_observed_dots(
    operation: Operation, dots: frozenset[int], *, conditional: bool
) -> Operation:
    """Return a copy of an operation that supersedes ``dots``, the entries that a read returned.

    With ``conditional``, it is refused if the place has changed since that read.
    """
    options = replace(operation.options or Options(), observed=dots, conditional=conditional)
    return replace(operation, options=options)


def policy_of(arguments: Mapping[str, Any]) -> Policy:
    """Build the ``Policy`` that the arguments of a ``policy`` step describe."""
    return Policy(
        arguments.get("resolver", "latest"),
        arguments.get("version", 1),
        arguments.get("trust_ordered", False),
        history_days=arguments.get("history_days"),
        events_days=arguments.get("events_days"),
    )


def text_edit_update(reading: Reading, client: int, arguments: Mapping[str, Any]) -> bytes:
    """Apply a deletion or insertion to a document's text, and return the resulting CRDT update.

    Raises ``InvalidValue`` if the edit changes nothing.
    """
    document = materialise(updates_of(reading.entries), client)
    changes: list[bytes] = []
    subscription = document.observe(lambda event: changes.append(event.update))
    text = document.get(ROOT, type=pycrdt.Text)
    length = len(str(text))
    position = min(arguments.get("position", 0), length)
    with document.transaction():
        if arguments.get("delete"):
            del text[position : min(length, position + arguments["delete"])]
        if arguments.get("insert"):
            text.insert(position, arguments["insert"])
    document.unobserve(subscription)
    if not changes:
        raise InvalidValue("the edit changes nothing")
    return changes[0]
