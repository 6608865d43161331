"""After an erasure, no byte of a store has the person's name, whatever it was the name of."""

from __future__ import annotations

import pytest

from crdtmem import HistoryGap, SyncMemory
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime.history_expiry import (
    ExpiryPoint,
    beginning_of,
    hashed_name,
    note_ends,
    read_space_beginnings,
)
from crdtmem.store import open_store
from tests.membership.text_updates import UPDATES
from tests.support.postgres_server import Postgres
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("prompt_passes")

NAME = "zebulon-1984"


def _write_and_erase(url):
    with SyncMemory.open(url) as memory:
        session = memory.session(about=NAME, author=NAME)
        own, shared = session.space("users", NAME), session.space("shop")
        own.put("home", "Oslo")
        own.put("earlier", "Rome")
        own.delete("earlier")
        own.facts.add("Likes tea.", user=NAME)
        session.space(NAME).files.write("notes.md", "tea")
        shared.put(f"{NAME} key", 1)
        shared.map("visits").set([f"{NAME} member", "ward"], 3)
        shared.set("guests").add(f"{NAME} element")
        shared.log(f"{NAME} log").append(1)
        shared.document(f"{NAME} document").update(UPDATES[0])
        shared.files.write(f"{NAME}/first.md", "tea")
        shared.files.rename(f"{NAME}/first.md", f"{NAME}/second.md")
        shared.stream("calls").publish(1, key=f"{NAME} event")
        shared.tasks.add(f"{NAME} task")
        with session.transaction(operation_id=f"{NAME} id".encode()) as draft:
            draft.space("shop").put("order", 1)
        memory.session(author=NAME).space("shop").put("price", 2)
        memory.space("users", "bob").put("home", "Rome")
        memory.erase(NAME, reason=f"{NAME} asked", requested_by=NAME, replace=[NAME])
        wait_until(lambda: memory.erasures()[0]["complete"], "the erasure")
        assert memory.space("shop").get("price") == 2


@pytest.mark.slow
def test_files_of_sqlite_lack_the_name(tmp_path):
    _write_and_erase(f"sqlite:///{tmp_path}/store.db")
    files = {path.name: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert b"bob" in files["store.db"]
    assert [name for name, held in files.items() if NAME.encode() in held] == []


@pytest.mark.deep
def test_files_of_postgres_lack_the_name():
    with Postgres("autovacuum=off") as server:
        _write_and_erase(f"{server.url}&schema=store")
        files = server.contents("store")
    assert any(b"bob" in held for held in files.values())
    assert [name for name, held in files.items() if NAME.encode() in held] == []


def test_only_feeds_of_an_erased_space_have_a_gap():
    with SyncMemory.open("memory:") as memory:
        memory.session(about=NAME).space("users", NAME).put("home", "Oslo")
        before = memory.space("users", "bob").put("home", "Rome").context
        memory.erase(NAME, reason="asked")
        memory.space("users", "bob").put("work", "Bari")
        wait_until(lambda: memory.erasures()[0]["complete"], "the erasure")
        assert next(iter(memory.changes(("users", "bob"), after=before))).key == "work"
        with pytest.raises(HistoryGap):
            next(iter(memory.changes(("users", NAME), after=before)))


def test_beginning_outlasts_the_hashing_of_its_name(tmp_path):
    store = open_store(f"sqlite:///{tmp_path}/store.db")
    space, erased = ("users", NAME), (*ERASURES_SPACE, "users", NAME)
    ends = {
        space: ExpiryPoint(1, VersionVector({1: 4})),
        erased: ExpiryPoint(2, VersionVector({1: 9})),
    }
    note_ends(store, ends)
    for _ in range(2):
        assert NAME not in repr(note_ends(store, {}, hashed_name))
    note_ends(store, {space: ExpiryPoint(3, VersionVector({2: 1}))})
    beginnings = read_space_beginnings(store)
    store.close()
    assert beginning_of(beginnings, space) == {1: 4, 2: 1}
    assert beginning_of(beginnings, erased) == {1: 9}
    assert beginning_of(beginnings, ("users",)) == {}
