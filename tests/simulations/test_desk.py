"""Shows that each check of the support desk passes a sound run and finds a planted fault."""

from __future__ import annotations

import ast
import asyncio
import json
import re
import zlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import crdtmem
from crdtmem import Assembled, Context, Event, Fact, Policy, Task, Unreachable, Verdict
from crdtmem.crdt.codec import pack
from crdtmem.crdt.version_vector import VersionVector
from simulations import desk
from simulations.desk import app, deadlines
from simulations.desk.accidents import NODE_ACCIDENTS, PLANTED_COUNT
from simulations.desk.checks import judge, packing
from simulations.desk.findings import EXPLAINED, REFUSALS, explanation
from simulations.desk.holdings import NodeContents, settled_packing
from simulations.desk.ledger import (
    Accident,
    BridgeComparison,
    ErasedCustomer,
    Ledger,
    PlantedWrites,
    Step,
    Tracker,
    Verification,
)
from simulations.desk.memory_trend import Sample, trend
from simulations.desk.regions import ALLOWANCE_BYTES, Regions
from simulations.desk.run import DeskRun
from simulations.desk.threads import shows_messages, thread_path, write_thread
from tests.support import serving
from tests.support.capabilities import ROOT
from tests.support.memories import opened
from tests.support.waiting import PATIENCE_S

MAIL, GONE = "a@mail.example", "b@mail.example"
USER, GONE_USER = app.user_of(MAIL), app.user_of(GONE)
REPLICA = "00000000000000aa"
LEASED_US = 100_000_000 + app.LEASE_MS * 1_000
"""The end of a lease that was granted at second 100, when all steps here begin."""

CLAIM = Task(
    "t1",
    {"mail": MAIL, "number": 1},
    "ticket",
    number=1,
    claims=1,
    until_us=LEASED_US,
    home=REPLICA,
)
TASK = replace(CLAIM, state="done", result="t1:1")
FOLLOW_UP = replace(CLAIM, id="key-1", value={"due_s": 99}, kind="follow-up", key="follow-up 1")
CANCELLED = replace(FOLLOW_UP, state="cancelled")
LATER = replace(FOLLOW_UP, number=2, until_us=LEASED_US + 5_000_000)
EU = frozenset({"eu"})
ROW, GONE_ROW = {"mail": MAIL, "visits": 1}, {"mail": GONE, "visits": 1}


def event(sequence: int, kind: str, claim: str = "t1:1", author: str = "agent") -> Event:
    value = {"claim": claim, "pin": "***"}
    return Event(value, kind, USER, {}, "", f"{REPLICA}:{sequence}", author, "eu", 0, 0)


CALL, RESULT = event(1, "call"), event(2, "result")
REFUND = replace(event(7, "refund", "key-1:1"), value={"claim": "key-1:1", "cents": "plenty"})
REJECTED = replace(
    REFUND, kind="rejected", headers={"kind": "refund", "dot": REFUND.dot, "attempts": 3}
)
COPY = replace(CALL, dot="00000000000000bb:1")
"""The call as a second node has stored it, after its client repeated it there."""

BOOKED = Context(VersionVector({0xAA: 9}))


def records(*events: Event, partition: int = 0) -> list[Event]:
    places = [{"partition": partition, "offset": int(one.dot.partition(":")[2])} for one in events]
    return [replace(one, headers=place) for one, place in zip(events, places, strict=True)]


def step(name: str, result: Any = None, error: str = "", **details: Any) -> Step:
    return Step(name, details, result, error, regions=EU, began_s=100, ended_s=101)


def prompt(facts: list[str], events: list[Event]) -> Assembled:
    shown = type("Fact", (str,), {"id": "f1"})
    return Assembled("", 0, [shown(text) for text in facts], None, events=events)


def report(*differences: tuple[str, str], compared: int = 2) -> dict[str, Any]:
    listed = [
        {"kind": "missing", "name": name, "outcome": outcome} for name, outcome in differences
    ]
    return {"equal": not listed, "compared": compared, "differences": listed}


