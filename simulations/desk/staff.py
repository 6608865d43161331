"""Runs the desk's jobs: agents, a mailroom and billing in each region, and five that move around.

A job works in shifts, each with a new connection, and begins the next one after any error.
Customers are made up. Their number stays the same, since a new one follows each that is erased.
"""

from __future__ import annotations

import asyncio
import json
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import count, cycle
from random import Random
from typing import Any, Final

from crdtmem import Client, CrdtmemError
from crdtmem.cli.demo.cluster import REGIONS
from simulations.desk.app import COST, SPACE, TOPICS, Desk, Shift, user_of
from simulations.desk.chats import chat
from simulations.desk.console import (
    DONE_TASKS,
    PAGES,
    THREADS,
    next_page,
    open_listed_task,
    open_page,
)
from simulations.desk.deadlines import cancel_all
from simulations.desk.findings import explanation
from simulations.desk.ledger import Ledger, Step, Tracker
from simulations.desk.regions import Regions
from simulations.desk.threads import shows_messages, thread_path, write_thread
from simulations.errors import SafetyViolation

_AGENTS: Final = 2
"""The agents in each region. The first fails over to other nodes; the other waits for its own."""

_CUSTOMERS: Final = 60
_THREADS: Final = 6
_MOST_OPEN: Final = 100
"""No mail comes while this many tickets are open, so that a slow machine builds no queue."""

_SHIFT_S: Final = 20.0
_ROUND_S: Final = 5.0
_LOOK_S: Final = 1.0
_FUNDED: Final = 0.9
"""The share of the tickets that the budget pays for, so that it runs out again and again."""

Job = Callable[[Desk, Shift], Awaitable[None]]


@dataclass(slots=True)
class _Shift:
    """A shift, which ends after its time, when the desk closes, or when a call has failed."""

    staff: Staff
    track: Tracker
    ends_s: float

    def is_set(self) -> bool:
        has_failed = any(not explanation(step, ()) for step in self.track.failed)
        return has_failed or not self.staff.works or time.monotonic() >= self.ends_s


