"""A scope without a user has only the facts without a user, unless a call says ``everybody``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from crdtmem import InvalidValue, Policy, SyncMemory, UnknownName, connect_sync
from crdtmem.api.facts import Decision, Fact, Proposal
from crdtmem.recall import search_spaces
from crdtmem.replica.facts import everybody, index
from crdtmem.version import PREVIOUS_RELEASE, __version__
from tests.compatibility.released_node import node_of
from tests.support.memories import fresh_url

SHARED = "The door of the shop opens at nine."
OF_ALICE = "The door code is 4711."
OF_BRUNO = "The door key lies under a pot."
OF_SALES = "The door of the depot is red."


def fill(memory: Any, *, per_user: bool = False) -> Any:
    """Store the facts of two users and of none, and return those of the space."""
    space = memory.space("desk")
    if per_user:
        space.set_policy(Policy(facts_per_user=True))
    space.facts.of(user="alice", agent="support", session="1").add(OF_ALICE, kind="always")
    space.facts.of(user="bruno", agent="support", session="1").add(OF_BRUNO)
    space.facts.of(agent="support", session="1").add(SHARED)
    space.facts.of(user="alice", agent="sales").add(OF_SALES)
    return space.facts


@pytest.fixture(params=[False, True], ids=["one table", "per user"])
def facts(request: pytest.FixtureRequest) -> Iterator[Any]:
    with SyncMemory.open(fresh_url()) as memory:
        yield fill(memory, per_user=request.param)


def texts(found: Iterable[Any]) -> set[str]:
    return {str(getattr(one, "fact", one)) for one in found}


def check_reads(facts: Any) -> None:
    """Check each read of a scope without a user, with and without ``everybody``."""
    now = facts.get(facts.of(agent="sales", user="alice").get_all()[0].id).context
    for own in (facts.of(user=None, agent="support"), facts.of(session="1")):
        for asked, wanted in ({}, {SHARED}), ({"everybody": True}, {SHARED, OF_ALICE, OF_BRUNO}):
            assert texts(own.get_all(**asked)) == wanted
            assert (
                texts(own.get_all(where={"user": {"in": [None, "alice", "bruno"]}}, **asked))
                == wanted
            )
            assert texts(own.search("door", **asked)) == wanted
            assert own.count(**asked) == len(wanted)
            assert texts(own.recall("door", at_least=now, **asked)) == wanted
            assert texts(own.recall("door", where={"trust": 0}, **asked)) == wanted
            assert texts(own.recall("door", as_of=now, **asked)) == wanted
            assert texts(own.as_of(now, **asked)) == wanted
            assert texts(own.assemble("door", budget_tokens=500, **asked).facts) == wanted
        assert texts(own.prompt("What is my door code?").facts) == {SHARED}


def check_deletions(facts: Any) -> None:
    assert facts.of(user=None, session="1").delete_all().deleted == 1
    assert texts(facts.get_all(everybody=True)) == {OF_ALICE, OF_BRUNO, OF_SALES}
    assert facts.of(agent="support").delete_all(everybody=True).deleted == 2
    assert texts(facts.get_all(everybody=True)) == {OF_SALES}


@pytest.mark.sampled
def test_reads_find_no_users_fact_without_everybody(facts: Any) -> None:
    check_reads(facts)


def test_prompt_needs_a_scope(facts: Any) -> None:
    with pytest.raises(InvalidValue, match="no scope"):
        facts.prompt("What is my door code?")


def test_deletion_takes_no_users_fact_without_everybody(facts: Any) -> None:
    check_deletions(facts)


@pytest.mark.slow
@pytest.mark.parametrize("per_user", [False, True])
@pytest.mark.parametrize("version", [__version__, PREVIOUS_RELEASE])
def test_client_gets_the_same_answers_from_each_node(
    version: str, per_user: bool, tmp_path: Path
) -> None:
    with node_of(version, tmp_path) as node, connect_sync(node.url) as client:
        check_reads(facts := fill(client, per_user=per_user))
        check_deletions(facts)


def test_id_of_a_users_fact_is_unknown_in_a_scope_without_a_user(facts: Any) -> None:
    own, hers = facts.of(agent="support"), facts.of(user="alice", agent="support").get_all()[0]
    assert own.get(hers.id) is None
    for call in (own.delete, own.history, own.nearest, lambda name: own.update(name, text="No.")):
        with pytest.raises(UnknownName):
            call(hers.id)
    assert str(facts.get(hers.id)) == OF_ALICE


def test_filter_cannot_widen_a_scope_to_a_user(facts: Any) -> None:
    own = facts.of(agent="support")
    for call in (own.get_all, own.count, own.delete_all):
        with pytest.raises(InvalidValue, match="names a user"):
            call(where={"user": "alice"})
    assert texts(own.get_all(where={"user": {"ne": "alice"}})) == {SHARED}
    assert texts(own.get_all(where={"user": "alice"}, everybody=True)) == {OF_ALICE}
    assert not own.get_all(where={"agent": "sales"}, everybody=True)
    assert texts(facts.of(user="bruno").get_all(everybody=True)) == {OF_BRUNO}
    with pytest.raises(InvalidValue, match="True or False"):
        own.delete_all(everybody="false")


def test_conflicts_and_judges_keep_to_the_facts_without_a_user(facts: Any) -> None:
    own, bruno = facts.of(agent="support"), facts.of(user="bruno", agent="support")
    bruno.add("The door key is lost.")
    asked: list[Fact] = []

    def judge(earlier: Fact, later: Fact) -> str:
        asked.extend((earlier, later))
        return "conflicts"

    assert (own.judge(judge).facts, asked) == (1, [])
    assert own.judge(judge, everybody=True).facts == 4
    assert {one.user for one in asked} == {"bruno"}
    assert (len(own.conflicts()), len(own.conflicts(everybody=True))) == (0, 1)
    for is_wide in (False, True):
        settled = own.settle(lambda _: {"text": "It is found."}, follow=False, everybody=is_wide)
        assert settled == is_wide


def test_policy_is_offered_only_facts_of_the_statements_user(facts: Any) -> None:
    offered: list[set[str]] = []

    class Recording:
        name, version, similar = "recording", "1", 5

        async def decide(self, proposal: Proposal, held: list[Fact]) -> Decision:
            offered.append(texts(held))
            return Decision("noop", proposal.id)

    for scoped in (facts, facts.of(agent="support")):
        scoped.decided_by(Recording()).add("The door code is 1234.")
        scoped.decided_by(Recording()).add("The door code is 1234.", user="bruno")
    assert offered == [{SHARED}, {OF_BRUNO}] * 2


def test_statement_that_names_a_user_is_added_to_that_users_facts(facts: Any) -> None:
    added = facts.of(agent="support").add("The door key is lost.", user="bruno", nearest=3)
    assert texts(added.nearest) == {OF_BRUNO}
    assert facts.get(added.id).scopes == {"user": "bruno", "agent": "support"}


def test_scope_without_a_user_reads_no_users_table(monkeypatch: pytest.MonkeyPatch) -> None:
    with SyncMemory.open(fresh_url()) as memory:
        own = fill(memory, per_user=True).of(agent="support")
        monkeypatch.setattr(everybody, "views_in", None)
        monkeypatch.setattr(index, "views_in", None)
        monkeypatch.setattr(search_spaces, "_in_order", None)
        assert (len(own.get_all()), own.count(), len(own.recall("door").hits)) == (1, 1, 1)