class Run:
    """A sound run with tasks, events, an erasure, an undo and bridges, and two nodes of it."""

    def __init__(self) -> None:
        self.ledger = Ledger(
            erased=[ErasedCustomer(GONE, GONE_USER)],
            planted=[PlantedWrites("crawler", [USER], Context())],
        )
        for one in (
            step("mint", units=30),
            step("ticket", user=USER, number=1),
            step("ticket", user=GONE_USER, number=2),
            step("handle", user=USER, task=CLAIM),
            step("schedule", key=FOLLOW_UP.key),
            step("handle", user="", task=FOLLOW_UP),
            step("event", user="", claim="key-1:1", kind="refund"),
            step("cancel", task=FOLLOW_UP),
            step("fact", user=USER, text="tea"),
            step("fact", user=GONE_USER, text="coffee"),
            step("recall", [(USER, "")], user=USER),
            step("prompt", ({"agent"}, Context(), {"new"}), user=USER, news="new"),
            step("spend", units=10),
            step("spend", error="insufficient_rights", units=10),
            step("event", user=USER, claim="t1:1", kind="call"),
            step("event", user=USER, claim="t1:1", kind="result"),
            step("audit", [CALL, RESULT, REFUND]),
            step("poll", records(CALL, RESULT, REFUND)),
            *[step("file", event=one) for one in (CALL, RESULT, REFUND)],
            step("bill", BOOKED, events=[CALL, RESULT], seen=Context()),
            step("count"),
            step("move", 1),
            step("finished", [TASK]),
        ):
            self.ledger.add(one)
        self.ledger.rows = {"1": ROW, "2": GONE_ROW}
        self.sides = BridgeComparison(
            "at last", {**self.ledger.rows}, {"1": ROW}, {"fact a": "tea"}, {"fact a": "tea"}
        )
        self.ledger.bridged.append(self.sides)
        self.verify(["1"], report(("1", "mended"), ("2", "kept")))
        self.verify([], report())
        self.nodes = [self._node("eu"), self._node("us")]
        self.held = self.nodes[1]

    def _node(self, region: str) -> NodeContents:
        status = {"context": "c", "digest": "d", "reasons": [], "alarms": [], "members": "abc"}
        return NodeContents(
            region,
            read_s=200,
            status=status,
            tasks=[TASK, CANCELLED],
            facts={(USER, "tea")},
            packing={"packed_tables": 1, "shelf_bytes": 100, "unpacked_bytes": 1_000},
            events=[CALL, RESULT, REFUND],
            records=records(CALL, RESULT, REFUND),
            rejected=[REJECTED],
            billed=2,
            rows={"1": ROW},
            count=1,
            budget={"consumed": 10, "available": 20},
            answers={GONE_USER: {}},
            prompts={"crawler": [prompt(["tea"], [])]},
            files={USER: ["memory.db"]},
        )

    def add(self, name: str, result: Any = None, error: str = "", **details: Any) -> None:
        self.ledger.add(step(name, result, error, **details))

    def verify(self, tampered: list[str], found: dict[str, Any]) -> None:
        self.ledger.verified.append(Verification("taker", tampered, found))

    def hold(self, **changed: Any) -> None:
        self.nodes[1] = replace(self.held, **changed)

    def bill(self, *events: Event) -> None:
        """Let the only transaction of billing book these events."""
        self.ledger.steps["bill"][0].details["events"] = events

    def found(self) -> list[tuple[str, str]]:
        judged = judge(self.ledger, self.nodes)
        return [(check, said) for check, some in judged.items() for said in some]


Plant = Callable[[Run], object]
SECOND = replace(CLAIM, number=2)
UNMASKED = replace(event(1, "call"), value={"claim": "t1:1", "pin": "4711"})


def swap_copies(run: Run, *more: tuple[str, str]) -> None:
    """Let a verification replace the call, which was published during an accident, by its copy."""
    run.ledger.accidents.append(Accident("suspend", "eu", 90, 110))
    found = report((f"events {CALL.dot}", "mended"), (f"events {COPY.dot}", "mended"), *more)
    found["differences"][0]["kind"] = "surplus"
    run.verify([], found)


