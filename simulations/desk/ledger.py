"""The desk's own record of a run: every step with its outcome, and every accident.

A step that failed may have taken effect all the same. So the checks have two bounds: what was
acknowledged must be there, and nothing may be there that was not attempted.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

from crdtmem import Client, CrdtmemError, Task
from simulations.desk.app import LEASE_MS, user_of

_KEPT: Final[Mapping[str, Callable[[Any], Any]]] = {
    "recall": lambda found: [(hit.fact.user, hit.instead_of) for hit in found.hits],
    "unknown": lambda found: [str(hit.fact) for hit in found.hits],
    "prompt": lambda prompt: (
        {fact.author for fact in prompt.facts},
        prompt.context,
        {*map(str, prompt.facts + prompt.quoted), *[one.text for one in prompt.left_out]},
    ),
    "audit": lambda events: events,
    "poll": lambda events: events,
    "finished": lambda tasks: tasks,
    "event": lambda committed: committed.dot,
    "move": lambda outcome: outcome.moved,
    "bill": lambda committed: committed.context,
}
"""What is kept of the results of some steps; of all others nothing."""


@dataclass(slots=True, eq=False)
class Step:
    """One call. ``regions`` has the nodes that it needed; times are seconds since 1970."""

    name: str
    details: dict[str, Any] = field(default_factory=dict)
    result: Any = None
    error: str = ""
    """The code of its error; empty if the step was acknowledged."""
    message: str = ""
    worker: str = ""
    regions: frozenset[str] = frozenset()
    began_s: float = 0.0
    ended_s: float = inf


@dataclass(slots=True)
class Accident:
    """A time in which the node of a region was disturbed, until it had caught up again."""

    kind: str
    region: str
    began_s: float
    ended_s: float = inf

    @property
    def loses_disk(self) -> bool:
        """Whether writes are lost that only this node had."""
        return self.kind in ("replace", "restore")


@dataclass(slots=True)
class ErasedCustomer:
    """A customer who was erased, and the answers that named the customer directly afterwards."""

    mail: str
    user: str
    answers: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class PlantedWrites:
    """The writes of an author who is then undone. Each text contains the author's name."""

    author: str
    users: list[str]
    undone: Any = None
    """A context that covers the undo."""
    prompts: list[Any] = field(default_factory=list)
    """The prompts of these users directly afterwards."""


@dataclass(slots=True)
class Verification:
    """The report of a bridge's verification, and the names of what was tampered with before."""

    bridge: str
    tampered: Sequence[str]
    report: dict[str, Any]
    has_copied: bool = False
    """Whether the bridge began with a new copy, which leaves nothing to find."""
    after_loss: bool = False
    """Whether its node has just lost its disk, with last writes that only the bridge has seen."""
    rewritten: set[str] = field(default_factory=set)
    """The tampered facts that got a verdict meanwhile, so that the follower wrote them anyway."""


@dataclass(slots=True)
class BridgeComparison:
    """What both sides of both bridges hold at one moment after the desk has closed."""

    moment: str
    table: dict[str, Any]
    """The rows of the application; ``taken`` is what the memory has of them."""
    taken: dict[str, Any] = field(default_factory=dict)
    memory: dict[str, Any] = field(default_factory=dict)
    """The desk's space; ``copy`` is what the bridge's tables have of it."""
    copy: dict[str, Any] = field(default_factory=dict)
    tables: dict[str, list[str]] = field(default_factory=dict)
    """By name or mail address of a customer, the tables of the bridges that contain it."""


