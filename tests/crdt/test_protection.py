"""By default a value outlasts a write of lower trust, and crdtmem's own records do not."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from crdtmem import Forbidden, Policy, SyncMemory
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.policy import DEFAULT_POLICY
from crdtmem.crdt.protection import orders_by_trust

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


def spaces(memory: SyncMemory, name: str = "shop") -> list[Any]:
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


def test_other_datatypes_and_files_take_writes_of_any_trust(memory: SyncMemory) -> None:
    owner, bot = spaces(memory)
    for space, word in (owner, "first"), (bot, "second"):
        space.counter("calls").increment(2)
        space.map("totals").apply("calls", "counter", "increment", 2)
        space.files.write("notes.md", word)
    owner.set("turns").add("a")
    bot.set("turns").remove("a")
    assert (bot.counter("calls").get(), bot.map("totals").get()) == (4, {"calls": 4})
    assert (bot.files.read("notes.md"), bot.set("turns").get()) == ("second", [])
    assert not list(memory.conflicts())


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
