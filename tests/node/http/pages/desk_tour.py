"""Runs the support desk, and walks from the first page to the answer of each question.

A *tour* is a function that clicks and types as an operator does, and checks the page that it ends
on. ``test_desk_in_browser`` runs the tours as tests, and ``screenshots`` takes their pictures.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from crdtmem import AgentMemory
from crdtmem.cli.demo.cluster import REGIONS
from simulations.desk.app import CHATS, SPACE, TOPICS, Desk, user_of
from simulations.desk.checkpoints import instance, message, put_checkpoint
from simulations.desk.judge import RuleModel
from simulations.desk.ledger import Ledger
from simulations.desk.regions import Regions
from simulations.desk.staff import Staff
from tests.node.http.browser_tab import open_tab
from tests.support.waiting import eventually_answered

RUN = "refund-4711"
_CUSTOMER = user_of("customer@mail.example")


@dataclass
class RunningDesk:
    """The desk at work, and a connection of an admin to the node whose pages are opened."""

    base: str
    key: str
    desk: Desk

    def tab(self, **options: Any) -> Any:
        """Open a browser that has answered the node's question for a password."""
        headers = {"Authorization": f"Bearer {self.key}"}
        return open_tab(self.base, sends_token=False, extra_http_headers=headers, **options)


@asynccontextmanager
async def running_desk(folder: Path) -> AsyncIterator[RunningDesk]:
    """Yield the desk without accidents, once it has everything that the tours look for."""
    ledger, regions = Ledger(), Regions(folder, seed=1)
    model, staff = RuleModel(ledger), Staff(regions, ledger, seed=1, rate=3)
    regions.judge.update(model.settings)
    stop = asyncio.Event()
    async with model.running(), regions:
        await staff.start()
        try:
            async with staff.desk("admin", REGIONS[:1], 60_000) as desk:
                await _add_troubles(staff, desk)
                await _add_talks(desk)

                async def has_rejected() -> bool:
                    return bool(await desk.space.keys("stream", prefix="calls.rejected"))

                # A worker with a mistyped kind.
                invoices = desk.session.space("invoices").tasks
                work = invoices.work(str, kinds=["remnid"], worker="mailer-3", stop=stop)
                working = asyncio.create_task(work)
                await eventually_answered(has_rejected, "rejected refund", timeout_s=180)
                base = f"http://{regions.address(REGIONS[0])}"
                try:
                    yield RunningDesk(base, staff.key_of("admin"), desk)
                finally:
                    stop.set()
                    await working
        finally:
            await staff.stop(at_once=True)


async def _add_troubles(staff: Staff, desk: Desk) -> None:
    """Add what a desk without accidents lacks: a conflict, an undone call and stuck tasks."""
    for name, region in zip(("crm", "helpline"), REGIONS, strict=False):
        await staff.create_key_for(name, at=region)
    async with staff.desk("crm", REGIONS[:1]) as one, staff.desk("helpline", REGIONS[1:2]) as other:
        sides = [side.about(_CUSTOMER).facts.of(user=_CUSTOMER) for side in (one, other)]
        for number in (300, 450):
            await sides[0].add(TOPICS["budget"][1].format(number))
        await sides[0].add(TOPICS["parcel"][1].format(4711))

        async def make_conflict() -> bool:
            # On a busy machine one write may arrive before the other is made, and is replaced.
            # Setting the present value writes nothing, so each attempt starts from a third value.
            await sides[0].set("customer", "delivery", "to the front door")
            await other.memory.wait_for(one.memory.seen)
            await asyncio.gather(
                sides[0].set("customer", "delivery", "to the office"),
                sides[1].set("customer", "delivery", "to the parcel locker"),
            )
            await one.memory.wait_for(other.memory.seen)
            return bool(await sides[0].conflicts())

        await eventually_answered(make_conflict, "conflict about the delivery")
        basis = await sides[0].assemble(TOPICS["parcel"][0], budget_tokens=100)
        calls, refund = one.calls, {"claim": "4711", "tool": "refund", "cents": 12_000}
        call = await calls.publish(refund, kind="call", key=RUN, basis=basis)
        await other.memory.wait_for(call.context)
        await other.calls.publish("granted", kind="approval", key=RUN, answers=call.dot)
        await calls.publish(
            {"claim": "4711", "paid": True}, kind="result", key=RUN, answers=call.dot
        )
        back = {"claim": "4711", "tool": "charge", "cents": 12_000}
        await calls.publish(back, kind="call", key=RUN, undoes=call.dot)
    invoices = desk.session.space("invoices").tasks
    task = await invoices.add({"invoice": 4711}, kind="send", max_claims=2)
    await desk.session.space("invoices").stream("mails").publish("sending", key=task.id)
    for worker, error in (("mailer-1", "timed out"), ("mailer-2", "550 the mailbox is full")):
        await invoices.release(await invoices.claim(worker=worker), error)
    await invoices.add({"invoice": 4712}, kind="remind")
    async with desk.session.transaction() as draft:
        for number in range(10):
            draft.space("checkpoints", "threads", f"t{number}", "-").put("state", number)


