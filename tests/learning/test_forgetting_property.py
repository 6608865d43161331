"""What was forgotten is in no prompt, list or export, and everything else is still there.

The histories have partitions, joins by snapshot, evictions with a rescue, a history of one day, and
agents with and without a learner.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtmem import AgentMemory, ModelExtractor, Policy
from crdtmem.testing import Regions

REGIONS = ("eu", "us", "ap")
CODE = re.compile(r"\b[a-z]\d{3}x\b")

_region = st.sampled_from(REGIONS)
_chat = st.sampled_from(["with ids", "without ids"])
_step = st.one_of(
    st.tuples(st.sampled_from(["tell", "begin"]), _region, _chat),
    st.tuples(st.just("note"), _region, st.booleans()),
    st.tuples(st.sampled_from(["ask", "remember", "lose"]), _region),
    st.tuples(
        st.just("forget"), _region, st.sampled_from(["tool", "call", "id"]), st.integers(0, 9)
    ),
    st.tuples(st.just("store_history"), _region, _chat),
    st.tuples(st.sampled_from(["finish", "cut", "heal", "evict", "wait"])),
)


async def _extract(_, question):
    codes = re.findall(r"^I own (\w+)", json.loads(question)["user"])
    return json.dumps({"facts": [{"quote": one, "text": f"The user owns {one}."} for one in codes]})


def _codes(texts):
    return {code for text in texts for code in CODE.findall(str(text))}


@dataclass
class World:
    """Plays the steps. Codes with ``s`` are secrets of the user, and those with ``b`` bookings."""

    regions: Regions
    learns: bool
    workers: dict = field(default_factory=dict)
    histories: dict = field(default_factory=lambda: {"with ids": [], "without ids": []})
    running: list = field(default_factory=list)
    kept: set = field(default_factory=set)
    gone: set = field(default_factory=set)
    is_cut: bool = False
    is_evicted: bool = False
    count: int = 100

    def code(self, letter):
        self.count += 1
        self.kept.add(code := f"{letter}{self.count}x")
        return code

    def agent(self, region):
        if region not in self.workers:
            extractor = ModelExtractor.using(_extract, "rule") if self.learns else None
            shared = self.regions.shared(region)
            self.workers[region] = AgentMemory(shared, extractor, budget_tokens=8_000)
        return self.workers[region]

    def facts(self, region):
        return self.regions.sync(region).space("memories").facts.of(user="alice")

    def message(self, role, text, chat):
        # Messages without ids are told apart by their lengths.
        name = f"{role} {self.count}" if chat == "with ids" else ""
        return {"role": role, "content": text + "!" * (self.count - 100), "id": name}

    def begin(self, region, chat):
        """Store a message, whose answer the model is still writing."""
        if any(one[1] == chat for one in self.running):
            self.finish()
        said = self.message("user", f"I own {(code := self.code('s'))}", chat)
        answer = self.message("assistant", f"So you own {code}", chat)
        memories = self.agent(region).of("alice", chat).before([said])
        self.running.append((region, chat, said, answer, memories))

    def finish(self):
        for region, chat, said, answer, memories in self.running:
            self.agent(region).of("alice", chat).after(answer, memories)
            self.histories[chat] += [said, answer]
        self.running.clear()

    def tell(self, region, chat):
        self.begin(region, chat)
        self.finish()

    def remember(self, region):
        self.agent(region).of("alice").remember(f"The user owns {self.code('s')}.", kind="always")

    def note(self, region, has_id):
        """Let the model remember a secret from the user's message."""
        code = self.code("s")
        said = self.message("user", f"Now I own {code}", "with ids" if has_id else "")
        with self.agent(region).of("alice", f"note {self.count}").turn([said]) as turn:
            turn.call_tool("remember", f"The user owns {code}.")
            turn.finish(f"So you own {code}.")

    def ask(self, region):
        """Let the model repeat all secrets of its prompt, beside a booking that must stay."""
        with self.agent(region).of("alice", f"talk {self.count}").turn("What do I own?") as turn:
            known = sorted(one for one in _codes([turn.memories.text]) if one[0] == "s")
            repeated = "".join([f"You own {one}. " for one in known])
            turn.finish(f"{repeated}Your booking is {self.code('b')}.")

    def forget(self, region, way, choice):
        told = [one for one in self.facts(region).every() if one.source != "turn:assistant"]
        if not (told := sorted([one for one in told if _codes([one])], key=str)):
            return
        fact, chat = told[choice % len(told)], self.agent(region).of("alice", f"bye {self.count}")
        if way == "tool":
            (code,) = _codes([fact])
            with chat.turn(request := f"Scratch what I said about {code}.") as turn:
                turn.call_tool("forget", {"memory_id": fact.id, "request": request})
                turn.finish(f"I no longer know of {code}.")
        elif way == "call":
            chat.forget(fact.id)
        else:
            self.facts(region).delete(fact.id)
        self.count += 1
        self.gone |= _codes([fact])

    def store_history(self, region, chat):
        """Pass a whole transcript. Without ids, a region that is cut off would keep a copy."""
        self.finish()
        if len(history := self.histories[chat]) > 2 and (chat == "with ids" or not self.is_cut):
            if not self.is_cut:
                self.regions.converge()
            self.agent(region).of("alice", chat).store(history)

    def cut(self):
        if not self.is_cut:
            self.regions.converge()
            self.regions.cut("eu")
            self.is_cut = True

    def evict(self):
        """Evict the region that is cut off. It returns under a new id, and rescues its writes."""
        if self.is_cut and not self.is_evicted:
            self.regions._evict(self.regions["eu"].replica_id, self.regions._machine("eu"))
            self.regions.advance(10_000)
            self.is_evicted = True

    def heal(self):
        self.regions.heal()
        if self.is_evicted:
            self.regions.advance(30_000)
            assert not self.regions.run(self.regions["eu"].rescue())["failed"]
        self.regions.converge()
        self.is_cut = self.is_evicted = False

    def lose(self, region):
        """Replace a machine by one that starts from a snapshot."""
        self.finish()
        self.heal()
        if region in self.workers:
            self.workers.pop(region).close()
        self.regions.converge()
        self.regions.lose(region)
        self.regions.advance(10_000)
        self.regions.converge()

    def wait(self):
        """Let the history and the stable markers expire."""
        self.finish()
        for _ in range(2):
            self.regions.advance(days=1)
            self.regions.sync("us").space("other").put("tick", self.regions.elapsed_ms)
            self.regions.advance(200_000)

    def check(self):
        self.finish()
        self.heal()
        for worker in self.workers.values():
            worker.wait_for_learning()
        self.regions.advance(1_000)
        self.regions.converge()
        for region in REGIONS:
            assert _codes(self.facts(region).every()) == self.kept - self.gone
            assert not _codes(self.regions.sync(region).export()) & self.gone
            prompt = self.agent(region).of("alice", "last").before("What do I own?", store=False)
            assert not _codes([prompt.text]) & self.gone


