"""Erasures after an upgrade find the copies of earlier releases, and keep their shared data."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from crdtmem import ConditionFailed, SyncMemory
from tests.compatibility.released_node import unpacked
from tests.support.capabilities import needs
from tests.support.store_commands import command
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

_WRITTEN_BY_0_3_0 = """
import time
from crdtmem import SyncMemory

with SyncMemory.open("sqlite:///a.db") as memory:
    desk, wild = memory.space("desk"), memory.session(author="wild").space("desk")
    for person in ("mira", "tom", "ann"):
        own = memory.session(author="bot", about=person).space("desk")
        own.tasks.add(f"{person}-task")
        desk.tasks.done(desk.tasks.claim(), f"{person}-result")
        own.stream(f"chat {len(person)} {person[1]}").publish(f"{person}-event")
        desk.stream(f"chat {len(person)} {person[1]}").summary(lambda _, new: new[0].value + "s")
        own.handle("set_remove_wins", "guests").add(f"{person}-element")
        desk.handle("set_remove_wins", "guests").remove(f"{person}-element")
        mail = memory.session(author="wild", about=person).space("desk").stream("mail")
        mail.publish("hello", key=f"{person}-address")
    memory.session(about="tom").space("desk").files.write("notes.md", "tom-text")
    wild.files.delete("notes.md")
    memory.session(about="tom").space("desk").tasks.add("tom-later")
    desk.tasks.claim()
    memory.undo(author="wild", since=0)
    memory.erase("mira", reason="asked")
    while not memory.erasures()[0]["complete"]:
        time.sleep(0.1)
"""


def words_of(person: str, folder: Path) -> set[str]:
    """Return the kinds of a person's texts that the files of the store hold."""
    held = b"".join(path.read_bytes() for path in folder.glob("a.db*") if path.is_file())
    kinds = "task", "result", "events", "element", "address", "text", "later"
    return {kind for kind in kinds if f"{person}-{kind}".encode() in held}


def test_upgrade_finishes_earlier_erasure_and_new_one_finds_earlier_copies(tmp_path: Path) -> None:
    needs("releases")
    environment = unpacked("0.3.0", tmp_path / "program")
    writer = [sys.executable, "-c", _WRITTEN_BY_0_3_0]
    subprocess.run(writer, env=environment, cwd=tmp_path, check=True)
    copied = {"task", "result", "events", "element", "address"}
    assert words_of("mira", tmp_path) == copied

    with SyncMemory.open(tmp_path / "a.db") as memory:
        (first,) = [one["id"] for one in memory.erasures() if one["reason"] == "asked"]

        def is_complete(identity: str) -> bool:
            return any(one["complete"] for one in memory.erasures() if one["id"] == identity)

        wait_until(lambda: is_complete(first), "the end of the earlier erasure")
        assert not words_of("mira", tmp_path)
        assert "--find" in memory.receipt(first)["not_covered"]["unmarked"]

        tasks = memory.space("desk").tasks
        tasks.done(tasks.list("claimed")[0], "tom-result")
        second = memory.erase("tom", reason="asked")
        assert not memory.mentions("tom-")
        wait_until(lambda: is_complete(second), "the end of the new erasure")
        assert not words_of("tom", tmp_path)
        assert words_of("ann", tmp_path) == copied
        assert [task.result for task in tasks.list()] == ["ann-result"]
    assert "note     1 erasure may have missed copies" in command(tmp_path / "a.db", "doctor")


_EDITED_BY_0_8_0 = """
from crdtmem import Observed, SyncMemory

with SyncMemory.open("sqlite:///a.db") as memory:
    shop, own = memory.space("shop"), memory.session(about="alice").space("shop")
    shop.put_many({"stock": {"tea": 9}, "count": 9, "cart": [], "draft": "shared"})
    own.update("stock", lambda old: {"tea": 8})
    own.update("count", lambda old: 8)
    own.update("cart", lambda old: ["tea"])
    shop.delete("draft")
    own.put_many({"draft": "own", "profile": {"city": "Oslo"}})
    shop.update("profile", lambda old: {"city": "Bern"})
    own.put("seat", "Alice")
    shop.register("seat").set("free", observed=Observed())
    for space in own, shop:
        space.document("notes").append_text("text", "words")
"""


def test_erasure_refuses_shared_values_that_the_previous_release_has_marked(tmp_path: Path) -> None:
    needs("releases")
    environment = unpacked("0.8.0", tmp_path / "program")
    writer = [sys.executable, "-c", _EDITED_BY_0_8_0]
    subprocess.run(writer, env=environment, cwd=tmp_path, check=True)
    with SyncMemory.open(tmp_path / "a.db") as memory:
        shop = memory.space("shop")
        shop.update("stock", lambda old: {**old, "rice": 1})
        shop.put("address", "unknown")
        memory.session(about="alice").space("shop").put("address", "Oslo")
        with pytest.raises(ConditionFailed, match="nothing was erased") as refusal:
            memory.erase("alice", reason="asked")
        assert refusal.value.details["keys"] == [["shop", "count"], ["shop", "stock"]]
        shop.put("stock", shop.get("stock"))
        shop.delete("count")
        memory.erase("alice", reason="asked")
        left = {key: shop.get(key) for key in shop.all_keys()}
        assert left == {"seat": "free", "stock": {"tea": 8, "rice": 1}}
