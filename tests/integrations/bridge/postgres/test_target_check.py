"""The checksums of a target show what its rows hold now; it mends, refuses and removes them."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from crdtmem import LeaseLost, Memory
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.integrations.bridge.postgres import target as postgres
from crdtmem.integrations.bridge.postgres.target import PostgresTarget
from crdtmem.integrations.bridge.target import (
    CheckedTarget,
    KeyReading,
    StreamPart,
    TargetPart,
    TargetPosition,
)
from crdtmem.recall.embedders import make_embedder
from crdtmem.replica.read_results import Reading
from tests.support.capabilities import needs
from tests.support.depth import examples
from tests.support.memories import fresh_url, with_memory
from tests.support.postgres_server import Postgres, rows

POSITION = TargetPosition("")


async def all_of(memory: Memory) -> TargetPart:
    """Return all keys and events of a memory."""
    part = TargetPart()
    for space in await memory.spaces():
        for datatype in DATATYPES:
            for key in await memory.keys(space, datatype, limit=1_000):
                if datatype == "stream":
                    page = await memory.read_events(space, key, limit=1_000)
                    part.events.append(StreamPart(space, key, page.events, None, page.cursor))
                else:
                    part.keys.append(
                        KeyReading(space, datatype, key, await memory.read(space, datatype, key))
                    )
    return part


async def differences(target: PostgresTarget, part: TargetPart) -> set[tuple[str, str]]:
    """Return the names and dots for which the tables do not hold just a part."""
    held = [digest async for digest in target.digests()]
    assert len({digest[:2] for digest in held}) == len(held)
    return {digest[:2] for digest in {*held} ^ {*await target.digests_of(part)}}


@asynccontextmanager
async def leased(url: str, **options: Any) -> AsyncIterator[PostgresTarget]:
    target = PostgresTarget(url, **options)
    try:
        await target.begin()
        yield target
    finally:
        await target.close()


def with_copy(
    url: str, body: Callable[[PostgresTarget, TargetPart], Awaitable[None]], **options: Any
) -> None:
    """Run a test's body on a target that has two values, two facts and two events."""

    async def run(memory: Memory) -> None:
        for name in ("ada", "bob"):
            await memory.space("team").put(name, {"age": 36})
            await memory.space("team").facts.add(f"{name} likes tea", key=name)
            await memory.space("team").stream("runs").publish(name)
        part = await all_of(memory)
        async with leased(url, **options) as target:
            assert isinstance(target, CheckedTarget)
            assert await target.write(part, POSITION) == []
            await target.finish_copy(POSITION)
            await body(target, part)

    with_memory(fresh_url(), run)


# ---------------------------------------------------------------------- checksums

_ODD = ["\0", "\ufffd", "\\u0000", '"', "\\", "%s", "{schema}", "$bytes", "NULL", "{}", "e\u0301"]
_TEXTS = st.text(min_size=1, max_size=8) | st.sampled_from(_ODD)
_NAMES = _TEXTS | st.builds(str.__add__, st.sampled_from(["😀" * 240, "x" * 900]), _TEXTS)
_VALUES = st.recursive(
    st.none() | st.booleans() | st.floats() | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.binary(max_size=4) | _TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_TEXTS, inner, max_size=3),
    max_leaves=8,
)  # fmt: skip
# PostgreSQL's calendar begins in 4713 BC.
_TIMES = st.integers(-210_866_803_100_000_000, (1 << 62) - 1)
_EDGES = [
    -0.0, 1.0, 1e22, 5e-324, 1.7976931348623157e308, float("nan"), {"\0": 1, "\ufffd": 2},
    {"bb": 1, "c": 2, "a": None}, "x" * 10_000,
]  # fmt: skip


