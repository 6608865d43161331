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

from crdtmem import AgentMemory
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


def test_retraction_calls_off_only_the_value_of_its_time(ann: Ann) -> None:
    ann.lives("Lima", valid_at=at(6))
    with pytest.raises(InvalidValue, match="in the future"):
        ann.lives(None, valid_at=at(1))
    assert ann.lives(None, valid_at=at(2)).action == "update"
    assert homes(ann.fact()) == ["Lima", "Rome"]
    ann.lives("Paris")
    ann.wait(3)
    assert shown(ann) == ("Paris", False)


def test_sentence_under_a_key_is_called_off() -> None:
    ann = Ann()
    ann.add("Ann lives in Oslo.", key="home", valid_at=at(2))
    assert finish(ann.by().add(key="home", valid_at=at(2))).action == "delete"
    assert ann.count() == 0


@pytest.mark.parametrize(("hours", "before"), [(5, "Rome"), (1, "Oslo"), (-1, "Oslo")])
def test_update_moves_the_upcoming_value_that_it_names(ann: Ann, hours: int, before: str) -> None:
    home = ann.lives("Oslo", valid_at=at(2), confidence=0.5).id
    with pytest.raises(InvalidValue, match="several times"):
        finish(ann.by().update(home, valid_at=at(hours)))
    finish(ann.by().update(home, object="Oslo", valid_at=at(hours)))
    assert homes(ann.fact()).count("Oslo") == 1
    ann.wait(3)
    assert shown(ann) == (before, False)
    ann.wait(3)
    assert (shown(ann), ann.fact().confidence) == (("Oslo", False), 0.5)


def test_update_moves_the_second_of_two_upcoming_values() -> None:
    ann = Ann()
    ann.lives("Oslo", valid_at=at(2))
    finish(ann.by().update(ann.lives("Lima", valid_at=at(4)).id, object="Lima", valid_at=at(6)))
    dates = {one.object: one.valid_at_us for one in ann.fact().claims}
    assert (homes(ann.fact()), dates) == (["Lima", "Oslo"], {"Oslo": at(2), "Lima": at(6)})


def test_update_refuses_a_value_that_has_two_times(ann: Ann) -> None:
    home = ann.lives("Rome", valid_at=at(4)).id
    with pytest.raises(InvalidValue, match="several times"):
        finish(ann.by().update(home, object="Rome", valid_at=at(6)))


@pytest.mark.parametrize(
    ("where", "left"),
    [({"object": "Rome"}, ["Oslo"]), ({"source": None, "object": "Rome"}, ["Oslo"]), ({}, [])],
)
def test_deletion_takes_an_upcoming_value_only_if_it_matches(
    ann: Ann, where: dict[str, Any], left: list[str]
) -> None:
    done = asyncio.run(ann.by().delete_all(where={"predicate": "lives in", **where}))
    assert [home for fact in finish(ann.by().get_all()) for home in homes(fact)] == left
    assert done.kept == len(left)


def test_filter_by_source_finds_an_upcoming_claim_but_not_its_value() -> None:
    ann = Ann()
    ann.lives("Rome", source="crm")
    ann.lives("Oslo", source="hr", valid_at=at(2))
    assert [ann.count(source="hr"), ann.count(source="hr", object="Oslo")] == [1, 0]
    assert ann.count(source="crm", object="Rome") == 1
    assert (ann.drop("hr"), homes(ann.fact())) == ((0, 1), ["Rome"])


def test_upcoming_value_overwrites_no_metadata() -> None:
    ann = Ann()
    home = ann.lives("Rome", metadata={"zip": "00100"}).id
    later = {"valid_at": at(2), "metadata": {"zip": "0150"}}
    with pytest.raises(InvalidValue, match="'zip'"):
        ann.lives("Oslo", **later)
    with pytest.raises(InvalidValue, match="'zip'"):
        finish(ann.by().update(home, object="Oslo", **later))
    ann.lives("Oslo", valid_at=at(2), metadata={"zip": "00100", "next zip": "0150"})
    assert ann.fact().metadata == {"zip": "00100", "next zip": "0150"}


@pytest.mark.parametrize(("end", "home"), [(None, "Rome"), (9, "Rome"), (3, "Oslo")])
def test_former_value_returns_if_it_outlasts_a_temporary_one(end: int | None, home: str) -> None:
    ann = Ann()
    ann.lives("Rome", invalid_at=end and at(end))
    ann.lives("Oslo", valid_at=at(2), invalid_at=at(4))
    ann.wait(3)
    assert shown(ann) == ("Oslo", False)
    assert ", from 2027-01-15, until 2027-01-15" in ann.fact().describe()
    ann.wait(2)
    assert shown(ann) == (home, False)
    ann.lives("Oslo")
    assert shown(ann) == ("Oslo", False)


@pytest.mark.parametrize(("hours", "is_outdated"), [(1, False), (3, True)])
@pytest.mark.parametrize("going", ["retracted", "expired"])
def test_replacement_outlasts_its_fact_only_if_that_had_begun(
    going: str, hours: int, is_outdated: bool
) -> None:
    ann, said = Ann(), {"ttl_ms": hours * HOUR_MS} if going == "expired" else {}
    rome, oslo = ann.add("Ann lives in Rome.").id, ann.lives("Oslo", valid_at=at(2), **said).id
    finish(ann.by().relate(oslo, "replaces", rome))
    ann.wait(hours)
    if going == "retracted":
        ann.lives(None)
    ann.wait(3)
    assert bool(ann.fact().replaced_by) == is_outdated


