"""Imports of other products' files, and recall of the imported facts."""

from __future__ import annotations

import asyncio
import gzip
import json
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.api.transfer.importing import json_document, reading
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.crdt.text.timestamps import microseconds
from crdtmem.errors import InvalidValue, LimitExceeded
from tests.support.depth import quick_first

ENTITY = {
    "type": "entity", "name": "Maria", "entityType": "person",
    "observations": ["Speaks Spanish", "Likes mornings"],
}  # fmt: skip
RELATION = {"type": "relation", "from": "Maria", "to": "Acme", "relationType": "works_at"}
MEMORY = {
    "id": "f38b", "memory": "Likes tea in the morning", "hash": "62bc", "user_id": "alice",
    "app_id": "diary",
    "metadata": {"category": "taste", "cups": 2}, "created_at": "2025-02-25T23:57:00-07:00",
}  # fmt: skip
ITEM = {
    "namespace": ["alice", "memories"], "key": "food", "value": {"text": "Alice likes tea"},
    "created_at": "2025-05-01T10:00:00+00:00",
}  # fmt: skip
CALL = {"id": "c1", "type": "function", "function": {"name": "find_rooms", "arguments": "{}"}}
MESSAGES = [
    {"role": "system", "content": "You book hotels."},
    {
        "role": "user",
        "content": [{"type": "text", "text": "A room in Rome"}, {"type": "image_url"}],
    },
    {"role": "assistant", "content": None, "tool_calls": [CALL]},
    {"role": "tool", "tool_call_id": "c1", "content": "12"},
    {"role": "assistant", "content": "Room 12 is free."},
]


def node(identity: str, parent: str | None, role: str, text: str) -> dict[str, Any]:
    content = {"content_type": "text", "parts": [text]}
    message = {"id": identity, "author": {"role": role}, "create_time": 1736209412.5}
    return {"id": identity, "parent": parent, "message": {**message, "content": content}}


CHATGPT = {
    "title": "Picnic", "conversation_id": "c-1", "current_node": "d",
    "mapping": {
        "root": {"id": "root", "parent": None, "message": None},
        "a": node("a", "root", "system", ""),
        "b": node("b", "a", "user", "I eat no nuts."),
        "c": node("c", "b", "assistant", "an answer that was given up"),
        "d": node("d", "b", "assistant", "Try a tomato tart."),
    },
}  # fmt: skip
CLAUDE = {
    "uuid": "a1", "name": "Bike",
    "chat_messages": [
        {"uuid": "m1", "sender": "human", "text": "My wheel has 28 inches.",
         "created_at": "2025-03-01T09:00:00Z"},
        {"uuid": "m2", "sender": "assistant", "text": "", "content": [
            {"type": "text", "text": "Then take a 622 mm tyre."}]},
    ],
}  # fmt: skip


def written(path: Path, *values: Any, as_document: bool) -> Path:
    """Write values as one indented document, or as lines."""
    if as_document:
        content = json.dumps(values[0] if len(values) == 1 else values, indent=2)
    else:
        content = "\n".join(json.dumps(value) for value in values)
    path.write_text(content, encoding="utf-8")
    return path


async def facts_of(memory: Memory, *space: str) -> set[str]:
    facts = [fact async for fact in memory.space(*space).facts.every(everybody=True)]
    return {fact.text or f"{fact.subject} {fact.predicate} {fact.object}" for fact in facts}