@settings(max_examples=examples(120))
@given(st.lists(st.tuples(_NAMES, _TEXTS, _VALUES, _TIMES, st.floats(0, 1)), max_size=4))
@example([("\0", "\0", _EDGES, 1_798_281_852_565_087, 0.1), ("\ufffd", "a", None, -1, 5e-324)])
def test_checksums_of_any_content_equal_those_of_its_rows(
    server: Postgres, drawn: list[tuple[str, str, Any, int, float]]
) -> None:
    """The rows are checked in a session that prints times and numbers in another way."""
    others = "-c TimeZone=Asia/Kathmandu -c DateStyle=German -c extra_float_digits=-5"
    other_session = f"{server.url}&options={others.replace(' ', '%20').replace('=', '%3D')}"

    async def body(memory: Memory) -> None:
        for name, text, value, time_us, confidence in drawn:
            space = memory.session(author=text, about=text).space(name, name)
            await space.put(name, value, ttl_ms=3_600_000)
            await space.log(name).append(value)
            await space.map(name).set([text], value)
            await space.set(name).update([text, "b", 1])
            await memory.session(author=text).space(name, name).counter(name).increment(3)
            await space.stream(name).publish(value, kind=text, key=text, headers={"h": text})
            await space.facts.add(
                f"says {text}", key="k", object=value, user=f"u{text}", confidence=confidence,
                tags=[f"t{text}"], metadata={"m": value},
            )  # fmt: skip
            claim = {"text": name, "valid_at_us": time_us}
            await space.handle("fact", name).write({"claim": claim})
        part = await all_of(memory)
        async with leased(server.url, schema="drawn") as target:
            assert await target.write(part, POSITION) == []
            wanted = await target.digests_of(await all_of(memory))
        async with leased(other_session, schema="drawn") as target:
            held = [digest async for digest in target.digests()]
            await target.mend(TargetPart(), [digest[:2] for digest in held], POSITION)
            assert [digest async for digest in target.digests()] == []
        assert sorted(held) == sorted(wanted)
        assert len(held) == len(part)
        places = {(one.space, one.datatype, one.key) for one in part.keys}
        places |= {(one.space, "stream", one.stream) for one in part.events}
        assert {digest.name for digest in held} == set(map(target.name_of, places))

    with_memory(fresh_url(), body)


_EDITS = {
    "text": "coalesce({0}, '') || 'x'",
    "jsonb": "jsonb_build_array({0})",
    "boolean": "NOT {0}",
    "timestamp with time zone": "coalesce({0}, now()) + interval '1 microsecond'",
    "ARRAY": "{0} || 'x'::text",
    "double precision": "coalesce({0}, 0) + 1e-15",
    "bigint": "{0} + 100",
    "numeric": "{0} + 1",
    "USER-DEFINED": "NULL",
}


@pytest.mark.parametrize("model", ["", "hashed"], ids=["plain", "vectors"])
def test_edit_of_any_column_is_found_and_mended(server: Postgres, tables: Any, model: str) -> None:
    needs("micromamba")
    columns = (
        "SELECT table_name, column_name, data_type FROM information_schema.columns "
        "WHERE table_schema = 'crdtmem' AND column_name <> 'copy_round' "
        "AND table_name IN ('crdtmem_values', 'crdtmem_facts', 'crdtmem_events')"
    )

    async def body(target: PostgresTarget, part: TargetPart) -> None:
        wanted = {digest[:2] for digest in await target.digests_of(part)}
        assert len(rows(tables, columns)) == 49 + bool(model)
        for table, column, kind in rows(tables, columns):
            tables.execute(
                f"UPDATE crdtmem.{table} SET {column} = {_EDITS[kind].format(column)} "
                f"WHERE ctid = (SELECT min(ctid) FROM crdtmem.{table} WHERE bridge = 'memory')"
            )
            found = await differences(target, part)
            assert len(found & wanted) == 1, (table, column)
            assert await target.mend(part, list(found - wanted), POSITION) == {}
            assert await differences(target, part) == set(), (table, column)

    with_copy(server.url, body, embedder=make_embedder(model) if model else None)


def test_truncated_tables_and_foreign_rows_are_found_page_by_page(
    server: Postgres, tables: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres, "_CHECKED_AT_ONCE", 2)

    async def body(target: PostgresTarget, part: TargetPart) -> None:
        wanted = {digest[:2] for digest in await target.digests_of(part)}
        tables.execute("TRUNCATE crdtmem.crdtmem_facts, crdtmem.crdtmem_events")
        tables.execute(
            "INSERT INTO crdtmem.crdtmem_values(space, type, key, contested, author, region, "
            "bridge, copy_round) SELECT 'team', type, 'ada', false, '', '', bridge, 1 "
            "FROM unnest('{fact,stream,x}'::text[]) type, unnest('{memory,other}'::text[]) bridge"
        )
        found = await differences(target, part)
        assert (len(found & wanted), len(found - wanted)) == (4, 3)
        await target.mend(part, list(found - wanted), POSITION)
        assert await differences(target, part) == set()
        tables.execute("UPDATE crdtmem.crdtmem_bridges SET holder = 'another'")
        for work in (target.mend(TargetPart(), list(wanted), POSITION), target.remove()):
            with pytest.raises(LeaseLost):
                await work
        assert await differences(target, part) == set()

    with_copy(server.url, body)
    others = "SELECT count(*) FROM crdtmem.crdtmem_values WHERE bridge = 'other'"
    assert rows(tables, others) == [3]


