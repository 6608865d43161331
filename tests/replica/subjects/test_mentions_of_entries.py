"""Tests what a search finds and shows, equally in packed and unpacked tables."""

from __future__ import annotations

from itertools import chain
from random import Random

import pycrdt
import pytest

from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.pack_tables import pack_table
from crdtmem.crdt.shelved_entries import BLOCK_ENTRIES, blocks_in
from crdtmem.crdt.slices import SLICE, finish
from crdtmem.crdt.streams.event import event_rows
from crdtmem.crdt.text import written_forms
from crdtmem.replica.subjects.erased import search
from crdtmem.replica.subjects.mentions import EventSearch, MentionQuery, mentions
from tests.support.kernel_node import NOW_US, KernelNode, operation
from tests.support.sketches import SPACE, entry


def pack_all(state):
    for table in state.tables.values():
        pack_table(table)
    assert state.table(("notes",), 1).packed is not None


@pytest.fixture(scope="module", params=["unpacked", "packed"])
def state(request):
    node = KernelNode()
    node.put(
        "note",
        {"text": "Hello", "age": 47, "more": [{"deep": b"bytes"}, None, True]},
        author="ann",
        metadata={"s": ("bo",), "v": ("fact:f",)},
    )
    node.now_us += 5
    claim = {"subject": "Cy", "predicate": "likes", "object": ["tea"]}
    node.commit(
        operation("fact", "f", "write", {"claim": claim, "tags": {"urgent": True}}),
        operation("set", "s", "add", 815),
        operation("multi_value", "v", "set", ["listed"]),
        operation("map", "m", "update", {"0": b"Zanz", "1": b"ibar"}, "parts"),
        operation("stream", "e", "set", "owner", "Dora"),
    )
    if request.param == "packed":
        pack_all(node.replica.state)
    return node.replica.state


def found(state, **query):
    return [one for part in mentions(state, MentionQuery(**query)) for one in part]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        *[
            ({"words": one}, (None, "Hello", "value"))
            for one in ("hello", "age", "47", "deep", "bytes")
        ],
        ({"words": "note"}, (None, "Hello", "key")),
        ({"words": "ann"}, (None, "Hello", "author")),
        ({"words": "ann", "author": "ann", "about": "bo"}, (None, "Hello", "about", "author")),
        ({"sources": frozenset({"fact:f"})}, (None, "Hello", "evidence")),
        ({"about": "bo", "since_us": NOW_US}, (None, "Hello", "about")),
        ({"words": "tea"}, ("claim", "Cy likes tea", "value")),
        ({"words": "urgent"}, ("tag:urgent", "", "field")),
        ({"words": "815"}, (815, "", "field")),
        ({"words": "listed"}, (None, "listed", "value")),
        ({"words": "zanzibar"}, (["parts", "0"], "Zanzibar", "value")),
        ({"words": "dora"}, ("owner", "Dora", "value")),
        ({"about": "bo", "since_us": NOW_US + 1}, None),
        ({"about": "bo", "author": "cy"}, None),
        *[({"words": one}, None) for one in ("true", "none", "hell")],
    ],
)
def test_mention_says_where_and_why_it_matched(state, query, expected):
    shown = [(one.field, one.text, *one.matched) for one in found(state, **query)]
    assert shown == ([expected] if expected else [])


def test_mention_has_the_provenance_of_its_entry(state):
    assert found(state, about="bo")[0].as_value() == {
        "space": ["notes"], "datatype": "register", "key": "note", "field": None, "text": "Hello",
        "author": "ann", "region": "eu", "time_us": NOW_US, "dot": f"{1:016x}:1", "about": ["bo"],
        "matched": ["about"],
    }  # fmt: skip


@pytest.mark.parametrize(("persons", "marks"), [(3, 3), (4, 0), (200, 0)])
def test_index_finds_a_subject_in_a_packed_table_however_crowded(persons, marks):
    node = KernelNode()
    names = map(str, range(persons))
    node.commit(*[operation("register", one, "set", 1, metadata={"s": (one,)}) for one in names])
    index = node.replica.subjects
    assert (len(list(finish(index.about("0")).entries())), len(index)) == (1, persons)
    pack_all(node.replica.state)
    assert [key for _, key, *_ in finish(index.about("1", "absent")).entries()] == ["1"]
    assert len(index) == marks
    node.put("unpacks", 1)
    for _ in range(2):
        finish(index.about("1"))
    assert len(index) == persons


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_index_finds_a_subject_among_shelved_entries_without_marks(is_forgotten):
    node, space = KernelNode(), ("team", "tasks")
    node.replica.state.packing.allowance_bytes = 1 << 30
    node.commit(
        *[
            operation(
                "register",
                f"task/{one}",
                "set",
                {"state": "done"},
                space=space,
                metadata={"s": (str(one),)},
            )
            for one in range(2 * BLOCK_ENTRIES)
        ]
    )
    assert len(blocks_in(node.replica.state.table(space, 1).slots.values())) == 2
    index = node.replica.subjects
    if is_forgotten:
        index.forget()
    for _ in range(2):
        assert [key for _, key, *_ in finish(index.about("99")).entries()] == ["task/99"]


def test_only_bytes_are_searched_across_the_parts_of_a_map():
    node = KernelNode()
    node.commit(operation("map", "m", "update", {"0": "Zanz", "1": b"ibar", "name": b"Zanz"}))
    assert found(node.replica.state, words="zanzibar") == []