@pytest.mark.slow
@pytest.mark.parametrize("as_document", quick_first([False, True]))
@pytest.mark.parametrize(
    ("values", "facts", "question", "answer"),
    [
        pytest.param(
            [ENTITY, RELATION],
            {"Maria is_a person", "Maria observed Speaks Spanish", "Maria observed Likes mornings",
             "Maria works_at Acme"},
            "Who works at Acme?", "Maria works_at Acme", id="mcp",
        ),
        pytest.param(
            [{"entities": [ENTITY], "relations": [RELATION]}],
            {"Maria is_a person", "Maria observed Speaks Spanish", "Maria observed Likes mornings",
             "Maria works_at Acme"},
            "Spanish", "Maria observed Speaks Spanish", id="mcp-graph",
        ),
        pytest.param([MEMORY], {"Likes tea in the morning"}, "tea", "Likes tea in the morning",
                     id="mem0"),
        pytest.param(
            [{"results": [MEMORY, {"id": "f39", "memory": None}],
              "relations": [{"source": "alice", "relationship": "lives_in", "target": "rome"}]}],
            {"Likes tea in the morning", "alice lives_in rome"}, "rome", "alice lives_in rome",
            id="mem0-get-all",
        ),
        pytest.param([CHATGPT], {"I eat no nuts.", "Try a tomato tart."}, "nuts", "I eat no nuts.",
                     id="chatgpt"),
        pytest.param([CLAUDE], {"My wheel has 28 inches.", "Then take a 622 mm tyre."}, "tyre",
                     "Then take a 622 mm tyre.", id="claude"),
        pytest.param(MESSAGES, {"A room in Rome", "Room 12 is free."}, "Rome", "A room in Rome",
                     id="openai"),
        pytest.param(
            [{"text": "Alice likes tea.", "user": "alice", "mood": 3},
             {"subject": "alice", "predicate": "age", "object": 33}],
            {"Alice likes tea.", "alice age 33"}, "tea", "Alice likes tea.", id="objects",
        ),
        pytest.param(
            [{"role": "user", "parts": [{"type": "text", "text": "A room in Rome"}]},
             {"role": "model", "parts": [{"text": "Room 12 is free."}]}],
            {"A room in Rome", "Room 12 is free."}, "Rome", "A room in Rome", id="parts",
        ),
        pytest.param([{"messages": MESSAGES}], {"A room in Rome", "Room 12 is free."}, "free",
                     "Room 12 is free.", id="openai-conversation"),
    ],
)  # fmt: skip
def test_format_becomes_facts_once(
    tmp_path: Path,
    values: list[Any],
    facts: set[str],
    question: str,
    answer: str,
    as_document: bool,
) -> None:
    path = written(tmp_path / "memories.json", *values, as_document=as_document)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            first = await import_events(memory, read_events(path), ("notes",))
            assert await facts_of(memory, "notes") == facts
            recalled = await memory.space("notes").facts.recall(question, everybody=True)
            best = recalled.hits[0].fact
            assert (best.text or f"{best.subject} {best.predicate} {best.object}") == answer
            again = await import_events(memory, read_events(path), ("notes",))
            assert (again.repeated, again.operations) == (first.events, 0)

    asyncio.run(run())


def test_scopes_times_and_tags_of_a_memory_are_kept(tmp_path: Path) -> None:
    path = written(tmp_path / "mem0.jsonl", MEMORY, as_document=False)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            await import_events(memory, read_events(path), ("notes",))
            (fact,) = (await memory.space("notes").facts.of(user="alice").get_all()).facts
            assert (fact.tags, fact.session) == (("taste",), "diary")
            assert fact.metadata == {"category": "taste", "cups": 2}
            assert fact.valid_at_us == fact.created_at_us == 1740553020000000

    asyncio.run(run())


def test_odd_memories_are_reported_and_later_ones_imported(tmp_path: Path) -> None:
    odd = [{**MEMORY, "metadata": "y"}, {**MEMORY, "created_at": "soon"}]
    long = {**MEMORY, "id": "long", "memory": 2**21 * "x"}
    reasons = [
        "a value of another type than its format has",
        "expected a valid time, got 'soon'",
        "2097",
    ]

    async def run(*values: Any) -> None:
        path = written(tmp_path / "mem0.json", *values, as_document=len(values) == 1)
        async with await Memory.open("memory:", tune_gc=False) as memory:
            totals = await import_events(memory, read_events(path), ("notes",))
            assert await facts_of(memory, "notes") == {MEMORY["memory"]}
            for error, reason in zip(totals.refused, reasons, strict=True):
                assert reason in error.message

    asyncio.run(run(*odd, long, MEMORY))
    asyncio.run(run({"results": [*odd, long, MEMORY]}))