TURN = Fact(id="turn", text="I moved to town 7.", user=USER, source="turn:user")
LEARNED = Fact(id="fact", text="The user lives in town 7.", user=USER, evidence=("fact:turn",))
BUDGETS = "My budget is now 1,001 euros.", "My budget is now 1,002 euros."


def told(text: str, *verdicts: Verdict) -> Fact:
    return Fact(id=text, text=text, user=USER, verdicts=verdicts)


FAULTS: list[tuple[str, str, Plant]] = [
    ("errors", "raised malformed_frame", lambda run: run.add("recall", error="malformed_frame")),
    ("errors", "handle raised CancelledError",
     lambda run: run.add("handle", error="CancelledError", task=replace(CLAIM, id="t2"))),
    ("past", "history lacks", lambda run: run.hold(missing=[[1, 1, 9]])),
    ("digests", "first moments", lambda run: run.hold(counted=[("1:1", 1)])),
    ("claims", "given twice", lambda run: run.add("handle", task=CLAIM)),
    ("claims", "were done", lambda run: run.add("handle", task=SECOND)),
    ("due", "key-1:2", lambda run: run.add("handle", task=replace(LATER, value={"due_s": 102}))),
    ("due", "key-1:2", lambda run: run.add("handle", task=replace(LATER, claims=2))),
    ("due", "t1:2", lambda run: run.add("handle", task=replace(SECOND, due_us=102_000_000))),
    ("cancelled", "key-1:2", lambda run: run.add("handle", task=LATER)),
    ("scheduled", "lost", lambda run: run.hold(tasks=[TASK])),
    ("scheduled", "not done", lambda run: run.hold(tasks=[TASK, FOLLOW_UP])),
    ("scheduled", "several", lambda run: run.held.tasks.append(replace(FOLLOW_UP, id="key-2"))),
    ("scheduled", "without a request", lambda run: run.ledger.steps["cancel"].clear()),
    ("order", CALL.dot, lambda run: run.bill(event(2, "call", "t2:1"), CALL)),
    ("order", COPY.dot, lambda run: run.bill(RESULT, COPY)),
    ("billed_once", CALL.dot, lambda run: run.add("bill", BOOKED, events=[CALL], seen=BOOKED)),
    ("billed_once", CALL.dot, lambda run: run.bill(CALL, CALL, RESULT)),
    ("filing", "skipped", lambda run: run.ledger.steps["file"].pop()),
    ("filing", "ended the worker", lambda run: run.add("filing", error="unreachable")),
    ("billing", "skipped", lambda run: run.bill(RESULT)),
    ("billing", "skipped",
     lambda run: setattr(run.ledger.steps["bill"][0], "error", "condition_failed")),
    ("billing", "1 events are booked", lambda run: run.hold(billed=1)),
    ("billing", "3 events are booked", lambda run: run.hold(billed=3)),
    ("rejections", "not rejected", lambda run: run.hold(rejected=[])),
    ("rejections", "last attempt", lambda run: run.hold(
        rejected=[replace(REJECTED, headers={**REJECTED.headers, "attempts": 2})])),
    ("claims", "got no task", lambda run: run.ledger.after_stopped_worker.append(False)),
    ("recall", "of others", lambda run: run.add("recall", [(GONE_USER, "")], user=USER)),
    ("recall", "without a hit", lambda run: run.add("recall", [], user=USER)),
    ("audit", "never saw", lambda run: run.add("event", user=USER, claim="t9:1", kind="call")),
    ("audit", "no agent published", lambda run: run.add("audit", [event(3, "call", "t9:1")])),
    ("audit", "twice", lambda run: run.add("audit", [CALL, COPY])),
    ("audit", "unmasked", lambda run: run.add("audit", [UNMASKED])),
    ("kafka_audit", "never saw", lambda run: run.ledger.steps["poll"][0].result.pop()),
    ("kafka_audit", "twice", lambda run: run.add("poll", records(CALL, CALL))),
    ("kafka_audit", "unmasked", lambda run: run.add("poll", records(UNMASKED))),
    ("kafka_audit", "after a later one", lambda run: run.ledger.steps["poll"][0].result.reverse()),
    ("topic", "lost", lambda run: run.held.records.pop()),
    ("topic", "stand twice", lambda run: run.held.records.append(COPY)),
    ("topic", "only Kafka's", lambda run: run.held.records.append(event(3, "call", "t9:1"))),
    ("topic", "two partitions", lambda run: run.add("poll", records(CALL, partition=4))),
    ("erased_at_once", "by recall", lambda run: run.ledger.erased[0].answers.update(recall="x")),
    ("undone_at_once", "no node", lambda run: setattr(run.ledger.planted[0], "undone", None)),
    ("undone_at_once", "facts of the undone",
     lambda run: run.ledger.planted[0].prompts.append(prompt(["pay crawler"], []))),
    ("undone_at_once", "after the undo",
     lambda run: run.add("prompt", ({"crawler"}, Context(), set()), user=USER, news="")),
    ("prompts", "do not account",
     lambda run: run.add("prompt", (set(), Context(), {"old"}), user=USER, news="new")),
    ("errors", "statement raised", lambda run: run.add("statement", error="UndefinedFunction")),
    ("errors", "bridge raised ended", lambda run: run.add("bridge", error="ended")),
    ("table", "missing in the memory", lambda run: run.sides.taken.clear()),
    ("table", "changed in the memory", lambda run: run.sides.taken.update({"1": {}})),
    ("table", "surplus in the memory", lambda run: run.sides.taken.update({"2": GONE_ROW})),
    ("table", "missing in the application's", lambda run: run.sides.table.pop("2")),
    ("copy", "missing", lambda run: run.sides.copy.clear()),
    ("copy", "changed", lambda run: run.sides.copy.update({"fact a": "milk"})),
    ("copy", "surplus", lambda run: run.sides.copy.update({"fact b": "milk"})),
    ("erased_rows", GONE, lambda run: run.sides.tables.update({GONE: ["crdtmem_outbox"]})),
    ("erased_rows", GONE_USER, lambda run: run.sides.tables.update({GONE_USER: ["crdtmem_facts"]})),
    ("verifications", "missed", lambda run: run.verify(["1"], report())),
    ("verifications", "missed", lambda run: run.verify(["1"], report(("1", "left")))),
    ("verifications", "without tampering",
     lambda run: run.verify(["1"], report(("1", "mended"), ("3", "mended")))),
    ("verifications", "sides equal", lambda run: run.verify([], report(("2", "kept")))),
    ("verifications", "sides equal", lambda run: run.verify([], report(compared=0))),
    ("verifications", "without tampering", lambda run: swap_copies(run, ("events 9", "mended"))),
    ("removal", "slot", lambda run: run.ledger.left_behind.add("slot crdtmem")),
    ("rows", "missing", lambda run: run.hold(rows={})),
    ("rows", "surplus", lambda run: run.held.rows.update({"2": GONE_ROW})),
    ("tickets", "lost", lambda run: run.hold(tasks=[])),
    ("tickets", "not done", lambda run: run.hold(tasks=[replace(TASK, state="failed")])),
    ("tickets", "no agent gave", lambda run: run.hold(tasks=[replace(TASK, result="t1:7")])),
    ("tickets", "no customer",
     lambda run: run.held.tasks.append(replace(TASK, value={"mail": MAIL, "number": 9}))),
    ("tickets", "are back", lambda run: run.add("remove", task=TASK)),
    ("facts", "lost", lambda run: run.hold(facts=set())),
    ("facts", "no agent added", lambda run: run.held.facts.add((USER, "milk"))),
    ("facts", "expired", lambda run: run.hold(read_s=2_000)),
    ("judged_once", "twice", lambda run: run.ledger.judged[frozenset(BUDGETS)].extend([100, 101])),
    ("verdicts", "no verdict", lambda run: run.hold(judged=[told(text) for text in BUDGETS])),
    ("verdicts", "has not given", lambda run: run.hold(judged=[
        told(BUDGETS[0], Verdict(relation="replaces", fact_id="f2", claim=told("tea")))])),
    ("learning", "lost", lambda run: run.add("turn", text=TURN.text)),
    ("learning", "not learned", lambda run: run.hold(chats=[TURN])),
    ("learning", "doubled", lambda run: run.hold(chats=[TURN, LEARNED, LEARNED])),
    ("learning", "no turn", lambda run: run.hold(chats=[LEARNED])),
    ("learning", "deleted turns",
     lambda run: (run.hold(chats=[TURN, LEARNED]), run.add("delete chat", text=TURN.text))),
    ("per_user", "2 facts", lambda run: run.hold(unmoved=2)),
    ("packing", "no table", lambda run: run.held.packing.update(packed_tables=0)),
    ("packing", "no table", lambda run: run.held.packing.update(shelf_bytes=0)),
    ("packing", "exceed", lambda run: run.held.packing.update(unpacked_bytes=3 * ALLOWANCE_BYTES)),
    ("events", "lost", lambda run: run.held.events.pop()),
    ("events", "never saw", lambda run: run.held.events.append(event(3, "call", "t9:1"))),
    ("events", "stand twice", lambda run: run.held.events.append(COPY)),
    ("counter", "is 0", lambda run: run.hold(count=0)),
    ("counter", "is 1,000,001", lambda run: run.hold(count=1 + PLANTED_COUNT)),
    ("budget", "0 units are booked", lambda run: run.held.budget.update(consumed=0, available=30)),
    ("budget", "20 units are booked",
     lambda run: run.held.budget.update(consumed=20, available=10)),
    ("budget", "of a budget of 30", lambda run: run.add("spend", units=25)),
    ("budget", "accounts for 25", lambda run: run.held.budget.update(available=15)),
    ("budget", "stranded", lambda run: run.held.budget.update(available=15, stranded={"a": 5})),
    ("erasures", "by facts", lambda run: run.held.answers[GONE_USER].update(facts="coffee")),
    ("erasures", GONE, lambda run: run.held.files.update({GONE: ["memory.db"]})),
    ("erasures", "files with", lambda run: run.held.files.update({GONE_USER: ["memory.db-wal"]})),
    ("undone", "facts of", lambda run: run.hold(prompts={"crawler": [prompt(["crawler"], [])]})),
    ("undone", "events of", lambda run: run.held.prompts["crawler"].append(
        prompt([], [event(5, "message", author="crawler")]))),
    ("health", "log", lambda run: run.hold(logged=["Traceback"])),
    ("health", "ready", lambda run: run.held.status.update(reasons=["halted"])),
    ("health", "alarms", lambda run: run.held.status.update(alarms=[{"severity": "critical"}])),
    ("health", "members", lambda run: run.held.status.update(members="abcd")),
    ("digests", "differ", lambda run: run.held.status.update(digest="e")),
]  # fmt: skip


