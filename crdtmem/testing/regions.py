"""``Regions``: real memories that replicate over a simulated network, and the faults of a test."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import permutations
from os import PathLike
from typing import Any, Final, Protocol, Self, cast

from crdtmem.client.client import Client, connect
from crdtmem.common.event_loops import is_own_loop, running_loop
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.crdt.space_names import parse_space
from crdtmem.errors import InvalidValue, LocalError, UnknownName
from crdtmem.memory.memory import Memory
from crdtmem.recall.embedders.choice import ModelChoice
from crdtmem.runtime.maintenance import space_digests
from crdtmem.synchronous.memory import SyncClient
from crdtmem.synchronous.shared import Shared
from crdtmem.testing.calls import CallLog
from crdtmem.testing.driver import TIMEOUT_MS, Driver
from crdtmem.testing.failures import NotConverged
from crdtmem.testing.gateway import Gateway
from crdtmem.testing.journal import JOURNAL_ENTRIES, CommitEntry, FaultEntry
from crdtmem.testing.loop import VirtualLoop
from crdtmem.testing.machine import Machine
from crdtmem.testing.process import Process, calling_program
from crdtmem.testing.remains import unwind
from crdtmem.testing.reports import report
from crdtmem.testing.runtime import refuse_program
from crdtmem.testing.world.event_heap import EventHeap
from crdtmem.testing.world.geography import Figures, Geography
from crdtmem.testing.world.measurement import Measurement
from crdtmem.testing.world.network import Network
from crdtmem.testing.world.summary import Summary
from crdtmem.testing.world.trace import Trace

_DAY_MS: Final = 86_400_000
_EXACT_MS: Final = 300_000
_AWAKE_MS: Final = 15_000
"""The time before and after a jump: enough to connect, acknowledge and collect garbage."""

_JUMPS: Final = 3
_POLL_S: Final = 0.05
_LISTED_DIFFERENCES: Final = 6
_AFTER_OUTAGE_S: Final = 60
"""For so long after its end, an outage explains that a call fails: peers have to reconnect."""


class _Programs(Protocol):
    """The programs that ``Schedule.run`` has started."""

    def kill(self, name: str, replica: int | None = None) -> None: ...
    def freeze(self, name: str, ms: float, replica: int | None = None) -> None: ...


class Regions:
    """A cluster for a test, with one real ``Memory`` in each named region, in virtual time.

    ```python
    with Regions("eu", "us", seed=7) as regions:
        regions.cut("eu")
        regions.sync("eu").space("trip").put("city", "Rome")
        regions.heal()
        regions.converge()
        assert regions.sync("us").space("trip").get("city") == "Rome"
    ```

    Without names, the regions are ``eu``, ``us`` and ``ap``. A message takes about 40 ms, and a
    commit 1 ms. One ``seed`` gives one run. ``model`` is that of ``Memory.open``.

    ``latency_ms`` (one way) and ``mbit_per_s`` last through ``heal``. Each is one number for all
    links, or a dict by region and by pair of regions, such as ``{"ship": 300, ("eu", "us"): 45}``.

    Faults are plain calls, in blocking and in asynchronous code. ``advance`` and ``converge`` take
    time: await them in a coroutine; elsewhere they block. A method raises ``UnknownName`` for a
    region that does not exist. An error that leaves the ``with`` block gets a ``report`` as a note.
    The block also raises the error of any task that nothing has awaited.
    """

    def __init__(
        self,
        *names: str,
        seed: int = 0,
        model: str | PathLike[str] | None = None,
        latency_ms: Figures = None,
        mbit_per_s: Figures = None,
    ) -> None:
        if not all(isinstance(name, str) for name in names) or len(set(names)) < len(names):
            raise InvalidValue(
                f"regions need different names, not {names!r:.80}", hint='write Regions("eu", "us")'
            )
        self.names = names or ("eu", "us", "ap")
        """The names of the regions."""
        self.seed = seed
        """The seed of all delays, ids and random numbers."""
        self.journal: deque[FaultEntry | CommitEntry] = deque(maxlen=JOURNAL_ENTRIES)
        """The last 10,000 faults and commits, oldest first."""
        self.trace = Trace(keep=True)
        """The events of network and machines. Two equal runs have the same ``trace.digest()``."""
        self._heap = EventHeap(seed)
        self._network = Network(self._heap, self.trace)
        self._geography = geography = Geography(self.names, latency_ms, mbit_per_s)
        self._network.shape = lambda link, a, b: geography.limit(link, self._heap, a, b)
        self._machines: dict[str, Machine] = {}
        self._calls = CallLog(self._heap, lambda name: self._machine(name).vector())
        self._clients: Gateway | None = None
        self._hosted: _Programs | None = None
        self._killed: list[Process] = []
        self._blocking: dict[str, tuple[Memory, SyncClient]] = {}
        self._outage_until_s = -math.inf
        self._delays_us: dict[tuple[str, str], int] = {}
        self._loop = VirtualLoop(self._heap)
        self._loop.on_handler.append(self._calls.note_handler)
        self._driver = Driver(self._loop, self._situation)
        try:
            self._driver.run(partial(self._found, None if model is None else ModelChoice.of(model)))
        except BaseException:
            self.close()
            raise

    async def _found(self, model: ModelChoice | None) -> None:
        for name in self.names:
            self._machines[name] = Machine(
                name, self._network, model, self.journal.append, self._calls.watch, self._geography
            )
            await self._machines[name].join()
        await self.converge()
        self.journal.clear()
        self._measurement = Measurement(self._network, {name: name for name in self.names})
        for machine in self._machines.values():
            machine.measurement = self._measurement

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        try:
            if error is not None:
                if (earlier := self._loop.errors.take()) is not None:
                    error.add_note(f"A task had failed before, with {earlier!r}")
                error.add_note(report(self))
        finally:
            self.close()

    def close(self) -> None:
        """Cancel the tasks that still run, and close all memories. Idempotent.

        Raises the first error of a task that nothing has awaited, except for ``Closed``.
        """
        if self._loop.is_closed():
            return
        try:
            if self._clients is not None:
                self._clients.stop_pacing()
            if (error := self._loop.errors.take()) is not None:
                error.add_note(report(self))
            if self._machines:
                self._driver.run(self._close)
            self._loop.close()
        finally:
            if self._clients is not None:
                self._clients.close()
        if error is not None:
            raise error

    async def _close(self) -> None:
        await unwind(self._killed, self._loop.jobs)
        await self._driver.cancel_tasks()
        for machine in self._machines.values():
            await machine.close()
        await self._driver.cancel_tasks()
        self._loop.jobs.close()
        await self._loop.shutdown_asyncgens()

    # ------------------------------------------------------------------ memories

    def url(self, name: str) -> str:
        """Return the URL of a region's node, for ``connect``, ``attach``, ``Shared`` and adapters.

        From the first call on, ``time`` and ``datetime`` are simulated until the regions close.
        """
        url = self._url(name)
        self._gateway().time.include_test()
        return url

    def _url(self, name: str) -> str:
        return self._gateway().url(self._machine(name).name)

    def _gateway(self) -> Gateway:
        self._driver.check_open()
        if self._clients is None:
            self._clients = Gateway(self._driver, self._network, self._machines, self._calls)
        return self._clients

    def create_key(
        self,
        author: str,
        *,
        role: str = "write",
        spaces: Iterable[str | Sequence[str]] = (),
        **options: Any,
    ) -> Any:
        """Create an API key, wait until all running regions hold it, and return its text.

        It has the fields of ``crdtmem keys create``; further ``options`` are ``kind``, ``trust``,
        ``expires_us``, ``rate`` and ``rate_bytes``. Call it before the first cut. Await the call
        in a coroutine on the regions' loop; elsewhere it blocks.
        """
        labels = [parse_space(one) if isinstance(one, str) else one for one in spaces]
        wanted = {"name": author, "author": author, "role": role, "spaces": labels, **options}
        url = self.url(next(filter(self.is_up, self), self.names[0]))

        async def create() -> str:
            async with connect(url) as owner:
                key: str = (await owner.call("create_api_key", (wanted,)))["key"]
            await self.converge()
            return key

        return create() if self._loop.is_current else self._driver.run(create)

    def __getitem__(self, name: str) -> Memory:
        """Return the memory inside a node, for the test's code in ``run``, until a restart."""
        refuse_program(name)
        return self._machine(name).memory

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def sync(self, name: str) -> SyncClient:
        """Return a blocking client of a region's node, like ``connect_sync(regions.url(name))``.

        Until a restart, the test gets the same client again. The test's ``time`` stays real.
        """
        url, node = self._url(name), self._machine(name).memory
        memory, client = self._blocking.get(name, (None, None))
        is_of_test = calling_program() is None
        if client is not None and memory is node and is_of_test and not client._inner.nodes.closed:
            return client
        if is_own_loop(running_loop()) or not self.is_up(name):
            unopened = Client(url)  # Its first call connects it.
            client = SyncClient(cast("Any", unopened.nodes.addresses[0].simulation), unopened)
        else:
            client = SyncClient.connect(url)
        if is_of_test:
            self._blocking[name] = node, client
        return client

    def shared(self, name: str) -> Shared:
        """Return ``Shared(regions.url(name))`` for an adapter; the test's time stays real."""
        return Shared(self._url(name))

    def is_up(self, name: str) -> bool:
        """Return whether a region runs: ``False`` between ``crash`` and ``restart``."""
        return self._machine(name).accepts

    def run[T](self, coroutine: Awaitable[T], *, timeout_ms: int = TIMEOUT_MS) -> T:
        """Run a coroutine in virtual time, and return its result.

        Tasks that it leaves behind go on during later calls. Raises ``Stuck`` after ``timeout_ms``
        of virtual time, ten minutes by default; an ``advance`` counts as a second at most.
        """
        if not isinstance(coroutine, Awaitable):
            raise InvalidValue(
                f"run takes a coroutine, not {coroutine!r:.60}", hint="write regions.run(main())"
            )
        check_time("timeout_ms", timeout_ms)
        return cast("T", self._driver.run(lambda: coroutine, timeout_ms))

    # ------------------------------------------------------------------ faults

    def cut(self, a: str, b: str | None = None, one_way: bool = False) -> None:
        """Cut the link between ``a`` and ``b``, or without ``b`` all links of ``a``.

        A third region still forwards writes between ``a`` and ``b``. With ``one_way``, only the
        messages from ``a`` are blocked; after 20 s without an answer, the connection ends in both
        directions.
        """
        named, others = ((a,), self.names) if b is None else ((a, b), (b,))
        cut = partial(self._network.cut, [a], others, one_way=one_way)
        self._inject(cut, "cut", *named, one_way=one_way)

    def delay(self, a: str, b: str, ms: float) -> None:
        """Let messages between ``a`` and ``b`` take ``ms`` longer than usual, until ``heal``."""
        check_time("ms", ms)
        self._inject(partial(self._set_delay, a, b, round(ms * 1_000)), "delay", a, b, ms=ms)

    def _set_delay(self, a: str, b: str, delay_us: int) -> None:
        for pair in (a, b), (b, a):
            self._network.link(*pair).latency_us += delay_us - self._delays_us.get(pair, 0)
            self._delays_us[pair] = delay_us

    def heal(self) -> None:
        """End all cuts and delays. Crashed regions stay down, and skewed clocks stay wrong."""

        def heal() -> None:
            is_cut = any(link.cut for link in self._network.links.values())
            for a, b in self._delays_us:
                self._set_delay(a, b, 0)
            self._network.heal(self.names, self.names)
            if is_cut:
                self._note_recovery("heal()")

        self._inject(heal, "heal")

    def crash(self, name: str) -> None:
        """Stop a region at once, if it runs. It loses the writes that its disk has not synced.

        Open and later calls of its memory raise ``Closed``; an open write may be durable all the
        same. The application's tasks are not cancelled.
        """
        self._inject(self._machine(name).crash, "crash", name)

    def restart(self, name: str) -> None:
        """Start a region from its disk, with a new ``Memory``. A running region crashes first."""
        machine = self._machine(name)

        def restart() -> None:
            machine.crash()
            machine.start()
            self._note_recovery(f"restart({name!r})")

        self._inject(restart, "restart", name)

    def lose(self, name: str) -> None:
        """Replace a region's machine: it starts again with an empty disk, and joins the others.

        Writes that no other region holds are gone, also those that were under way. The lost
        member is evicted, as an operator would do, once the others can agree on that.
        """
        machine = self._machine(name)

        def lose() -> None:
            lost = machine.memory.replica_id
            machine.lose_disk()
            self._note_recovery(f"lose({name!r})")
            if self.names[1:]:
                self._evict(lost, machine)
            self._calls.note_loss([one.vector() for one in self._machines.values()])
            if self._hosted is not None:
                self._hosted.kill(name)

        self._inject(lose, "lose", name)

    def _note_recovery(self, call: str) -> None:
        vectors = {name: one.vector() for name, one in self._machines.items() if one.accepts}
        self._measurement.recovered(call, vectors)

    def _evict(self, replica: int, heir: Machine) -> None:
        """Let another region propose to evict a member, and again each second until it has."""
        others = [one for one in self._machines.values() if one is not heir and one.accepts]
        if not any(one.propose_eviction(replica) for one in others):
            self._heap.after(1_000_000, self._evict, replica, heir)

    def kill(self, name: str, replica: int | None = None) -> None:
        """Kill the programs of ``Schedule.run`` in a region, or one of them, and start them again.

        As after ``SIGKILL``, no ``finally`` block, timer or thread of such a program runs any more.
        """
        self._inject(partial(self._programs().kill, name, replica), "kill", name, replica=replica)

    def freeze(self, name: str, ms: float, replica: int | None = None) -> None:
        """Stop the programs of ``Schedule.run`` in a region, or one of them, for ``ms``."""
        check_time("ms", ms)
        freeze = partial(self._programs().freeze, name, ms, replica)
        self._inject(freeze, "freeze", name, ms=ms, replica=replica)

    def _programs(self) -> _Programs:
        if self._hosted is None:
            raise LocalError(
                "no program runs in these regions",
                hint="start programs with schedule.run(…); crash() stops a region's node",
            )
        return self._hosted

    def _recover(self) -> None:
        """Heal all links, and restart the regions that are down."""
        self.heal()
        for name in self:
            if not self.is_up(name):
                self.restart(name)

    def skew(self, name: str, ms: float) -> None:
        """Set a region's clock ``ms`` ahead of the true time, or behind it if negative."""
        check_time("ms", ms, least=-math.inf)
        clock = self._machine(name).clock
        self._inject(lambda: clock.jump(round(ms * 1_000) - clock.offset_us), "skew", name, ms=ms)

    def _inject(self, fault: Callable[[], None], kind: str, *names: str, **details: Any) -> None:
        if len({self._machine(name) for name in names}) < len(names):
            raise InvalidValue(f"{names[0]} has no link to itself", hint="name two regions")

        def inject() -> None:
            self.journal.append(FaultEntry(self._heap.elapsed_us, kind, names, **details))
            if kind in ("restart", "lose", "freeze") or (kind == "heal" and self._lasting_faults()):
                self._note_outage(details.get("ms", 0))
            fault()

        self._driver.at_once(inject)

    def _note_outage(self, ms: float) -> None:
        until_s = self._loop.time() + ms / 1_000 + _AFTER_OUTAGE_S
        self._outage_until_s = max(self._outage_until_s, until_s)

    def _has_outage_since(self, began_s: float) -> bool:
        """Return whether a fault may have kept a call from its node since that time of the loop."""
        return began_s <= self._outage_until_s or bool(self._lasting_faults())

    def _machine(self, name: str) -> Machine:
        if name not in self._machines:
            raise UnknownName(
                f"there is no region {name!r:.40}", hint=f"use one of {', '.join(self.names)}"
            )
        return self._machines[name]

    def _lasting_faults(self) -> list[str]:
        faults = [f"{name} is down" for name in self._machines if not self.is_up(name)]
        faults += [f"{a} -> {b} is cut" for (a, b), one in self._network.links.items() if one.cut]
        faults += [f"{a} -> {b} is delayed" for (a, b), us in self._delays_us.items() if us]
        return faults

    def _situation(self) -> str:
        """Describe the seed, and the faults that last."""
        faults = ", ".join(self._lasting_faults()) or "all regions and links work"
        text = f"Seed {self.seed}; {faults}."
        if self._killed:
            text += (
                f" The program in {self._killed[-1].name} was killed, and has cleaned nothing up: "
                "if the programs share globals, give each its own with load()."
            )
        return text

    # ------------------------------------------------------------------ time

    @property
    def elapsed_ms(self) -> float:
        """The virtual time since the regions started."""
        return self._heap.elapsed_us / 1_000

    def summary(self) -> Summary:
        """Return staleness, conflicts, writes at risk, traffic and catch-ups up to now.

        Print it, or take ``as_value()``. Each changed key counts as one write.
        """
        if self._loop.is_closed():
            return self._measurement.summary()
        return self._driver.at_once(self._measurement.summary)

    def advance(self, ms: float = 0, *, days: float = 0, exact: bool = False) -> Awaitable[None]:
        """Let time pass. Await the call in a coroutine; elsewhere it blocks.

        More than five minutes pass in three jumps, as if all machines were suspended: a timer
        within a jump fires at its end, so even a live worker loses its lease. With ``exact``, every
        timer fires on time, which takes seconds for each hour.
        """
        check_time("ms", ms)
        check_time("days", days)
        return self._driver.wait(partial(self._advance, ms + days * _DAY_MS, exact))

    async def _advance(self, ms: float, exact: bool) -> None:
        heap = self._heap
        self.journal.append(FaultEntry(heap.elapsed_us, "advance", ms=ms))
        end_us = heap.now_us + round(ms * 1_000)
        if not exact and ms > _EXACT_MS:
            self._note_outage(ms)
        with self._loop.advancing():
            for left in range(0 if exact or ms <= _EXACT_MS else _JUMPS, 0, -1):
                await asyncio.sleep(_AWAKE_MS / 1_000)
                heap.skip(max(0, (end_us - heap.now_us) // left - _AWAKE_MS * 1_000))
            await asyncio.sleep((end_us - heap.now_us) / 1e6)

    def converge(self, *, timeout_ms: int = 120_000) -> Awaitable[None]:
        """Wait until all running regions hold the same writes, and check that their states agree.

        Await the call in a coroutine; elsewhere it blocks. It heals nothing. Raises
        ``NotConverged`` after ``timeout_ms`` of virtual time.
        """
        check_time("timeout_ms", timeout_ms)
        return self._driver.wait(partial(self._converge, timeout_ms), timeout_ms)

    async def _converge(self, timeout_ms: int) -> None:
        # Polls are counted, since another task may let the clock jump.
        for _ in range(math.ceil(timeout_ms / 1_000 / _POLL_S)):
            await asyncio.sleep(_POLL_S)
            if not (any(self._differences()) or self._is_team_reconnecting()):
                return
        if found := [*self._differences()][:_LISTED_DIFFERENCES]:
            raise NotConverged(
                f"the regions have not converged within {timeout_ms / 1_000:g} s of virtual time: "
                f"{', '.join(found)}. {self._situation()} "
                "Call heal() first, and stop the tasks that write without a pause."
            )

    def _is_team_reconnecting(self) -> bool:
        """Return whether a team's prompts would still call a region silent whose link is healed."""
        link = self._network.link
        return any(
            b
            in self._machines[a].memory.engine.silent_regions(
                self._machines[a].memory.runtime.steady_us()
            )
            and any(
                is_team_space(one.space)
                for one in self._machines[a].memory.engine.state.tables.values()
            )
            for a, b in permutations(filter(self.is_up, self.names), 2)
            if not (link(a, b).cut or link(b, a).cut)
        )

    def _differences(self) -> Iterator[str]:
        engines = {name: one.memory.engine for name, one in self._machines.items() if one.accepts}
        if not engines:
            yield "no region runs"
        for name, engine in engines.items():
            self._machines[name].memory.runtime.check_alive()
            if (
                engine.replica.flight is not None
                or engine.replica.has_work
                or engine.eraser.has_work
            ):
                yield f"{name} is writing"
        for a, b in permutations(engines, 2):
            ours, theirs = engines[a].state, engines[b].state
            if not ours.vector.dominates(theirs.vector):
                yield f"{a} lacks writes that {b} has"
            elif (
                a < b
                and ours.vector == theirs.vector
                and space_digests(ours) != space_digests(theirs)
            ):
                yield f"{a} and {b} have the same writes but different states"


def check_time(name: str, value: float, least: float = 0) -> None:
    """Raise ``InvalidValue`` unless an argument is a finite number of at least ``least``."""
    if not (isinstance(value, int | float) and math.isfinite(value) and value >= least):
        raise InvalidValue(
            f"{name} must be a finite number{' of at least 0' if least == 0 else ''}, "
            f"not {value!r:.40}",
            hint="pass a number; only a skew may be negative",
        )