def test_memory_of_mem0_is_kept_with_its_expiration_date(tmp_path: Path) -> None:
    dated = [
        {**MEMORY, "id": f"m{year}", "memory": f"Until {year}", "expiration_date": f"{year}-12-31"}
        for year in (2025, 2999)
    ]
    path = written(tmp_path / "mem0.jsonl", *dated, as_document=False)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            await import_events(memory, read_events(path), ("notes",))
            facts = (await memory.space("notes").facts.of(user="alice").get_all()).facts
            dates = {fact.text: fact.metadata["expiration_date"] for fact in facts}
            assert all(fact.invalid_at_us for fact in facts)
            assert dates == {"Until 2025": "2025-12-31", "Until 2999": "2999-12-31"}

    asyncio.run(run())


def test_object_that_states_a_fact_is_kept_whole_too(tmp_path: Path) -> None:
    note = {
        "id": 7, "text": "Tea at four.", "user": "alice", "tags": ["taste"], "confidence": 0.5,
        "since": "2026-03-01", "until": None, "page": {"number": 3},
    }  # fmt: skip
    path, other = tmp_path / "notes.json", {"id": 8, "text": " "}
    written(path, note, other, as_document=False)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            space = memory.space("notes")
            totals = await import_events(memory, read_events(path), space.name)
            assert totals.shapes == {"fact": 1, "object": 1}
            assert await space.get("object:notes:7") == note
            (fact,) = await space.facts.of(user="alice").get_all()
            assert (fact.text, fact.tags, fact.confidence) == ("Tea at four.", ("taste",), 0.5)
            assert (fact.valid_at_us, fact.invalid_at_us) == (1_772_323_200_000_000, None)
            assert (fact.source, fact.metadata) == ("notes", {"page": {"number": 3}})
            written(path, {**note, "text": "Tea at five."}, other, as_document=False)
            await import_events(memory, read_events(path), space.name)
            assert [str(fact) for fact in await space.facts.of(user="alice").get_all()] == [
                "Tea at five."
            ]

    asyncio.run(run())


def test_facts_as_python_returns_them_are_facts_again(tmp_path: Path) -> None:
    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            ada = memory.session(author="ada")
            alice = ada.space("from").facts.of(user="alice")
            times = {"valid_at": "2025-01-01", "invalid_at": "2025-02-01"}
            await alice.add("Alice lives in Rome.", tags=["home"], metadata={"a": 1}, **times)
            (before,) = await alice.get_all()
            path = written(tmp_path / "facts.json", before.as_value(), as_document=True)
            await import_events(memory, read_events(path), ("to",))
            (after,) = await memory.space("to").facts.of(user="alice").get_all()
            for name in ("text", "author", "tags", "valid_at_us", "invalid_at_us", "metadata"):
                assert getattr(after, name) == getattr(before, name), name

    asyncio.run(run())


def test_items_of_a_store_become_registers_below_its_root(tmp_path: Path) -> None:
    deep = {**ITEM, "namespace": [*"abcdefgh"]}
    path = written(tmp_path / "store.json", {"items": [ITEM, deep]}, as_document=True)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            for root, redirect in ("store", False), ("notes", True):
                await import_events(memory, read_events(path), ("notes",), redirect=redirect)
                assert await memory.space(root, "alice", "memories").get("food") == ITEM["value"]
                assert await memory.space(root, *"abcdef", ".g.h").get("food") == ITEM["value"]
            await memory.erase("alice", reason="asked")
            assert await memory.spaces(prefix=("notes",)) == [("notes", *"abcdef", ".g.h")]

    asyncio.run(run())


def test_erasure_removes_only_the_persons_items_that_were_imported_as_maps() -> None:
    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            gone = [("store", "users", "alice")]
            kept = [("store", "users", "bob"), ("store", "books", "alice"), ("users", "alice")]
            for name in gone + kept:
                await memory.space(*name).map("food").update(ITEM["value"])
                await memory.space(*name).facts.add("Alice likes tea", key="food")
            await memory.session(about="bob").space(*gone[0]).map("gift").set("for", "Bob")
            await memory.erase("alice", reason="asked")
            for name in gone + kept:
                assert bool(await memory.space(*name).map("food").get()) == (name in kept)
                assert bool(await facts_of(memory, *name)) == (name in kept)
            assert await memory.space(*gone[0]).map("gift").get() == {"for": "Bob"}

    asyncio.run(run())


