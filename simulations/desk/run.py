"""Runs the desk for some minutes through rounds of accidents, closes it, and judges it.

A round has every kind of accident, and the first round is always finished. One node, which the seed
chooses, is never killed, so that its memory can be watched through the whole run. A run goes
on after a fault as long as it has three nodes, and reports all faults at its end.
"""

from __future__ import annotations

import asyncio
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import count, cycle, pairwise
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final

from crdtmem import Context, CrdtmemError
from crdtmem.cli.demo.cluster import REGIONS, until
from crdtmem.crdt.own_records import JUDGE_LEASE
from simulations.desk.accidents import (
    ADMIN_TASKS,
    NODE_ACCIDENTS,
    Scene,
    erase,
    move_facts,
    stop_worker,
    undo,
)
from simulations.desk.app import BILLING, CHATS, FILING, KEPT_EVENTS, Desk, user_of
from simulations.desk.checks import judge
from simulations.desk.deadlines import Stuck, within
from simulations.desk.findings import explanation
from simulations.desk.holdings import (
    NodeContents,
    all_facts,
    all_tasks,
    read_contents,
    read_facts,
    settled_packing,
)
from simulations.desk.judge import RuleModel
from simulations.desk.ledger import Accident, Ledger
from simulations.desk.memory_trend import BOUNDED_BYTES, SLACK_BYTES, Sample, trend
from simulations.desk.regions import PATIENCE_S, READING_S, Regions
from simulations.desk.shards import Shards
from simulations.desk.staff import Job, Staff
from simulations.errors import LivenessViolation, SimulationError

if TYPE_CHECKING:
    from simulations.desk.bridges import Bridges
    from simulations.desk.kafka_auditor import KafkaAuditor

_WATCHED_NODE: Final = "simulations.desk.watched_node"
_BEFORE_SPLIT_S: Final = 20.0
_ROUND_S: Final = 180.0
_IN_EVENTS: Final = "claim"
"""A text that each call and each result holds."""

_ERASING_SHARE: Final = 0.8
"""Erasures happen only in this first share of a long run: erasing a long log takes minutes."""

_KEEP_PROCESS: Final = ("suspend", "narrow")
_SAMPLE_S: Final = 5.0
_PACKING_S: Final = 20.0
_JUDGE_RESTS_S: Final = 3.0
_AFTERMATH_S: Final = 2.0
"""How long an accident lasts after its node has caught up: clients pause between attempts."""

_PART_S: Final = 3 * PATIENCE_S
"""After this time a part of closing counts as stuck."""

_REACHED: Final = (
    "recalls_with_instead_of", "units_spent", "scheduled_tasks", "cancellations", "retries",
    "events_billed", "events_rejected", "facts_moved", "facts_replaced", "facts_learned",
    "pages",
)  # fmt: skip
"""The counts that must not be 0 at the end of a run."""

_FACTS_PER_MISS: Final = 4
"""The watched node must have unpacked a table at least once for so many added facts."""

_WRITES: Final = (
    "ticket", "schedule", "handle", "fact", "spend", "event", "count", "remove", "commit", "bill",
    "turn", "reply",
)  # fmt: skip