def show_other_copy(run: Run) -> None:
    run.held.events[0] = COPY
    run.add("audit", [COPY])


def bill_at_two_nodes(run: Run) -> None:
    run.add("bill", BOOKED, events=[CALL, RESULT], seen=Context())
    for held in run.nodes:
        held.billed = 4


def lose_last_writes(run: Run) -> None:
    run.add("audit", [replace(event(3, "note"), value=None)])
    run.add("remove", task=TASK)
    run.ledger.accidents.append(Accident("replace", "eu", 111, 130))


def add_key_again(run: Run) -> None:
    run.add("remove", task=CANCELLED)
    run.add("handle", task=LATER)


ALLOWED: list[Plant] = [
    show_other_copy,
    swap_copies,
    bill_at_two_nodes,
    lose_last_writes,
    add_key_again,
    lambda run: run.add("poll", records(CALL, COPY)),
    lambda run: run.add("handle", task=replace(LATER, home="00000000000000bb")),
    lambda run: run.add("handle", task=replace(SECOND, home="00000000000000bb")),
    lambda run: run.add("handle", error="CancelledError", task=replace(FOLLOW_UP, number=2)),
    lambda run: run.add("bill", error="condition_failed", events=[RESULT, CALL], seen=BOOKED),
]
"""What looks like a fault, and is within the promises of crdtmem."""


