"""What deletes or prolongs a person's data without ``about=`` keeps no name after the erasure."""

from __future__ import annotations

import pytest

from crdtmem import SyncMemory
from crdtmem.testing import Regions
from tests.membership.text_updates import UPDATES

HOUR_MS = 3_600_000


def purge_file(marked, unmarked):
    marked.files.write("KEYNAME.md", "text")
    marked.files.delete("KEYNAME.md")
    unmarked.files.purge()


def delete_document(marked, unmarked):
    marked.document("KEYNAME").update(UPDATES[0])
    unmarked.document("KEYNAME").delete()


def prolong_log(marked, unmarked):
    marked.log("KEYNAME").append("text", ttl_ms=HOUR_MS)
    for hours in 2, 3:
        unmarked.log("KEYNAME").prolong(ttl_ms=hours * HOUR_MS)


def prolong_map(marked, unmarked):
    marked.map("KEYNAME").set("city", "Oslo", ttl_ms=HOUR_MS)
    unmarked.map("KEYNAME").prolong(ttl_ms=2 * HOUR_MS)


@pytest.mark.parametrize("write", [purge_file, delete_document, prolong_log, prolong_map])
def test_names_leave_the_store(tmp_path, write):
    with SyncMemory.open(f"sqlite:///{tmp_path}/agents.db") as memory:
        write(memory.session(about="alice").space("SPACENAME"), memory.space("SPACENAME"))
        memory.erase("alice", reason="asked")
        assert memory.spaces() == []
    stored = b"".join(path.read_bytes() for path in tmp_path.iterdir() if path.is_file())
    assert [name for name in (b"SPACENAME", b"KEYNAME") if name in stored] == []


@pytest.mark.parametrize("person", [(), "bob"])
def test_later_document_of_the_key_stays(person):
    with Regions("eu", "us") as regions:
        # The record of a deletion stays until every region has it.
        regions.cut("eu")
        memory = regions.sync("eu")
        delete_document(memory.session(about="alice").space("s"), memory.space("s"))
        later = memory.session(about=person).space("s").document("KEYNAME")
        later.update(UPDATES[1])
        later.update(UPDATES[0])
        content = later.get()
        assert memory.mentions(about="alice") == []
        past = memory.export(about="alice", history=True)
        assert [record["arguments"] for record in past] == [["update", UPDATES[0]]]
        memory.erase("alice", reason="asked")
        regions.heal()
        regions.converge()
        assert regions.sync("us").space("s").document("KEYNAME").get() == content != {}
        assert later.get() == content


@pytest.mark.parametrize("persons", [("alice", "bob"), ("bob", "alice")])
def test_prolongation_stays_for_others_and_leaves_with_the_last(persons):
    with SyncMemory.open("memory:") as memory:
        for person in persons:
            memory.session(about=person).space("s").log("talk").append(person, ttl_ms=HOUR_MS)
        talk = memory.space("s").log("talk")
        talk.prolong(ttl_ms=2 * HOUR_MS)
        ends_us = talk.read().siblings[0].expires_at_us
        memory.erase("alice", reason="asked")
        left = [(entry.value, entry.expires_at_us) for entry in talk.read().siblings]
        assert left == [("bob", ends_us)]
        memory.erase("bob", reason="asked")
        assert memory.spaces() == []
