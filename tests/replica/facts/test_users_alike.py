"""The same random calls give the same answers with and without ``facts_per_user``.

Two clusters of three regions get each call. In one of them the regions turn the policy on and off
at random and hear of it late, so many facts lie in two tables. Its tables are packed after every
commit.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from random import Random
from typing import Any
from unicodedata import normalize

import pytest

from crdtmem.api.facts import Facts
from crdtmem.crdt import slices
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.fact_ids import fact_id
from crdtmem.crdt.policy import SYSTEM_SPACE, Policy, policy_key
from crdtmem.errors import CrdtmemError
from crdtmem.replica.facts import users
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.read_results import SpaceReader
from crdtmem.replica.replica import Replica
from tests.api.facts.kernel_memory import KernelMemory, finish
from tests.support.kernel_node import SPACE, operation, snapshot_of
from tests.support.seeds import seeds

_USERS = ("ann", "bob", "zoé", "x" * 600, None)
_KEYS = ("home", "food", "pet")
_FILTERS: tuple[dict[str, Any], ...] = ({}, {"contested": True}, {"tags": "a"}, {"author": "ada"})
_OF_DOTS = frozenset({"dot", "observed", "context", "evidence", "v", "decision"})
"""A write that supersedes entries in two tables takes a dot more, so later dots differ."""

Call = Callable[[KernelMemory], Any]


def _without_dots(value: Any) -> Any:
    if hasattr(value, "as_value"):
        value = value.as_value()
    if isinstance(value, dict):
        return {name: _without_dots(item) for name, item in value.items() if name not in _OF_DOTS}
    return [_without_dots(item) for item in value] if isinstance(value, list | tuple) else value


def _outcome(call: Call, memory: KernelMemory) -> Any:
    try:
        return _without_dots(call(memory))
    except CrdtmemError as error:
        return type(error)


def _set_policy(memory: KernelMemory, policy: Policy) -> None:
    step = operation("register", policy_key(SPACE), "set", policy.as_stored(), space=SYSTEM_SPACE)
    memory.node.commit(step)


def _write(random: Random) -> Call:
    """Return a random write, through the user's scope or by the fact's id alone."""
    user, key = random.choice(_USERS), random.choice(_KEYS)
    scopes = {"agent": "bot"} if user is None else {"user": user}
    identity, text = fact_id(scopes, "key", key), random.choice(("one", "two", "three"))
    author, trust = random.choice(("ada", "max")), random.choice((0, 0, 0, 1))
    said: dict[str, Any] = random.choice(
        ({}, {"tags": ["a"]}, {"tags": ["b"], "metadata": {"n": text}}, {"ttl_ms": 30})
    )
    raw = {"claim": {"text": text, **scopes}, "tags": {"a": True}}
    calls: list[Callable[[Facts], Any]] = [
        *[lambda facts: facts.of(**scopes).add(text, key=key, **said)] * 4,
        lambda facts: facts.update(identity, text=text),
        lambda facts: facts.update(identity, tags=[text[:1], "a"], metadata={"n": None}),
        lambda facts: facts.resolve(identity, text=text),
        lambda facts: facts.delete(identity),
    ]
    chosen, kind = random.choice(calls), random.random()

    def call(memory: KernelMemory) -> Any:
        if kind < 0.15:
            names = ("write", raw), ("write", {"tags": {"b": True}}), ("delete",), ("write", raw)
            steps = [operation("fact", identity, *one) for one in names[: 1 + int(kind * 26)]]
            return memory.node.commit(*steps, author=author, trust=trust).count > 0
        if kind < 0.18:
            return finish(memory.facts(author, 1).of(**scopes).delete_all())
        done = finish(chosen(memory.facts(author, trust)))
        return done.id, done.action, done.reason

    return call


def _listing(random: Random) -> Call:
    """Return a call that reads all pages of a query, and writes between them."""
    user = random.choice(_USERS)
    scopes = random.choice(({}, {}, {"agent": "bot"}, {"user": normalize("NFD", user or "nobody")}))
    where, limit = random.choice(_FILTERS), random.choice((1, 2, 5))
    writes = [_write(random) for _ in range(random.choice((0, 3)))]

    def call(memory: KernelMemory) -> Any:
        facts = memory.facts("ada").of(**scopes) if scopes else memory.facts("ada")
        pages, after, between = [], None, iter(writes)
        while True:
            page = finish(facts.get_all(where=where, after=after, limit=limit, everybody=True))
            pages.append(page.facts)
            if (after := page.after) is None:
                return pages
            memory.node.now_us += 1
            _outcome(next(between, lambda _: None), memory)

    return call


def _survey(memory: KernelMemory) -> Any:
    """Return the answers to all questions that cover a whole space."""
    replica: Replica = memory.node.replica
    now_us = memory.now_us()
    queries = [FactQuery(scopes, where) for scopes in (None, {"user": "ann"}) for where in _FILTERS]

    def reader() -> SpaceReader:
        return SpaceReader(now_us, replica.policy(SPACE))

    works: list[Generator[None, None, Any]] = [
        *[replica.count_facts(SPACE, query, memory.now_us) for query in queries],
        replica.keys(SPACE, FACT, now_us, "g", 4),
        replica.last_keys(SPACE, FACT, now_us, prefix="", before="t", limit=4),
    ]
    ids = slices.finish(replica.keys(SPACE, FACT, now_us, "", None))
    return [
        [slices.finish(work) for work in works],
        sorted(slices.finish(replica.facts.matching(SPACE, queries[0], reader))),
        [repr(one) for one in slices.finish(replica.facts.scopes(SPACE, 100, reader))],
        [finish(memory.facts("ada").get(identity)) for identity in ids],
        list(replica.conflicts(SPACE, now_us)),
        [row[:3] for row in replica.conflicts(None, now_us)],
    ]


def _restart(memory: KernelMemory) -> None:
    memory.node = memory.node.restarted()


def _newcomer_of(memory: KernelMemory) -> KernelMemory:
    newcomer = KernelMemory(9, "new")
    newcomer.node.now_us = memory.now_us()
    newcomer.node.apply(newcomer.node.replica.install(snapshot_of(memory.node.replica)))
    newcomer.node.run()
    return newcomer


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4, of=14))
def test_policy_changes_no_answer_of_random_calls(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:
        # After each restart the locator is filled in bulk, and is unfinished during some writes.
        monkeypatch.setattr(users, "_FEW_SPACES", 1)
    random = Random(seed)
    plain, split = ([KernelMemory(n, f"r{n}") for n in (1, 2, 3)] for _ in range(2))
    for cluster in (plain, split):
        _set_policy(cluster[0], Policy(below=False, facts_per_user=cluster is split))
        for memory in cluster:
            for key in _KEYS:
                finish(memory.facts("ada").of(user="ann").add(f"in {memory.replica_id}", key=key))
        cluster[1].hear(cluster[0])
    assert finish(split[1].facts("ada").get(fact_id({"user": "ann"}, "key", "pet"))) is not None
    assert len(split[1].node.replica.facts.users.shared(SPACE)) == len(_KEYS)
    for step in range(150):
        at, kind = random.randrange(3), random.random()
        for memory in (*plain, *split):
            memory.node.now_us += 1_000
        split[at].node.replica.state.packing.allowance_bytes = 0
        if kind < 0.1:
            resolver, is_on = random.choice(("latest", "maximum")), random.random() < 0.6
            _set_policy(plain[at], Policy(resolver, below=False))
            _set_policy(split[at], Policy(resolver, below=False, facts_per_user=is_on))
        elif kind < 0.25:
            other = (at + random.choice((1, 2))) % 3
            for cluster in (plain, split):
                cluster[at].hear(cluster[other])
        else:
            call: Call = random.choice(
                (*[_write(random)] * 12, *[_listing(random)] * 4, _survey, _survey, _restart)
            )
            if random.random() < 0.03:
                call = KernelMemory.end_expired
            assert _outcome(call, split[at]) == _outcome(call, plain[at]), f"step {step}"
    assert not plain[0].node.replica.facts.users.of(SPACE)
    for ours, theirs in zip(split, plain, strict=True):
        expected = _without_dots(_survey(theirs))
        assert _without_dots(_survey(ours)) == expected
        assert _without_dots(_survey(_newcomer_of(ours))) == expected
