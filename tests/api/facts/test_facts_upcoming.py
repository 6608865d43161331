"""A value replaces another only once it has begun, in any order of writes and for every reader."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.errors import InvalidValue
from crdtmem.testing import Regions
from tests.api.facts.anns_facts import HOUR_MS, Ann, homes
from tests.api.facts.kernel_memory import finish

HOUR_US = 1_000 * HOUR_MS
START_US = Ann().memory.node.now_us


def at(hours: int) -> int:
    return START_US + hours * HOUR_US


def shown(ann: Ann) -> tuple[str, bool]:
    """Return Ann's home and whether it is contested, if all kinds of reads agree on these."""
    fact = ann.fact()
    assert finish(ann.by().get(fact.id)).object == fact.object
    assert ann.count(object=fact.object) == 1
    assert ann.count(contested=True) == len(finish(ann.by().conflicts())) == fact.contested
    return fact.object, fact.contested


@settings(max_examples=30)
@given(
    present=st.sampled_from([[], [None], [-9], [-9, -5]]),
    future=st.lists(st.sampled_from([2, 4, 6, 8]), min_size=1, unique=True),
    data=st.data(),
)
@pytest.mark.slow
def test_value_of_each_time_is_the_same_in_any_order_and_region(
    present: list[int | None], future: list[int], data: st.DataObject
) -> None:
    regions = Ann(1), Ann(2)
    stated = [*present, *future]
    # Some statements are repeated, as by a retry.
    for hours in data.draw(st.permutations(stated + stated[: data.draw(st.integers(0, 3))])):
        writer, other = data.draw(st.permutations(regions))
        if data.draw(st.booleans()):
            writer.memory.hear(other.memory)
        writer.lives(f"home {hours}", valid_at=None if hours is None else at(hours))
    for ann, other in (regions, regions[::-1]):
        ann.memory.hear(other.memory)
    for now in (1, 3, 5, 7, 9):
        begun = sorted(hours for hours in future if hours < now)
        wanted = [min(future), *present, *begun][-1]
        for ann in regions:
            ann.memory.node.now_us = at(now)
            home, is_contested = shown(ann)
            assert home == f"home {wanted}"
            # Only concurrent values that had both begun when they were written are a conflict.
            assert not is_contested or (len(present) == 2 and not begun)


@pytest.fixture(params=[None, -9], ids=["undated", "dated"])
def ann(request: pytest.FixtureRequest) -> Ann:
    """Ann lives in Rome, and will live in Oslo in two hours."""
    ann = Ann()
    ann.lives("Rome", valid_at=request.param and at(request.param))
    ann.lives("Oslo", valid_at=at(2))
    return ann


def test_present_value_changes_and_the_upcoming_one_stays(ann: Ann) -> None:
    assert ann.lives("Rome").action == "noop"
    finish(ann.by().update(ann.fact().id, object="Roma"))
    assert (shown(ann), homes(ann.fact())) == (("Roma", False), ["Oslo", "Roma"])
    ann.lives("Paris")
    assert (shown(ann), homes(ann.fact())) == (("Paris", False), ["Oslo", "Paris"])
    ann.wait(3)
    assert shown(ann) == ("Oslo", False)


def test_value_for_the_same_time_replaces_the_upcoming_one(ann: Ann) -> None:
    ann.lives("Rome", valid_at=at(2))
    ann.wait(3)
    assert (shown(ann), set(homes(ann.fact()))) == (("Rome", False), {"Rome"})


def test_upcoming_value_without_a_date_holds_at_once(ann: Ann) -> None:
    assert ann.lives("Oslo").action == "update"
    assert shown(ann) == ("Oslo", False)


@pytest.mark.parametrize(("home", "action"), [("Oslo", "noop"), ("Rome", "update")])
def test_next_write_removes_the_value_that_is_over(ann: Ann, home: str, action: str) -> None:
    ann.wait(3)
    assert ann.lives(home).action == action
    assert (shown(ann), homes(ann.fact())) == ((home, False), [home])


def test_values_that_are_always_set_ahead_do_not_pile_up(ann: Ann) -> None:
    for hours in range(4, 12, 2):
        ann.memory.node.now_us = at(hours - 1)
        ann.lives(f"home {hours}", valid_at=at(hours))
    assert homes(ann.fact()) == ["home 10", "home 8"]


def test_less_trusted_value_is_a_conflict_once_it_has_begun() -> None:
    ann = Ann()
    ann.lives("Rome", trust=1)
    ann.lives("Oslo", valid_at=at(2))
    assert shown(ann) == ("Rome", False)
    ann.wait(3)
    assert shown(ann) == ("Rome", True)