@dataclass(slots=True)
class Ledger:
    """All that the desk did, and all that was done to it."""

    steps: dict[str, list[Step]] = field(default_factory=lambda: defaultdict(list))
    failed: list[Step] = field(default_factory=list)
    accidents: list[Accident] = field(default_factory=list)
    erased: list[ErasedCustomer] = field(default_factory=list)
    planted: list[PlantedWrites] = field(default_factory=list)
    after_stopped_worker: list[bool] = field(default_factory=list)
    """For each worker that was stopped while it waited, whether another got the next task."""
    open_tickets: dict[int, str] = field(default_factory=dict)
    """By number, the user of each ticket that was acknowledged and is not known to be done."""
    finished: dict[tuple[str, str], Task] = field(default_factory=dict)
    """By home and last claim, each task that was seen done or cancelled."""
    answered: list[str] = field(default_factory=list)
    """The users of the tickets that were seen done, in that order."""
    rows: dict[str, dict[str, Any]] = field(default_factory=dict)
    """By key, what the application has written into its table; empty without PostgreSQL."""
    verified: list[Verification] = field(default_factory=list)
    bridged: list[BridgeComparison] = field(default_factory=list)
    left_behind: set[str] = field(default_factory=set)
    """What differs in the catalogue of the database once the bridges are removed."""
    judged: dict[frozenset[str], list[float]] = field(default_factory=lambda: defaultdict(list))
    """By the texts of two facts, when the judge's model was asked about them."""
    _done: set[int] = field(default_factory=set)

    @property
    def erased_names(self) -> list[str]:
        """The mail addresses and user names of the erased customers."""
        return [text for one in self.erased for text in (one.mail, one.user)]

    def add(self, step: Step) -> None:
        """Record a step that has ended."""
        self.steps[step.name].append(step)
        if step.error:
            self.failed.append(step)
        elif step.name == "ticket" and step.details["number"] not in self._done:
            self.open_tickets[step.details["number"]] = step.details["user"]
        elif step.name == "finished":
            # Each list repeats most of the one before, so the step does not keep it.
            tasks, step.result = step.result, None
            for task in tasks:
                self._note_finished(task)

    def _note_finished(self, task: Task) -> None:
        self.finished.setdefault((task.home, str(task)), task)
        if task.kind == "ticket" and task.value["number"] not in self._done:
            self._done.add(task.value["number"])
            self.open_tickets.pop(task.value["number"], None)
            self.answered.append(user_of(task.value["mail"]))

    def unerased_rows(self) -> dict[str, dict[str, Any]]:
        """Return the rows that the memory must have: those of customers who were not erased."""
        erased = {one.mail for one in self.erased}
        return {key: row for key, row in self.rows.items() if row["mail"] not in erased}

    def acknowledged(self, name: str) -> list[Step]:
        """Return the steps of a name that succeeded."""
        return [step for step in self.steps[name] if not step.error]

    def of_unerased(self, name: str) -> list[Step]:
        """Return the steps of a name that succeeded, except those about erased customers."""
        erased = {one.user for one in self.erased}
        return [step for step in self.acknowledged(name) if step.details["user"] not in erased]


def granted_s(task: Task) -> float:
    """Return when the home granted the claim that a handler was given."""
    return task.until_us / 1e6 - LEASE_MS / 1e3


class Tracker:
    """Records the calls of one client connection in the ledger; implements ``Track``."""

    def __init__(
        self,
        ledger: Ledger,
        worker: str,
        memory: Client | None,
        region_of: Mapping[str, str],
        home: str,
    ) -> None:
        self._ledger, self._worker, self._memory = ledger, worker, memory
        self._region_of = region_of
        # A client that has failed over still needs what it wrote and read at its former node.
        self._used = {home}
        self.running: list[Step] = []
        """The calls that have begun and not ended."""
        self.failed: list[Step] = []

    async def __call__[T](self, step: str, call: Awaitable[T], /, **details: Any) -> T:
        """Await a call, and enter it with its outcome."""
        entry = Step(step, details, worker=self._worker, began_s=time.time())
        self.running.append(entry)
        try:
            result = await call
        except CrdtmemError as error:
            entry.error, entry.message = error.code, error.message
            raise
        except BaseException as error:
            entry.error, entry.message = type(error).__name__, str(error)
            raise
        else:
            entry.result = _KEPT[step](result) if step in _KEPT else None
            return result
        finally:
            self._record_step(entry)

    def _record_step(self, entry: Step) -> None:
        entry.ended_s = time.time()
        self._used |= set() if self._memory is None else {self._memory.region} - {""}
        task = entry.details.get("task")
        entry.regions = frozenset(self._used | (self._homes(task) if task else set()))
        self.running.remove(entry)
        self.failed += [entry] if entry.error else []
        self._ledger.add(entry)

    def _homes(self, task: Task) -> set[str]:
        """Return the region of a task's home; all regions once another member has taken over."""
        latest = {region: replica for replica, region in self._region_of.items()}
        return {region for region, replica in latest.items() if replica == task.home} or {*latest}
