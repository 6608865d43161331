"""A conflict names its contested parts, and no choice of a side deletes what had merged."""

from __future__ import annotations

import copy
from dataclasses import replace

import pytest

from crdtmem import ABSENT, ConditionFailed, InvalidValue, Observed, Policy, Reading
from crdtmem.api.wire.values import decode_reading, encode_reading
from crdtmem.crdt.codec import pack, thaw, unpack
from crdtmem.crdt.edits import is_stub
from crdtmem.testing import Regions

KEPT = {"name": "Ada", "born": 1990, "plan": "free", "language": "en", "units": "SI", "seat": "4C"}
PROFILE = KEPT | {"city": "Rome", "phone": "111", "pet": "cat", "card": "4111", "diet": []}
MERGED = KEPT | {"city": "Bern", "phone": "222", "pet": "dog", "diet": ["no nuts"]}
OF_EUROPE = MERGED | {"city": "Oslo"}
OF_AMERICA = {name: part for name, part in MERGED.items() if name != "pet"}


@pytest.fixture
def regions():
    with Regions("eu", "us") as made:
        yield made


class InRegister:
    def get(self, space):
        return space.get("ada")

    def read(self, space):
        return space.register("ada").read()

    def set(self, space, value, **options):
        space.register("ada").set(value, **options)


class InMap:
    def get(self, space):
        return space.map("users").get("ada")

    def read(self, space):
        return space.map("users").read()

    def set(self, space, value, **options):
        space.map("users").set("ada", value, **options)


REGISTER = InRegister()
places = pytest.mark.parametrize("place", [REGISTER, InMap()], ids=["register", "map"])


def team(regions, name, **options):
    return regions.sync(name).session(author=name, **options).space("team")


def edit_apart(regions, start, in_europe, in_america, place=REGISTER, **options):
    """Let each region write a value about a person of its name; America writes later."""
    place.set(team(regions, "eu"), start)
    regions.converge()
    regions.cut("eu")
    place.set(team(regions, "eu", about="eu"), in_europe, **options)
    regions.advance(ms=1_000)
    place.set(team(regions, "us", about="us"), in_america)
    regions.heal()
    regions.converge()
    return team(regions, "eu"), team(regions, "us")


def clash(regions, place=REGISTER, **options):
    """Let each region lose one part: Europe the city, and America its removal of the pet."""
    in_europe = PROFILE | {"city": "Oslo", "pet": "dog", "diet": ["no nuts"]}
    in_america = KEPT | {"city": "Bern", "phone": "222", "diet": []}
    return edit_apart(regions, PROFILE, in_europe, in_america, place, **options)


def by_author(conflict):
    return replace(conflict, siblings=sorted(conflict.siblings, key=lambda side: side["author"]))


def side_of(author):
    return lambda conflict: next(s["value"] for s in conflict.siblings if s["author"] == author)


@places
@pytest.mark.parametrize("is_folded", [False, True])
def test_conflict_lists_each_side_as_the_merge_with_its_parts(regions, place, is_folded):
    eu, us = clash(regions, place)
    if is_folded:
        place.set(eu, place.get(eu))
        regions.converge()
    (conflict,) = us.conflicts()
    assert conflict.value == MERGED
    sides = [side["value"] for side in conflict.siblings]
    assert OF_EUROPE in sides
    assert OF_AMERICA in sides
    assert all(side in (MERGED, OF_EUROPE, OF_AMERICA) for side in sides)
    assert [side.value for side in place.read(us).siblings] == sides
    assert conflict.parts == {
        ("city",): [side["city"] for side in sides],
        ("pet",): [side.get("pet", ABSENT) for side in sides],
    }
    american = conflict.siblings[sides.index(OF_AMERICA)]
    assert (american["author"], american["region"]) == ("us", "us")
    assert american["parts"] == [{"path": ["city"], "value": "Bern"}, {"path": ["pet"]}]