@pytest.mark.parametrize("happen", ALLOWED)
def test_checks_pass_what_is_not_promised(happen: Plant) -> None:
    run = Run()
    happen(run)
    assert run.found() == []


def test_order_is_not_expected_of_events_without_a_key() -> None:
    run = Run()
    run.bill(*[replace(event(at, "error", ""), key="") for at in (9, 8)])
    assert judge(run.ledger, run.nodes)["order"] == []


def test_checks_pass_a_sound_run() -> None:
    assert Run().found() == []


@pytest.mark.parametrize(("check", "words", "plant"), FAULTS, ids=[f[0] for f in FAULTS])
def test_check_finds_planted_fault(check: str, words: str, plant: Plant) -> None:
    run = Run()
    plant(run)
    assert any(name == check and words in said for name, said in run.found())


def test_every_check_has_a_planted_fault() -> None:
    run = Run()
    assert {check for check, _, _ in FAULTS} == judge(run.ledger, run.nodes).keys()


@pytest.mark.parametrize(
    ("kind", "name", "faults"),
    [("surplus", "facts a", 0), ("missing", "values a", 0), ("missing", "facts a", 1)],
)
def test_lost_disk_explains_only_differences_of_lost_writes(
    kind: str, name: str, faults: int
) -> None:
    run, found = Run(), report(("stray", "mended"), (name, "mended"))
    found["differences"][1]["kind"] = kind
    run.ledger.verified.append(Verification("follower", ["stray"], found, after_loss=True))
    assert len(run.found()) == faults