def test_messages_become_a_run_with_its_tools(tmp_path: Path) -> None:
    path = written(tmp_path / "hotel.json", *MESSAGES, as_document=True)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            await import_events(memory, read_events(path), ("notes",))
            space = memory.space("notes")
            assert await space.log("run:hotel:0").get() == MESSAGES
            assert await space.counter("tool_calls:hotel:find_rooms").get() == 1

    asyncio.run(run())


def test_skipped_events_are_counted(tmp_path: Path) -> None:
    path = written(tmp_path / "conversations.json", CHATGPT, as_document=True)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            totals = await import_events(memory, read_events(path), ("notes",))
            assert totals.events == 2
            assert totals.skipped == {"messages of other branches, of tools, or without text": 2}

    asyncio.run(run())


# ------------------------------------------------------------------ tables and encodings

TABLE = "subject,predicate,object,since\nalice,lives_in,Köln,2024-03-01\nbob,likes,tea,2024-04-02\n"


@pytest.mark.parametrize(
    "content",
    [
        TABLE.encode(),
        gzip.compress(TABLE.encode(), mtime=0),
        TABLE.encode("utf-8-sig"),
        TABLE.encode("utf-16"),
        TABLE.encode("utf-16-le"),
        TABLE.replace(",", ";").encode(),
        TABLE.replace(",", "\t").encode(),
        TABLE.replace("\n", "\r\n").encode(),
        TABLE.replace("\n", "\r").encode(),
        TABLE.replace("\n", "\n,,,\n\n").encode(),
        ("Our facts\n\n" + TABLE).encode(),
        TABLE.replace("2024-03-01", "2024/3/1").encode(),
    ],
)
def test_table_of_facts_is_read_in_all_saved_forms(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "facts.csv"
    path.write_bytes(content)
    said = [event.body["said"] for event in read_events(path)]
    assert said == [
        {"subject": "alice", "predicate": "lives_in", "object": "Köln",
         "valid_at": 1_709_251_200_000_000},
        {"subject": "bob", "predicate": "likes", "object": "tea",
         "valid_at": 1_712_016_000_000_000},
    ]  # fmt: skip


def test_rows_of_one_event_on_two_days_are_two_facts(tmp_path: Path) -> None:
    path = tmp_path / "pills.csv"
    days = [f"2026-07-0{day}" for day in (1, 2, 3)]
    path.write_text("since,text,user\n" + "".join(f"{day},Took a pill.,ben\n" for day in days))

    async def body() -> None:
        async with Memory.open("memory:") as memory:
            await import_events(memory, read_events(path), ("team",))
            facts = memory.space("team").facts.of(user="ben")
            assert (await facts.add("Took a pill.", valid_at=days[1])).action == "noop"
            times = [fact.valid_at_us for fact in await facts.get_all()]
            assert sorted(times) == [microseconds(day) for day in days]

    asyncio.run(body())


@pytest.mark.parametrize(
    ("cell", "time"),
    [
        ("04.03.2026", "2026-03-04"),
        ("4. 3. 2026 9:05", "2026-03-04T09:05"),
        ("4 Mar 2026", "2026-03-04"),
        ("4-Mar-2026 14:30:05", "2026-03-04T14:30:05"),
        ("March 4th, 2026, 12:30 AM", "2026-03-04T00:30"),
        ("2026/3/4 2:30 pm", "2026-03-04T14:30"),
        ("2026-03-04 14:30 +0200", "2026-03-04T14:30+02:00"),
        ("2026年3月4日", "2026-03-04"),
        ("2026-03-04".translate({digit: digit + 0xFEE0 for digit in range(48, 58)}), "2026-03-04"),
    ],
)
def test_dates_of_spreadsheets_are_read(tmp_path: Path, cell: str, time: str) -> None:
    path = tmp_path / "facts.csv"
    path.write_text(
        f"text;since;confidence\nTea;{cell};0,9\nRice;{cell};90 %\nSalt;-;n/a\n", encoding="utf-8"
    )
    *dated, last = [event.body["said"] for event in read_events(path)]
    assert last == {"text": "Salt"}
    for said in dated:
        assert (said["valid_at"], said["confidence"]) == (microseconds(time), 0.9)


def test_column_that_is_nearly_known_is_asked_about(tmp_path: Path) -> None:
    path = tmp_path / "facts.csv"
    path.write_text("Aussage,confidance\nTea,0.5\n", encoding="utf-8")
    with pytest.raises(InvalidValue, match="no column that states a fact"):
        list(read_events(path))
    meant = {"aussage": "text"}
    with pytest.raises(InvalidValue, match="column 'confidance': is it 'confidence'"):
        list(read_events(path, columns=meant))
    for meaning, said in (("confidence", 0.5), ("metadata", {"confidance": "0.5"})):
        (event,) = read_events(path, columns={**meant, "Confidance": meaning})
        assert event.body["said"] == {"text": "Tea", meaning: said}


@pytest.mark.parametrize(
    ("column", "near"),
    [("objekt", "object"), ("usr", "user"), ("valid_to", "invalid_at"), ("context", None)],
)
def test_only_slips_of_known_columns_are_asked_about(
    tmp_path: Path, column: str, near: str | None
) -> None:
    path = tmp_path / "facts.csv"
    path.write_text(f"text,{column}\nTea,x\n", encoding="utf-8")
    if near is None:
        (event,) = read_events(path)
        assert event.body["said"]["metadata"] == {column: "x"}
    else:
        with pytest.raises(InvalidValue, match=f"is it '{near}'"):
            list(read_events(path))


def test_columns_of_one_meaning_are_both_kept(tmp_path: Path) -> None:
    path = tmp_path / "facts.csv"
    path.write_text("content,text,user_id\nLong story,Short,alice\n", encoding="utf-8")
    (event,) = read_events(path)
    metadata = {"content": "Long story"}
    assert event.body["said"] == {"text": "Short", "user": "alice", "metadata": metadata}


def test_legacy_encoding_is_named_or_refused(tmp_path: Path) -> None:
    path = tmp_path / "facts.csv"
    path.write_bytes(TABLE.encode("cp1252"))
    with pytest.raises(InvalidValue, match=r"is not UTF-8 at byte .*--encoding cp1252"):
        list(read_events(path))
    assert next(read_events(path, encoding="cp1252")).body["said"]["object"] == "Köln"


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("notes.md", "# Alice\n\n- likes tea\n", "is Markdown .*CSV"),
        ("chat.txt", "12/05/2024, 18:03 - Ana: Are you coming?\n", "is a chat export .*speaker"),
        ("chat.txt", "[12/05/2024, 18:03:09] Ana: Are you coming?\n", "is a chat export .*speaker"),
        ("export.zip", "PK\x03\x04...", "is a zip archive .*unpack"),
        ("old.db", "SQLite format 3\0...", "is an SQLite database"),
        ("facts.csv", "alice,lives_in,Rome\n",
         "no column that states a fact; its first row is 'alice,lives_in,Rome' .*subject"),
        ("facts.csv", "text,since\ntea,01/03/2024\n", ":2 has the since '01/03/2024' .*year first"),
        ("facts.csv", "text,since\n,2024-01-01\n", ":2 states no fact"),
        ("day.json", '[{"type": "message", "user": "U1", "text": "Hi", "ts": "1.2"}]',
         "item 1 is part of a Slack export"),
        ("state.json", '{"v": 1, "channel_values": {}}', "LangGraph checkpoint"),
        ("broken.json", '[\n {"a": 1},\n {"a": }\n]', ":3 is not JSON: Expecting value"),
    ],
)  # fmt: skip
def test_file_of_another_format_is_refused_by_name(
    tmp_path: Path, name: str, content: str, reason: str
) -> None:
    path = tmp_path / name
    path.write_bytes(content.encode("latin-1"))
    with pytest.raises(InvalidValue) as caught:
        list(read_events(path))
    assert caught.match(reason)