@places
@pytest.mark.parametrize(("author", "chosen"), [("eu", OF_EUROPE), ("us", OF_AMERICA)])
@pytest.mark.parametrize("door", ["rule", "reading", "error"])
def test_chosen_side_keeps_merged_edits_and_all_persons(regions, place, door, author, chosen):
    eu, us = clash(regions, place)
    if door == "rule":
        assert us.settle(side_of(author), follow=False) == 1
    elif door == "reading":
        reading = place.read(us)
        (side,) = [side for side in reading.siblings if side.author == author]
        place.set(us, side.value, expect=reading.observed)
    else:
        with pytest.raises(ConditionFailed) as refusal:
            place.set(us, {}, expect=Observed())
        details = refusal.value.details
        (side,) = [side for side in details["siblings"] if side["author"] == author]
        place.set(us, side["value"], expect=Observed.parse(details["observed"]))
    regions.converge()
    assert (place.get(eu), eu.conflicts()) == (chosen, [])
    assert [side.metadata["s"] for side in place.read(eu).siblings] == [["eu", "us"]]


def test_settlement_is_about_the_losers_person_whose_erasure_it_holds_up(regions):
    eu, us = clash(regions)
    us.settle(side_of("us"), follow=False)
    assert [mention.key for mention in regions.sync("us").mentions(about="eu")] == ["ada"]
    with pytest.raises(ConditionFailed, match="nothing was erased"):
        regions.sync("us").erase("eu", reason="asked")
    regions.converge()
    assert eu.get("ada") == us.get("ada") is not None


def test_chosen_side_with_an_expiry_does_not_end_the_edits_of_others(regions):
    _, us = clash(regions, ttl_ms=60_000)
    us.settle(side_of("eu"), follow=False)
    regions.advance(ms=120_000)
    assert us.get("ada") == OF_EUROPE


@places
def test_answer_decides_part_by_part(regions, place):
    eu, us = clash(regions, place)
    decided = {("city",): "Paris", ("pet",): copy.deepcopy(ABSENT)}
    assert us.settle(lambda conflict: conflict.answer(decided), follow=False) == 1
    regions.converge()
    assert (place.get(eu), eu.conflicts()) == (OF_AMERICA | {"city": "Paris"}, [])


def test_answer_replaces_or_removes_a_contested_line(regions):
    start = "# Ada\ndose: 2 mg\nwalks daily\n"
    in_europe = start.replace("2 mg", "5 mg") + "sleeps well\n"
    _, us = edit_apart(regions, start, in_europe, start.replace("2 mg", "9 mg"))
    conflict = by_author(*us.conflicts())
    assert conflict.parts == {(1,): ["dose: 5 mg", "dose: 9 mg"]}
    assert conflict.answer({(1,): "dose: 7 mg"}) == in_europe.replace("5 mg", "7 mg")
    assert conflict.answer({(1,): ABSENT}) == "# Ada\nwalks daily\nsleeps well\n"
    with pytest.raises(InvalidValue, match="does not fit"):
        conflict.answer({(1,): 7})


def test_answer_refuses_what_is_not_contested(regions):
    (conflict,) = clash(regions)[0].conflicts()
    assert conflict.answer({}) == MERGED
    for wrong in ({"city": "Oslo"}, {("phone",): "3"}, {("city", 0): "O"}, {(): {}}, ["city"]):
        with pytest.raises(InvalidValue) as refusal:
            conflict.answer(wrong)
        assert "('city',), ('pet',)" in refusal.value.hint


def test_conflict_of_scalars_has_the_whole_value_as_its_part(regions):
    conflict = by_author(*edit_apart(regions, 1, 2, 3)[0].conflicts())
    assert (conflict.parts, conflict.answer({(): 5})) == ({(): [2, 3]}, 5)
    with pytest.raises(InvalidValue, match="cannot be absent"):
        conflict.answer({(): ABSENT})


def test_edit_that_arrives_during_the_rule_is_kept(regions):
    eu, us = clash(regions)
    regions.cut("eu")
    eu.put("ada", eu.get("ada") | {"name": "Ada L."})
    (conflict,), observed = us.conflicts(), us.register("ada").read().observed
    regions.heal()
    regions.converge()
    with pytest.raises(ConditionFailed):
        us.register("ada").set(side_of("eu")(conflict), expect=observed)

    async def writes_meanwhile(conflict):
        if conflict.value["phone"] == "222":
            await regions["us"].space("team").put("ada", conflict.value | {"phone": "333"})
        return conflict.answer({("city",): "Oslo"})

    assert [us.settle(writes_meanwhile, follow=False) for _ in range(2)] == [0, 1]
    assert us.get("ada") == OF_EUROPE | {"name": "Ada L.", "phone": "333"}


