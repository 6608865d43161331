"""Runs two ``crdtmem bridge`` processes between the desk and PostgreSQL, and disturbs them.

The *follower* writes the desk's space into the database, and the *taker* takes the application's
table into a space below it. Each has an API key, and works at a node that has accidents. Both sides
are compared before the last verification, which would mend what a bridge has lost.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import cycle
from typing import Any, Final

from crdtmem.cli.demo.cluster import child_environment
from simulations.desk import copies
from simulations.desk.app import SPACE, user_of
from simulations.desk.database import TABLE, Database
from simulations.desk.holdings import CUSTOMERS, imported_rows
from simulations.desk.ledger import Accident, BridgeComparison, Ledger, Step, Verification
from simulations.desk.regions import PATIENCE_S, READING_S, Regions
from simulations.desk.staff import Staff
from simulations.errors import LivenessViolation, MachineFailed

_FOLLOW: Final = (f"--space={SPACE}",)
_TAKE: Final = (
    f"--take={TABLE}", f"--space={SPACE}/{CUSTOMERS}", "--as=values", "--about=customer",
    "--durability=majority",
)  # fmt: skip

_FOLLOWER_LAG_US: Final = 20_000_000
"""How much older than its newest fact the changes may be that a follower has not applied."""


class Bridge:
    """One bridge, restarted as by a service manager. An end that was not asked for is an error."""

    def __init__(
        self, name: str, options: Sequence[str], region: str, regions: Regions, ledger: Ledger
    ) -> None:
        self.name, self.region, self._options = name, region, options
        self._regions, self._ledger = regions, ledger
        self.environment = child_environment()
        self._log = regions.archive.with_name(f"{name}.log")
        self._signal = signal.SIGKILL
        self._service: asyncio.Task[None] | None = None

    async def _run(self, *options: str) -> tuple[int, list[dict[str, Any]]]:
        """Run the command; return its exit code and the objects that it printed."""
        where = f"--node={self._regions.address(self.region)}", "--json"
        with self._log.open("a+b") as log:
            begin = log.tell()
            process = await asyncio.create_subprocess_exec(
                *(
                    sys.executable,
                    "-P",
                    "-m",
                    "crdtmem",
                    "bridge",
                    *self._options,
                    *where,
                    *options,
                ),
                stdout=log,
                stderr=log,
                env=self.environment,
            )
            try:
                code = await process.wait()
            finally:
                await self._end(process)
            log.seek(begin)
            return code, [json.loads(line) for line in log if line.startswith(b"{")]

    async def _end(self, process: asyncio.subprocess.Process) -> None:
        for number in (self._signal, signal.SIGKILL):
            if process.returncode is not None:
                return
            process.send_signal(number)
            with suppress(TimeoutError):
                async with asyncio.timeout(PATIENCE_S):
                    await process.wait()
        if process.returncode == -signal.SIGKILL != -self._signal:
            self._ledger.add(Step("bridge", error="ignored_sigterm", worker=self.name))

    def _tail(self) -> str:
        return " ".join(self._log.read_text(errors="replace").splitlines()[-3:])

    async def _serve(self) -> None:
        while True:
            step = Step("bridge", worker=self.name, regions=frozenset({self.region}))
            step.began_s = time.time()
            _, printed = await self._run()
            # An accident excuses a bridge that fails to start, but not one that ends later.
            refused = printed[0].get("error", {}) if printed else {}
            step.error, step.message = refused.get("code", "ended"), self._tail()
            step.ended_s = time.time()
            self._ledger.add(step)
            await asyncio.sleep(3)

    def start(self) -> None:
        """Start the bridge at the node of its region."""
        self._signal = signal.SIGKILL
        self._service = asyncio.create_task(self._serve())

    async def stop(self, number: signal.Signals) -> None:
        """End the bridge by a signal. Idempotent."""
        service, self._service, self._signal = self._service, None, number
        if service is not None:
            service.cancel()
            await asyncio.wait([service])
            if not service.cancelled():
                service.result()

    async def command(self, option: str) -> list[dict[str, Any]]:
        """Run the stopped bridge with one more option. Raises ``MachineFailed`` if it fails."""
        # At a node that has lost its disk, a verification first copies all data again.
        async with asyncio.timeout(READING_S):
            code, printed = await self._run(option, f"--timeout-ms={PATIENCE_S * 1_000:.0f}")
        if code and not any("equal" in one for one in printed):
            raise MachineFailed(f"{self.name} {option} ended with {code}: {self._tail()}")
        return printed

    async def verify(
        self, tampered: Sequence[str] = (), *, after_loss: bool = False
    ) -> Verification:
        """Run a verification, and record its report with the tampered names that it must find."""
        printed = await self.command("--verify")
        [report] = [one for one in printed if "equal" in one]
        has_copied = any(one.get("state") == "copies" for one in printed)
        verified = Verification(self.name, tampered, report, has_copied, after_loss)
        self._ledger.verified.append(verified)
        return verified


class Bridges:
    """Both bridges of a run, at the nodes of the two regions ``at``."""

    def __init__(
        self, url: str, regions: Regions, staff: Staff, ledger: Ledger, seed: int, at: Sequence[str]
    ) -> None:
        self._staff, self._ledger = staff, ledger
        self._database = Database(url, ledger, seed)
        self._follower = Bridge("follower", _FOLLOW, at[0], regions, ledger)
        self._taker = Bridge("taker", _TAKE, at[1], regions, ledger)
        self._both = self._taker, self._follower
        self._disturbances = cycle([self.kill_bridges, self.tamper])
        self._after_loss = False

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the application and both bridges. Raises ``MachineFailed`` for a wrong database."""
        # Only an administrator's key shows erasures, which a follower carries out.
        await self._staff.create_key_for(self._follower.name, "admin", at=self._follower.region)
        await self._staff.create_key_for(self._taker.name, at=self._taker.region)
        async with self._database as database:
            self._catalogue = await database.catalogue()
            self._application = asyncio.create_task(database.work(self._staff.customers))
            for bridge in self._both:
                key = self._staff.key_of(bridge.name)
                bridge.environment |= {"CRDTMEM_BRIDGE": database.url, "CRDTMEM_KEY": key}
                bridge.start()
            try:
                yield
            finally:
                await self._stop(signal.SIGKILL)
                await self._stop_application()

    async def _stop_application(self) -> None:
        self._database.works = False
        await self._application

    async def _stop(self, number: signal.Signals) -> None:
        await asyncio.gather(*[bridge.stop(number) for bridge in self._both])

    def disturbance_after(self, accident: Accident) -> Callable[[], Awaitable[None]]:
        """Return the fault to inject into the bridges once the node hit by ``accident`` is back.

        If the follower's node lost its disk, that is ``tamper``, which includes a verification:
        nothing else removes the lost writes from the database.
        """
        self._after_loss = accident.loses_disk and accident.region == self._follower.region
        return self.tamper if self._after_loss else next(self._disturbances)

    async def kill_bridges(self) -> None:
        """Kill both bridges, and start each at the node of the other."""
        await self._stop(signal.SIGKILL)
        self._taker.region, self._follower.region = self._follower.region, self._taker.region
        for bridge in self._both:
            bridge.start()

    async def tamper(self) -> None:
        """Change rows behind the bridges' backs, and verify, while the desk keeps working."""
        try:
            await self._tamper_and_verify()
        finally:
            for bridge in self._both:
                bridge.start()

    async def _tamper_and_verify(self) -> None:
        database = self._database
        await self._stop(signal.SIGTERM)
        # The verification first applies the changes that the follower still lacks.
        since_us = await database.followed_until_us() - _FOLLOWER_LAG_US
        # The application must leave the row alone: its next change would mend it.
        key = database.frozen_key = database.draw(self._staff.customers)
        await database.migrate(key)
        damaged = await database.damage_copy()
        await self._taker.verify([key])
        verified = await self._follower.verify(damaged, after_loss=self._after_loss)
        async with self._staff.desk("admin", [self._follower.region], 60_000) as desk:
            for name in [name for name in damaged if not name.startswith("stray-")]:
                versions = (await desk.space.facts.history(name)).versions
                if any(one.physical_us >= since_us for one in versions):
                    verified.rewritten.add(name)
        database.frozen_key, self._after_loss = "", False

    async def close(self) -> None:
        """Compare both sides, before and after a last tampering, and then remove the bridges."""
        database, ledger = self._database, self._ledger
        await self._stop_application()
        await self._compare("before the last verification", PATIENCE_S)
        await self._tamper_and_verify()
        await database.delete_erased()
        for bridge in self._both:
            await bridge.verify()
        await self._compare("after the last verification", 0)
        for bridge in self._both:
            await bridge.command("--remove")
        ledger.left_behind = await database.catalogue() ^ self._catalogue

    async def _compare(self, moment: str, patience_s: float) -> None:
        """Record what both sides hold, once they are equal or the time is over."""
        database, ledger, ends_s = self._database, self._ledger, time.time() + patience_s
        found = BridgeComparison(moment, await database.table())
        ledger.bridged.append(found)
        async with self._staff.desk("admin", [self._follower.region], 60_000) as desk:
            while True:
                now_s = int(time.time())
                found.taken = await imported_rows(desk)
                found.memory = await copies.node_contents(desk, now_s)
                found.copy = await copies.database_contents(database, now_s)
                is_equal = found.taken == ledger.unerased_rows() and found.memory == found.copy
                if is_equal or time.time() > ends_s:
                    break
                await asyncio.sleep(2)
        living = [user_of(mail) for mail in self._staff.customers[:5]]
        found.tables = await database.search(living + ledger.erased_names)
        if not found.tables.keys() & set(living):
            raise LivenessViolation("bridges", "the search of tables finds no living customer")