# ------------------------------------------------------------------ large files


@pytest.mark.slow
def test_large_files_are_read_without_holding_them(tmp_path: Path) -> None:
    note = {"text": "Alice likes tea. " * 1_000}
    document = json.dumps([note] * 1_000, indent=1)
    table = "text,since\n" + f'"{note["text"]}\n",2024-01-01\n' * 1_000
    for name, content in (("notes.json.gz", document), ("notes.csv.gz", table)):
        path = tmp_path / name
        path.write_bytes(gzip.compress(content.encode(), 1))
        tracemalloc.start()
        try:
            assert sum(1 for _ in read_events(path)) == 1_000
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak_bytes < 8 << 20, name


@pytest.mark.sampled
@pytest.mark.parametrize(
    "content",
    [
        '{"a": [' + "[]," * 1_100_000 + "[]]}\n",
        '{"a": 1}\n{"a": [' + "[]," * 1_100_000 + "[]]}\n",
        "text,since\n" + "x," * 1_100_000 + "\n",
        'text,since\n"' + f'{"x" * 99_999}","\n' * 200 + '"\n',
    ],
    ids=["line", "later-line", "row", "row-of-several-lines"],
)
def test_small_archive_of_a_large_value_is_refused(tmp_path: Path, content: str) -> None:
    path = tmp_path / "notes.csv.gz"
    path.write_bytes(gzip.compress(content.encode(), 1))
    assert path.stat().st_size < 100_000
    with pytest.raises(LimitExceeded, match=r":\d+ (holds more than|is longer than) 1\d+ "):
        list(read_events(path))