class Staff:
    """The jobs of one run, and its customers."""

    def __init__(self, regions: Regions, ledger: Ledger, seed: int, rate: float) -> None:
        self._regions, self._ledger, self._rate = regions, ledger, rate
        self._chance = Random(seed)
        self._numbers = count(1_000)
        self._chats = count()
        self._keys: dict[str, str] = {}
        self._jobs: list[asyncio.Task[Any]] = []
        self._trackers: dict[Client, Tracker] = {}
        self._open_calls: dict[str, float] = {}
        self._funded = 0
        self._pages = cycle(PAGES)
        self.customers = [self._new_customer() for _ in range(_CUSTOMERS)]
        self._with_thread = self.customers[:_THREADS]
        self.takes_mail = self.works = True

    @property
    def customers_with_thread(self) -> list[str]:
        """The present customers of whom every node has had a thread since the desk opened."""
        return [mail for mail in self._with_thread if mail in self.customers]

    def _new_customer(self) -> str:
        return f"{self._chance.getrandbits(48):012x}@mail.example"

    async def create_key_for(self, name: str, role: str = "write", at: str = REGIONS[0]) -> None:
        """Create the API key of an author."""
        self._keys[name] = await self._regions.create_key(name, role, at)

    def key_of(self, name: str) -> str:
        """Return the API key of an author."""
        return self._keys[name]

    async def revoke_key_of(self, name: str, desk: Desk) -> None:
        """Revoke the API key of an author, at the desk of an admin."""
        await desk.track("revoke", desk.memory.call("revoke_api_key", (self._keys.pop(name),)))

    @asynccontextmanager
    async def desk(
        self, name: str, regions: Sequence[str], timeout_ms: int = 10_000
    ) -> AsyncIterator[Desk]:
        """Connect with an author's key to the first of some regions that answers."""
        addresses = [self._regions.address(region) for region in regions]
        memory = Client(addresses, key=self._keys[name], timeout_ms=timeout_ms)
        track = Tracker(self._ledger, name, memory, self._regions.region_of, regions[0])
        self._trackers[memory] = track
        try:
            await track("connect", memory.open())
            yield Desk(memory, track)
        finally:
            del self._trackers[memory]
            await memory.close()

    async def start(self) -> None:
        """Create keys, rules, policy and threads, and start all jobs."""
        jobs: dict[str, tuple[Job, list[Sequence[str]]]] = {
            "auditor": (self._audit, [[region] for region in REGIONS]),
            "filer": (Desk.file_events, [[region] for region in REGIONS]),
            "manager": (self._manage, [[region] for region in REGIONS]),
            "operator": (self._look, [[region] for region in REGIONS]),
            "clerk": (self._tidy, [[region] for region in REGIONS]),
        }
        for at, region in enumerate(REGIONS):
            jobs[f"mailroom-{region}"] = self._receive, [[region]]
            in_turn = REGIONS[at:] + REGIONS[:at]
            jobs[f"chat-{region}"] = self._chat, [in_turn]
            jobs[f"billing-{at}"] = Desk.bill, [[one] for one in in_turn]
            for number in range(_AGENTS):
                jobs[f"agent-{region}-{number}"] = Desk.work, [[region] if number else in_turn]
        # Only an admin may cancel and remove the tasks that other authors have added.
        roles = dict.fromkeys(jobs, "write") | dict.fromkeys(
            ("admin", "clerk", "operator"), "admin"
        )
        await asyncio.gather(*[self.create_key_for(*named) for named in roles.items()])
        async with self.desk("admin", REGIONS[:1]) as desk:
            await desk.set_up()
            await asyncio.gather(*[write_thread(desk, mail, 1) for mail in self._with_thread])
        for region in REGIONS:
            await self._regions.wait_until_ready(region)
        for name, job in jobs.items():
            self.add_job(self._work(name, *job), name)

    def add_job(self, job: Coroutine[Any, Any, Any], name: str | None = None) -> None:
        """Start a job, which has to end once the staff no longer ``works``."""
        self._jobs.append(asyncio.create_task(job, name=name))

    async def stop(self, *, at_once: bool = False) -> None:
        """Let every job finish its present step, or cancel it."""
        self.works = False
        if at_once:
            await cancel_all(self._jobs)
        elif self._jobs:
            await asyncio.wait(self._jobs)

    async def _work(self, name: str, job: Job, shifts: list[Sequence[str]]) -> None:
        for regions in cycle(shifts):
            if not self.works:
                return
            # Shifts differ in length, so that the consumers of a group do not all move at once.
            ends_s = time.monotonic() + _SHIFT_S * self._chance.uniform(0.7, 1.3)
            # The tracker has entered the error, and the checks will judge it.
            try:
                with suppress(CrdtmemError):
                    async with self.desk(name, regions) as desk:
                        shift = _Shift(self, self._trackers[desk.memory], ends_s)
                        while not shift.is_set():
                            await job(desk, shift)
            except Exception as error:  # noqa: BLE001 - the run goes on, and fails at its end
                said = traceback.format_exc(limit=-3)
                self._ledger.add(Step("job", error=type(error).__name__, message=said, worker=name))
            if self.works and time.monotonic() < ends_s:
                await asyncio.sleep(1)

    # ------------------------------------------------------------------ jobs

    async def _receive(self, desk: Desk, _: Shift) -> None:
        next_s = time.monotonic() + self._chance.uniform(0.5, 1.5) * len(REGIONS) / self._rate
        if self.takes_mail and len(self._ledger.open_tickets) < _MOST_OPEN:
            mail, topic = self._chance.choice(self.customers), self._chance.choice([*TOPICS])
            number = next(self._numbers)
            await desk.receive(mail, topic, number)
            if number % 10 == 0:
                await desk.ask_for_report()
        await asyncio.sleep(next_s - time.monotonic())

    async def _chat(self, desk: Desk, _: Shift) -> None:
        if self.takes_mail:
            await chat(desk, next(self._chats))
        await asyncio.sleep(_ROUND_S)

    async def _look(self, desk: Desk, _: Shift) -> None:
        user = user_of(self._chance.choice(self.customers))
        path = next(self._pages).format(user=user)
        text = await self.open_page(desk, path)
        if path == DONE_TASKS:
            address = self._regions.address(desk.memory.region)
            await desk.track("page", open_listed_task(address, self._keys["operator"], text))
        if path == THREADS and (mails := self.customers_with_thread):
            await self.read_thread(desk, self._chance.choice(mails))
        while path := next_page(path, text):
            text = await self.open_page(desk, path)
        await asyncio.sleep(_LOOK_S)

    async def open_page(self, desk: Desk, path: str) -> str:
        """Return a page of the console of a desk's node, as the operator sees it."""
        address = self._regions.address(desk.memory.region)
        return await desk.track("page", open_page(address, self._keys["operator"], path))

    async def preview_undo(self, desk: Desk, author: str, since: datetime) -> int:
        """Return how many keys of the desk an undo would change, by the HTTP API."""
        address = self._regions.address(desk.memory.region)
        asked = {"author": author, "since": since.isoformat(), "space": [SPACE], "limit": 0}
        asking = open_page(address, self._keys["operator"], "/v1/undo/preview", asked)
        return int(json.loads(await desk.track("undo", asking))["count"])

    async def read_thread(self, desk: Desk, mail: str) -> None:
        """Open a customer's thread. Raises ``SafetyViolation`` unless it shows its messages."""
        page = await self.open_page(desk, thread_path(mail))
        # The customer may have been erased meanwhile.
        if mail in self.customers and not shows_messages(page, mail, 1):
            raise SafetyViolation("threads", f"{thread_path(mail)} lacks its messages")

    async def _audit(self, desk: Desk, _: Shift) -> None:
        await desk.audit(self._open_calls)
        await asyncio.sleep(1)

    async def _manage(self, desk: Desk, _: Shift) -> None:
        expected = len(self._ledger.steps["ticket"]) + self._rate * _ROUND_S
        units = int(expected * COST * _FUNDED) - self._funded
        if units > 0:
            self._funded += units
            await desk.fund(units)
        await desk.finished()
        await asyncio.sleep(_ROUND_S)

    async def _tidy(self, desk: Desk, _: Shift) -> None:
        await desk.tidy()
        await asyncio.sleep(_ROUND_S)

    # ------------------------------------------------------------------ customers

    def retire_idle_customer(
        self, preferred: Sequence[str], taken: Mapping[str, Any]
    ) -> str | None:
        """Replace a customer for whom no write is under way; return the former mail address.

        The customer is about to be erased, and a write that arrives after an erasure stays. A write
        that failed may still arrive, and so may a change of the application's table that is not
        among the ``taken`` rows yet.
        """
        recent = [step for step in self._ledger.failed if step.ended_s > time.time() - 60]
        busy = {step.details.get("user") for step in recent if step.name != "spend"}
        busy |= {*self._ledger.open_tickets.values()}
        busy |= {row["customer"] for key, row in self._ledger.rows.items() if row != taken.get(key)}
        for track in self._trackers.values():
            busy |= {step.details.get("user") for step in track.running}
        served = {*self._ledger.answered[-100:]}
        idle = [mail for mail in self.customers if user_of(mail) in served - busy]
        if not idle:
            return None
        mail = self._chance.choice([one for one in idle if user_of(one) in preferred] or idle)
        self.customers[self.customers.index(mail)] = self._new_customer()
        return mail
