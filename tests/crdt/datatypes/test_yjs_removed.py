"""Updates without their deleted content read and merge like the originals."""

from __future__ import annotations

import random
from typing import Any

import pycrdt
import pytest

from crdtmem.crdt.datatypes.yjs_removed import without_removed
from crdtmem.crdt.datatypes.yjs_updates import compact, displaced_values, materialise, plain_value
from crdtmem.crdt.slices import finish


def _edit(document: pycrdt.Doc[Any], draw: random.Random, word: str) -> None:
    text = document.get("text", type=pycrdt.Text)
    items = document.get("items", type=pycrdt.Array)
    members = document.get("members", type=pycrdt.Map)
    name, letters = draw.choice("ab"), str(text)
    starts = [len(letters[:at].encode()) for at, one in enumerate(letters) if one == "<"]
    starts.append(len(letters.encode()))
    match draw.randrange(8):
        case 0 | 1:
            text.insert(draw.choice(starts), f"<{word}a>\U0001f600<{word}b>é<{word}c>")
        case 2 if len(starts) > 1:
            at = draw.randrange(len(starts) - 1)
            del text[starts[at] : starts[at + 1]]
        case 3:
            items.extend([f"<{word}a>", {"in": [f"<{word}b>", 1.5]}, f"<{word}c>".encode()])
        case 4 if len(items):
            del items[draw.randrange(len(items))]
        case 5:
            inner = pycrdt.Map({f"<{word}a>": pycrdt.Text(f"<{word}b>")})
            members[name] = draw.choice([f"<{word}c>", inner])
        case 6 if isinstance(members.get(name), pycrdt.Map):
            members[name][f"<{word}a>"] = f"<{word}b>"
        case 7 if name in members:
            del members[name]


def _concurrent_updates(seed: int) -> list[bytes]:
    draw, updates = random.Random(seed), list[bytes]()
    writers: list[pycrdt.Doc[Any]] = [pycrdt.Doc(client_id=one) for one in (1, 2)]
    for number in range(40):
        writer = draw.choice(writers)
        for update in updates if draw.random() < 0.3 else ():
            writer.apply_update(update)
        watch = writer.observe(lambda event: updates.append(event.update))
        _edit(writer, draw, f"w{number}")
        writer.unobserve(watch)
    return updates


def _reading(updates: list[bytes]) -> str:
    document = materialise(updates)
    displaced = [(one.path, one.value) for one in finish(displaced_values(updates, document))]
    return repr(({k: v for k, v in plain_value(document).items() if v}, displaced))


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(30))
def test_updates_hold_exactly_the_words_that_readers_see(seed: int) -> None:
    updates = _concurrent_updates(seed)
    cleaned = finish(without_removed(updates))
    shown = _reading(updates)
    assert _reading(cleaned) == shown
    words = [f"<w{number}{letter}>" for number in range(40) for letter in "abc"]
    held = b"".join(cleaned)
    assert [one for one in words if one in shown and one.encode() not in held] == []
    assert [one for one in words if one.encode() in held and one not in shown] == []
    assert finish(without_removed(cleaned)) == cleaned


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(30))
def test_cleaned_updates_merge_with_their_originals_and_with_later_ones(seed: int) -> None:
    updates = _concurrent_updates(seed)
    shown, half = plain_value(materialise(updates)), len(updates) // 2
    earlier, whole = finish(without_removed(updates[:half])), finish(without_removed(updates))
    compacted = finish(without_removed([compact(updates[:half]), *updates[half:]]))
    for merged in (earlier + updates[half:], earlier + whole, whole + updates, compacted):
        read = plain_value(materialise(merged))
        assert all(read.get(name) == value for name, value in shown.items())


def test_update_that_cannot_be_parsed_gives_way_to_the_visible_document() -> None:
    document: pycrdt.Doc[Any] = pycrdt.Doc()
    text, updates = document.get("text", type=pycrdt.Text), list[bytes]()
    document.observe(lambda event: updates.append(event.update))
    text.insert(0, "kept secret")
    del text[4:]
    cleaned = finish(without_removed([*updates, b"\x01\x01\x05\x00\x1f secret"]))
    assert plain_value(materialise(cleaned)) == {"text": "kept"}
    assert b"secret" not in b"".join(cleaned)
