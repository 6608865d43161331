"""In two regions with several workers, what was blocked is nowhere, and all else is there once."""

from __future__ import annotations

import json
import re
from collections import Counter
from dataclasses import dataclass, field

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtmem import AgentMemory, ModelExtractor
from crdtmem.testing import Regions

REGIONS = ("eu", "us")
CODE = re.compile(r"\b[a-z]\d{3}x\b")

_worker = st.tuples(st.sampled_from(REGIONS), st.integers(0, 1))
_chat = st.sampled_from(["with ids", "without ids"])
_end = st.sampled_from(["finish", "finish", "reject", "fail"])
_step = st.one_of(
    st.tuples(st.just("tell"), _worker, _chat, _end, st.sampled_from(["", "remember", "forget"])),
    st.tuples(st.just("tell"), _worker, _chat, _end, st.just("")),
    st.tuples(st.just("edit"), _worker, _end),
    st.tuples(st.just("store_history"), _worker, _chat),
    st.tuples(st.just("restart"), _worker),
    st.tuples(st.sampled_from(["cut", "heal", "wait"])),
)


async def _extract(_, question):
    codes = CODE.findall(json.loads(question)["user"])
    return json.dumps({"facts": [{"quote": one, "text": f"The user owns {one}."} for one in codes]})


@dataclass
class World:
    """Plays the steps, and keeps the codes that must be stored, and those that must not."""

    regions: Regions
    workers: dict = field(default_factory=dict)
    histories: dict = field(default_factory=lambda: {"with ids": [], "without ids": []})
    said: set = field(default_factory=set)
    remembered: set = field(default_factory=set)
    gone: set = field(default_factory=set)
    is_cut: bool = False
    count: int = 100

    def code(self, letter):
        self.count += 1
        return f"{letter}{self.count}x"

    def message(self, role, name=""):
        # Messages without ids are told apart by their lengths.
        text = f"I own {self.code(role[0])}{'!' * (self.count - 100)}"
        return {"role": role, "content": text, "id": name}

    def chat(self, worker, name):
        if worker not in self.workers:
            extractor = ModelExtractor.using(_extract, "rule")
            shared = self.regions.shared(worker[0])
            self.workers[worker] = AgentMemory(shared, extractor, budget_tokens=8_000)
        return self.workers[worker].of("alice", name)

    def facts(self, region):
        return [*self.regions.sync(region).space("memories").facts.of(user="alice").every()]

    def play(self, chat, history, end, tool=None):
        """Play a turn on a history; return whether it was answered."""
        answers = [at for at, one in enumerate(history) if one["role"] == "assistant"]
        waiting = _codes(history[max(answers, default=-1) + 1 :])
        with chat.turn(history) as turn:
            if tool:
                assert turn.call_tool(*tool).startswith(("Remembered", "Forgotten"))
            if end == "reject":
                turn.reject()
                self.gone |= waiting
            elif end == "finish":
                history.append(self.message("assistant"))
                turn.finish(history[-1])
                self.said |= (waiting - self.gone) | _codes(history[-1:])
        return end == "finish"

    def tell(self, worker, name, end, tool):
        history, call = self.histories[name], None
        history.append(self.message("user", f"m{self.count}" * (name == "with ids")))
        known = [one for one in self.facts(worker[0]) if _codes([str(one)]) & self.remembered]
        if tool == "remember":
            call = tool, f"[always] The user has {(code := self.code('r'))}."
            (self.gone if end == "reject" else self.remembered).add(code)
        elif tool == "forget" and known:
            call = tool, known[0].id
            if end != "reject":
                self.remembered -= _codes([str(known[0])])
                self.gone |= _codes([str(known[0])])
        self.play(self.chat(worker, name), history, end, call)

    def edit(self, worker, end):
        """Edit the last message. A region cannot edit a message that has not reached it."""
        history = self.histories["with ids"]
        if not history or history[-1]["role"] != "assistant":
            return
        old = _codes(history[-2:])
        if old <= _codes(map(str, self.facts(worker[0]))):
            edited = [*history[:-2], self.message("user", history[-2]["id"])]
            if self.play(self.chat(worker, "with ids"), edited, end):
                self.histories["with ids"] = edited
                self.said -= old
                self.gone |= old
            else:
                self.gone |= _codes(edited[-1:])

    def store_history(self, worker, name):
        """Store the answered part again. Regions that do so during a cut would each keep a copy."""
        history = self.histories[name]
        answers = [at for at, one in enumerate(history) if one["role"] == "assistant"]
        if len(answers) > 1 and not self.is_cut:
            self.regions.converge()
            self.chat(worker, name).store(history[: answers[-1] + 1])

    def restart(self, worker):
        if worker in self.workers:
            self.workers.pop(worker).close()

    def cut(self):
        self.regions.cut("eu")
        self.is_cut = True

    def heal(self):
        self.regions.heal()
        self.regions.converge()
        self.is_cut = False

    def wait(self):
        self.regions.advance(2_000)

    def settle(self):
        self.heal()
        for region in REGIONS:
            self.chat((region, 0), "")
            assert self.workers[region, 0].wait_for_learning()
        self.heal()

    def check(self):
        self.settle()
        for region in REGIONS:
            chat = self.chat((region, 0), "later")
            shown = [chat.before("What do I own?", store=False).text, *map(str, chat.find("own"))]
            assert not self.gone & _codes(shown)
            assert self.remembered <= _codes(shown)
        # A message that was stored before its rejection arrived goes with the user's next turn.
        with self.chat(("eu", 1), "later").turn("Hello.") as turn:
            turn.finish("Hello.")
        self.settle()
        for region in REGIONS:
            stored = self.facts(region)
            assert not self.gone & _codes(map(str, stored))
            turns = [str(one) for one in stored if (one.source or "").startswith("turn")]
            assert Counter(CODE.findall(" ".join(turns))) == Counter(self.said)


def _codes(texts):
    return {code for one in texts for code in CODE.findall(str(one))}


EU, US = ("eu", 0), ("us", 1)


def _tell(worker, end, tool="", chat="without ids"):
    return "tell", worker, chat, end, tool


@pytest.mark.slow
@given(st.lists(_step, min_size=4, max_size=14))
@example([("cut",), _tell(EU, "reject"), _tell(US, "finish"), ("wait",)])
@example([("cut",), _tell(EU, "reject", chat="with ids"), _tell(US, "finish", chat="with ids")])
@example([_tell(EU, "fail", "remember"), ("heal",), ("cut",), _tell(EU, "reject", "forget")])
@example(
    [
        _tell(EU, "finish", "remember"),
        ("heal",),
        ("cut",),
        _tell(EU, "reject", "forget"),
        _tell(US, "finish", "forget"),
    ]
)
@example([_tell(EU, "finish", chat="with ids"), ("edit", EU, "reject"), ("edit", EU, "fail")])
def test_blocked_words_are_nowhere_and_all_others_are_stored_once(steps):
    with Regions(*REGIONS, model="hashed") as regions:
        world = World(regions)
        for name, *arguments in steps:
            getattr(world, name)(*arguments)
        world.check()
        for worker in [*world.workers]:
            world.restart(worker)