# ---------------------------------------------------------------------- refusals


def test_rows_that_server_cannot_hold_are_refused_and_stop_nothing(
    server: Postgres, tables: Any
) -> None:
    def fact(key: str, **fields: Any) -> KeyReading:
        value = {"author": "", "region": "", "recorded_at_us": 1, "contested": False, **fields}
        return KeyReading(("team",), "fact", key, Reading(value, (), contested=False, resolver=""))

    async def body(target: PostgresTarget, part: TargetPart) -> None:
        (ada,) = rows(tables, "SELECT id FROM crdtmem.crdtmem_facts WHERE text LIKE 'ada%'")
        tables.execute("TRUNCATE crdtmem.crdtmem_events")
        tables.execute("ALTER TABLE crdtmem.crdtmem_events ADD CHECK (value <> '\"bob\"')")
        too_long_for_index = "".join(f"{number**7:x}" for number in range(1_000))
        part.keys = [one for one in part.keys if one.key != ada] + [
            fact(ada, text="secret", valid_at_us=-(1 << 62)),
            fact("listed", text=["all", "claims"]),
            fact("long", text="secret", user=too_long_for_index),
            fact("unsure", text="secret", confidence="secret"),
        ]
        refused = await target.write(part, POSITION)
        assert sorted(one.place[2] for one in refused) == sorted([ada, "long", "runs", "unsure"])
        assert "secret" not in repr(refused)
        texts = "SELECT text FROM crdtmem.crdtmem_facts ORDER BY text"
        assert rows(tables, texts) == ['["all", "claims"]', "bob likes tea"]
        assert rows(tables, "SELECT value FROM crdtmem.crdtmem_events") == ["ada"]
        reasons = {(target.name_of(one.place), one.dot): one.reason for one in refused}
        assert await differences(target, part) == set(reasons)
        assert await target.mend(part, [], POSITION) == reasons

    with_copy(server.url, body)


# ---------------------------------------------------------------------- removal


def dump_of(server: Postgres) -> list[str]:
    """Return the statements that would make the database anew."""
    command = [server.programs / "pg_dump", "-d", server.url]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    return [line for line in done.stdout.splitlines() if not line.startswith("\\")]


@pytest.mark.parametrize(
    ("before", "model"),
    [
        pytest.param("SELECT", "", id="empty"),
        pytest.param("CREATE SCHEMA crdtmem", "", id="given schema"),
        pytest.param("SELECT", "hashed", id="vectors"),
        pytest.param("CREATE EXTENSION vector", "hashed", id="given vectors"),
    ],
)
def test_removal_leaves_database_as_it_was(
    server: Postgres, tables: Any, before: str, model: str
) -> None:
    needs("micromamba")
    tables.execute(before)
    found = dump_of(server)
    count = "SELECT bridge, count(*) FROM crdtmem.crdtmem_facts GROUP BY bridge"

    async def body(target: PostgresTarget, part: TargetPart) -> None:
        async with leased(server.url, name="second") as second:
            await second.write(part, POSITION)
            assert "2 rows of crdtmem.crdtmem_events" in await target.remove()
            assert rows(tables, count) == [("second", 2)]
            await second.write(part, POSITION)
            assert await differences(second, part) == set()
            await second.remove()

    with_copy(server.url, body, embedder=make_embedder(model) if model else None)
    assert dump_of(server) == found


def test_removal_keeps_vectors_and_views_of_application(
    server: Postgres, tables: Any, caplog: pytest.LogCaptureFixture
) -> None:
    needs("micromamba")

    async def body(target: PostgresTarget, part: TargetPart) -> None:
        tables.execute("CREATE TABLE own AS SELECT embedding FROM crdtmem.crdtmem_facts")
        tables.execute("CREATE VIEW shown AS SELECT * FROM crdtmem.crdtmem_facts")
        await target.remove()

    with_copy(server.url, body, embedder=make_embedder("hashed"))
    assert rows(tables, "SELECT count(embedding) FROM own") == [2]
    assert rows(tables, "SELECT count(*) FROM shown") == [0]
    assert "the extension vector stays" in caplog.text
