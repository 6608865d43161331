"""The calls that ``growth`` measures: one or more of each public method."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

import pycrdt

from crdtmem import DocumentConflict
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.bounded import NOBODY
from crdtmem.crdt.policy import Policy
from crdtmem.replica.facts.index import FactQuery
from crdtmem.replica.transaction import Transaction, WriteOptions
from tests.bench.growth_queues import APART_OF_QUEUES, CASES_OF_QUEUES
from tests.bench.growth_world import PAGE, PERSON, Case, World
from tests.support.waiting import every

_REGISTER: Final = DATATYPES["register"].code
_SPACE: Final = ("all",)
_HOUR_MS: Final = 3_600_000
_RARE: Final = {"kind": "rare"}


APART: Final = {
    **dict.fromkeys(
        (
            "MemoryProtocol.space", "MemoryProtocol.session", "MemoryProtocol.transaction",
            "MemoryProtocol.made_from",
            "OpenTransaction.space", "Space.register", "Space.multi_value", "Space.flag",
            "Space.counter", "Space.bounded_counter", "Space.set", "Space.map", "Space.log",
            "Space.stream",
            "Space.document", "Space.handle", "Space.blob", "Facts.of", "Facts.decided_by",
        ),
        "makes an object, and looks at nothing",
    ),
    "Facts.keep_judging": "does what Facts.judge does, and never returns",
    "Facts.settle": "calls Facts.conflicts and Facts.resolve, and never returns",
    "Space.settle": "calls Space.conflicts and Register.set, and never returns",
    "MemoryProtocol.now_us": "reads the clock",
    "MemoryProtocol.receipt": "reads one record, after an erasure",
    "MemoryProtocol.move_facts": "rewrites every fact of a space, once",
    "MemoryProtocol.draw_number": "draws a number",
    "MemoryProtocol.close": "ends the world",
    **APART_OF_QUEUES,
}  # fmt: skip
"""The verbs that are not measured, and why."""


async def _exhausted(items: Any) -> None:
    """Iterate over all items."""
    async for _ in items:
        pass


async def _put_in_transaction(world: World, fill: Callable[[Any], Any]) -> None:
    async with world.memory.transaction() as transaction:
        fill(transaction)


def _commit(world: World) -> Awaitable[Any]:
    transaction = Transaction()
    transaction.put(_SPACE, _REGISTER, world.middle, 1)
    return world.memory.commit(transaction, WriteOptions())


async def _next_change(world: World) -> None:
    async with await world.memory.changes() as feed:
        await world.space.put(world.middle, 1)
        await feed.next()


async def _all_changes(world: World) -> None:
    now = await world.memory.joined()
    async with await world.memory.changes(after=world.begun) as feed:
        while not feed.cursor.vector.dominates(now.vector):
            await feed.next()


async def _replace_text(world: World) -> None:
    document = world.space.document("document")
    await document.append_text("text", " ¿")
    await document.replace_text("text", " ¿", "")


async def _edit(world: World) -> None:
    async with world.space.document("document").edit() as document:
        text = document.get("text", type=pycrdt.Text)
        text += "."


async def _new_updates(world: World) -> None:
    known = await world.memory.joined()
    await _edit(world)
    await world.memory.read_updates(_SPACE, "document", after=known)


async def _disagreements(world: World) -> None:
    feed = await world.facts.disagreements()
    await feed.close()


async def _settled(world: World) -> None:
    await world.facts.resolve(next(reversed(world.ids)), text=world.new())


async def _related(world: World) -> None:
    first, second = [(await world.facts.add(world.new())).id for _ in range(2)]
    await world.facts.relate(second, "compatible", first)


async def _judged_once(world: World) -> None:
    await world.facts.judge(lambda earlier, later: "compatible", max_calls=1)


async def _delete_new_fact(world: World) -> None:
    added = await world.facts.add(world.new())
    await world.facts.delete(added.id)


async def _delete_budget(world: World) -> None:
    budget = world.space.bounded_counter(world.new())
    await budget.mint(1)
    await budget.delete()


async def _remove_entry(world: World) -> None:
    log = world.space.log("log")
    page = await log.read(last=1)
    await log.remove(page.siblings[0].dot)


async def _erase_bytes(world: World) -> None:
    await world.memory.erase("p0", reason="measured")
    async for _ in every(0.2):
        if all(erasure["complete"] for erasure in await world.memory.erasures()):
            return


async def _moment(world: World) -> Any:
    return await world.memory.moment(at_us=world.memory.now_us() - 1_000)


def _handle_cases(kind: str, key: str, name: str, *, whole: bool) -> list[Case]:
    """Return the calls that every handle has, on a small key or, if ``whole``, on a large one."""

    def of(world: World) -> Any:
        return world.space.handle(name, key or world.middle)

    return [
        Case(f"{kind}.read", lambda w: of(w).read(), whole=whole),
        Case(f"{kind}.get", lambda w: of(w).get(), whole=whole),
        Case(f"{kind}.history", lambda w: of(w).history(limit=PAGE), "a page"),
    ]


def _of_memory() -> list[Case]:
    read = Case("MemoryProtocol.read", lambda w: w.memory.read(_SPACE, _REGISTER, w.middle))
    names = [f"k{number:07}" for number in range(PAGE)]
    facts = FactQuery({"user": "u0"}, limit=PAGE)
    log = DATATYPES["log"].code
    return [
        Case("MemoryProtocol.commit", _commit),
        read,
        Case(
            "MemoryProtocol.read_member",
            lambda w: w.memory.read_member(_SPACE, DATATYPES["set"].code, "set", "m0000004"),
        ),
        Case("MemoryProtocol.read_log", lambda w: w.memory.read_log(_SPACE, "log", last=PAGE)),
        Case(
            "MemoryProtocol.read_events",
            lambda w: w.memory.read_events(_SPACE, "events", last=PAGE),
        ),
        Case("MemoryProtocol.get_many", lambda w: w.memory.get_many(_SPACE, names)),
        Case("MemoryProtocol.keys", lambda w: w.memory.keys(_SPACE, log)),
        Case("MemoryProtocol.usage", lambda w: w.memory.usage(_SPACE)),
        Case("MemoryProtocol.spaces", lambda w: w.memory.spaces(), whole=True),
        Case("MemoryProtocol.mentions", lambda w: w.memory.mentions("no such word"), whole=True),
        Case("MemoryProtocol.erasures_digest", lambda w: w.memory.erasures_digest()),
        Case("MemoryProtocol.erasures", lambda w: w.memory.erasures()),
        Case("MemoryProtocol.mentions", lambda w: w.memory.mentions(about=PERSON), "of a person"),
        Case(
            "MemoryProtocol.export",
            lambda w: _exhausted(w.memory.export(about=PERSON)),
            "of a person",
        ),
        Case("MemoryProtocol.undo", lambda w: w.memory.undo(author=PERSON, since=1, dry_run=True)),
        Case("MemoryProtocol.select", lambda w: w.memory.select(_SPACE, limit=PAGE), "a page"),
        Case(
            "MemoryProtocol.select",
            lambda w: w.memory.select(_SPACE, newest=True, limit=PAGE),
            "the newest",
        ),
        Case("MemoryProtocol.select", lambda w: w.memory.select(_SPACE, where=_RARE), "a filter"),
        Case(
            "MemoryProtocol.select",
            lambda w: w.memory.select(_SPACE, where=_RARE, newest=True),
            "the newest of a filter",
        ),
        Case("MemoryProtocol.count", lambda w: w.memory.count(_SPACE)),
        Case("MemoryProtocol.count", lambda w: w.memory.count(_SPACE, where=_RARE), "a filter"),
        Case("MemoryProtocol.conflicts", lambda w: w.memory.conflicts(None), whole=True),
        Case("MemoryProtocol.find_facts", lambda w: w.memory.find_facts(_SPACE, facts)),
        Case("MemoryProtocol.export", lambda w: _exhausted(w.memory.export(_SPACE)), whole=True),
        Case(
            "MemoryProtocol.export",
            lambda w: _exhausted(w.memory.export()),
            "of all spaces",
            whole=True,
        ),
        Case("MemoryProtocol.joined", lambda w: w.memory.joined()),
        Case("MemoryProtocol.wait_for", lambda w: w.memory.wait_for(w.begun)),
        Case("MemoryProtocol.changes", _next_change),
        Case("ChangeFeed.next", _all_changes, "from the beginning", whole=True),
        Case("ChangeFeed.close", _next_change),
        Case("MemoryProtocol.moment", _moment),
        Case(
            "MemoryProtocol.history",
            lambda w: w.memory.history(_SPACE, _REGISTER, "versions", limit=PAGE),
        ),
    ]


def _of_space() -> list[Case]:
    return [
        Case("Space.put", lambda w: w.space.put(w.middle, 1)),
        Case("Space.put_many", lambda w: w.space.put_many({w.middle: 1})),
        Case("Space.update", lambda w: w.space.update(w.middle, lambda old: int(old != 1))),
        Case("Space.get_many", lambda w: w.space.get_many([w.middle])),
        Case("Space.get", lambda w: w.space.get(w.middle)),
        Case("Space.delete", lambda w: w.space.delete(w.middle)),
        Case("Space.keys", lambda w: w.space.keys(), whole=True),
        Case("Space.keys", lambda w: w.space.keys(after=w.middle, limit=PAGE), "a page"),
        Case("Space.keys", lambda w: w.space.keys(prefix=w.middle[:-1]), "ten by prefix"),
        Case("Space.all_keys", lambda w: w.space.all_keys(), whole=True),
        Case("Space.all_keys", lambda w: w.space.all_keys(after=w.middle, limit=PAGE), "a page"),
        Case("Space.conflicts", lambda w: w.space.conflicts(), whole=True),
        Case("Space.policy", lambda w: w.space.policy()),
        Case("Space.set_policy", lambda w: w.space.set_policy(Policy())),
        Case(
            "OpenTransaction.put",
            lambda w: _put_in_transaction(w, lambda t: t.put(_SPACE, w.middle, 1)),
        ),
        Case(
            "OpenTransaction.put_many",
            lambda w: _put_in_transaction(w, lambda t: t.put_many(_SPACE, {w.middle: 1})),
        ),
        Case(
            "OpenTransaction.count_many",
            lambda w: _put_in_transaction(w, lambda t: t.count_many(_SPACE, {w.middle: 1})),
        ),
    ]


def _of_small_handles() -> list[Case]:
    def register(world: World) -> Any:
        return world.space.register(world.middle)

    def flag(world: World) -> Any:
        return world.space.flag(world.middle)

    def counter(world: World) -> Any:
        return world.space.counter(world.middle)

    def budget(world: World) -> Any:
        return world.space.bounded_counter(world.middle)

    return [
        Case("Register.set", lambda w: register(w).set(2)),
        *_handle_cases("Register", "", "register", whole=False),
        Case("Register.history", lambda w: w.space.register("versions").history(limit=PAGE),
             "a page of many"),
        Case("Register.read", lambda w: w.space.register("versions").read(as_of=w.begun),
             "of a past moment"),
        Case("Register.prolong", lambda w: register(w).prolong(ttl_ms=_HOUR_MS)),
        Case("Register.delete", lambda w: register(w).delete()),
        Case("Flag.enable", lambda w: flag(w).enable()),
        Case("Flag.disable", lambda w: flag(w).disable()),
        *_handle_cases("Flag", "", "flag", whole=False),
        Case("Flag.prolong", lambda w: flag(w).prolong(ttl_ms=_HOUR_MS)),
        Case("Flag.delete", lambda w: flag(w).delete()),
        Case("Counter.increment", lambda w: counter(w).increment()),
        Case("Counter.decrement", lambda w: counter(w).decrement()),
        *_handle_cases("Counter", "", "counter", whole=False),
        Case("Counter.reset", lambda w: counter(w).reset()),
        Case("Counter.delete", lambda w: counter(w).delete()),
        Case("BoundedCounter.mint", lambda w: budget(w).mint(1_000)),
        Case("BoundedCounter.burn", lambda w: budget(w).burn(1)),
        Case("BoundedCounter.consume", lambda w: budget(w).consume()),
        Case("BoundedCounter.release", lambda w: budget(w).release()),
        Case("BoundedCounter.transfer", lambda w: budget(w).transfer(1, NOBODY)),
        Case("BoundedCounter.held", lambda w: budget(w).held()),
        *_handle_cases("BoundedCounter", "", "bounded_counter", whole=False),
        Case("BoundedCounter.delete", _delete_budget),
    ]  # fmt: skip


def _of_collections() -> list[Case]:
    def members(world: World) -> Any:
        return world.space.set("set")

    def tree(world: World) -> Any:
        return world.space.map("map")

    def log(world: World) -> Any:
        return world.space.log("log")

    def document(world: World, key: str = "document") -> Any:
        return world.space.document(key)

    def doomed(name: str, verb: str, **more: Any) -> Case:
        return Case(
            f"{name.capitalize()}.{verb}",
            lambda w: getattr(w.space.handle(name, f"doomed {name}"), verb)(),
            whole=True, once=True, **more,
        )  # fmt: skip

    return [
        Case("Set.add", lambda w: members(w).add(w.new())),
        Case("Set.update", lambda w: members(w).update([w.new()])),
        Case("Set.contains", lambda w: members(w).contains("m0000003")),
        Case("Set.remove", lambda w: members(w).remove("m0000001")),
        Case("Set.discard", lambda w: members(w).discard("m0000002")),
        Case("Set.prolong", lambda w: members(w).prolong(ttl_ms=_HOUR_MS)),
        *_handle_cases("Set", "set", "set", whole=True),
        doomed("set", "clear"),
        Case("Set.delete", lambda w: members(w).delete(), whole=True, once=True),
        Case("Map.set", lambda w: tree(w).set(w.new(), 1)),
        Case("Map.update", lambda w: tree(w).update({w.new(): 1})),
        Case("Map.apply", lambda w: tree(w).apply("counted", "counter", "increment", 1)),
        Case("Map.remove", lambda w: tree(w).remove("m0000001")),
        Case("Map.get", lambda w: tree(w).get("m0000002"), "one member"),
        Case("Map.prolong", lambda w: tree(w).prolong(ttl_ms=_HOUR_MS)),
        *_handle_cases("Map", "map", "map", whole=True),
        doomed("map", "delete"),
        Case("Log.append", lambda w: log(w).append(w.new())),
        Case("Log.extend", lambda w: log(w).extend([w.new()])),
        Case("Log.remove", _remove_entry),
        Case("Log.pop", lambda w: log(w).pop()),
        Case("Log.prolong", lambda w: log(w).prolong(ttl_ms=_HOUR_MS)),
        Case("Log.get", lambda w: log(w).get(last=PAGE), "a page"),
        Case("Log.read", lambda w: log(w).read(last=PAGE), "a page"),
        *_handle_cases("Log", "log", "log", whole=True),
        doomed("log", "delete"),
        Case("Document.edit", _edit),
        Case("MemoryProtocol.read_updates", _new_updates),
        Case("Document.update", lambda w: document(w, "other").update(pycrdt.Doc().get_update())),
        Case("Document.append_text", lambda w: document(w).append_text("text", "."), whole=True),
        Case("Document.splice_text", lambda w: document(w).splice_text("text", 0, 1, "."),
             whole=True),
        Case("Document.replace_text", _replace_text, whole=True),
        Case("Document.conflicts", lambda w: document(w).conflicts(), whole=True),
        Case("Document.settle", lambda w: document(w).settle(DocumentConflict((), None, [])),
             whole=True),
        Case("Document.load", lambda w: document(w).load(), whole=True),
        *_handle_cases("Document", "document", "document", whole=True),
        Case("Document.delete", lambda w: document(w).delete(), whole=True, once=True),
    ]  # fmt: skip


def _of_facts() -> list[Case]:
    def one(world: World) -> str:
        return world.ids[len(world.ids) // 2]

    def page(world: World, **more: Any) -> Awaitable[Any]:
        return world.facts.get_all(limit=PAGE, **more)

    def everybody(world: World, **more: Any) -> Awaitable[Any]:
        return world.space.facts.get_all(limit=PAGE, everybody=True, **more)

    words = "Oslo"
    return [
        Case("Facts.add", lambda w: w.facts.add(w.new())),
        Case("Facts.set", lambda w: w.facts.set("alice", "lives_in", w.new())),
        Case("Facts.get", lambda w: w.facts.get(one(w))),
        Case("Facts.update", lambda w: w.facts.update(one(w), text=w.new())),
        Case("Facts.delete", _delete_new_fact),
        Case("Facts.resolve", _settled),
        Case("Facts.history", lambda w: w.facts.history(one(w))),
        Case("Facts.get_all", page, "one user's first page"),
        Case("Facts.get_all", lambda w: page(w, after=w.position), "one user's later page"),
        Case("Facts.get_all", everybody, "everybody's first page"),
        Case("Facts.get_all", lambda w: everybody(w, after=w.position), "everybody's later page"),
        Case("Facts.get_all", lambda w: page(w, where={"contested": True}), "contested ones"),
        Case("Facts.search", lambda w: w.facts.search(words, limit=PAGE)),
        Case("Facts.every", lambda w: _exhausted(w.facts.every()), whole=True),
        Case("Facts.count", lambda w: w.facts.count()),
        Case("Facts.count", lambda w: w.facts.count(where={"contested": True}), "contested ones"),
        Case("Facts.conflicts", lambda w: w.facts.conflicts(), whole=True),
        Case("Facts.conflicts_page", lambda w: w.facts.conflicts_page(limit=PAGE)),
        Case("Facts.disagreements", _disagreements),
        Case("Facts.drift_filter", lambda w: w.facts.drift_filter()),
        Case("Facts.drift", lambda w: w.facts.drift(), whole=True),
        Case("Facts.recall", lambda w: w.facts.recall(words), "the first", whole=True, once=True),
        Case("Facts.recall", lambda w: w.facts.recall(words)),
        Case("MemoryProtocol.recall", lambda w: w.memory.recall(_SPACE, RecallQuery(words, None))),
        Case("Facts.assemble", lambda w: w.facts.assemble(words, budget_tokens=500)),
        Case("Facts.prompt", lambda w: w.facts.prompt(words, budget_tokens=500)),
        Case("Facts.nearest", lambda w: w.facts.nearest(one(w))),
        Case("Facts.relate", _related),
        Case("Facts.verdict", lambda w: w.facts.verdict(one(w), w.ids[-1])),
        Case("Facts.judge", _judged_once, "one pair", once=True),
        Case("Facts.as_of", _facts_of_moment, whole=True),
    ]  # fmt: skip


async def _facts_of_moment(world: World) -> None:
    # Nothing is contested among these: contested facts are read one by one.
    await world.space.facts.of(user="u2").as_of(await world.memory.joined())


CASES: Final = (
    *_of_memory(),
    *_of_space(),
    *_of_small_handles(),
    *_of_facts(),
    *_of_collections(),
    *CASES_OF_QUEUES,
    Case("MemoryProtocol.erase", lambda w: w.memory.erase(PERSON, reason="measured"), once=True),
    # The pass reads the whole log, and writes a checkpoint.
    Case("MemoryProtocol.erase", _erase_bytes, "until the bytes are gone", whole=True, once=True),
    # Last, since the index of recall goes on following for a while.
    Case(
        "Facts.delete_all",
        lambda w: w.space.facts.of(user="u1").delete_all(),
        whole=True,
        once=True,
    ),
)
"""What is called, in this order."""
