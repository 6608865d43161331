"""Decides which worker has which task: each task has one home, the replica that decides about it.

A worker's node writes a request; the home writes its answer and the new state of the task in one
transaction. So all decisions about a task are made in one order, by one replica.

*Claims.* A claim names no task. The replica that took it (``from``) chooses a home with a waiting
task, its own first, and writes it into the request. A home without a waiting task gives the request
back. One that does not answer within ``PATIENCE_US`` is passed over. Each such step raises the
request's ``round``, beyond all that the home which had it may still write: a home that granted a
task to an earlier round takes it back. A home that is known to be down gets a claim only while no
other home has a task for it.

*Order.* A claim gets the due task of the highest priority. Among equals, tasks of the claim's own
replica come first, and then the task that has waited longest, of whatever kind. Requests that
change a task, such as a cancellation, are decided before the claims that wait with them.

*Workers that have gone.* A claim whose round is ``CANCELLED`` takes no task, and gives back one
that it has got. Its worker writes that, or a replica that would otherwise grant the claim or send
it on: after the end of the worker's connection or API key, after its own restart, and after the
eviction of the worker's node.

*Leases.* The home ends a lease by its own date. ``number`` grows with each claim of a task, and
only its latest holder may extend, finish or release it.

*A home that is gone.* Once its eviction is final here, all that it wrote up to the cut is joined,
and the oldest member decides in its place. Its numbers begin above all that the evicted home may
have given beyond the cut: ``terms`` counts the homes of a task.

*A home that is away.* The oldest lasting member decides in its place in the same way, while the
home itself may still hand out the task. So a task can run twice, and ``latest_task`` picks the one
result that counts. A request that reaches a former home is sent on to the present one. The claims
of a member that is away wait for its return.

A request is answered once per round. A task for which claims come back in vain is offered after
ever longer pauses, so no value makes two replicas pass a claim back and forth without end.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from cachetools import FIFOCache

from crdtmem.coordination.decisions import (
    PATIENCE_US,
    Decider,
    DecisionTicket,
    PreparedDecision,
    entries_of,
)
from crdtmem.coordination.reachability import Reachability
from crdtmem.coordination.task_homes import members_by_age
from crdtmem.coordination.task_index import waiting_since_us
from crdtmem.coordination.task_queues import Deadlines, Due, TaskQueues, Waiting
from crdtmem.coordination.task_workers import ClaimKeys
from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.codec import Frozen
from crdtmem.crdt.entries import Entry
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.subjects import persons_of
from crdtmem.crdt.table import State
from crdtmem.crdt.table_index import ENDED, REQUEST_PREFIX, TASK_PREFIX
from crdtmem.crdt.units import HOUR_US
from crdtmem.membership.members import Epoch, replica_of_key, replica_text
from crdtmem.replica.clock_votes import FAR_US
from crdtmem.replica.clocks import STEP_US
from crdtmem.replica.subjects.erased import ErasedSubjects
from crdtmem.replica.tasks import (
    BY_KEY,
    CANCELLED,
    GIVEN_NAME,
    LATEST_US,
    SPACE_LABEL,
    Record,
    Refusal,
    asks_for_task,
    author_hash,
    changed,
    claimed,
    is_by_other_worker,
    is_open,
    latest_request,
    latest_task,
    merged,
    person_hash,
    person_of_claim,
    scheduled,
    taken_over,
    task_after_lease,
    task_after_release,
    with_verified_worker,
)

MAX_REQUESTS: Final = 10_000
"""The most requests that wait at one replica; further ones are refused."""

_KEPT_HOURS: Final = 7 * 24
"""How long a finished or cancelled task can be read, unless the policy sets ``tasks_hours``."""

_ANSWERED_US: Final = 600_000_000
"""How long an answer can be read."""

_MOST_FORWARDS: Final = 4
"""How often a request follows a task from home to home."""

_PAUSE_US: Final = 50_000
"""The first pause before a task is offered again whose home has given a claim back."""


class TaskHome(Decider):
    """The waiting tasks, the leases and the requests about which one replica has to decide."""

    label = SPACE_LABEL

    def __init__(
        self,
        epoch: Epoch,
        erased: ErasedSubjects,
        reachability: Reachability,
        policy_of: Callable[[SpaceName], Policy],
    ) -> None:
        super().__init__(epoch, erased, reachability)
        self._policy_of = policy_of
        self.doubt_us = 0
        """The length of a jump of the date that is not believed yet; it ends no earlier lease."""
        self.has_ended: Callable[[str, bool], bool] = lambda _key, _is_origin: False
        """Returns whether an API key was revoked or has expired; a node's gate sets it.

        Its arguments are the id of the key, and whether the claim was made at this replica.
        """
        # By claim that was made here: a function that returns whether its client has disconnected.
        # No more than ``MAX_REQUESTS`` claims wait, so a dropped one was refused or never written.
        self._clients = FIFOCache[SpaceKey, Callable[[], bool]](2 * MAX_REQUESTS)
        # The requests that the store held at the start, ``None`` before it.
        self._requests_at_start: set[SpaceKey] | None = None
        # The members that are not away, and the stand-ins for former members and for those away.
        self._members: dict[str, None] = {}
        self._oldest = self._oldest_lasting = self._own
        self._is_oldest_away = False
        self._away: set[str] = set()
        # How many members were evicted, and which were away, when all registers were looked at.
        self._absences: tuple[int, frozenset[int]] = 0, frozenset()

    def _clear(self) -> None:
        super()._clear()
        self._waiting = TaskQueues()
        self.claims = ClaimKeys()
        """The claims of all replicas' workers, whichever replica has to answer them."""
        # The ends of leases, and the times at which tasks come due.
        self._deadlines = Deadlines()
        self._requests: dict[SpaceKey, dict[str, Any]] = {}
        # The requests that have changed since they were judged, or wait for a busy task.
        self._unjudged: dict[SpaceKey, None] = {}
        # By space: the claims that found no task, oldest first.
        self._claims_without_task: dict[SpaceName, dict[SpaceKey, None]] = {}
        # By space with such claims: the kinds of the tasks that were queued since.
        self._offered: dict[SpaceName, dict[str, None]] = {}
        # By request: the task that was claimed with it here.
        self._granted: dict[SpaceKey, SpaceKey] = {}
        # By request that another home has: the task for which it was sent there, and until when.
        self._sent: dict[SpaceKey, tuple[SpaceKey, int]] = {}
        # By space: those of these requests whose home is down, with the kinds that they ask for.
        self._sent_to_down_home: dict[SpaceName, dict[SpaceKey, Collection[str]]] = {}
        # The homes that did not answer in time, and until when other homes are preferred.
        self._silent_homes: dict[str, int] = {}
        # By task whose home gave a claim back: its dots, and how often since these were written.
        self._returned_claims: dict[SpaceKey, tuple[list[int], int]] = {}

    def recover(self, state: State) -> None:
        """Look at all registers again: after a start, a snapshot or an eviction."""
        super().recover(state)
        if self._requests_at_start is None:
            self._requests_at_start = {
                one for one in self._changed if one[1].startswith(REQUEST_PREFIX)
            }

    def watch_client(self, place: SpaceKey, has_left: Callable[[], bool]) -> None:
        """Register a claim before it is written: it is withdrawn once ``has_left`` is true."""
        self._clients[place] = has_left

    def due_by_kind(self, space: SpaceName) -> dict[str, Due]:
        """Return the due tasks of each kind, at all homes."""
        return self._waiting.by_kind(space)

    def _values(self, state: State, place: SpaceKey) -> list[Any]:
        if not place[1].startswith(REQUEST_PREFIX):
            return super()._values(state, place)
        return [with_verified_worker(value, stamp) for _, value, stamp in self._live(state, place)]

    def next_us(self) -> int | None:
        """Return when a register has to be looked at again."""
        own_us, deadline_us = super().next_us(), self._deadlines.next_us()
        if own_us is None:
            return deadline_us
        return own_us if deadline_us is None else min(own_us, deadline_us)

    def due(self, state: State, now_us: int) -> list[PreparedDecision]:
        """Return the decisions to commit now, each as an unfinalized transaction."""
        if (absences := (len(self._epoch.settled), self._epoch.away)) != self._absences:
            self._absences = absences
            self.recover(state)
        if self._deadlines:
            self._changed.update(dict.fromkeys(self._deadlines.take_reached(now_us)))
        if not self._has_changes(now_us):
            return []
        self._read_members()
        made: list[PreparedDecision] = []
        for place in self._take_changed():
            if place[1].startswith(TASK_PREFIX):
                made += self._handle_task_change(state, place)
            elif place[1].startswith(REQUEST_PREFIX):
                self._handle_request_change(state, place)
        if self._changed:
            return made
        for place in self._requests_to_judge():
            if place in self._busy or place not in self._requests:
                continue
            if self._live(state, place):
                made += self._decide_request(state, place, self._requests[place])
            else:
                # It has expired or was erased, and its removal is under way.
                self._changed[place] = None
        return made

    def _requests_to_judge(self) -> Iterator[SpaceKey]:
        """Yield the changes of tasks, then older claims while tasks are left, then new claims."""
        unjudged, self._unjudged = self._unjudged, {}
        claims: list[SpaceKey] = []
        for place in unjudged:
            if place in self._requests and asks_for_task(self._requests[place]):
                claims.append(place)
            else:
                yield place
        offered, self._offered = self._offered, {}
        for space, kinds in offered.items():
            for place in list(self._claims_without_task.get(space, ())):
                if next(self._waiting.firsts(space, kinds), None) is None:
                    break
                wanted = self._requests[place]["kinds"]
                if not wanted or not kinds.keys().isdisjoint(wanted):
                    _forget_claim(self._claims_without_task, place)
                    yield place
        yield from claims

    # ------------------------------------------------------------------ homes

    def _read_members(self) -> None:
        epoch = self._epoch
        by_age = members_by_age(epoch)
        self._members = dict.fromkeys(replica_text(one) for one in by_age if one not in epoch.away)
        self._away = set(map(replica_text, epoch.away))
        lasting = (one for one in by_age if not epoch.records[one].is_short_lived)
        first = next(iter(self._members), self._own)
        self._oldest_lasting = next(map(replica_text, lasting), first)
        self._is_oldest_away = bool(by_age) and by_age[0] in epoch.away
        self._oldest = self._oldest_lasting if self._is_oldest_away else first

    def _home(self, home: str) -> str:
        """Return the replica that decides for a home: itself, unless it is evicted or away."""
        if home in self._members:
            return home
        return self._oldest_lasting if home in self._away else self._oldest

    def _is_down(self, home: str) -> bool:
        return home != self._own and self._reachability.is_down(int(self._home(home), 16))

    def _is_addressed_here(self, request: dict[str, Any]) -> bool:
        """Return whether a request is for this replica, or for a home that it replaces."""
        return request["home"] != "" and self._home(request["home"]) == self._own

    def _own_task(self, key: str, entries: list[Entry]) -> dict[str, Any] | None:
        """Return the task in a register's live entries if this replica is its home, else ``None``.

        If this replica replaces the task's home, the returned task names it as the new
        home. ``by`` stands for the author that added the task, since decisions replace that entry.
        """
        task = latest_task([entry[1] for entry in entries])
        if task is None or self._home(task["home"]) != self._own:
            return None
        if task["number"] == 0 and task["state"] == "waiting" and "by" not in task:
            added = min(entries, key=lambda entry: entry[1] != task)
            task["by"] = author_hash(key, added[2].author)
        return self._as_own(task)

    def _as_own(self, task: dict[str, Any]) -> dict[str, Any]:
        """Return a task about which this replica decides, with this replica as its home."""
        if task["home"] == self._own:
            return task
        return taken_over(task, self._own, self._is_oldest_away and task["home"] not in self._away)

    # ------------------------------------------------------------------ what was published

    def _handle_task_change(self, state: State, place: SpaceKey) -> Iterator[PreparedDecision]:
        """Update the queues after a task has changed, and yield the decisions that are due.

        A waiting task is queued once it is due. A task that was added twice is merged: the second
        entry would otherwise be handed out after the finished first one has expired.
        """
        self._waiting.discard(place)
        self._deadlines.discard(place)
        entries = self._live(state, place)
        task = latest_task([entry[1] for entry in entries])
        if task is None or task["state"] != "waiting":
            self._returned_claims.pop(place, None)
        if task is None:
            return
        is_home = self._home(task["home"]) == self._own
        if is_home and len(entries) > 1:
            winner = self._own_task(place[1], entries)
            assert winner is not None
            values = [entry[1] for entry in entries]
            yield self._prepare_decision(state, {place: merged(winner, values)})
            return
        if is_home and (moved := _redated(task, entries[0][2].physical_us, self._now_us)):
            yield self._prepare_decision(state, {place: self._as_own(moved)})
            return
        if task["state"] == "claimed" and is_home:
            is_earlier = entries[0][2].physical_us <= self._now_us - self.doubt_us + STEP_US
            until_us = task["until_us"] + (self.doubt_us if is_earlier else 0)
            yield from self._watch_lease(state, place, self._as_own(task), until_us)
            return
        self._granted.pop((place[0], task["claim"].partition(" ")[0]), None)
        if task["state"] == "waiting":
            self._queue(place, task, entries)

    def _queue(self, place: SpaceKey, task: Record, entries: list[Entry]) -> None:
        """Queue a waiting task, or note the time at which it comes due."""
        if not self._is_due(task):
            self._deadlines.set(place, task["due_us"])
            return
        order = -scheduled(task, "priority"), waiting_since_us(task, entries)
        persons = tuple(sorted({person_hash(person) for person in persons_of(entries)}))
        self._waiting.add(place[0], Waiting(*order, place[1], task["home"], task["kind"], persons))
        if place[0] in self._claims_without_task:
            self._offered.setdefault(place[0], {})[task["kind"]] = None
        if place[0] in self._sent_to_down_home and not self._is_down(task["home"]):
            self._recall_claim(place[0], task["kind"])

    def _recall_claim(self, space: SpaceName, kind: str) -> None:
        """End the wait of one claim for a home that is down, since another home has a task."""
        for place, kinds in self._sent_to_down_home[space].items():
            if not kinds or kind in kinds:
                self._sent[place] = self._sent[place][0], self._now_us
                self._changed[place] = None
                _forget_claim(self._sent_to_down_home, place)
                return

    def _is_due(self, task: Record) -> bool:
        return scheduled(task, "due_us") <= self._now_us

    def _watch_lease(
        self, state: State, place: SpaceKey, task: Record, until_us: int
    ) -> Iterator[PreparedDecision]:
        """Release a claimed task if its lease has ended or its claim was abandoned."""
        asked, _, number = task["claim"].partition(" ")
        request = latest_request(self._values(state, (place[0], asked)))
        if (
            request is not None
            and str(request["round"]) != number
            and not is_by_other_worker(task, request)
        ):
            # The claim was given up, or another home answered it: its worker has another task.
            yield self._prepare_decision(state, {place: task_after_release(task)})
        elif until_us <= self._now_us:
            yield self._prepare_decision(state, {place: task_after_lease(task, self._now_us)})
        else:
            self._granted[place[0], asked] = place
            self._deadlines.set(place, until_us)

    def _handle_request_change(self, state: State, place: SpaceKey) -> None:
        """Track a changed request if it is unanswered and this replica must answer or route it."""
        request = latest_request(self._values(state, place))
        self.claims.note(place, request)
        if place in self._granted:
            self._changed[self._granted.pop(place)] = None
        self._requests.pop(place, None)
        _forget_claim(self._claims_without_task, place)
        if request is not None and is_open(request):
            if self._is_addressed_here(request) or self._home(request["from"]) == self._own:
                self._requests[place] = request
                self._unjudged[place] = None
        if place not in self._requests:
            self._clients.pop(place, None)
        if place in self._sent:
            task, until_us = self._sent[place]
            is_away = place in self._requests and request is not None and request["home"] != ""
            if is_away and self._now_us < until_us:
                return
            if is_away and request is not None:
                self._silent_homes[request["home"]] = self._now_us + 5 * PATIENCE_US
            del self._sent[place]
            _forget_claim(self._sent_to_down_home, place)
            if place in self._requests and not is_away:
                self._requeue_with_backoff(state, task)
            else:
                self._changed[task] = None

    def _requeue_with_backoff(self, state: State, task: SpaceKey) -> None:
        """Queue a task again after a delay, because its home returned a claim ungranted.

        The delay doubles with each returned claim as long as the task has not changed.
        """
        dots = [dot for dot, _, _ in entries_of(state, task)]
        before, times = self._returned_claims.get(task, (dots, 0))
        times = times if before == dots else 0
        self._returned_claims[task] = dots, times + 1
        self._recheck_at(self._now_us + (_PAUSE_US << times), task)

    # ------------------------------------------------------------------ requests

    def _decide_request(
        self, state: State, place: SpaceKey, request: dict[str, Any]
    ) -> Iterator[PreparedDecision]:
        """Decide about a request, if that is up to this replica now."""
        is_home = self._is_addressed_here(request)
        if request["do"] != "claim":
            if is_home:
                yield from self._change(state, place, request)
        elif self.is_abandoned(place, request):
            if is_home or place not in self._sent:
                del self._requests[place]
                yield self._prepare_decision(state, {place: {**request, "round": CANCELLED}})
        elif request["from"] in self._away:
            # Its worker may be gone, and would keep a task from the others for a whole lease.
            del self._requests[place]
        elif len(self._requests) > MAX_REQUESTS:
            answer = {"code": "overloaded", "refused": f"{MAX_REQUESTS} requests wait already"}
            yield self._answer(state, place, request, answer)
        elif is_home or place not in self._sent:
            yield from self._claim(state, place, request)

    def is_abandoned(self, place: SpaceKey, request: Record) -> bool:
        """Return whether no worker waits for the answer to a claim any more."""
        is_own, key = request["from"] == self._own, request.get("key")
        if type(key) is str and self.has_ended(key, is_own):
            return True
        if request.get("tied") is not True:
            return False
        if not is_own:
            return replica_of_key(request["from"], "") in self._epoch.settled
        has_left = self._clients.get(place)
        return place in (self._requests_at_start or ()) if has_left is None else has_left()

    def _change(
        self, state: State, place: SpaceKey, request: dict[str, Any]
    ) -> Iterator[PreparedDecision]:
        """Apply a request to the task that it names, and answer it."""
        target = place[0], request["task"]
        is_task = request["task"].startswith(TASK_PREFIX)
        if is_task and target in self._busy:
            self._unjudged[place] = None
            return
        entries = self._live(state, target) if is_task else []
        held = self._own_task(target[1], entries)
        if held is None and (moved := self._moved_to(entries, request)):
            sent = {**request, "home": moved, "round": request["round"] + 1}
            yield self._prepare_decision(state, {place: sent})
            return
        # The policy is that of the user's space, above the space of the registers.
        may_hand_over = BY_KEY in request and self._policy_of(place[0][:-1]).task_handover
        task = changed(held, request, self._now_us, may_hand_over=may_hand_over)
        if isinstance(task, Refusal):
            yield self._answer(state, place, request, {"code": task.code, "refused": task.text})
            return
        answer = {"task": request["task"], "until_us": 0 if task is None else task["until_us"]}
        written: dict[SpaceKey, Record | None] = {}
        if task is not held:
            written[target] = task
            self._waiting.discard(target)
        if asks_for_task(request) and (
            following := self._next_task(state, place, request, entries)
        ):
            answer["next"], written[following[0]] = self._grant(place, request, *following)
        yield self._answer(state, place, request, answer, written)

    def _moved_to(self, entries: list[Entry], request: Record) -> str:
        """Return the home that has taken over a request's task from another; else an empty text."""
        task = latest_task([entry[1] for entry in entries])
        has_moved = task is not None and (task["terms"] or task["state"] in ENDED)
        is_sent_on = has_moved and request["round"] < _MOST_FORWARDS
        return task["home"] if task is not None and is_sent_on else ""

    def _next_task(
        self, state: State, place: SpaceKey, request: dict[str, Any], finished: list[Entry]
    ) -> tuple[SpaceKey, dict[str, Any]] | None:
        """Dequeue the task for a worker that has just finished one, if both fit in one decision.

        All entries of a decision name the same persons. So tasks about persons are not combined:
        erasing the person of one task would also erase the other.
        """
        if request["from"] != self._own or self.is_abandoned(place, request):
            return None
        first = self._first_waiting(state, place[0], request, everywhere=True)
        if first is None:
            return None
        target, _, entries = first
        task = self._own_task(target[1], entries)
        if task is None or persons_of([*self._live(state, place), *finished, *entries]):
            return None
        self._waiting.discard(target)
        return target, task

    def _grant(
        self, place: SpaceKey, request: Record, target: SpaceKey, held: Record
    ) -> tuple[dict[str, Any], Record]:
        """Return the answer that grants a waiting task to a request, and the claimed task."""
        name = request.get(GIVEN_NAME) if BY_KEY in request else ""
        if type(name) is not str:
            name = ""
        task = claimed(held, request, f"{place[1]} {request['round']}", self._now_us, name)
        answer = {field: task[field] for field in ("home", "number", "until_us")}
        return {**answer, "task": target[1]}, task

    def _claim(
        self, state: State, place: SpaceKey, request: dict[str, Any]
    ) -> Iterator[PreparedDecision]:
        """Grant a waiting task, or send the request to a home that has one, or back."""
        is_origin = self._home(request["from"]) == self._own
        first = self._first_waiting(state, place[0], request, everywhere=is_origin)
        target, home, entries = first or (None, "", [])
        if target is not None:
            self._waiting.discard(target)
        # A home that is passed over may still answer this round, or give it back in the next.
        is_passing_over = is_origin and request["home"] != ""
        next_round = request["round"] + (2 if is_passing_over else 1)
        if target is not None and home == self._own:
            if is_passing_over:
                request = {**request, "home": "", "round": next_round}
            held = self._own_task(target[1], entries)
            assert held is not None
            answer, task = self._grant(place, request, target, held)
            yield self._answer(state, place, request, answer, {target: task})
            return
        if target is not None:
            self._sent[place] = target, self._now_us + PATIENCE_US
            self._recheck_at(self._now_us + PATIENCE_US, place)
            if self._is_down(home):
                self._sent_to_down_home.setdefault(place[0], {})[place] = request["kinds"]
        if home != request["home"] and (home or not is_origin):
            sent = {**request, "home": home, "round": next_round}
            yield self._prepare_decision(state, {place: sent})
        elif target is None:
            self._claims_without_task.setdefault(place[0], {})[place] = None

    def _first_waiting(
        self, state: State, space: SpaceName, request: Record, *, everywhere: bool
    ) -> tuple[SpaceKey, str, list[Entry]] | None:
        """Return the place, the home and the entries of the next task for a claim.

        Without ``everywhere`` only tasks of this replica count. Those of homes that did not answer
        in time, or are down, come last.
        """
        while True:
            found: list[tuple[tuple[bool, bool], int, bool, Waiting, str]] = []
            for one in self._waiting.firsts(space, request["kinds"], person_of_claim(request)):
                home = self._home(one.home)
                if everywhere or home == self._own:
                    is_silent = self._silent_homes.get(home, 0) > self._now_us
                    doubt = is_silent, self._is_down(home)
                    found.append((doubt, one.rank, home != self._own, one, home))
            if not found:
                return None
            *_, first, home = min(found)
            place = space, first.key
            # A busy task is queued again once its change is published.
            entries = [] if place in self._busy else self._live(state, place)
            task = latest_task([entry[1] for entry in entries])
            if task is not None and (task["state"], task["home"]) == ("waiting", first.home):
                if self._is_due(task):
                    return place, home, entries
                # The clock was set back.
                self._deadlines.set(place, task["due_us"])
            self._waiting.discard(place)

    # ------------------------------------------------------------------ writing

    def _answer(
        self,
        state: State,
        place: SpaceKey,
        request: dict[str, Any],
        answer: dict[str, Any],
        tasks: dict[SpaceKey, Record | None] | None = None,
    ) -> PreparedDecision:
        del self._requests[place]
        answered = {**request, "answer": answer, "result": None, "error": ""}
        # A refusal changes no task, but its text may name the worker: it needs the task's subjects.
        read = [(place[0], request["task"])] if request["do"] != "claim" and not tasks else []
        return self._prepare_decision(state, {place: answered, **(tasks or {})}, *read)

    def _kept_until_us(self, space: SpaceName) -> int:
        """Return the expiry of a task that ends now; it is replicated, so all members agree."""
        hours = self._policy_of(space[:-1]).tasks_hours or _KEPT_HOURS
        return min(self._now_us + hours * HOUR_US, LATEST_US)

    def _prepare_decision(
        self, state: State, written: dict[SpaceKey, Record | None], *read: SpaceKey
    ) -> PreparedDecision:
        """Return a decision that stores the values in ``written`` in their registers.

        ``None`` deletes a register. ``read`` names further registers that the decision is derived
        from but does not change.
        """
        transaction = self._begin(state, [*written, *read])
        for place, value in written.items():
            held = entries_of(state, place)
            expires_at_us = max((entry[2].expires_at_us or 0 for entry in held), default=0) or None
            if value is None:
                expires_at_us = None
            elif place[1].startswith(TASK_PREFIX):
                is_over = value["state"] in ("done", "cancelled")
                expires_at_us = self._kept_until_us(place[0]) if is_over else None
            elif "answer" in value:
                expires_at_us = self._now_us + _ANSWERED_US
            if place[1].startswith(REQUEST_PREFIX):
                transaction.author = max(held, key=lambda entry: entry[2].order)[2].author
            # Frozen here, the value is not copied again when it is finalized and staged.
            frozen = None if value is None else Frozen(value)
            self._replace(transaction, held, place, frozen, expires_at_us)
        return DecisionTicket(self, tuple(written)), transaction


def _redated(task: Record, decided_us: int, now_us: int) -> dict[str, Any] | None:
    """Return a task whose lease or pause begins now, if a clock that ran ahead has dated it."""
    field = {"claimed": "until_us", "waiting": "due_us"}.get(task["state"])
    if field is None or not task["number"] or decided_us <= now_us + FAR_US:
        return None
    left_us = (task[field] if field == "until_us" else scheduled(task, field)) - decided_us
    return {**task, field: now_us + left_us} if left_us > 0 else None


def _forget_claim(by_space: dict[SpaceName, dict[SpaceKey, Any]], place: SpaceKey) -> None:
    claims = by_space.get(place[0])
    if claims is not None:
        claims.pop(place, None)
        if not claims:
            del by_space[place[0]]