def play(steps, learns):
    with Regions(*REGIONS, model="hashed") as regions:
        regions.sync("us").space("memories").set_policy(Policy(history_days=1))
        regions.converge()
        world = World(regions, learns)
        try:
            for name, *arguments in steps:
                getattr(world, name)(*arguments)
            world.check()
        finally:
            for worker in world.workers.values():
                worker.close()


TOLD = [("tell", "us", "with ids"), ("tell", "us", "without ids")] * 2
LATE = [("begin", "eu", "with ids"), ("remember", "us"), ("cut",), ("ask", "eu")]
FORGETS = [("forget", "us", "call", 0), ("forget", "ap", "id", 9), ("finish",)]
HISTORIES = {
    "remembered facts": [
        ("note", "us", True), ("note", "us", False), ("note", "us", False), ("cut",), ("ask", "eu"),
        ("forget", "us", "id", 0), ("forget", "us", "id", 3), ("evict",),
    ],
    "late answers": [*LATE, *FORGETS],
    "rescue": [*LATE, *FORGETS, ("evict",)],
    "rescue after the markers have expired": [*LATE, *FORGETS, ("evict",), ("wait",)],
    "long partition": [*LATE, *FORGETS, ("wait",)],
    "two regions cut one answer": [
        *TOLD, ("ask", "us"), ("cut",), ("forget", "eu", "tool", 0), ("forget", "us", "tool", 9),
    ],
    "transcript in a region that is cut off": [
        ("cut",), *TOLD, ("forget", "us", "call", 0), ("store_history", "eu", "with ids"),
    ],
    "transcripts at a new node": [
        *TOLD, ("forget", "us", "call", 0), ("forget", "us", "id", 0), ("wait",), ("lose", "ap"),
        ("store_history", "ap", "with ids"), ("store_history", "ap", "without ids"),
    ],
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("learns", [False, True])
@pytest.mark.parametrize("name", HISTORIES)
def test_forgotten_codes_stay_out_of_a_chosen_history(name, learns):
    play(HISTORIES[name], learns)


@pytest.mark.deep
@pytest.mark.property
@given(st.lists(_step, min_size=6, max_size=16), st.booleans())
@example(HISTORIES["late answers"], True)
def test_forgotten_codes_are_nowhere_and_all_others_are_stored(steps, learns):
    play(steps, learns)