async def _add_talks(desk: Desk) -> None:
    """Let the customer chat with an agent that learns, and with a graph that waits for approval."""
    agent = AgentMemory(desk.session, space=CHATS, author="", timeout_ms=60_000)
    for name, town in (("first call", 12), ("second call", 47)):
        talk = agent.of(_CUSTOMER, name)
        memories = await talk.abefore(f"I moved to town {town}.")
        await talk.aafter(f"Noted. Your parcels now go to town {town}.", memories)
        assert await agent.await_learning()
    said = [
        message("human", "My parcel 4711 has not come. Can I have my money back?"),
        message("ai", "Let me look.", tool_calls=[{"name": "track", "args": {"parcel": 4711}}]),
        message("tool", '{"state": "lost", "cents": 12000}', name="track"),
        message("ai", "I am sorry: the parcel is lost. I have asked for a refund of 120 euros."),
    ]
    state = {"refund": instance("desk", "Refund", {"cents": 12_000}), "branch:to:approve": None}
    for step in range(1, 5):
        session = desk.session.session(about=_CUSTOMER)
        await put_checkpoint(session, "checkpoints", RUN, step, messages=said[:step], **state)


class Operator:
    """Uses the pages by keyboard, and counts the links and buttons that it has used."""

    def __init__(self, tab: Any) -> None:
        self.tab, self.clicks = tab, 0

    async def use(self, name: Any, role: str = "link") -> None:
        self.clicks += 1
        found = self.tab.get_by_role(role, name=name, exact=isinstance(name, str))
        async with self.tab.expect_navigation():
            await found.last.press("Enter")
        await self.tab.get_by_text("This page reloads itself").wait_for(state="detached")
        await self.tab.wait_for_load_state()

    async def type(self, label: str, text: str) -> None:
        await self.tab.get_by_label(label, exact=True).last.fill(text)

    async def sees(self, *texts: Any) -> None:
        for text in texts:
            await self.tab.locator("main").get_by_text(text).first.wait_for()


async def overview(operator: Operator) -> None:
    """Is all well, and how busy is it?"""
    await operator.sees(re.compile("^All 3 members"), "from other nodes", "slowest member")
    await operator.sees("1 failed task", "open conflict", "A group rejected an event")
    assert await operator.tab.get_by_role("img", name="Regions and links").is_visible()
    assert await operator.tab.locator(".chart polyline").count() == 4


async def space(operator: Operator) -> None:
    """What is in this space?"""
    await operator.use(SPACE)
    await operator.sees("events_count", re.compile(r"[1-9]\d* facts"), "1 budgets", "2 streams")


async def recall(operator: Operator) -> None:
    """Why did the agent answer that?"""
    await operator.use(SPACE)
    await operator.use("Ask")
    await operator.type("Question", TOPICS["budget"][0])
    await operator.type("User", _CUSTOMER)
    await operator.use("Ask", "button")
    await operator.sees(re.compile(r"= lexical [\d.]+ \+ semantic"))
    assert TOPICS["budget"][1].format(450) in await operator.tab.locator("#prompt").inner_text()


