"""What today's code must read in each archive: the writes of ``program.py``, as literal values."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

import pytest

from crdtmem import AgentMemory, Context, InvalidValue, Policy, SyncMemory
from tests.compatibility.stores import since
from tests.support.waiting import wait_until

YEAR_S = 365 * 86_400
HOTELS = [f"Alice stayed in hotel {number}." for number in range(6)]


def texts(facts: Any) -> dict[str, bool]:
    """Return the text of each fact, and whether another fact has replaced it."""
    return {str(fact): bool(fact.replaced_by) for fact in facts.get_all()}


def check_datatypes(memory: SyncMemory, release: str) -> None:
    space = memory.space("values")
    assert space.get_many(["city", "mixed", "deleted", "lease", "of the evicted", "last"]) == [
        "Oslo", {"list": [1, 2.5, None, True], "bytes": b"\x00\xff", "text": "größer 東京"},
        None, "held", "stays", release,
    ]  # fmt: skip
    assert [one.author for one in space.register("city").read().siblings] == ["ada"]
    assert sorted(space.multi_value("colours").get()) == ["blue", "red"]
    assert (space.flag("open").get(), space.flag("armed", disable_wins=True).get()) == (True, False)
    assert (space.counter("visits").get(), space.counter("starts", grow_only=True).get()) == (3, 4)
    budgets = [space.bounded_counter(key).get() for key in ("tokens", "stranded")]
    assert [one["consumed"] for one in budgets] == [30, 3]
    # Under a new replica id, the rights of the former one are stranded.
    assert budgets[0]["available"] + sum(budgets[0].get("stranded", {}).values()) == 70
    assert space.set("tags").get() == space.set("guests", remove_wins=True).get() == ["a", "c"]
    assert space.map("profile").get() == {"name": "Ada", "trips": 2}
    assert space.log("steps").get() == ["search", "book"]
    assert space.document("plan").get() == {"text": "Take the night train."}


def check_policies(memory: SyncMemory, release: str) -> None:
    below = since(release, "0.3.0")
    assert memory.space("kept").policy() == Policy("keep_all", quota_keys=50, below=below)
    assert memory.space("kept", "ward").get("bed") == ([1] if below else 1)
    trusted = memory.space("trusted")
    by_trust = Policy(resolver_version=2, trust_ordered=True, below=below)
    assert trusted.policy() == by_trust
    price = trusted.register("price").read()
    assert (price.value, len(price.siblings)) == ("checked", 2)
    if since(release, "0.2.0"):
        assert memory.space("merged").policy() == Policy("merge", history_days=90, below=below)
    if below:
        assert memory.space("alone").policy() == Policy("keep_all", below=False)
        assert memory.space("alone", "ward").get("bed") == 2
    if since(release, "0.5.0"):
        assert memory.space("work").policy() == Policy(task_handover=True, tasks_hours=720)


def check_facts(memory: SyncMemory, release: str) -> None:
    facts = memory.space("facts").facts
    home, tea = sorted(facts.of(user="alice").get_all(), key=lambda fact: bool(fact.text))
    assert (home.subject, home.predicate, home.object) == ("alice", "lives_in", "Turin")
    assert (tea.text, [*tea.tags], tea.metadata) == ("Alice likes tea.", ["drink"], {"page": 7})
    assert sorted(tea.authors) == ["ada", "bea"]
    if since(release, "0.4.0"):
        bob = {"Bob drives a van.": True, "Bob has sold his van.": False}
        assert texts(facts.of(user="bob")) == bob
        for space in map(memory.space, ("users", "moved")):
            assert space.policy() == Policy(facts_per_user=True)
            alice = {"Alice cannot eat nuts.": False, "Alice speaks Welsh.": False}
            assert texts(space.facts.of(user="alice")) == alice
            assert texts(space.facts.of(user="bob")) == {"Bob plays chess.": False}


def check_work(memory: SyncMemory, release: str) -> None:
    """Check the streams and tasks. An export has only the latest event of each stream."""
    chat = memory.space("chat")
    assert sorted(texts(chat.facts.of(user="alice"))) == HOTELS
    assert [one.value for one in chat.stream("orders").read().events] == [{"day": "2026-03-01"}]
    with pytest.raises(InvalidValue, match="day"):
        chat.stream("orders").publish({})
    answer = chat.stream("answers").read().events[-1]
    assert (answer.value, answer.kind, answer.key) == ("Booked again.", "answer", "alice")
    assert sorted(chat.facts.get(one).text for one in answer.headers["basis"]["facts"]) == HOTELS
    tasks = {
        task.value: (task.state, task.result, task.worker, task.priority, task.key)
        for task in memory.space("work").tasks.list()
    }
    assert tasks == {
        "mow": ("done", "mown", "pod-1", 0, ""),
        "paint": ("waiting", None, "", 0, ""),
        **({"prune": ("waiting", None, "", 3, "trees")} if since(release, "0.4.0") else {}),
    }


def check_turns(memory: SyncMemory) -> None:
    carol = memory.space("memories").facts.of(user="carol")
    assert texts(carol) == {
        "I live in Lyon.": False, "Noted in may.": False, "The user lives in Lyon.": True,
        "I moved to Graz.": False, "Noted in june.": False, "The user lives in Graz.": False,
    }  # fmt: skip
    (learned,) = carol.search("user Graz lives").facts
    sources = [carol.get(one.removeprefix("fact:")).text for one in learned.evidence]
    assert sources == ["I moved to Graz."]


def check_findings(memory: SyncMemory) -> None:
    (topic,) = memory.space("teams", "scouts").facts.of(agent="scouts").get_all()
    claims = {claim.author: claim.text for claim in topic.claims}
    assert claims == {"ann": "B12", "ben": "B12", "cy": "A7"}


def check_edits(memory: SyncMemory) -> None:
    """Check the values and files that two regions changed while they were cut off."""
    space = memory.space("edits")
    merged = {"city": "Oslo", "diet": "vegan", "trips": ["Faro", "Rome", "Kiel"]}
    assert space.get("card") == merged | {"notes": "A!\nB.\nC!\n"}
    assert not space.register("card").read().contested
    # The loser is a stub, which a reading completes.
    rest = {"diet": "vegan", "trips": ["Rome"], "notes": "A.\nB.\nC.\n", "seat": "12A"}
    contested = space.register("contested").read()
    assert (contested.value, contested.contested) == (rest | {"city": "Oslo"}, True)
    assert {sibling.author: sibling.value for sibling in contested.siblings} == {
        "ada": rest | {"city": "Bern"}, "cy": rest | {"city": "Oslo"},
    }  # fmt: skip
    files = {
        "final.md": "One.\nTwo.\n",
        "list.md": "Buy green tea.\nCall Bea.\nPay the rent.\nWater the roses.\n",
        "time (conflict 648058).md": "Meet at ten.\n",
        "time.md": "Meet at noon.\n",
    }
    assert {file.path: space.files.read(file.path) for file in space.files.list()} == files


def check_choices(memory: SyncMemory) -> None:
    """Check that concurrent changes of a policy both hold, and what its subspaces inherit."""
    both = Policy(quota_keys=70, quota_entries=900, history_days=400)
    assert memory.space("choices").policy() == both
    assert memory.space("choices", "withdrawn").policy() == both
    assert memory.space("choices", "unlimited").policy() == replace(both, quota_keys=None)


def check_visits(memory: SyncMemory) -> None:
    """Check the lifetimes, and the writes that had operation ids."""
    space = memory.space("visits")
    session, draft = space.map("session").read(), space.register("draft").read()
    assert (session.value, draft.value) == ({"user": "ada", "cart": "tea"}, {"words": 2})
    # The member with two years has not renewed the one with one year.
    assert (years_left(session), years_left(draft)) == ([1, 2], [1])
    counts = {key: space.counter(key).get() for key in ("orders", "paid", "small", "large")}
    assert counts == {"orders": 1, "paid": 40, "small": 1, "large": 1}
    assert (space.log("pages").get(), space.get("coupon")) == (["cart"], "given later")
    assert [task.value for task in space.tasks.list()] == ["send the order"]


def years_left(reading: Any) -> list[int]:
    ends_s = [sibling.expires_at_us / 1e6 for sibling in reading.siblings]
    return sorted(round((end_s - time.time()) / YEAR_S) for end_s in ends_s)


def check_forgetting(memory: SyncMemory) -> None:
    """Check what a turn has forgotten, and the notes of rejected, paused and crashed turns."""
    space = memory.space("turns")
    assert texts(space.facts.of(user="dora")).keys() == {"Which code is it?", "Have a good day."}
    animals = {f"Emil keeps {kind}." for kind in ("bees", "goats", "hens")}
    assert texts(space.facts.of(user="emil")).keys() == animals
    notes = {key.partition(" ")[0] for key in space.keys("set")}
    assert notes == {"gone", "holds", "holes", "rejections", "requests", "unanswered"}
    assert len(memory.space("turns", "learning").keys(prefix="paused ")) == 1


def check_settlement(memory: SyncMemory) -> None:
    """Check that a settlement wins against the majority, whose findings stay stored."""
    (topic,) = memory.space("teams", "pilots").facts.of(agent="pilots").get_all()
    assert (topic.text, sorted(topic.authors)) == ("south", ["cy", "tower"])
    findings = memory.read(("teams", "pilots"), "fact", topic.id).siblings
    assert sorted(finding.author for finding in findings) == ["ann", "ben", "cy", "tower"]


def check_operation_ids(memory: SyncMemory) -> None:
    """Check that retries are still recognised, and that another write cannot take their ids."""
    ada = memory.session(author="ada")
    with ada.transaction(operation_id="back-1") as back:
        back.space("visits").log("pages").pop()
    with ada.transaction(operation_id="clear-1") as clear:
        clear.space("visits").delete("coupon")
    assert (back.committed.repeated, clear.committed.repeated) == (True, True)
    with (
        pytest.raises(InvalidValue, match="has used this operation id"),
        ada.transaction(operation_id="order-17") as other,
    ):
        other.space("visits").counter("refunds").increment()
    check_visits(memory)


def check_missed_erasure(memory: SyncMemory, erasure_id: str) -> None:
    """Check that the late copy of an erasure has left what its person stored in the meantime."""
    record = memory.space("crdtmem", "erasures").get(f"erasure {erasure_id}")
    assert len(record["spares"]) == 16, "one dot"
    assert [mention.key for mention in memory.mentions(about="noor")] == ["new address"]
    assert memory.space("returned").get("new address") == "Harbour Road"
    assert memory.mentions("noor-secret") == []


def check_present(memory: SyncMemory, release: str, *, is_import: bool) -> None:
    """Check all that a store, a backup and an export have in common."""
    check_datatypes(memory, release)
    # An export of 0.1.0 has no policies.
    if since(release, "0.2.0") or not is_import:
        check_policies(memory, release)
    check_facts(memory, release)
    if since(release, "0.3.0"):
        check_work(memory, release)
    if since(release, "0.5.0"):
        check_turns(memory)
    if since(release, "0.6.0"):
        check_findings(memory)
    if since(release, "0.8.0"):
        for check in (check_edits, check_choices, check_visits, check_forgetting, check_settlement):
            check(memory)
    assert memory.mentions("mira-secret") == memory.mentions(about="mira") == []


def check_past(memory: SyncMemory, release: str, notes: dict[str, str]) -> None:
    """Check what an export lacks: the history, the erasures, the eviction and the used ids."""
    space = memory.space("values")
    city = space.register("city")
    assert city.get(as_of=Context.parse(notes["then"])) == "Rome"
    assert [(one.value, one.author, one.region) for one in city.history().versions] == [
        ("Rome", "ada", "eu"), ("Oslo", "ada", "eu"),
    ]  # fmt: skip
    assert [one.removed for one in space.register("deleted").history().versions] == [False, True]
    # The rights of an evicted member are stranded, which a restored store learns after its start.
    stranded = {"available": 0, "consumed": 3, "rights": {}, "stranded": {notes["evicted"]: 7}}
    wait_until(lambda: space.bounded_counter("stranded").get() == stranded, "stranded rights")
    if since(release, "0.3.0"):
        reasons = ["asked", "missed"] if "missed" in notes else ["asked"]
        assert sorted(erasure["reason"] for erasure in memory.erasures()) == reasons
        answers = memory.space("chat").audit("alice")
        assert [one["value"] for one in answers] == ["Booked.", "Booked again."]
        assert sorted(line.partition(" (")[0] for line in answers[0]["known"]) == HOTELS
    if since(release, "0.8.0"):
        check_operation_ids(memory)
    if "missed" in notes:
        check_missed_erasure(memory, notes["missed"])


def check_prompts(url: str, release: str) -> None:
    """Check what recall and an agent make of the facts, turns and findings."""
    with SyncMemory.open(url) as memory:
        hits = memory.space("facts").facts.of(user="alice").recall("Who likes tea?").hits
        assert hits[0].fact.text == "Alice likes tea."
    if since(release, "0.5.0"):
        with AgentMemory(url) as agent:
            prompt = agent.of("carol", "july").before("Where does the user live?", store=False)
            assert "The user lives in Graz." in prompt.text
            assert "The user lives in Lyon." not in prompt.text
    if since(release, "0.6.0"):
        with AgentMemory(url, team="scouts") as agent:
            findings = agent.of(author="planner").before("Which gate has flight 88?").findings
            assert "gate of flight 88: B12 (" in findings.text
            assert "contradicted by: A7" in findings.text
    if since(release, "0.8.0"):
        with AgentMemory(url, space="turns") as agent:
            # The crashed turn's hold hides the bees.
            text = agent.of("emil", "june").before("What does Emil keep?", store=False).text
            assert [kind in text for kind in ("bees", "goats", "hens")] == [False, True, True]
        with AgentMemory(url, team="pilots") as agent:
            findings = agent.of(author="planner").before("Which runway is open?").findings
            assert "open runway: south (" in findings.text
