"""An erasure, a deletion by filter and an expiry take the findings that they mean, and no other."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import Limits, Memory
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.teams.findings import Findings

MINUTE_MS = 60_000


def correct(scouts, user, text):
    chat = scouts.memory().of(user, "monday", author="clerk")
    chat.before("The port?")
    chat.share(text, topic="port")


def authors(scouts):
    fact = scouts.facts.get(key="port")
    return sorted(one.author for one in fact.claims or [fact])


@pytest.mark.parametrize("first", ["bob", ""])
def test_erasure_brings_back_the_finding_that_its_user_had_corrected(scouts, first):
    scouts.options["from_users"] = True
    for user, text in [(first, "open"), ("alice", "open"), ("alice", "shut"), ("carol", "busy")]:
        correct(scouts, user, text)
        assert scouts.stored() == [text]
    for user, text in [("carol", "shut"), ("alice", "open")]:
        scouts.regions.sync("eu").erase(user, reason="asked")
        assert scouts.stored() == [text]


def test_corrections_for_many_users_keep_few_findings_and_the_one_of_nobody():
    async def scene():
        async with Memory.open("memory:", limits=Limits(siblings=4)) as memory:
            for number in range(8):
                session = memory.session(about=[f"user {number}"] if number else [])
                findings = Findings(session, "scouts", "clerk")
                name = await findings.share(f"gate {number}", topic="port")
            held = await findings.reader().claimed(name)
            assert [one.text for one in held.votes] == ["gate 7"]
            assert sorted(one.text for one in held.overruled) == ["gate 0", "gate 5", "gate 6"]
            findings = Findings(memory, "scouts", "clerk")
            await findings.share("gate 8", topic="port")
            assert len((await memory.read(("teams", "scouts"), FACT, name)).entries) == 1

    asyncio.run(scene())


def test_deletion_by_author_removes_only_that_authors_findings(scouts):
    for name, text in [("a", "open"), ("b", "open"), ("c", "shut")]:
        scouts.share(name, text, author=name)
    assert scouts.facts.delete_all(where={"author": "c"}).kept == 1
    assert authors(scouts) == ["a", "b"]
    scouts.facts.delete_all(where={"OR": [{"author": "b"}, {"region": "us"}]})
    assert authors(scouts) == ["a"]
    assert scouts.facts.delete_all(where={"author": "a"}).deleted == 1
    assert scouts.stored() == []


@pytest.mark.parametrize("where", [{"source": "feed"}, {"author": "ops"}])
def test_deletion_by_filter_removes_overruled_finding_and_spares_the_others(scouts, where):
    scouts.share("a", "open", author="a")
    ops = scouts.regions.sync("eu").session(author="ops").space("teams", "scouts")
    ops.facts.of(agent="scouts").add(
        "shut", key="port", source="feed", tags=["a"], metadata={"b": {}}
    )
    scouts.agent("planner", author="planner").settle("busy", topic="port")
    scouts.facts.delete_all(where=where)
    assert scouts.stored() == ["busy"]
    scouts.facts.delete_all(where={"author": "planner"})
    assert scouts.stored() == ["open"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("text", "is_plain", "left"),
    [("shut", False, "open"), ("shut", True, "open"), ("Shut.", False, "open"),
     ("busy", False, "busy")],
)  # fmt: skip
def test_settlement_expires_with_its_side_only(scouts, text, is_plain, left):
    scouts.agent("b").share("shut", topic="port", ttl_ms=MINUTE_MS)
    scouts.share("a", "open")
    if is_plain:
        scouts.facts.resolve(scouts.facts.get(key="port").id, text=text)
    else:
        scouts.agent("planner").settle(text, topic="port")
    assert "open" not in scouts.stored()
    scouts.regions.advance(ms=2 * MINUTE_MS)
    assert scouts.stored() == [left]


@pytest.mark.parametrize(("text", "left"), [("open", ["open"]), ("shut", [])])
def test_short_ttl_ends_a_correction_but_no_repetition(scouts, text, left):
    scouts.share("a", "open")
    scouts.agent("a").share(text, topic="port", ttl_ms=1_000)
    scouts.regions.advance(ms=2_000)
    assert scouts.stored() == left