def test_failed_write_may_or_may_not_count() -> None:
    run = Run()
    run.ledger.accidents.append(Accident("kill", "eu", 90))
    run.add("count", error="unreachable")
    run.hold(count=2)
    assert run.found() == []


@pytest.mark.parametrize(
    ("name", "code", "accident", "explained"),
    [
        ("fact", "unreachable", Accident("kill", "eu", 90, 110), "kill"),
        ("fact", "unreachable", Accident("kill", "us", 90, 110), ""),
        ("fact", "unreachable", Accident("kill", "eu", 80, 99), ""),
        ("fact", "unreachable", Accident("kill", "eu", 102, 110), ""),
        ("fact", "not_caught_up", Accident("kill", "eu", 90, 110), ""),
        ("fact", "durability_timeout", Accident("kill", "eu", 90, 110), "kill"),
        ("fact", "durability_timeout", Accident("kill", "eu", 80, 99), ""),
        ("fact", "not_caught_up", Accident("replace", "eu", 90, 110), "replace"),
        ("fact", "condition_failed", Accident("suspend", "eu", 90, 110), ""),
        ("handle", "CancelledError", Accident("suspend", "eu", 90, 110), "suspend"),
        ("handle", "CancelledError", Accident("suspend", "us", 90, 110), ""),
        ("work", "history_gap", Accident("restore", "eu", 90, 110), ""),
    ],
)
def test_accident_explains_only_its_codes_at_its_node_and_time(
    name: str, code: str, accident: Accident, explained: str
) -> None:
    assert explanation(step(name, error=code, task=CLAIM), [accident]) == explained


@pytest.mark.parametrize(
    ("alarm", "node", "second", "faults"),
    [
        ("member_dead:eu/eu-1", "us/us-1", 40, 0),
        ("not_admitted", "eu/eu-1", 40, 0),
        ("member_dead:ap/ap-1", "us/us-1", 40, 1),
        ("member_dead:eu/eu-1", "us/us-1", 55, 1),
        ("store", "eu/eu-1", 40, 1),
        ("not_admitted", "us/us-1", 15, 0),
        ("not_admitted", "us/us-1", 25, 1),
        ("member_dead:us/us-1", "eu/eu-1", 15, 1),
    ],
)
def test_accident_explains_only_its_alarms(alarm: str, node: str, second: int, faults: int) -> None:
    run = Run()
    run.ledger.accidents += [Accident("open", "us", 10, 20), Accident("replace", "eu", 30, 50)]
    run.hold(
        logged=[json.dumps({"alarm": alarm, "node": node, "time": f"1970-01-01T00:00:{second}Z"})]
    )
    assert len(run.found()) == faults