def test_update_corrects_a_date_but_leaves_the_present_value_for_another_one() -> None:
    ann = Ann()
    home = ann.lives("Rome").id
    for hours in (4, 6):
        finish(ann.by().update(home, valid_at=at(hours)))
        assert (ann.fact().valid_at_us, homes(ann.fact())) == (at(hours), ["Rome"])
    finish(ann.by().update(home, valid_at=None))
    finish(ann.by().update(home, object="Oslo", valid_at=at(2)))
    assert (shown(ann), homes(ann.fact())) == (("Rome", False), ["Oslo", "Rome"])


def test_retraction_for_the_future_is_refused(ann: Ann) -> None:
    with pytest.raises(InvalidValue, match="in the future"):
        ann.lives(None, valid_at=at(1))
    assert homes(ann.fact()) == ["Oslo", "Rome"]


@pytest.mark.parametrize(("hours", "is_outdated"), [(1, False), (3, True)])
def test_deleted_replacement_outdates_only_if_it_had_begun(hours: int, is_outdated: bool) -> None:
    ann = Ann()
    rome, oslo = ann.add("Ann lives in Rome.").id, ann.add("Ann lives in Oslo.", valid_at=at(2)).id
    finish(ann.by().relate(oslo, "replaces", rome))
    ann.wait(hours)
    assert bool(finish(ann.by().get(rome)).replaced_by) == is_outdated
    asyncio.run(ann.by().delete(oslo))
    ann.wait(3)
    assert bool(ann.fact().replaced_by) == is_outdated


def test_fact_replaces_another_before_and_after_its_next_value_begins() -> None:
    ann = Ann()
    paris, home = ann.add("Ann lives in Paris.").id, ann.lives("Rome").id
    finish(ann.by().relate(home, "replaces", paris))
    ann.lives("Oslo", valid_at=at(2))
    for city in ("Rome", "Oslo"):
        assert finish(ann.by().get(paris)).replaced_by[home].object == city
        ann.wait(3)


@pytest.fixture
def regions() -> Iterator[Regions]:
    with Regions("eu") as opened:
        yield opened


def move(facts: Any, soon_us: int, *, by_verdict: bool) -> None:
    """State that Ann will live in Oslo, and then that she lives in Rome."""
    key = None if by_verdict else "home"
    oslo = facts.add("Ann lives in Oslo.", key=key, valid_at=soon_us)
    rome = facts.add("Ann lives in Rome.", key=key)
    if by_verdict:
        facts.relate(oslo.id, "replaces", rome.id)


def holding(facts: list[Any]) -> list[str]:
    return sorted(str(fact)[-5:-1] for fact in facts if not (fact.replaced_by or fact.contested))


@pytest.mark.slow
@pytest.mark.parametrize("by_verdict", [False, True])
def test_searches_prompts_and_the_past_follow_the_date(regions: Regions, by_verdict: bool) -> None:
    memory, question = regions.sync("eu"), "Where does Ann live?"
    facts = memory.space("crm").facts.of(user="ann")
    move(facts, regions["eu"].now_us() + 60_000_000, by_verdict=by_verdict)
    before = ["Oslo", "Rome"] if by_verdict else ["Rome"]
    # The second answers come from the caches.
    for _ in range(2):
        found, text = facts.recall(question), facts.prompt(question).text
        assert holding([hit.fact for hit in found.hits]) == before
        assert "Rome" in text
        assert "from 20" in text
        assert "contested" not in text
        assert "outdated" not in text
    regions.advance(61_000)
    assert holding([hit.fact for hit in facts.recall(question).hits]) == ["Oslo"]
    assert "- Ann lives in Rome" not in facts.prompt(question).text
    later = memory.space("crm").put("other", 1).context
    for moment, wanted in ((found.context, before), (later, ["Oslo"])):
        assert holding(facts.as_of(moment)) == wanted
        assert holding([hit.fact for hit in facts.recall(question, as_of=moment).hits]) == wanted


@pytest.mark.slow
@pytest.mark.parametrize(("wait_ms", "home"), [(0, "Rome"), (61_000, "Oslo")])
def test_import_of_an_export_has_the_same_values(
    regions: Regions, tmp_path: Path, wait_ms: int, home: str
) -> None:
    memory, path = regions.sync("eu"), tmp_path / "all.jsonl"
    facts = memory.space("crm").facts.of(user="ann")
    move(facts, regions["eu"].now_us() + 60_000_000, by_verdict=False)
    regions.advance(wait_ms)
    lines = [json.dumps(line) for line in memory.export()]
    path.write_text("\n".join(lines).replace('"crm"', '"copy"'))
    regions.run(import_events(regions["eu"], read_events(path), ("copy",)))
    copy = memory.space("copy").facts.of(user="ann")
    assert holding(copy.get_all()) == [home]
    regions.advance(61_000)
    assert holding(copy.get_all()) == ["Oslo"]