@pytest.mark.parametrize("indent", [None, 2])
def test_document_may_be_longer_than_a_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, indent: int | None
) -> None:
    memories = [{**MEMORY, "id": f"m{number}"} for number in range(50)]
    edges = [{"source": "alice", "relationship": "knows", "target": f"é{n}"} for n in range(50)]
    graph = {"entities": [ENTITY] * 50, "relations": [RELATION] * 50}
    results = {"version": 1.25, "results": [*memories, {"memory": None}, 7], "relations": edges}
    monkeypatch.setattr(json_document, "_PART", 100)
    for name, document in (("list", memories), ("graph", graph), ("results", results)):
        path = tmp_path / f"{name}.json"
        path.write_text(json.dumps(document, indent=indent, ensure_ascii=False), encoding="utf-8")
        found = []
        for limit in (1 << 24, 1_000):
            monkeypatch.setattr(reading, "LINE_BYTES", limit)
            events = [(one.shape, one.body) for one in read_events(path)]
            skipped = sum(body["count"] for shape, body in events if shape == "skipped")
            found.append(([one for one in events if one[0] != "skipped"], skipped))
        assert found[0] == found[1], name
    path.write_text(json.dumps({"a": [1] * 1_000}, indent=indent))
    with pytest.raises(LimitExceeded, match=r":\d is longer than 1000 bytes"):
        list(read_events(path))


def test_document_is_read_in_parts_of_any_length(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    items = [{"a": [True, None, -1.5e-7, 12], 'é\\\n"': "\U0001f375 \u0007"}, {}, {"b": {"c": ""}}]
    path = tmp_path / "items.json"
    text = json.dumps(items, indent=1) + "\n"
    for part in range(16, 80):
        monkeypatch.setattr(json_document, "_PART", part)
        path.write_text(text)
        assert [event.body for event in read_events(path)] == items
        path.write_text(text[:part])
        with pytest.raises(InvalidValue, match=r"items\.json:\d+ is not JSON: .* at column \d+"):
            list(read_events(path))
    path.write_text(text + "{}")
    with pytest.raises(InvalidValue, match=r":\d+ is not JSON: Extra data at column 1"):
        list(read_events(path))


def test_members_beside_messages_are_kept_until_their_user_is_erased(tmp_path: Path) -> None:
    line = {"messages": MESSAGES, "id": "7", "user_id": "bob", "ticket": "T1", "tags": ["trip"]}
    path = written(tmp_path / "runs.jsonl", line, as_document=False)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            await import_events(memory, read_events(path), ("notes",))
            details = memory.space("notes").register("details:runs:7")
            assert await details.get() == {"ticket": "T1", "tags": ["trip"]}
            assert (await import_events(memory, read_events(path), ("notes",))).operations == 0
            await memory.erase("bob", reason="request")
            assert await details.get() is None

    asyncio.run(run())