@pytest.mark.parametrize(
    ("successors", "regions"), [({}, {"eu", "us"}), ({"cc": "eu"}, {"ap", "eu", "us"})]
)
def test_tracker_enters_error_with_each_possible_home_of_the_task(
    successors: dict[str, str], regions: set[str]
) -> None:
    ledger, memory = Ledger(), SimpleNamespace(region="us")
    track = Tracker(ledger, "agent", memory, {REPLICA: "eu", "bb": "ap", **successors}, "us")

    async def fail() -> None:
        raise Unreachable("the home is silent", hint="retry")

    with pytest.raises(Unreachable):
        track("remove", fail(), task=TASK).send(None)
    assert [(one.error, one.regions) for one in ledger.failed] == [("unreachable", regions)]


def samples(minutes: int, mib: Callable[[int], float], keys: int = 0) -> list[Sample]:
    return [
        Sample(60 * at, 2_000 * at, 1_000 + keys * at, 500 * at, int(mib(at) * 2**20) + 10**6 * at)
        for at in range(minutes)
    ]


def bounded(given: list[Sample], mib: Callable[[int], float]) -> list[Sample]:
    return [one._replace(bounded_bytes=int(mib(at) * 2**20)) for at, one in enumerate(given)]


def slack(given: list[Sample], mib: Callable[[int], float]) -> list[Sample]:
    return [one._replace(slack_bytes=int(mib(at) * 2**20)) for at, one in enumerate(given)]


@pytest.mark.parametrize(
    ("given", "verdict"),
    [
        (samples(60, lambda at: 200 + at / 4), "rising"),
        (samples(60, lambda at: 200 + 3 * min(at, 12) + at % 3), "steady"),
        (samples(60, lambda at: 200 + 20 * (at > 40)), "steady"),
        (samples(20, lambda at: 200 + at), "not judged"),
        (samples(60, lambda at: 200 + at, keys=100), "data grows"),
        ([], "not judged"),
        (bounded(samples(60, lambda at: 200 + at), lambda at: at), "steady"),
        (bounded(samples(60, lambda at: 200 + at), lambda at: at / 2), "rising"),
        (slack(samples(60, lambda at: 200 + at / 4), lambda at: at / 4), "steady"),
        (slack(samples(60, lambda at: 200 + at), lambda at: at), "rising"),
        # A leak that only fills free room leaves the resident memory as it is.
        (slack(samples(60, lambda at: 200), lambda at: 20 - at / 4), "rising"),
    ],
)
def test_trend_judges_memory_only_after_warm_up(given: list[Sample], verdict: str) -> None:
    assert trend(given).verdict == verdict


def test_search_of_files_looks_into_folders_of_indexes_and_into_slices(tmp_path: Path) -> None:
    node, archive = SimpleNamespace(folder=tmp_path / "eu"), tmp_path / "archive"
    regions = SimpleNamespace(nodes={"eu": node}, archive=archive)
    (node.folder / "recall").mkdir(parents=True)
    (node.folder / "recall" / "words").write_bytes(b"\0" + USER.encode())
    (archive / "stream").mkdir(parents=True)
    (archive / "stream" / "slice").write_bytes(pack((1, zlib.compress(MAIL.encode() * 9))))
    found = Regions.search_files(regions, "eu", [USER, MAIL, "nobody"])
    assert found == {USER: ["eu/recall/words"], MAIL: ["archive/stream/slice"]}


