"""One rule reads the facts of CSV, JSON lines and JSON documents."""

from __future__ import annotations

import asyncio
import csv
import json
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.errors import InvalidValue
from tests.api.transfer.importing.event_files import write_lines

FORMS = ("csv", "jsonl", "json")
MARCH_31_US = 1_711_843_200_000_000


def said_in(folder: Path, form: str, row: dict[str, Any], **columns: str) -> dict[str, Any]:
    path, row = folder / f"facts.{form}", {"text": "Tea", **row}
    with path.open("w", encoding="utf-8", newline="") as file:
        if form == "csv":
            csv.writer(file).writerows([row.keys(), row.values()])
        else:
            json.dump(row if form == "jsonl" else [row], file)
    (event,) = read_events(path, columns=columns)
    return dict((event.fact or event.body)["said"])


@pytest.mark.parametrize(
    ("row", "said"),
    [
        ({"user_id": 42}, {"user": "42"}),
        ({"User ID": 0}, {"user": "0"}),
        ({"userId": " ann "}, {"user": "ann"}),
        ({"agent": 7, "session_id": 8, "run": 9}, {"agent": "7", "session": "8", "run": "9"}),
        ({"until": "31.03.2024"}, {"invalid_at": MARCH_31_US}),
        ({"until": "March 31, 2024"}, {"invalid_at": MARCH_31_US}),
        ({"until": 20240331}, {"invalid_at": MARCH_31_US}),
        ({"since": 1_711_843_200}, {"valid_at": MARCH_31_US}),
        ({"since": 1_711_843_200_000}, {"valid_at": MARCH_31_US}),
        ({"valid_at_us": -5}, {"valid_at": -5}),
        ({"until": "n/a", "user": None, "tags": ""}, {}),
        ({"confidence": "90 %"}, {"confidence": 0.9}),
        ({"tags": "a, b"}, {"tags": ["a", "b"]}),
        ({"ward": "east"}, {"metadata": {"ward": "east"}}),
    ],
)
def test_field_is_read_alike_in_all_forms(
    tmp_path: Path, row: dict[str, Any], said: dict[str, Any]
) -> None:
    for form in FORMS:
        assert said_in(tmp_path, form, row) == {"text": "Tea", **said}, form


@pytest.mark.parametrize(
    "row",
    [
        {"until": "some day"},
        {"until": "01/03/2024"},
        {"until": "31.02.2024"},
        {"until": 2024},
        {"until": 45382},
        {"until": True},
        {"confidence": 90},
        {"confidence": "high"},
        {"usr": "ann"},
        {"validUntil": "2024-03-31"},
    ],
)
def test_unreadable_field_is_refused_with_its_line(tmp_path: Path, row: dict[str, Any]) -> None:
    (name,) = row
    for form, place in zip(FORMS, (":2", ":1", ", item 1"), strict=True):
        with pytest.raises(InvalidValue, match=f"(?i)facts.{form}{place} has the .*{name}"):
            said_in(tmp_path, form, row)
        assert said_in(tmp_path, form, row, **{name: "metadata"}).keys() == {"text", "metadata"}


def test_values_that_only_json_has_are_read_or_refused(tmp_path: Path) -> None:
    said = said_in(tmp_path, "jsonl", {"user": 42.0, "tags": ["a,b", 7], "metadata": {"a": [1]}})
    assert said == {"text": "Tea", "user": "42", "tags": ["a,b", "7"], "metadata": {"a": [1]}}
    for user in (True, ["ann"], {"id": 42}, 1.2345678901234567e18):
        with pytest.raises(InvalidValue, match=":1 has the user"):
            said_in(tmp_path, "jsonl", {"user": user})


def test_object_without_a_statement_is_not_read_as_a_row(tmp_path: Path) -> None:
    line = {"memory": 512, "until": "some day", "usr": {}}
    (event,) = read_events(write_lines(tmp_path / "machines.jsonl", line))
    assert (event.body, event.fact) == (line, None)


def test_row_that_looks_like_a_memory_of_mem0_keeps_its_end(tmp_path: Path) -> None:
    said = said_in(tmp_path, "jsonl", {"id": 1, "memory": "A", "user_id": 0, "until": "31.03.2024"})
    assert (said["user"], said["invalid_at"]) == ("0", MARCH_31_US)


@pytest.mark.parametrize(
    "line",
    [
        {"id": 1},
        {"id": 1, "speaker": "Ann"},
        {"role": "user", "content": "asthma"},
        {"messages": [{"role": "user", "content": "asthma"}]},
    ],
)
def test_erasure_takes_all_that_a_line_of_the_user_has_written(
    tmp_path: Path, line: dict[str, Any]
) -> None:
    other = {"id": 2, "text": "Bob likes tea.", "user_id": 43}
    path = write_lines(tmp_path / "a.jsonl", {**line, "text": "asthma", "user_id": 42}, other)

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            await import_events(memory, read_events(path), ("a",))
            (fact,) = await memory.space("a").facts.of(user="42").get_all()
            assert fact.text == "asthma"
            await memory.erase("42", reason="asked")
            await import_events(memory, read_events(path), ("a",))
            left = repr([record async for record in memory.export(("a",))])
            assert "asthma" not in left
            assert left.count("Bob likes tea.") == 2

    asyncio.run(run())


def test_import_with_another_meaning_of_a_member_is_not_known(tmp_path: Path) -> None:
    path = write_lines(tmp_path / "a.jsonl", {"id": 1, "text": "Tea", "owner": "ann"})

    async def run() -> None:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            for columns, repeated in (({}, 0), ({"owner": "user"}, 0), ({"owner": "user"}, 1)):
                totals = await import_events(memory, read_events(path, columns=columns), ("a",))
                assert totals.repeated == repeated
            assert len(await memory.space("a").facts.of(user="ann").get_all()) == 1

    asyncio.run(run())


def test_fractional_user_is_refused_since_its_digits_are_lost(tmp_path: Path) -> None:
    with pytest.raises(InvalidValue, match=r"has the user 1\.1"):
        said_in(tmp_path, "jsonl", {"user": 1.10})