class DeskRun:
    """One run, in a folder of its own. ``tell`` gets the lines that show its progress.

    ``postgres`` is the URL of an empty database, with which bridges then connect the desk.
    ``shards`` runs it on three shards: see ``desk.shards``. ``kafka`` adds the auditor of
    ``desk.kafka_auditor``.
    """

    def __init__(
        self,
        folder: Path,
        *,
        minutes: float,
        seed: int,
        rate: float,
        tell: Callable[[str], None],
        postgres: str = "",
        shards: bool = False,
        kafka: bool = False,
    ) -> None:
        self._seconds, self._seed, self._tell = minutes * 60, seed, tell
        self._chance = Random(seed)
        self._watched = self._chance.choice(REGIONS)
        self._others = [region for region in REGIONS if region != self._watched]
        self._ledger = Ledger()
        self._regions = Regions(folder, seed)
        self._regions.has_kafka = kafka
        self._regions.nodes[self._watched].module = _WATCHED_NODE
        self._model = RuleModel(self._ledger)
        self._regions.judge.update(self._model.settings)
        self._shards = Shards(folder, self._regions, self._ledger, seed) if shards else None
        if self._shards is not None:
            self._shards.heirs[self._watched].module = _WATCHED_NODE
        self._shard_findings: list[str] = []
        self._staff = Staff(self._regions, self._ledger, seed, rate)
        self._bridges: Bridges | None = None
        if postgres:
            # Only these need psycopg.
            from simulations.desk import bridges

            given = self._regions, self._staff, self._ledger, seed, self._others
            self._bridges = bridges.Bridges(postgres, *given)
        self._kafka: KafkaAuditor | None = None
        if kafka:
            # Only this needs aiokafka.
            from simulations.desk import kafka_auditor

            self._kafka = kafka_auditor.KafkaAuditor(self._regions, self._staff, self._ledger)
        self._began_s = time.time()
        self._samples: list[Sample] = []
        self._facts_of: dict[str, NodeContents] = {}
        self._held: list[NodeContents] = []
        self._faults: list[str] = []
        self._happened: Counter[str] = Counter()
        self._errors_reported = 0

    @property
    def _now_s(self) -> float:
        return time.time() - self._began_s

    def _say(self, words: str) -> None:
        self._tell(f"{self._now_s // 60:3.0f}:{int(self._now_s % 60):02} {words}")

    async def play(self) -> dict[str, Any]:
        """Run the desk, and return the report. Raises ``CrdtmemError`` if it cannot be opened."""
        async with AsyncExitStack() as servers:
            await servers.enter_async_context(self._model.running())
            if self._shards is not None:
                await servers.enter_async_context(self._shards.running())
            await servers.enter_async_context(self._regions)
            self._ledger.accidents += [
                Accident("open", region, self._began_s, time.time() + _AFTERMATH_S)
                for region in REGIONS
            ]
            await self._staff.start()
            if self._kafka is not None:
                auditing = self._attempt("Kafka's auditor", self._kafka.work(self._others))
                self._staff.add_job(auditing, "kafka-auditor")
            self._began_s = time.time()
            watching = asyncio.create_task(self._watch())
            counting = asyncio.create_task(
                self._shards.count() if self._shards else asyncio.sleep(0)
            )
            try:
                async with AsyncExitStack() as bridges:
                    if self._bridges is not None:
                        await bridges.enter_async_context(self._bridges.running())
                    await self._attempt("the accidents", self._rounds())
                    watching.cancel()
                    await self._close()
                    await self._bounded("stopping the bridges", bridges.aclose())
                if self._shards is not None:
                    checking = self._check_shards(self._shards, counting)
                    await self._bounded("the other shards", checking, READING_S)
            finally:
                watching.cancel()
                counting.cancel()
                await self._staff.stop(at_once=True)
            await self._bounded("stopping the nodes", servers.aclose())
        return self._report()

    async def _check_shards(self, shards: Shards, counting: Awaitable[None]) -> None:
        shards.stop_counting()
        await counting
        customers = [text for mail in self._staff.customers for text in (mail, user_of(mail))]
        self._shard_findings = await shards.check(customers)

    async def _disturb_shards(self, shards: Shards, number: int) -> None:
        """Move the desk before the first round, and kill another shard before each."""
        if not number:
            await asyncio.sleep(_BEFORE_SPLIT_S)
            self._say("split")
            await shards.split()
            self._happened["split"] += 1
            self._say(f"the desk is on shard 2: {shards.report}")
        self._say("kill shard 1")
        await shards.kill_shard()
        self._happened["kill_shard"] += 1

    async def _attempt(self, what: str, work: Awaitable[Any]) -> bool:
        """Await a part of the run, and return whether it succeeded; its failure is a fault."""
        try:
            await work
        except Stuck as error:
            words = f"{what} is stuck: {error}"
        except (CrdtmemError, SimulationError, TimeoutError) as error:
            words = f"{what} failed: {error!s:.2000}" if str(error) else f"{what} took too long"
        except Exception:  # noqa: BLE001 - the run goes on, and fails at its end
            words = f"{what} failed: {traceback.format_exc(limit=-3)}"
        else:
            return True
        self._faults.append(words)
        self._say(f"FAULT {words}")
        return False

    # ------------------------------------------------------------------ accidents

    async def _rounds(self) -> None:
        regions, office = self._regions, cycle(ADMIN_TASKS)
        slot_s = min(_ROUND_S, self._seconds) / (len(NODE_ACCIDENTS) + 0.5)
        slots = count(0.4)
        for number in count():
            if self._shards is not None:
                await self._disturb_shards(self._shards, number)
            regions.backup.unlink(missing_ok=True)
            source = regions.nodes[self._chance.choice(REGIONS)].url
            await asyncio.sleep(slot_s / 4)
            await self._attempt(
                "a backup", regions.command("backup", regions.backup, "--node", source)
            )
            for kind in self._chance.sample([*NODE_ACCIDENTS], len(NODE_ACCIDENTS)):
                due_s = max(next(slots) * slot_s, self._now_s + slot_s / 8)
                if number and due_s + slot_s > self._seconds:
                    await asyncio.sleep(self._seconds - self._now_s)
                    return
                await asyncio.sleep(due_s - self._now_s)
                region = self._chance.choice(REGIONS if kind in _KEEP_PROCESS else self._others)
                down_s = self._chance.uniform(0.2, 0.65) * slot_s
                scene = Scene(regions, self._staff, self._ledger, self._chance, region, down_s)
                work = next(office)
                if number and work is erase and due_s > self._seconds * _ERASING_SHARE:
                    work = stop_worker
                # Before the move all facts are in one table. It meets an undo and an accident.
                moves = [move_facts] if work is undo and not number else []
                await self._run_accident(kind, scene, [work, *moves])

    async def _run_accident(
        self, kind: str, scene: Scene, works: Sequence[Callable[..., Awaitable[None]]]
    ) -> None:
        """Disturb a node during administrative tasks. Raises unless all nodes run afterwards."""
        named = " and ".join(work.__name__.replace("_", " ") for work in works)
        self._say(f"{kind} {scene.region}, and {named}")
        accident = Accident(kind, scene.region, time.time())
        self._ledger.accidents.append(accident)

        async def disturb() -> None:
            if await self._attempt(f"{kind} of {scene.region}", NODE_ACCIDENTS[kind](scene)):
                self._happened[kind] += 1
            await self._restart_ended_nodes()
            await self._regions.wait_until_ready(scene.region)
            await self._regions.wait_for_events(scene.region)
            accident.ended_s = time.time() + _AFTERMATH_S
            self._say(f"{scene.region} is back after {time.time() - accident.began_s:.0f} s")

        async def administer(work: Callable[..., Awaitable[None]]) -> None:
            if await self._attempt(work.__name__, work(scene, disturbing)):
                self._happened[work.__name__] += 1

        disturbing = asyncio.create_task(disturb())
        try:
            await asyncio.sleep(1)
            await asyncio.gather(*map(administer, works))
            await disturbing
        finally:
            disturbing.cancel()
        if self._bridges is not None:
            chore = self._bridges.disturbance_after(accident)
            self._say(chore.__name__.replace("_", " "))
            if await self._attempt(chore.__name__, chore()):
                self._happened[chore.__name__] += 1

    async def _restart_ended_nodes(self) -> None:
        """Start the nodes that have ended although no accident ended them: each is a fault."""
        for region, node in self._regions.nodes.items():
            if node.process is not None and node.process.returncode is not None:
                self._faults.append(f"the node of {region} has ended; {node.tail()}")
                await node.stop()
                await self._regions.start_node(region)

    # ------------------------------------------------------------------ progress

    async def _watch(self) -> None:
        """Sample the watched node; tell unexplained errors at once, and the counts now and then."""
        ledger = self._ledger
        for look in count(1):
            await asyncio.sleep(_SAMPLE_S)
            new, self._errors_reported = ledger.failed[self._errors_reported :], len(ledger.failed)
            for step in [one for one in new if not explanation(one, ledger.accidents)][:3]:
                self._say(f"FAULT {step.worker}: {step.name} raised {step.error}: {step.message}")
            try:
                status = await self._regions.nodes[self._watched].status()
            except CrdtmemError:
                continue  # It is suspended; if it has ended, the next accident finds that.
            writes = sum(len(ledger.steps[name]) for name in _WRITES)
            writes -= sum(step.name in _WRITES for step in ledger.failed)
            size = status["admission"]["memory_bytes"]
            keys, records = status["keys"] - status["system_keys"], status["system_keys"]
            shares = status["footprint"][BOUNDED_BYTES], status["footprint"][SLACK_BYTES]
            self._samples.append(Sample(round(self._now_s), writes, keys, records, size, *shares))
            if look % 6 == 0:
                self._say(
                    f"{len(ledger.steps['ticket']):,} tickets, {len(ledger.open_tickets)} open, "
                    f"{writes:,} writes; {self._watched} has {keys:,} keys "
                    f"in {size >> 20} MiB"
                )

    # ------------------------------------------------------------------ closing

    async def _bounded(
        self, what: str, work: Coroutine[Any, Any, Any], limit_s: float = _PART_S
    ) -> None:
        """Attempt a part of closing; a part that outlasts its limit is a fault too."""
        await self._attempt(what, within(limit_s, work))

    async def _close(self) -> None:
        self._say("the desk closes")
        self._staff.takes_mail = False
        await self._bounded("answering the last tickets", self._answer_all())
        await self._bounded("stopping the staff", self._staff.stop())
        await self._staff.stop(at_once=True)
        await self._bounded("the last verdicts", self._await_judge())
        await self._bounded("learning the last turns", self._await_learners())
        await self._bounded("the last audit", self._audit_all())
        if self._kafka is not None:
            await self._bounded("the last audit by Kafka", self._kafka.finish(self._watched))
        await asyncio.gather(
            self._bounded("the last bills", self._finish_group(BILLING, "billing-0", Desk.bill)),
            self._bounded("the last files", self._finish_group(FILING, "filer", Desk.file_events)),
        )
        if self._bridges is not None:
            self._say("comparing, verifying and removing the bridges")
            await self._bounded("closing the bridges", self._bridges.close(), READING_S)
        # The next waits and reads may take longer than the facts live.
        for region in REGIONS:
            await self._bounded(f"reading the facts in {region}", self._read_facts(region))
        self._say("waiting until the bytes of all erasures are gone")
        # A node erases bytes in a tenth of its time, and reads its whole log for that.
        patience_s = PATIENCE_S + self._seconds / 2
        erasing = until(
            self._regions.erasures_are_complete, "end of erasures", timeout_s=patience_s
        )
        await self._bounded("erasing the bytes", erasing, patience_s + PATIENCE_S)
        self._say("waiting until all nodes have fetched the history")
        # A replaced node fetches the whole run in a sixth of its time, once no erasure is left.
        fetching = until(self._regions.histories_are_whole, "whole history", timeout_s=patience_s)
        await self._bounded("fetching the history", fetching, patience_s + PATIENCE_S)
        for region in REGIONS:
            self._say(f"reading {region}")
            await self._bounded(f"reading {region}", self._read(region), READING_S)
            await self._bounded(f"reading the threads in {region}", self._read_threads(region))
        await self._bounded("comparing the nodes", self._compare())

    async def _answer_all(self) -> None:
        async with self._staff.desk("manager", [self._watched]) as desk:

            async def are_done() -> bool:
                await asyncio.sleep(1)
                for region in REGIONS:
                    await self._regions.wait_until_ready(region)
                return {task.state for task in await all_tasks(desk)} <= {"done", "cancelled"}

            await until(are_done, "end of all tasks", timeout_s=PATIENCE_S)

    async def _await_judge(self) -> None:
        """Wait until the cursor in the judges' lease covers all facts and verdicts."""
        async with self._staff.desk("admin", [self._watched], 60_000) as desk:

            async def has_all() -> bool:
                await asyncio.sleep(1)
                lease = await desk.space.get(JUDGE_LEASE)
                if lease is None or lease["cursor"] is None:
                    return False
                covers = Context.parse(lease["cursor"]).vector.covers
                dots = [dot for fact in await all_facts(desk) for dot in fact.observed.dots]
                await asyncio.sleep(_JUDGE_RESTS_S)
                return all(map(covers, dots)) and lease == await desk.space.get(JUDGE_LEASE)

            await until(has_all, "end of the judge's work", timeout_s=2 * PATIENCE_S)

    async def _await_learners(self) -> None:
        async with self._staff.desk("admin", [self._watched], 60_000) as desk:

            async def are_done() -> bool:
                await asyncio.sleep(1)
                counts = await desk.memory.space(CHATS, "learning").tasks.counts()
                return not (counts.waiting or counts.claimed)

            await until(are_done, "end of the learners' work", timeout_s=PATIENCE_S)

    async def _audit_all(self) -> None:
        for region in REGIONS:
            await self._regions.wait_until_ready(region)
        async with self._staff.desk("auditor", [self._watched]) as desk:

            async def has_all() -> bool:
                await desk.audit({})
                return not self._ledger.steps["audit"][-1].result

            await until(has_all, "end of the events", timeout_s=PATIENCE_S)

    async def _finish_group(self, group: str, author: str, job: Job) -> None:
        """Let one consumer handle the rest; it takes over the buckets of those that have died."""
        async with self._staff.desk(author, [self._watched]) as desk:

            async def has_all() -> bool:
                await asyncio.sleep(1)
                return working.done() or not await desk.calls.lag(group)

            closing = asyncio.Event()
            working = asyncio.ensure_future(job(desk, closing))
            try:
                await until(has_all, f"end of the events of {group}", timeout_s=PATIENCE_S)
            finally:
                closing.set()
                await working

    async def _read_facts(self, region: str) -> None:
        await self._regions.wait_until_ready(region)
        await self._regions.wait_for_events(region)
        async with self._staff.desk("admin", [region], 60_000) as desk:
            self._facts_of[region] = await read_facts(desk)

    async def _read(self, region: str) -> None:
        regions, ledger = self._regions, self._ledger
        await regions.wait_until_ready(region)
        await regions.wait_for_events(region)
        async with self._staff.desk("admin", [region], 60_000) as desk:
            facts = self._facts_of.get(region) or await read_facts(desk)
            held = await read_contents(desk, ledger, facts)
            metrics = partial(regions.packing, region)
            held.packing = await settled_packing(desk, metrics, timeout_s=_PACKING_S)
            held.records = [] if self._kafka is None else await self._kafka.replay(region)
        living = [text for mail in self._staff.customers for text in (mail, user_of(mail))]
        erased = ledger.erased_names
        sought = [*erased, *living[:20], _IN_EVENTS]
        held.files = await asyncio.to_thread(regions.search_files, region, sought)
        held.logged, held.status = (
            regions.logged_errors(region),
            await regions.nodes[region].status(),
        )
        self._held.append(held)
        if not held.files.keys() & set(living):
            raise LivenessViolation("erasures", "the search of files finds no living customer")

    async def _read_threads(self, region: str) -> None:
        async with self._staff.desk("operator", [region]) as desk:
            for mail in self._staff.customers_with_thread:
                await self._staff.read_thread(desk, mail)

    async def _compare(self) -> None:
        """Note each node's status at a moment when all have joined the same writes."""

        async def are_level() -> bool:
            statuses = await self._regions.statuses()
            for held in self._held:
                held.status = statuses[held.region]
            return len({(one["context"], one["digest"]) for one in statuses.values()}) == 1

        await until(are_level, "agreement of the nodes", timeout_s=PATIENCE_S)

    # ------------------------------------------------------------------ the report

    def _counts(self) -> dict[str, int]:
        ledger, last = self._ledger, self._held[-1] if self._held else NodeContents("")
        names = {"tickets": "ticket", "facts": "fact", "prompts": "prompt", "events": "event"}
        counts = {title: len(ledger.acknowledged(name)) for title, name in names.items()}
        recalls = [step.result for step in ledger.acknowledged("recall")]
        polls_s = [step.ended_s for step in ledger.acknowledged("poll") if step.result]
        return counts | {
            "pages": len(ledger.acknowledged("page")),
            "recalls": len(recalls),
            "recalls_with_instead_of": sum(any(old for _, old in hits) for hits in recalls),
            "facts_learned": sum(fact.source is None for fact in last.chats),
            "pairs_judged": len(ledger.judged),
            "pairs_judged_again": sum(len(times_s) > 1 for times_s in ledger.judged.values()),
            "facts_replaced": sum(bool(fact.replaced_by) for fact in last.judged),
            "conflicts": sum(fact.heads_conflict for fact in last.judged),
            "facts_moved": sum(step.result for step in ledger.acknowledged("move")),
            "scheduled_tasks": len({one.details["key"] for one in ledger.acknowledged("schedule")}),
            "cancellations": len(ledger.acknowledged("cancel")),
            "retries": sum(step.details["task"].claims > 1 for step in ledger.steps["handle"]),
            "events_billed": last.billed,
            "events_rejected": len(last.rejected),
            "statements": len(ledger.acknowledged("statement")),
            "verifications": len(ledger.verified),
            "events_kept": len(last.events),
            "records_polled": sum(len(step.result) for step in ledger.acknowledged("poll")),
            "longest_s_without_records": round(
                max((b - a for a, b in pairwise(polls_s)), default=0)
            ),
            "increments": len(ledger.acknowledged("count")),
            "counter": last.count,
            "units_minted": sum(step.details["units"] for step in ledger.acknowledged("mint")),
            "units_of_unanswered_mints": sum(
                step.details["units"] for step in ledger.failed if step.name == "mint"
            ),
            "units_spent": last.budget.get("consumed", 0),
            "units_stranded": sum(last.budget.get("stranded", {}).values()),
        }

    def _coverage_findings(self, counts: dict[str, int]) -> list[str]:
        """Return a finding for each kind of event that never happened, and so was never checked."""
        wanted = [*NODE_ACCIDENTS, *(work.__name__ for work in ADMIN_TASKS)]
        reached = {name: self._happened[name] for name in wanted}
        reached |= {name: counts[name] for name in _REACHED}
        misses = [held.packing["misses"] for held in self._held if held.region == self._watched]
        reached["steady unpacking"] = _FACTS_PER_MISS * sum(misses) > counts["facts"]
        if self._kafka is not None:
            reached["commit of offsets"] = len(self._ledger.acknowledged("commit offsets"))
        if counts["events"] > 4 * KEPT_EVENTS:
            # This also shows that the search of files reads the archive.
            found = [name for held in self._held for name in held.files.get(_IN_EVENTS, ())]
            reached["retention"] = any(name.startswith("archive/") for name in found)
        return [f"the run had no {name}" for name, times in reached.items() if not times]

    def _report(self) -> dict[str, Any]:
        ledger, counts, memory = self._ledger, self._counts(), trend(self._samples)
        found = {"run": self._faults + self._coverage_findings(counts), **judge(ledger, self._held)}
        if self._shards is not None:
            found["shards"] = self._shard_findings
        if memory.verdict != "not judged":
            found["memory"] = [] if memory.verdict == "steady" else [memory.reason]
        faults = [{"check": name, "message": one} for name, some in found.items() for one in some]
        errors = Counter(
            f"{explanation(step, ledger.accidents) or 'unexplained'}: {step.error}"
            for step in ledger.failed
        )
        return {
            "passed": not faults,
            "seed": self._seed,
            "seconds": round(self._now_s),
            "accidents": dict(self._happened),
            "counts": counts,
            "errors": dict(sorted(errors.items())),
            "packing": {held.region: held.packing for held in self._held},
            **({} if self._shards is None else {"shards": self._shards.report}),
            "checks": list(found),
            "faults": faults,
            "memory": {"region": self._watched, **memory._asdict(), "samples": self._samples},
        }