def test_deletion_that_is_concurrent_with_an_early_replacement_outdates_nothing() -> None:
    ann, other = Ann(1), Ann(2)
    rome, oslo = ann.add("Ann lives in Rome.").id, ann.add("Ann lives in Oslo.", valid_at=at(2)).id
    other.memory.hear(ann.memory)
    finish(ann.by().relate(oslo, "replaces", rome))
    asyncio.run(other.by().delete(oslo))
    ann.memory.hear(other.memory)
    for _ in range(2):
        assert not ann.fact().replaced_by
        ann.wait(3)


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


def timeline(facts: Any) -> tuple[str, list[str]]:
    """Return Ann's home, which must not be contested, and the homes of all its claims."""
    (fact,) = facts.get_all()
    assert not fact.contested
    return fact.object, homes(fact)


def play(regions: Regions, story: str) -> Any:
    """Set homes such as ``bot:Oslo@2``, which begins in two minutes; ``+`` lets three pass."""
    memory = regions.sync("eu")
    start_us = memory.now_us()
    for word in story.split():
        if word == "+":
            regions.advance(180_000)
            continue
        author, _, said = word.rpartition(":")
        home, _, minutes = said.partition("@")
        facts = memory.session(author=author or "ada").space("crm").facts.of(user="ann")
        begin_us = start_us + int(minutes) * 60_000_000 if minutes else None
        facts.set("Ann", "lives in", home, valid_at=begin_us)
    return memory.space("crm").facts.of(user="ann")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("story", "home", "claims"),
    [
        ("Rome bot:Bad Oslo@2", "Rome", "Oslo Rome"),
        ("Rome bot:Bad Oslo@2 +", "Oslo", "Oslo"),
        ("Rome Oslo@2 bot:Bad@2 Milan", "Milan", "Milan Oslo"),
        ("Rome Oslo@2 bot:Bad@2 +", "Oslo", "Oslo"),
        ("Rome Oslo@2 + bot:Bad", "Oslo", "Oslo"),
        ("Rome Oslo@2 + bot:Bad@9", "Oslo", "Oslo"),
        ("Rome bot:Bad@2 + Lima@9", "Rome", "Lima Rome"),
        ("Rome bot:Bad@2 + Lima@9 Milan", "Milan", "Lima Milan"),
        ("Rome bot:Bad@2 + Milan", "Milan", "Milan"),
        ("Rome Oslo@2 bot:Bad Milan", "Milan", "Milan Oslo"),
    ],
)
def test_undo_restores_the_value_of_each_time(
    regions: Regions, story: str, home: str, claims: str
) -> None:
    since_us = regions["eu"].now_us()
    facts = play(regions, story)
    for _ in range(2):
        list(regions.sync("eu").undo(author="bot", since=since_us))
        assert timeline(facts) == (home, claims.split())


@pytest.mark.slow
@pytest.mark.parametrize(("wait_ms", "is_outdated"), [(0, False), (61_000, True)])
def test_forgotten_replacement_outdates_only_if_it_had_begun(
    regions: Regions, wait_ms: int, is_outdated: bool
) -> None:
    facts = regions.sync("eu").space("crm").facts.of(user="ann")
    move(facts, regions["eu"].now_us() + 60_000_000, by_verdict=True)
    regions.advance(wait_ms)
    (oslo,) = facts.search("Oslo")
    AgentMemory(regions.shared("eu"), space="crm").of("ann").forget(oslo.id)
    regions.advance(61_000)
    assert [bool(fact.replaced_by) for fact in facts.get_all()] == [is_outdated]


@pytest.mark.slow
def test_recall_and_prompts_follow_the_end_of_a_temporary_value(regions: Regions) -> None:
    facts, now_us = play(regions, "Rome"), regions["eu"].now_us()
    facts.set("Ann", "lives in", "Oslo", valid_at=now_us + 10**7, invalid_at=now_us + 10**8)
    for home in ("Rome", "Oslo", "Rome"):
        assert [hit.fact.object for hit in facts.recall("Ann lives in").hits] == [home]
        assert ("except: Ann lives in Oslo" in facts.prompt("Ann lives in").text) == (
            home == "Rome"
        )
        regions.advance(60_000)


@pytest.mark.slow
@pytest.mark.parametrize("writers", [("eu", "eu"), ("eu", "us")])
def test_later_export_replaces_the_earlier_import(tmp_path: Path, writers: tuple[str, str]) -> None:
    with Regions("eu", "us") as regions:
        memory, later_us = regions.sync("eu"), regions["eu"].now_us() + HOUR_US
        copy = memory.space("copy").facts.of(user="ann")
        for number, home in enumerate(["Rome", "Oslo", "Milan", "Lima", "Bern"]):
            facts = regions.sync(writers[number // 2 % 2]).space("crm").facts.of(user="ann")
            facts.set("Ann", "lives in", home, valid_at=later_us if number % 2 else None)
            regions.converge()
            lines = [json.dumps(line) for line in memory.export() if line["space"] == ["crm"]]
            path = tmp_path / f"{home}.jsonl"
            path.write_text("\n".join(lines).replace('"crm"', '"copy"'))
            regions.run(import_events(regions["eu"], read_events(path), ("copy",)))
            assert timeline(copy) == timeline(facts)


@pytest.mark.slow
def test_imported_present_value_leaves_an_upcoming_one(regions: Regions, tmp_path: Path) -> None:
    memory, path = regions.sync("eu"), tmp_path / "all.jsonl"
    play(regions, "Rome")
    path.write_text("\n".join(map(json.dumps, memory.export())).replace('"crm"', '"copy"'))
    copy = memory.space("copy").facts.of(user="ann")
    copy.set("Ann", "lives in", "Oslo", valid_at=memory.now_us() + HOUR_US)
    regions.run(import_events(regions["eu"], read_events(path), ("copy",)))
    assert timeline(copy) == ("Rome", ["Oslo", "Rome"])