def test_concurrent_settlements_keep_their_merged_edits_and_end(regions):
    spaces = clash(regions)
    regions.cut("eu")
    for space, city in zip(spaces, ("Lyon", "Reno"), strict=True):
        space.settle(lambda conflict, c=city: conflict.value | {"city": c, c: True}, follow=False)
    regions.heal()
    regions.converge()
    regions.cut("eu")
    assert [space.settle(pytest.fail, follow=False) for space in spaces] == [1, 1]
    regions.heal()
    regions.converge()
    for space in spaces:
        assert space.conflicts() == []
        assert space.get("ada") | {"city": "Bern"} == MERGED | {"Lyon": True, "Reno": True}


def test_overlapping_settlements_count_each_part_once_and_keep_merged_edits(regions):
    def total(conflict):
        return conflict.answer({("seats",): sum(conflict.parts["seats",])})

    def book(space, seats):
        space.register("ada").set(KEPT | {"seats": seats, f"by {seats}": True}, observed=first)

    eu, us = team(regions, "eu"), team(regions, "us")
    eu.put("ada", KEPT | {"seats": 0})
    first = eu.register("ada").read().observed
    book(eu, 1)
    book(eu, 10)
    regions.converge()
    regions.cut("eu")
    for space, seats in ((eu, 100), (us, 1_000)):
        book(space, seats)
        assert space.settle(total, follow=False) == 1
    regions.heal()
    regions.converge()
    assert us.settle(total, follow=False) == 1
    booked = {f"by {seats}": True for seats in (1, 10, 100, 1_000)}
    assert us.get("ada") == KEPT | booked | {"seats": 1_111}


@places
@pytest.mark.parametrize("city", ["Rome", "Oslo"], ids=["merged", "contested"])
def test_no_read_shows_a_part_that_the_merge_removed(regions, place, city):
    start = KEPT | {"card": "4111-1111", "city": "Rome"}
    eu, _ = edit_apart(regions, start, KEPT | {"city": city}, start | {"city": "Bern"}, place)
    with pytest.raises(ConditionFailed) as refusal:
        place.set(eu, {}, expect=Observed())
    reading = place.read(eu)
    assert len(reading.siblings) == len(refusal.value.details["siblings"]) == 2
    shown = reading.as_value(siblings=True), encode_reading(reading), refusal.value.details
    assert "4111-1111" not in repr((shown, eu.conflicts()))


def test_client_that_merges_the_entries_again_gets_the_value_that_was_read(regions):
    """Clients of 0.8.0 do so for ``base=``, and skip all that have the marks of stubs."""
    reading = REGISTER.read(clash(regions)[0])
    sent = decode_reading(unpack(pack(encode_reading(reading))))
    assert [thaw(entry[1]) for entry in sent.entries if not is_stub(entry)] == [MERGED]
    assert {entry[1]["city"] for entry in sent.entries} == {"Oslo", "Bern"}
    assert (sent.siblings, sent.observed) == (reading.siblings, reading.observed)


@pytest.mark.parametrize("is_sent", [False, True])
def test_base_is_the_value_as_the_node_read_it(regions, is_sent):
    eu, _ = clash(regions)
    reading = REGISTER.read(eu)
    if is_sent:
        # A node of another release sends the stored siblings, and may merge them differently.
        stored = tuple([(dot, {"name": "Ada"}, stamp) for dot, _, stamp in reading.entries])
        older = Reading(reading.value, stored, contested=True, resolver=reading.resolver, vector={})
        reading = decode_reading(unpack(pack(encode_reading(older))))
    eu.put("ada", MERGED | {"phone": "333"})
    reading.value["diet"].append("no milk")
    eu.register("ada").set(reading.value, base=reading)
    assert eu.get("ada") == MERGED | {"phone": "333", "diet": ["no nuts", "no milk"]}


def test_chosen_resolver_gets_the_siblings_as_they_were_written(regions):
    start = {"a": 1, "b": 1}
    eu, _ = edit_apart(regions, start, start | {"a": 2}, start | {"b": 2})
    eu.set_policy(Policy(resolver="latest"))
    assert by_author(*eu.conflicts()).parts == {(): [start | {"a": 2}, start | {"b": 2}]}