@pytest.mark.parametrize("step", [1, -1])
def test_labels_in_the_other_space_of_a_fact_are_found_with_its_claim(step):
    replica, spaces = KernelNode().replica, [SPACE, user_space(SPACE, "bo")][::step]
    fields = {"claim": entry(1, 1, {"user": "bo"}, metadata={"s": ("bo",)})}, {"tag:t": entry(1, 2)}
    for space, held in zip(spaces, fields, strict=True):
        replica.state.table(space, FACT).slots["f"] = held
    replica.subjects.forget()
    parts = search(finish(replica.subjects.about("bo")), lambda *_: True)
    assert [one for part in parts for one in part] == [
        (spaces[0], FACT, "f", {"claim": [1 << 64 | 1]}),
        (spaces[1], FACT, "f", {"tag:t": [1 << 64 | 2]}),
    ]


def test_search_pauses_after_each_entry():
    node = KernelNode()
    node.commit(*[operation("set", key, "add", f"xxxxx{n}") for key in "ab" for n in range(30)])
    parts = list(mentions(node.replica.state, MentionQuery(words="xxxxx")))
    assert len(parts) > sum(map(len, parts)) == 60


@pytest.mark.sampled
@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("member", [1, True, None, []])
def test_search_pauses_among_the_members_of_a_large_value(member, is_packed):
    node = KernelNode()
    node.commit(operation("register", "k", "set", [member] * 20 * SLICE))
    if is_packed:
        pack_all(node.replica.state)
    assert len(list(mentions(node.replica.state, MentionQuery(words="ted")))) >= 20


@pytest.mark.sampled
@pytest.mark.parametrize("place", ["unpacked", "packed", "event"])
@pytest.mark.parametrize(
    "value",
    [Random(1).randbytes(60_000), "是的" * 30_000, "created\n" * 8_000, [{"ü": 1}] * 15_000],
    ids=["binary", "without spaces", "near misses", "rows"],
)
def test_search_pauses_within_a_large_value(place, value, monkeypatch):
    node, query, events = KernelNode(), MentionQuery(words="ted"), []
    value = [value, "userT%65d"]
    node.commit(operation("register", "k", "set", value))
    work = mentions(node.replica.state, query)
    if place == "packed":
        pack_all(node.replica.state)
    elif place == "event":
        node.commit(operation("stream", "k", "publish", value))
        searching = EventSearch(query)
        work, events = searching.add_in_slices(event_rows(node.log)), searching.found.values()
    sizes, folded, hits = [], written_forms.folded, []
    monkeypatch.setattr(written_forms, "folded", lambda of: sizes.append(len(of)) or folded(of))
    for part in chain(work, [events]):
        assert sum(sizes) < 20_000
        sizes.clear()
        hits += part or ()
    assert [(one.key, one.matched) for one in hits] == [("k", ("value",))]


@pytest.mark.parametrize(
    "query",
    [
        {"words": "absent"},
        {"author": "bo"},
        {"about": "bo"},
        {"sources": frozenset("f")},
        {"author": "ann", "since_us": NOW_US + 1},
    ],
)
def test_packed_table_that_cannot_match_is_not_decoded(query):
    node = KernelNode()
    node.commit(
        operation("register", "k", "set", 1),
        operation("fact", "f", "write", {"claim": {"text": "tea"}}),
        author="ann",
    )
    pack_all(state := node.replica.state)
    assert (found(state, **query), state.packing.decodings) == ([], 0)


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        ("Teds", True),
        ("userTed", True),
        ("a_ted\n", True),
        ("created", False),
        ("teddy", False),
        ("ted2", False),
        ("是ted的", True),
    ],
)
def test_short_name_matches_only_as_a_word(text, is_found):
    assert MentionQuery(words=" Ted ").is_in(text) is is_found


def test_document_is_found_by_an_update_or_else_by_its_present_text():
    node, document = KernelNode(), pycrdt.Doc({"body": (text := pycrdt.Text())}, client_id=1)
    for part in "Hello Zan", "zi", "bar":
        before = document.get_state()
        text += part
        node.commit(
            operation("document", "d", "update", document.get_update(before)), author=str(len(text))
        )
    for words, author in ("hello", "9"), ("zanzibar", "14"):
        (one,) = found(node.replica.state, words=words)
        assert (one.key, one.text, one.author) == ("d", "Hello Zanzibar", author)
    assert found(node.replica.state, author="bo") == found(node.replica.state, words="absent") == []


@pytest.mark.parametrize(
    ("values", "kind", "texts"),
    [
        (["in ", "Zan", b"zi", "bar", "!"], "", ["Zan", "zi", "bar"]),
        (["Zan", "zibar"], "note", []),
        (["in ", "Zanzibar", "!"], "", ["Zanzibar"]),
        ([*"." * 33, *"Zanzibar"], "", [*"Zanzibar"]),
        (["x" * 300, "x" * 280 + "Zan", "zibar"], "", ["x" * 280 + "Zan", "zibar"]),
    ],
)
def test_name_that_spans_bare_events_finds_exactly_these(values, kind, texts):
    node, events = KernelNode(), EventSearch(MentionQuery(words="zanzibar"))
    node.commit(*[operation("stream", key, "publish", one, kind) for one in values for key in "ef"])
    finish(events.add_in_slices(event_rows(node.log)))
    assert [(one.text, one.matched) for one in events.found.values() if one.key == "e"] == [
        (one, ("value",)) for one in texts
    ]
