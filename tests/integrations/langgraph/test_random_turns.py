"""Under drawn cuts, kills, clocks and prunings, a thread keeps each acknowledged turn once."""

from __future__ import annotations

import random
from unittest.mock import patch

import pytest
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.base import id as checkpoint_ids
from langgraph.types import Command

from crdtmem.errors import ConditionFailed, NotCovered
from crdtmem.testing import Regions
from tests.integrations.langgraph.branching import CHATS, THREAD, graphs_in, heal, said, say, shop
from tests.support.depth import deep

_MINUTE = 60 * 10**7
"""In the unit of the time in a checkpoint's id."""


class Story:
    """One user's turns in three regions, and what the thread has to hold afterwards."""

    def __init__(self, regions: Regions, seed: int, kinds: list[str]) -> None:
        self.regions, self.draw, self.kinds = regions, random.Random(seed), kinds
        self.builder = shop(CHATS[self.draw.choice(["reducer", "delta", "snapshots"])])
        self.graphs = dict(zip(regions, graphs_in(regions, self.builder), strict=True))
        self.ahead = {name: self.draw.randrange(3) * _MINUTE for name in regions}
        self.now = checkpoint_ids.uuid6().time
        self.acknowledged: list[str] = []
        self.sent: list[str] = []
        self.running: list[tuple[str, str, object]] = []
        self.question, self.paid = None, [None]
        self.is_cut = self.was_pruned = False

    def at(self, name: str):
        """Let LangGraph draw its ids from a region's clock."""
        self.now += _MINUTE // 60
        return patch.object(checkpoint_ids, "_last_v6_timestamp", self.now + self.ahead[name])

    def step(self, number: int) -> None:
        name = self.draw.choice([*self.graphs])
        with self.at(name):
            getattr(self, self.draw.choice(self.kinds))(name, f"turn {number}")

    def turn(self, name: str, text: str) -> None:
        self.sent.append(text)
        say(self.graphs[name], text, durability=self.draw.choice(["sync", "exit"]))
        self.acknowledged.append(text)

    def begin(self, name: str, text: str) -> None:
        self.sent.append(text)
        steps = self.graphs[name].stream(
            {"messages": [HumanMessage(text)]}, THREAD, durability="sync"
        )
        next(steps)
        self.running.append((name, text, steps))

    def finish(self, *_: str) -> None:
        if self.running:
            _, text, steps = self.running.pop(0)
            try:
                list(steps)
            except ConditionFailed:
                # A pruning may take the checkpoint whose writes a ``DeltaChannel`` needs.
                assert self.was_pruned
            else:
                self.acknowledged.append(text)

    def kill(self, name: str, _: str) -> None:
        for run in [one for one in self.running if one[0] == name]:
            self.running.remove(run)
            run[2].close()
        self.regions.crash(name)
        self.regions.restart(name)
        self.graphs[name] = graphs_in(self.regions, self.builder)[[*self.graphs].index(name)]

    def ask(self, name: str, text: str) -> None:
        self.sent.append(text := f"pay {text}")
        state = say(self.graphs[name], text, amount=self.draw.randrange(1, 10**6))
        self.acknowledged.append(text)
        (self.question,) = state["__interrupt__"]

    def answer(self, name: str, _: str) -> None:
        """Answer the question that was shown last; during a cut only by its id."""
        if self.question is None:
            return
        graph, question = self.graphs[name], self.question
        is_named = self.is_cut or self.draw.random() < 0.5
        if not is_named and question not in graph.get_state(THREAD).interrupts:
            return
        try:
            state = graph.invoke(Command(resume={question.id: True} if is_named else True), THREAD)
        except ConditionFailed, NotCovered:
            return
        self.question = None
        self.paid.append(question.value[1])
        assert state is None or state.get("paid") in self.paid

    def cut(self, name: str, _: str) -> None:
        self.regions.cut(name)
        self.is_cut = True

    def heal(self, *_: str) -> None:
        heal(self.regions)
        self.is_cut = False

    def prune(self, name: str, _: str) -> None:
        self.graphs[name].checkpointer.prune(["t"])
        self.was_pruned = True

    def delete(self, name: str, _: str) -> None:
        """Delete the thread, and let all regions hear of that before the user goes on."""
        self.graphs[name].checkpointer.delete_thread("t")
        self.heal()
        # A read sweeps the late turns, and their heads with them.
        self.graphs[name].get_state(THREAD)
        self.regions.converge()
        for *_, steps in self.running:
            with pytest.raises(ConditionFailed):
                list(steps)
        self.acknowledged, self.sent, self.running, self.question = [], [], [], None

    def check(self) -> None:
        while self.running:
            self.finish()
        self.heal()
        states = [graph.get_state(THREAD).values for graph in self.graphs.values()]
        assert states == states[:1] * 3
        with self.at("eu"):
            last = say(self.graphs["eu"], "last")
        for texts in said(states[0], may_wait=True), said(last, may_wait=True)[:-1]:
            assert len(texts) == len({*texts})
            assert {*self.acknowledged} <= {*texts} <= {*self.sent}
        answered = {one.content for one in last["messages"] if one.type == "tool"}
        assert {text for text in self.acknowledged if "pay" not in text} <= answered
        if not self.was_pruned:
            assert {*self.acknowledged} <= {*last["notes"]}
            assert last["turns"] == len(last["notes"]) == len({*last["notes"]})


_BASIC = ["turn"] * 4 + ["cut", "cut", "heal", "begin", "finish", "kill"]
KINDS = {
    "turns": _BASIC,
    "questions": [*_BASIC, "ask", "ask", "answer", "answer", "answer"],
    "removals": [*_BASIC, *_BASIC, "prune", "prune", "prune", "delete"],
}


@pytest.mark.sampled
@pytest.mark.parametrize("kinds", KINDS)
@pytest.mark.parametrize("seed", range(deep(20, usually=2)))
def test_each_acknowledged_message_is_in_its_thread_once(seed: int, kinds: str) -> None:
    with Regions("eu", "us", "ap", seed=seed) as regions:
        story = Story(regions, seed, KINDS[kinds])
        for number in range(24):
            story.step(number)
        story.check()
