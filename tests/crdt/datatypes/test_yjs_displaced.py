"""Displaced values are found in any order of updates, and survive compactions."""

from __future__ import annotations

import random
from typing import Any

import pycrdt
import pytest

from crdtmem.crdt.datatypes.yjs_format import Unreadable, parse
from crdtmem.crdt.datatypes.yjs_updates import compact, displaced_values, materialise, plain_value
from crdtmem.crdt.slices import finish


def _displaced(updates: list[bytes]) -> list[tuple[Any, Any]]:
    return [one[:2] for one in finish(displaced_values(updates, materialise(updates)))]


def _card(updates: list[bytes], client: int) -> Any:
    """Return the map of a new editor, which appends its changes to ``updates``."""
    document = materialise(updates, client)
    document.observe(lambda event: updates.append(event.update))
    return document.get("card", type=pycrdt.Map)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
def test_each_value_is_shown_or_displaced_until_an_editor_replaces_it(seed: int) -> None:
    chance = random.Random(seed)
    regions: list[list[bytes]] = [[], [], []]
    kept: set[str] = set()
    for client in chance.sample(range(1, 2**53), 15):
        held = chance.choice(regions)
        if chance.random() < 0.4:
            held += [one for one in chance.choice(regions) if one not in held]
        card = _card(held, client)
        for turn in range(chance.randint(1, 3)):
            name, value = chance.choice("aä"), f"🚆 {client} {turn}"
            kept.discard(str(card.get(name)))
            if name in card and chance.random() < 0.3:
                del card[name]
            else:
                card[name] = chance.choice([str, pycrdt.Text])(value)
                kept.add(value)
    updates = [one for held in regions for one in held]
    displaced, shown = _displaced(updates), plain_value(materialise(updates))
    assert {value for _, value in displaced} == kept - {*(shown["card"] or {}).values()}
    parts = [compact(held) for held in regions if held]
    for same in (updates[::-1], [compact(updates)], parts, [compact(parts)], parts + updates):
        assert (_displaced(same), plain_value(materialise(same))) == (displaced, shown)


def test_compaction_drops_deleted_text_beside_a_displaced_value() -> None:
    updates: list[bytes] = []
    one, other = _card(updates, 1), _card(updates, 2)
    one["seat"], other["seat"] = "aisle", "window"
    other["pin"] = "a secret"
    del other["pin"]
    assert b"a secret" not in compact(updates)
    assert _displaced([compact(updates)]) == [(("card", "seat"), "aisle")]


def test_nested_value_is_found_after_items_of_every_kind() -> None:
    updates: list[bytes] = []
    one = _card(updates, 1)
    one["legs"] = pycrdt.Array([None, pycrdt.Map()])
    other = _card(updates, 2)
    one["plain"] = {"a": [True, False, -70, 0.5, 0.1, 2**60, b"\xff", {}]}
    one["bytes"], one["inner"], one["text"] = b"\0", pycrdt.Doc(), pycrdt.Text("ü🚆")
    one["text"].format(0, 2, {"bold": True})
    one["text"].insert_embed(0, {"image": "map.png"})
    page = one.doc.get("page", type=pycrdt.XmlFragment)
    page.children.append(pycrdt.XmlElement("p", {"id": "1"}, [pycrdt.XmlText("hello")]))
    one["legs"][1]["by"], other["legs"][1]["by"] = pycrdt.Map({"train": "ICE"}), "bus"
    assert _displaced(updates) == [(("card", "legs", 1, "by"), {"train": "ICE"})]
    whole = compact(updates)
    for size in range(len(whole)):
        with pytest.raises(Unreadable):
            parse(whole[:size])
    del other["legs"]
    assert _displaced(updates) == []
