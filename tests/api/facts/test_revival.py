"""A fact that a concurrent write keeps alive has all its labels; those of a dead fact go."""

from __future__ import annotations

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from crdtmem import Policy
from crdtmem.api.undo.run import _Run
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.replica.expiry import GRACE_US
from tests.api.facts.kernel_memory import KernelMemory, finish
from tests.support.depth import deep
from tests.support.fact_samples import alice, in_both_layouts
from tests.support.kernel_node import SPACE
from tests.support.memories import file_contents, opened
from tests.support.regions import in_regions
from tests.support.stepped_cluster import Cluster
from tests.support.waiting import eventually_answered

LABELS = {"tags": ["private"], "metadata": {"team": "payroll"}}
WHOLE = (("private",), {"team": "payroll"})
PUBLIC = {"NOT": {"tags": {"contains": "private"}}}


class Member(KernelMemory):
    """The memory of a member that acknowledges writes and collects garbage."""

    def __init__(self, node):
        self.member = node
        self._numbers = iter(range(1 << 30))
        self.own = self.facts(node.name).of(user="ida")

    @property
    def node(self):
        member = self.member
        return SimpleNamespace(replica=member.replica, now_us=member.cluster.now)

    async def commit(self, transaction, options):
        return self.member.commit(transaction.finalize(DEFAULT_LIMITS))

    def end_expired(self):
        self.member.replica.handle_timeout(self.member.cluster.now)
        self.member.settle()

    def labels(self):
        fact = finish(self.own.get(key="pay"))
        return None if fact is None else (fact.tags, fact.metadata)

    def stored(self):
        table = self.member.replica.state.find(SPACE, FACT)
        return {} if table is None else dict(table.slots)


def members(names="ab"):
    cluster = Cluster(names)
    return cluster, *[Member(cluster[name]) for name in names]


KEEPING_ALIVE = {
    "update": lambda facts, name: facts.update(name, text="63,000"),
    "confirm": lambda facts, _: facts.add("61,000", key="pay"),
    "replace": lambda facts, _: facts.add("63,000", key="pay"),
    "resolve": lambda facts, name: facts.resolve(name, text="63,000"),
    "prolong": lambda facts, name: facts.update(name, ttl_ms=3_600_000),
}


@pytest.mark.parametrize("ending", ["delete", "retract", "expire"])
@pytest.mark.parametrize("write", KEEPING_ALIVE.values(), ids=KEEPING_ALIVE)
def test_fact_is_whole_although_the_collector_ran_before_the_concurrent_write_came(ending, write):
    cluster, a, b = members()
    name = finish(a.own.add("61,000", key="pay", ttl_ms=1_000, **LABELS)).id
    cluster.sync()
    finish(write(b.own, name))
    if ending == "expire":
        finish(b.own.update(name, ttl_ms=3_600_000))
        cluster.now += 1_000_000 + GRACE_US
        a.end_expired()
    else:
        finish(a.own.delete(name) if ending == "delete" else a.own.add(key="pay"))
    assert "claim" not in a.stored()[name]
    assert a.member.collect() == a.member.collect() == 0
    cluster.sync()
    a.member.collect()
    assert a.labels() == b.labels() == WHOLE
    assert not finish(a.own.get_all(where=PUBLIC)).facts


def test_labels_wait_for_the_second_deletion_of_a_revived_fact():
    cluster, a, b, c = members("abc")
    name = finish(a.own.add("61,000", key="pay", **LABELS)).id
    cluster.sync()
    finish(b.own.update(name, text="62,000"))
    finish(a.own.delete(name))
    assert a.member.collect() == 0
    cluster.sync()
    finish(c.own.update(name, text="63,000"))
    finish(a.own.delete(name))
    assert a.member.collect() == 0
    cluster.sync()
    assert a.labels() == WHOLE


class LabelWrite(NamedTuple):
    """A write of a label, or with the value ``None`` its removal."""

    dot: int
    label: tuple[str, str]
    value: Any
    ends: tuple[LabelWrite, ...]


class History:
    """Random calls of three members, and the labels that follow if no deletion touches any."""

    def __init__(self, seed):
        self.random, self.writes = Random(seed), []
        self.cluster, *self.members = members("abc")

    def holding(self, member):
        known = [one for one in self.writes if member.member.vector.covers(one.dot)]
        ended = {id(other) for one in known for other in one.ends}
        return [one for one in known if one.value is not None and id(one) not in ended]

    def check(self, member):
        shown = {one.label: one.value for one in self.holding(member)}
        tags = tuple(sorted(name for kind, name in shown if kind == "tag"))
        metadata = {name: value for (kind, name), value in shown.items() if kind == "metadata"}
        assert member.labels() in (None, (tags, metadata))
        assert "private" not in tags or not finish(member.own.get_all(where=PUBLIC)).facts

    def write(self, member):
        random, held = self.random, self.holding(member)
        fact, said = finish(member.own.get(key="pay")), {}
        is_add = fact is None or random.random() < 0.3
        # A fact that is added anew begins without the labels that its member knows.
        changed = dict.fromkeys([one.label for one in held] if fact is None else ())
        if fact is None or random.random() < 0.3:
            said["tags"] = random.sample(["private", "old"], random.randrange(3))
            changed |= dict.fromkeys([("tag", tag) for tag in (() if is_add else fact.tags)])
            changed |= {("tag", tag): True for tag in said["tags"]}
            said["metadata"] = {"team": random.choice([None, 1, 2])}
            changed["metadata", "team"] = said["metadata"]["team"]
        if is_add or not said or random.random() < 0.5:
            said |= {"text": random.choice("xyz"), "ttl_ms": random.choice([None, 5_000])}
        verb = member.own.resolve if fact and fact.contested and "text" in said else None
        call = member.own.add(key="pay", **said) if is_add else None
        done = finish(call or (verb or member.own.update)(fact.id, **said)).committed
        for label, value in changed.items() if done and done.count else ():
            ends = tuple(one for one in held if one.label == label)
            self.writes.append(LabelWrite(done.first, label, value, ends))

    def step(self):
        (member, other), chance = self.random.sample(self.members, 2), self.random.random()
        if chance < 0.3:
            self.write(member)
        elif chance < 0.45:
            finish(member.own.delete_all())
        elif chance < 0.5:
            self.cluster.now += 4_000_000
            member.end_expired()
        elif chance < 0.9:
            member.member.pull(other.member)
        else:
            self.cluster.sync()
        for one in self.members:
            one.member.collect()
            self.check(one)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(deep(500, usually=10)))