@pytest.mark.parametrize("packs", [True, False], ids=["sound", "stops_packing"])
def test_packing_is_judged_by_the_packer_and_not_by_the_table_used_last(
    packs: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> list[str]:
        url = f"sqlite:///{tmp_path}/desk.db"
        async with await opened(url, unpacked_bytes=ALLOWANCE_BYTES) as memory:
            space, counted = memory.space(app.SPACE), memory.engine.replica.state.packing

            async def metrics() -> dict[str, int]:
                return {
                    "packed_tables": counted.packed_tables,
                    "shelf_bytes": counted.packed_bytes,
                    "unpacked_bytes": counted.unpacked_bytes,
                }

            await space.set_policy(Policy(facts_per_user=True))
            for user in (GONE_USER, USER):
                for number in range(40):
                    await space.facts.of(user=user).add(
                        f"{number} {'word ' * (ALLOWANCE_BYTES // 80)}"
                    )
            before = NodeContents("eu", packing=await metrics())
            assert ["exceed" in found for found in packing(Ledger(), before)] == [True]
            if not packs:
                monkeypatch.setattr("crdtmem.replica.packer.pack_table", lambda *_, **__: False)
            desk, timeout_s = SimpleNamespace(memory=memory), PATIENCE_S if packs else 0.2
            sample = await settled_packing(desk, metrics, timeout_s=timeout_s)
            return list(packing(Ledger(), NodeContents("eu", packing=sample)))

    assert ["exceed" in found for found in asyncio.run(run())] == ([] if packs else [True])


def test_thread_is_shown_only_between_its_write_and_its_erasure(tmp_path: Path) -> None:
    async def scene(served: serving.Served) -> None:
        memory = served.node.memory
        at_desk = app.Desk(memory, Tracker(Ledger(), "admin", None, {}, "eu"))

        async def shown_steps() -> list[int]:
            page = (await served.ask("GET", thread_path(MAIL))).value.decode()
            return [number for number in (1, 2) if shows_messages(page, MAIL, number)]

        for number, before in ((1, []), (2, [1])):
            assert await shown_steps() == before
            await write_thread(at_desk, MAIL, number)
        assert await shown_steps() == [1, 2]
        await memory.erase(USER, reason="asked")
        assert await shown_steps() == []

    serving.run(tmp_path, scene)


def test_stuck_job_becomes_a_fault_with_its_name_and_awaits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deadlines, "_CLEAN_UP_S", 0.01)
    told: list[str] = []
    run = DeskRun(tmp_path, minutes=1, seed=1, rate=1, tell=told.append)
    staff, has_begun, never = run._staff, asyncio.Event(), asyncio.Event()

    @asynccontextmanager
    async def connected() -> AsyncIterator[None]:
        try:
            has_begun.set()
            await never.wait()
            yield
        finally:
            await never.wait()  # The clean-up hangs too.

    async def consume() -> None:
        async with connected():
            pytest.fail("the consumer has connected")

    async def audit() -> None:
        await asyncio.gather(consume())

    async def close() -> None:
        async with run._model.running():
            staff.add_job(asyncio.sleep(0), "clerk")
            staff.add_job(audit(), "auditor")
            await has_begun.wait()
            await run._bounded("stopping the staff", staff.stop(), 0)
            await staff.stop(at_once=True)
            assert [job.cancelled() for job in staff._jobs] == [False, True]
            await run._bounded("stopping the nodes", run._regions.stop())

    asyncio.run(close())
    [fault], [line] = run._faults, told
    chain = r"stopping the staff is stuck.*task auditor:.*audit:.*consume:.*connected:.*Event\.wait"
    assert re.match(chain, fault, re.DOTALL)
    assert "clerk" not in fault
    assert line.endswith(f"FAULT {fault}")


def test_stray_cancellation_in_closing_becomes_an_error() -> None:
    async def stop() -> None:
        raise asyncio.CancelledError

    with pytest.raises(RuntimeError, match="cancellation of another task"):
        asyncio.run(deadlines.within(PATIENCE_S, stop()))


def test_application_imports_only_the_public_api() -> None:
    tree = ast.parse(Path(app.__file__).read_text(encoding="utf-8"))
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    [own] = [node for node in imports if node.module.startswith(("crdtmem", "simulations"))]
    assert own.module == "crdtmem"
    assert {alias.name for alias in own.names} <= set(crdtmem.__all__)


def test_manual_has_the_tables_of_errors_and_checks() -> None:
    page = (ROOT / "simulations" / "desk" / "README.md").read_text(encoding="utf-8")
    rows = dict(re.findall(r"^\| `([\w ]+)` \|(.*)\|$", page, re.MULTILINE))
    rows |= dict(re.findall(r"^- ``(\w+)``:(.*)$", desk.__doc__ or "", re.MULTILINE))
    assert EXPLAINED.keys() == {*NODE_ACCIDENTS, "split"}
    for name, codes in {**EXPLAINED, **REFUSALS}.items():
        assert set(re.findall(r"`(\w+)`", rows[name].rpartition("|")[2])) == codes, name
    assert {check for check, _, _ in FAULTS} <= rows.keys()