async def run(operator: Operator) -> None:
    """What happened in this run?"""
    await operator.use(SPACE)
    await operator.use("Runs")
    await operator.type("Key of the run", RUN)
    await operator.use("Search", "button")
    await operator.sees("approval", "granted", "undoes an earlier step", "as they were then")
    assert "12000" in await operator.tab.locator("li.undone").inner_text()


async def conflicts(operator: Operator) -> None:
    """Where do agents disagree?"""
    await operator.use("Conflicts")
    await operator.sees("to the office", "to the parcel locker", "helpline")


async def tasks(operator: Operator) -> None:
    """Why is this work stuck: a queue?"""
    await operator.use("1 failed task")
    await operator.sees("550 the mailbox is full", "Retry…", "but one asks for “remnid”")


async def task(operator: Operator) -> None:
    """What has become of this task?"""
    await operator.use("1 failed task")
    await operator.use("send")
    await operator.sees("mailer-1", "timed out", "mailer-2", "whose key is the task's id")


async def work(operator: Operator) -> None:
    """Who works, and how far behind are the groups?"""
    await operator.use("Work")
    await operator.sees("mailer-3", "all kinds", "auditors")


async def groups(operator: Operator) -> None:
    """Why is this work stuck: a group?"""
    await operator.use("Work")
    await operator.use("calls")
    await operator.sees("auditors", "billing", "see the rejected events")


async def budgets(operator: Operator) -> None:
    """Who can spend what?"""
    await operator.use("Budgets")
    await operator.sees("tokens", "Stranded")


async def access(operator: Operator) -> None:
    """Who has access?"""
    await operator.use("Access")
    row = await operator.tab.get_by_role("row", name=re.compile("^admin ")).inner_text()
    assert re.search(r"admin\s+all\s+now", row), row


async def person(operator: Operator) -> None:
    """What is known about this person?"""
    await operator.use("Persons")
    await operator.type("Data about", _CUSTOMER)
    await operator.use("Search", "button")
    await operator.sees("I moved to town 12.", "Export", "Erase…")


async def user(operator: Operator) -> None:
    """What do the agents know of this user, and what have they talked about?"""
    await person(operator)
    await operator.use("Facts, conversations and conflicts of this user")
    await operator.sees("to the parcel locker", "lives in town 47", "second call", RUN, "Erase…")


async def _from_user(operator: Operator, link: str) -> None:
    """Begin at the page of the user, as a link from a ticket does."""
    await operator.tab.goto(f"/users?name={_CUSTOMER}")
    await operator.use(link)


async def conversation(operator: Operator) -> None:
    """Where has this fact come from?"""
    await _from_user(operator, "The user lives in town 47.")
    await operator.use("I moved to town 47.")
    await operator.sees("Learned:", "Your parcels now go to town 47.")


async def prompt(operator: Operator) -> None:
    """What was this answer made from?"""
    await _from_user(operator, "second call")
    await operator.use("The prompt")
    await operator.sees("A reconstruction from all recorded facts", "lives in town 12")


async def thread(operator: Operator) -> None:
    """What was said in this thread of LangGraph?"""
    await _from_user(operator, RUN)
    await operator.sees("Can I have my money back?", "Calls", "Next: approve")


TOURS = (
    overview,
    space,
    recall,
    run,
    conflicts,
    tasks,
    task,
    work,
    groups,
    budgets,
    access,
    person,
    user,
    conversation,
    prompt,
    thread,
)


async def take(tour: Any, tab: Any) -> Operator:
    """Take a tour from the first page; it may need three clicks."""
    operator = Operator(tab)
    await tab.goto("/")
    await tab.get_by_text("This page reloads itself").wait_for(state="detached")
    await tour(operator)
    assert operator.clicks <= 3
    return operator