def test_fact_is_gone_or_whole_at_every_member_after_every_step(seed):
    history = History(seed)
    for _ in range(50):
        history.step()
    cluster, first = history.cluster, history.members[0]
    cluster.now += 10_000_000
    cluster.sync()
    finish(first.own.delete_all())
    for _ in range(3):
        for member in history.members:
            member.end_expired()
            member.member.collect()
        cluster.sync()
    assert [member.stored() for member in history.members] == [{}] * 3
    assert not any(one.member.collector._unclaimed_at for one in history.members)


@pytest.mark.parametrize("per_user", [False, True])
def test_tag_that_was_removed_beside_a_deletion_stays_removed(per_user):
    async def body(regions):
        await regions[0].space("team").set_policy(Policy(facts_per_user=per_user))
        eu, us, ap = (alice(regions[at], f"author {at}") for at in range(3))
        given = {"tags": ["private", "old"], "metadata": {"m": 1, "n": 1}}
        name = (await eu.set("alice", "earns", 1, **given)).id
        await regions.exchange()
        await ap.update(name, tags=["private"], metadata={"m": 2})
        await eu.delete_all()
        await us.set("alice", "earns", 2)
        await regions.exchange()
        for fact in [await facts.get(name) for facts in (eu, us, ap)]:
            assert (fact.object, fact.tags, fact.metadata) == (2, ("private",), {"m": 2, "n": 1})

    in_regions(body)


async def collect(memory, name):
    """Run garbage collection, which is otherwise due some seconds later."""

    async def is_collected():
        memory.runtime.apply(memory.engine._collect(memory.now_us()))
        return not (await memory.read("team", "fact", name)).siblings

    await eventually_answered(is_collected, "collection of the labels")


async def labels(memory, name):
    fact = await alice(memory).get(name)
    return fact.tags, fact.metadata


async def undo(memory, author):
    await memory.session(author="admin").undo(author=author, since=0)


@in_both_layouts
async def test_undo_of_a_deletion_restores_the_labels_before_and_after_their_collection(memory):
    name = (await alice(memory).add("61,000", **LABELS)).id
    for author, is_collected in (("bob", False), ("eve", True)):
        await alice(memory, author).delete(name)
        if is_collected:
            await collect(memory, name)
            removals = (await alice(memory).history(name)).versions[-2:]
            assert [(one.author, one.removed) for one in removals] == [("eve", True)] * 2
        await undo(memory, author)
        assert await labels(memory, name) == WHOLE


@in_both_layouts
async def test_fact_that_is_added_anew_has_no_former_labels_until_both_writes_are_undone(memory):
    name = (await alice(memory).add("61,000", **LABELS)).id
    await alice(memory, "bob").delete(name)
    await alice(memory, "eve").add("61,000", tags=["new"])
    assert await labels(memory, name) == (("new",), {})
    await undo(memory, "eve")
    await undo(memory, "bob")
    assert await labels(memory, name) == WHOLE


@in_both_layouts
async def test_undo_of_an_expiry_restores_the_collected_labels(memory):
    name = (await alice(memory).add("61,000", **LABELS)).id
    await alice(memory, "bob").update(name, text="0", ttl_ms=1)
    await collect(memory, name)
    await undo(memory, "bob")
    assert await labels(memory, name) == WHOLE


def test_undo_restores_labels_that_are_collected_after_it_was_planned(monkeypatch):
    async def scene():
        async with await opened("memory:") as memory:
            name = (await alice(memory).add("61,000", **LABELS)).id
            await alice(memory, "bob").delete(name)
            write = _Run._write

            async def write_late(self, plans):
                await collect(memory, name)
                await write(self, plans)

            monkeypatch.setattr(_Run, "_write", write_late)
            await undo(memory, "bob")
            assert await labels(memory, name) == WHOLE

    asyncio.run(scene())


@pytest.mark.parametrize("per_user", [False, True])
def test_erasure_takes_the_unmarked_labels_of_a_deleted_fact(tmp_path, per_user):
    async def scene():
        async with await opened(f"sqlite:///{tmp_path}/agents.db") as memory:
            await memory.space("team").set_policy(Policy(facts_per_user=per_user))
            name = (await alice(memory).add("61,000")).id
            await alice(memory).update(name, metadata={"note": "Alice-secret"})
            await alice(memory).delete(name)
            memory.engine.collector.transactions = lambda *_, **__: []
            await memory.erase("alice", reason="request")

            async def is_complete():
                return all(erasure["complete"] for erasure in await memory.erasures())

            await eventually_answered(is_complete, "the erasure")
            assert not any(b"Alice-secret" in data for data in file_contents(tmp_path).values())

    asyncio.run(scene())
