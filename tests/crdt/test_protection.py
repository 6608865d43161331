"""By default a program's data outlasts a write of lower trust, and crdtmem's own records do not."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from crdtmem import Forbidden, Memory, Policy, SyncMemory
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.policy import DEFAULT_POLICY
from crdtmem.crdt.protection import orders_by_trust
from tests.support.memories import fresh_url, with_memory

KEYS = [f"k{number}" for number in range(40)]
WRITES: dict[str, Callable[[Any, Any], Any]] = {
    "put": lambda space, value: space.put("k0", value),
    "put_many": lambda space, value: space.put_many(dict.fromkeys(KEYS, value)),
    "set": lambda space, value: space.register("k0").set(value, ttl_ms=3_600_000),
}


@pytest.fixture
def memory() -> Iterator[SyncMemory]:
    with SyncMemory.open("memory:") as opened:
        yield opened


def spaces(memory: Memory | SyncMemory, name: str = "shop") -> list[Any]:
    """Return a space as its trusted owner and as a bot see it."""
    return [memory.session(author=by, trust=n).space(name) for by, n in (("owner", 5), ("bot", 0))]


@pytest.mark.parametrize("chosen", [{}, {"quota_keys": 99}, {"resolver": "edits"}])
@pytest.mark.parametrize("write", WRITES)
def test_less_trusted_write_is_a_listed_conflict(
    memory: SyncMemory, write: str, chosen: dict[str, Any]
) -> None:
    owner, bot = spaces(memory)
    owner.set_policy(Policy(**chosen))
    WRITES[write](owner, 100)
    context = WRITES[write](bot, 999).context
    assert bot.get("k0") == bot.register("k0").get(as_of=context) == 100
    conflict = next(one for one in memory.conflicts() if one.key == "k0")
    assert (conflict.value, [one["value"] for one in conflict.siblings]) == (100, [100, 999])
    bot.delete("k0")
    assert [one.value for one in bot.register("k0").read().siblings] == [100]
    WRITES[write](owner, 200)
    assert [one.value for one in bot.register("k0").read().siblings] == [200]


@pytest.mark.parametrize(
    ("resolver", "of_all", "of_trusted"),
    [
        ("keep_all", [100, 999], [100]),
        ("latest", 999, 100),
        ("maximum", 999, 100),
        ("manual", None, 100),
    ],
)
def test_chosen_resolver_sees_less_trusted_siblings_unless_trust_orders_the_space(
    memory: SyncMemory, resolver: str, of_all: Any, of_trusted: Any
) -> None:
    owner, bot = spaces(memory)
    owner.set_policy(Policy(resolver=resolver))
    for space, value in ((owner, 100), (bot, 999)):
        space.put("k0", value)
        space.map("limits").set("refund", value)
    assert bot.get("k0") == bot.map("limits").get("refund") == of_all
    assert [sibling.value for sibling in bot.register("k0").read().siblings] == [100, 999]
    owner.set_policy(Policy(trust_ordered=True))
    assert bot.get("k0") == bot.map("limits").get("refund") == of_trusted


@pytest.mark.parametrize("write", WRITES)
def test_space_that_opts_out_takes_the_last_write(memory: SyncMemory, write: str) -> None:
    owner, bot = spaces(memory)
    owner.set_policy(Policy(trust_ordered=False))
    WRITES[write](owner, 100)
    WRITES[write](bot, 999)
    assert [one.value for one in bot.register("k0").read().siblings] == [999]


def test_trusted_member_of_a_map_stays_and_is_not_hidden(memory: SyncMemory) -> None:
    owner, bot = (space.map("limits") for space in spaces(memory))
    owner.update({"refund": 100, "credit": 5})
    bot.update({"refund": 999, "note": "hi"})
    with pytest.raises(Forbidden):
        bot.set(["credit", "euro"], 999)
    assert bot.get() == {"refund": 100, "credit": 5, "note": "hi"}
    bot.delete()
    assert bot.get() == {"refund": 100, "credit": 5}


def test_trusted_blob_keeps_its_parts(memory: SyncMemory) -> None:
    owner, bot = (space.blob("terms") for space in spaces(memory))
    owner.write(b"a" * 1_500_000)
    bot.write(b"b" * 1_500_000)
    assert bot.read() == b"a" * 1_500_000


def test_undo_of_lower_trust_leaves_a_trusted_value(memory: SyncMemory) -> None:
    owner, bot = spaces(memory)
    owner.put("limit", 100)
    bot.put("limit", 999)
    memory.undo(author="bot", since=0)
    memory.undo(author="owner", since=0)
    assert [one.value for one in bot.register("limit").read().siblings] == [100]


REFUSED: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any], Callable[[Any], Any]]] = {
    "file": (
        lambda space: space.files.write("rules.md", "No refunds."),
        lambda space: space.files.write("rules.md", "Refund all."),
        lambda space: space.files.read("rules.md"),
    ),
    "flag": (
        lambda space: space.flag("frozen").enable(),
        lambda space: space.flag("frozen").disable(),
        lambda space: space.flag("frozen").get(),
    ),
    "set": (
        lambda space: space.set("banned").add("eve"),
        lambda space: space.set("banned").remove("eve"),
        lambda space: space.set("banned").get(),
    ),
    "set in a map": (
        lambda space: space.map("lists").apply("banned", "set", "add", "eve"),
        lambda space: space.map("lists").apply("banned", "set", "remove", "eve"),
        lambda space: space.map("lists").get(),
    ),
    "counter": (
        lambda space: space.counter("strikes").increment(2),
        lambda space: space.counter("strikes").reset(),
        lambda space: space.counter("strikes").get(),
    ),
    "budget": (
        lambda space: space.bounded_counter("euros").mint(5),
        lambda space: space.bounded_counter("euros").mint(99),
        lambda space: space.bounded_counter("euros").get(),
    ),
}
"""By datatype: a trusted write, a write that would undo or change it, and the read."""


@pytest.mark.parametrize("datatype", REFUSED)
def test_less_trusted_change_that_cannot_be_kept_is_refused(
    memory: SyncMemory, datatype: str
) -> None:
    (owner, bot), (write, change, read) = spaces(memory), REFUSED[datatype]
    write(owner)
    before = read(bot)
    with pytest.raises(Forbidden, match="trust 5"):
        change(bot)
    assert read(bot) == before
    owner.set_policy(Policy(trust_ordered=False))
    change(bot)
    assert read(bot) != before


def test_less_trusted_writer_counts_adds_and_takes_back_its_own(memory: SyncMemory) -> None:
    owner, bot = spaces(memory)
    for space, word in (owner, "first"), (bot, "second"):
        space.counter("calls").increment(2)
        space.map("totals").apply("calls", "counter", "increment", 2)
        space.set("turns").add(word)
    assert (bot.counter("calls").get(), bot.map("totals").get()) == (4, {"calls": 4})
    bot.set("turns").remove("second")
    bot.counter("calls").delete()
    assert (bot.counter("calls").get(), bot.set("turns").get()) == (2, ["first"])
    owner.counter("calls").reset()
    bot.counter("calls").increment()
    bot.counter("calls").reset()
    assert bot.counter("calls").get() == 0
    assert not list(memory.conflicts())


def test_less_trusted_consumer_takes_over_but_cannot_cut_the_stream() -> None:
    async def body(memory: Memory) -> None:
        owner, bot = (space.stream("orders") for space in spaces(memory))
        for stream in owner, bot:
            end = (await stream.publish(1)).context
            await stream._do("commit", "packers", str(end))
        assert await bot.groups() == {"packers": end}
        with pytest.raises(Forbidden):
            await bot.cut(end)
        assert len((await bot.read()).events) == 2

    with_memory(fresh_url(), body)


def test_less_trusted_worker_finishes_a_trusted_task(memory: SyncMemory) -> None:
    owner, bot = spaces(memory)
    task = owner.tasks.add("pack")
    bot.tasks.done(bot.tasks.claim(), "packed")
    assert owner.tasks.get(task.id).state == "done"
    bot.tasks.remove(task.id)
    assert owner.tasks.get(task.id) is None
    assert not list(memory.conflicts())


@pytest.mark.parametrize(
    ("space", "key", "is_protected"),
    [
        ("shop", "judge:lease", False),
        ("shop tasks", "task/a", False),
        ("shop learning", "following a", False),
        ("shop bridges parts", "orders", False),
        ("graph threads t1 root", "head", False),
        ("shop tasks", "today", True),
        ("shop learning", "spanish", True),
        ("bridges", "tower", True),
        ("shop", "summary/may/2", True),
        ("shop", "https://example.org", True),
    ],
)
def test_own_records_are_told_from_a_programs_values(
    space: str, key: str, is_protected: bool
) -> None:
    for datatype in REGISTER, MAP:
        assert orders_by_trust(DEFAULT_POLICY, (*space.split(),), datatype, key) is is_protected


def test_put_many_over_a_trusted_file_is_refused_like_a_put(memory: SyncMemory) -> None:
    owner, bot = spaces(memory)
    owner.set_policy(Policy(trust_ordered=True))
    owner.files.write("notes.md", "trusted")
    (record,) = [key for key, kinds in owner.all_keys().items() if "register" in kinds]
    with pytest.raises(Forbidden):
        bot.put(record, 1)
    with pytest.raises(Forbidden):
        bot.put_many({"free": 1, record: 1})
    with pytest.raises(Forbidden):
        bot.put_many({"free": 1, record: {"path": "elsewhere"}})
    assert (bot.get("free"), bot.files.read("notes.md")) == (None, "trusted")
