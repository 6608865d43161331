"""By default, every region reads all regions' edits of a value, and clashes stay listed."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem import ConditionFailed, Policy
from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.api.transfer.importing.writing import import_events
from crdtmem.crdt.codec import freeze
from crdtmem.crdt.own_records import own_records
from crdtmem.testing import Regions

PROFILE = {"name": "Ada", "dose": "2 mg", "city": "Rome", "phone": "555", "allergies": ["nuts"]}


@pytest.fixture
def regions(either_sync):
    with Regions("eu", "us") as made:
        yield made


def team(regions, name, **options):
    return regions.sync(name).session(**{"author": name, **options}).space("team")


class Door:
    """One way to write and read the value ``ada``."""

    def __init__(self, way="put"):
        self.way = way

    def get(self, space):
        return space.map("users").get("ada") if "map" in self.way else space.get("ada")

    def put(self, memory, value):
        space, others = memory.space("team"), {f"k{n}": {"n": n} for n in range(40)}
        match self.way:
            case "put":
                space.put("ada", value)
            case "ttl":
                space.put("ada", value, ttl_ms=10**9)
            case "put_many":
                space.put_many({"ada": value, **others})
            case "transaction":
                with memory.transaction() as batch:
                    batch.space("team").put("ada", self.get(space) or value)
                    for key, other in {**others, "ada": value}.items():
                        batch.space("team").register(key).set(other)
            case "map.set":
                space.map("users").set("ada", value)
            case "map.update":
                space.map("users").update({"ada": value, **others})


def edit_apart(regions, door=None, *, start=PROFILE, **changes):
    """Let each region change some fields during a cut; ``us`` writes last."""
    door = door or Door()
    if start is not None:
        door.put(regions.sync("eu"), start)
        regions.converge()
    regions.cut("eu")
    for name, change in changes.items():
        value = door.get(team(regions, name))
        value = change(value) if callable(change) else {**value, **change}
        door.put(regions.sync(name).session(author=name), value)
        regions.advance(1_000)
    regions.heal()
    regions.converge()


def clash(regions):
    edit_apart(regions, eu={"dose": "5 mg", "city": "Oslo"}, us={"dose": "100 mg"})
    return {**PROFILE, "dose": "100 mg", "city": "Oslo"}


def moment_of(regions):
    regions.advance(1_000)
    moment = regions["eu"].now_us()
    regions.advance(1_000)
    return moment


def listed(regions, name="eu"):
    return [[one["value"] for one in found.siblings] for found in team(regions, name).conflicts()]


WAYS = ["put", "ttl", "put_many", "transaction", "map.set", "map.update"]


@pytest.mark.parametrize("way", WAYS)
def test_edits_of_different_fields_are_both_read_and_not_listed(regions, way):
    door = Door(way)
    edit_apart(regions, door, eu={"allergies": ["nuts", "soy"]}, us={"city": "Oslo"})
    for name in regions:
        expected = {**PROFILE, "allergies": ["nuts", "soy"], "city": "Oslo"}
        assert door.get(team(regions, name)) == expected
        assert not listed(regions, name)


@pytest.mark.parametrize("way", WAYS)
def test_edits_of_different_lines_are_both_read(regions, way):
    door, lines = Door(way), "# Ada\n- likes tea\n- lives in Rome\n- has a cat\n"
    edit_apart(
        regions, door, start=lines,
        eu=lambda text: text + "- allergic to nuts\n", us=lambda text: text.replace("tea", "mate"),
    )  # fmt: skip
    assert door.get(team(regions, "us")) == lines.replace("tea", "mate") + "- allergic to nuts\n"


@pytest.mark.parametrize("way", WAYS)
def test_clash_stays_listed_until_its_field_is_rewritten(regions, way):
    door = Door(way)
    edit_apart(regions, door, eu={"dose": "5 mg"}, us={"dose": "100 mg"})
    for phone in ("556", "557"):
        now = {**PROFILE, "dose": "100 mg", "phone": phone}
        door.put(regions.sync("us"), now)
        regions.converge()
        assert door.get(team(regions, "eu")) == now
        assert listed(regions) == [[{**now, "dose": "5 mg"}, now]]
    door.put(regions.sync("eu"), {**now, "dose": "3 mg"})
    assert not listed(regions)


def test_stub_holds_only_the_contested_field_and_shows_its_writer(regions):
    merged = clash(regions)
    (before,) = [
        one for one in team(regions, "us").register("ada").read().siblings if one.author == "eu"
    ]
    del merged["phone"]
    team(regions, "us").put("ada", merged)
    regions.converge()
    held = [
        entry[1]
        for table, *_, entry in regions["eu"].engine.state.entries()
        if table.space == ("team",)
    ]
    assert held == [{"dose": "5 mg"}, freeze(merged)]
    stub, _ = team(regions, "eu").register("ada").read().siblings
    assert (stub.author, stub.region, stub.physical_us) == ("eu", "eu", before.physical_us)
    assert (stub.value, stub.metadata) == ({**merged, "dose": "5 mg"}, {})


@pytest.mark.parametrize("option", ["observed", "expect"])
def test_writing_a_listed_sibling_settles_the_clash_and_loses_no_field(regions, option):
    merged = {**clash(regions), "phone": "556"}
    register = team(regions, "us").register("ada")
    stale = register.read()
    register.set(merged)
    with pytest.raises(ConditionFailed) as refusal:
        register.set(merged, expect=stale.observed)
    reading = register.read()
    assert refusal.value.details["siblings"] == [one.as_value() for one in reading.siblings]
    register.set(reading.siblings[0].value, **{option: reading.observed})
    assert register.get() == {**merged, "dose": "5 mg"}
    assert not listed(regions, "us")


def test_listed_sibling_of_a_text_and_of_a_list_is_whole(regions):
    start = {"note": "a\ndose: 2 mg\nb\nc", "pets": [{"id": 1, "age": 1, "is": "cat"}, "x", "y"]}

    def changed(dose, age, end="c"):
        pets = [{"id": 1, "age": age, "is": "cat"}, "x", "y"]
        return {"note": f"a\ndose: {dose} mg\nb\n{end}", "pets": pets, "n": 1, "m": 2, "o": 3}

    edit_apart(regions, start={**changed(2, 1), **start}, eu=changed(5, 2), us=changed(100, 3))
    team(regions, "eu").put("ada", changed(100, 3, "c\nd"))
    assert listed(regions) == [[changed(5, 2, "c\nd"), changed(100, 3, "c\nd")]]


def test_chosen_latest_reads_one_side_whole_and_a_put_settles_it(regions):
    team(regions, "eu").set_policy(Policy(resolver="latest"))
    edit_apart(regions, eu={"phone": "556"}, us={"city": "Oslo"})
    assert team(regions, "eu").get("ada") == {**PROFILE, "city": "Oslo"}
    assert listed(regions)
    team(regions, "eu").put("ada", PROFILE)
    assert not listed(regions)


def test_transaction_that_unites_marks_its_bulk_writes_under_any_resolver(regions):
    team(regions, "eu").set_policy(Policy(resolver="latest"))
    for number in (1, 2):
        with regions.sync("eu").transaction() as batch:
            batch.transaction.metadata = {"$u": True}
            batch.space("team").put_many({"ada": {"n": number}})
    assert "$p" in team(regions, "eu").register("ada").read().entries[0][2].metadata


def test_change_with_a_base_leaves_no_stub_beside_a_task(regions):
    register = regions.sync("eu").space("team", "tasks").register("task/a")
    register.set({**PROFILE, "state": "open", "n": 0})
    base = register.read()
    register.set({**PROFILE, "state": "claimed", "n": 1})
    register.set({**PROFILE, "state": "done", "n": 0}, base=base)
    assert [one.value for one in register.read().siblings] == [{**PROFILE, "n": 1, "state": "done"}]


def test_stub_expires_with_the_value_and_is_never_read_alone(regions):
    merged = clash(regions)
    space = team(regions, "us")
    space.put("ada", {**merged, "phone": "556"})
    space.put("ada", {**merged, "phone": "557"}, ttl_ms=5_000)
    assert listed(regions, "us")
    regions.advance(6_000)
    assert space.get("ada") is None


def test_delete_removes_the_stubs(regions):
    team(regions, "us").put("ada", {**clash(regions), "phone": "556"})
    team(regions, "us").delete("ada")
    assert not team(regions, "us").register("ada").read().exists


def test_merged_versions_expire_together(regions):
    team(regions, "eu").put("ada", PROFILE)
    regions.converge()
    regions.cut("eu")
    team(regions, "eu").put("ada", {**PROFILE, "phone": "556"}, ttl_ms=60_000)
    team(regions, "us").put("ada", {**PROFILE, "city": "Oslo"}, ttl_ms=120_000)
    regions.heal()
    regions.advance(90_000)
    assert team(regions, "eu").get("ada") == {**PROFILE, "phone": "556", "city": "Oslo"}
    regions.advance(40_000)
    assert team(regions, "eu").get("ada") is None


def test_erasure_of_the_losers_person_removes_the_stub(regions):
    team(regions, "eu").put("ada", PROFILE)
    regions.converge()
    regions.cut("eu")
    team(regions, "eu", about="bo").put("ada", {**PROFILE, "phone": "bo's number"})
    regions.advance(1_000)
    team(regions, "us").put("ada", {**PROFILE, "phone": "556"})
    regions.heal()
    regions.converge()
    now = {**PROFILE, "phone": "556", "city": "Oslo"}
    team(regions, "us").put("ada", now)
    assert "bo's number" in repr(listed(regions, "us"))
    regions.sync("us").erase("bo", reason="asked")
    regions.converge()
    assert (team(regions, "eu").get("ada"), listed(regions)) == (now, [])


@pytest.mark.parametrize("unmarked_puts", [0, 1])
def test_erasure_of_the_values_person_leaves_no_stub(regions, unmarked_puts):
    merged = clash(regions)
    for _ in range(unmarked_puts):
        team(regions, "us").put("ada", {**merged, "phone": "556"})
    team(regions, "us", about="ada").put("ada", {**merged, "phone": "557"})
    assert listed(regions, "us")
    regions.sync("us").erase("ada", reason="asked")
    regions.converge()
    assert not team(regions, "eu").register("ada").read().exists


@pytest.mark.parametrize("has_stub", [False, True])
def test_undo_restores_merged_siblings_with_their_clash(regions, has_stub):
    merged = clash(regions)
    if has_stub:
        team(regions, "us").put("ada", merged := {**merged, "phone": "556"})
    since = moment_of(regions)
    team(regions, "us", author="bot").put("ada", {**merged, "dose": "none", "city": "?"})
    regions.sync("us").undo(author="bot", since=since)
    regions.converge()
    assert team(regions, "eu").get("ada") == merged
    assert "5 mg" in repr(listed(regions))


@pytest.mark.parametrize("authors", [("eu", "us"), ("us", "eu")])
def test_undo_of_two_concurrent_edits_in_turn_restores_their_ancestor(regions, authors):
    regions.sync("eu").space("team").put("ada", PROFILE)
    since = moment_of(regions)
    edit_apart(regions, start=None, eu={"phone": "556"}, us={"city": "Oslo"})
    for author in authors:
        regions.sync("eu").undo(author=author, since=since)
    assert team(regions, "eu").get("ada") == PROFILE


def test_undo_merges_with_a_concurrent_edit_of_the_undone_value(regions):
    team(regions, "eu").put("ada", PROFILE)
    team(regions, "eu").put("ada", before := {**PROFILE, "phone": "556"})
    since = moment_of(regions)
    team(regions, "eu", author="bot").put("ada", {**before, "dose": "none"})
    regions.converge()
    regions.cut("eu")
    regions.sync("eu").undo(author="bot", since=since)
    team(regions, "us").put("ada", {**before, "dose": "none", "city": "Oslo"})
    regions.heal()
    regions.converge()
    assert team(regions, "us").get("ada") == {**before, "city": "Oslo"}


@pytest.mark.parametrize("way", ["put", "map.set"])
@pytest.mark.parametrize("has_stub", [False, True])
def test_export_keeps_the_merge_and_the_clash(regions, tmp_path, has_stub, way):
    door = Door(way)
    edit_apart(regions, door, eu={"dose": "5 mg", "city": "Oslo"}, us={"dose": "100 mg"})
    merged = door.get(team(regions, "us"))
    if has_stub:
        door.put(regions.sync("us"), merged := {**merged, "phone": "556"})
    lines = [json.dumps(record) for record in regions.sync("us").export("team")]
    (tmp_path / "team.jsonl").write_text("\n".join(lines))
    with Regions("eu") as other:
        other.run(import_events(other["eu"], read_events(tmp_path / "team.jsonl"), ("team",)))
        assert door.get(team(other, "eu")) == merged
        door.put(other.sync("eu"), now := {**merged, "name": "Ada L."})
        assert listed(other) == [[{**now, "dose": "5 mg"}, now]]


def test_export_lacks_a_field_that_a_merged_sibling_has_removed(regions):
    without = {name: part for name, part in PROFILE.items() if name != "phone"}
    edit_apart(regions, eu=lambda _: without, us={"city": "Oslo"})
    values = [record["arguments"] for record in regions.sync("us").export("team")]
    assert values == [[{**without, "city": "Oslo"}]]


def test_less_trusted_change_stays_listed_after_an_unrelated_trusted_put(regions):
    team(regions, "eu").put("ada", PROFILE)
    regions.converge()
    regions.cut("eu")
    team(regions, "eu").put("ada", {**PROFILE, "allergies": ["soy"]})
    team(regions, "us", trust=1).put("ada", {**PROFILE, "city": "Oslo"})
    regions.heal()
    regions.converge()
    for phone in ("556", "557"):
        now = team(regions, "us", trust=1).update(
            "ada", lambda old, new=phone: {**old, "phone": new}
        )
        regions.converge()
        assert listed(regions) == [[{**now, "allergies": ["soy"]}, now]]
        assert [one.trust for one in team(regions, "eu").register("ada").read().siblings] == [0, 1]
    team(regions, "us", trust=1).put("ada", {**now, "allergies": []})
    assert not listed(regions, "us")


def test_edit_of_a_small_record_keeps_a_rival_with_other_fields_listed(regions):
    edit_apart(regions, start=None, eu=lambda _: {"allergy": "nuts"}, us=lambda _: {"city": "Oslo"})
    team(regions, "us").put("ada", {"city": "Bergen"})
    assert listed(regions, "us") == [[{"allergy": "nuts"}, {"city": "Bergen"}]]


@pytest.mark.parametrize("is_erased_first", [False, True])
def test_write_with_a_base_does_not_outlast_the_erasure_of_its_value(regions, is_erased_first):
    team(regions, "eu", about="ada").put("ada", PROFILE)
    register = team(regions, "eu").register("ada")
    base = register.read()
    if is_erased_first:
        regions.sync("eu").erase("ada", reason="asked")
        with pytest.raises(ConditionFailed):
            register.set({**PROFILE, "city": "Oslo"}, base=base)
    else:
        register.set({**PROFILE, "city": "Oslo"}, base=base)
        regions.sync("eu").erase("ada", reason="asked")
    assert register.get() is None


def test_other_resolvers_and_rules_get_whole_values_and_each_loser_once(regions):
    merged = clash(regions)
    edit_apart(regions, start=None, eu={"phone": "556"}, us={"name": "Ada L."})
    asked = []
    team(regions, "eu").settle(lambda one: asked.extend(one.siblings), follow=False)
    assert sorted(one["value"]["dose"] for one in asked) == ["100 mg", "100 mg", "5 mg"]
    team(regions, "eu").set_policy(Policy(resolver="keep_all"))
    assert [one.keys() for one in team(regions, "eu").get("ada")] == [merged.keys()] * 3


@pytest.mark.parametrize("has_stub", [False, True])
def test_clash_stays_listed_when_its_dict_is_split_into_members(regions, has_stub):
    edit_apart(regions, Door("map.set"), eu={"dose": "3 mg"}, us={"dose": "5 mg"})
    users = team(regions, "eu").map("users")
    if has_stub:
        users.set(["ada", "city"], "Oslo")
    users.set(["ada", "code"], "1234", ttl_ms=10_000)
    regions.converge()
    (conflict,) = team(regions, "us").conflicts()
    assert sorted(one["value"] for one in conflict.siblings) == ["3 mg", "5 mg"]
    assert users.get(["ada", "dose"]) == "5 mg"
    users.set(["ada", "dose"], "4 mg")
    assert team(regions, "eu").conflicts() == []


def test_past_moment_shows_the_merged_value(regions):
    merged = clash(regions)
    moment = regions.sync("eu").joined()
    team(regions, "eu").put("ada", PROFILE)
    assert team(regions, "eu").register("ada").read(as_of=moment).value == merged


def test_task_and_lease_get_no_marks_but_a_value_beside_them_does(regions):
    space = regions.sync("eu").space("team", "tasks")
    keys = "task/a", "judge:lease", "plan"
    for number in (1, 2):
        space.put_many({key: {"n": number} for key in keys})
    marked = [key for key in keys if "$p" in space.register(key).read().entries[0][2].metadata]
    assert marked == ["plan"]


@pytest.mark.parametrize(
    ("space", "key", "value", "is_record"),
    [
        (("g", "channels", "t", "-"), "/heads/1/2", {"id": "c", "token": "t"}, True),
        (("g", "threads", "t", "-"), "c", {"token": "t", "tips": {}}, True),
        (("g", "threads", "t", "memories"), "c", {"text": "likes tea"}, False),
        (("team",), "photo", {"$blob": {"size": 1}}, True),
        (("team",), "notes.md//0123456789ab", {"path": "notes.md"}, True),
        (("team",), "https://example.org", {"title": "Example"}, False),
        (("team",), "summary/chat/1", {"summary": "", "covers": "", "events": 1}, True),
        (("team",), "summary/chat/1", {"text": ""}, False),
        (("team", "learning"), "following 1", {"holder": ""}, True),
        (("team", "learning"), "plan", {"holder": ""}, False),
        (("city", "bridges"), "tower", {"built": 1894}, False),
    ],
)
def test_own_records_are_told_from_a_programs_values(space, key, value, is_record):
    assert own_records(space).include(key, value) is is_record


NAMES = ("eu", "us", "ap")
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["own", "own", "item", "shared", "cut", "heal"]),
        st.sampled_from(NAMES),
        st.sampled_from(["put", "put_many", "transaction"]),
    ),
    max_size=14,
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(STEPS, st.integers(0, 1_000))
def test_three_regions_keep_each_change_that_no_other_region_touched(steps, seed):
    expected, items = dict.fromkeys(NAMES, -1), []
    with Regions(*NAMES, seed=seed) as regions:
        team(regions, "eu").put("ada", {**expected, "items": [], "shared": -1})
        regions.converge()
        for number, (step, name, way) in enumerate(steps):
            value = team(regions, name).get("ada")
            if step == "cut":
                regions.cut(name)
            elif step == "heal":
                regions.heal()
                regions.advance(3_000)
            else:
                if step == "own":
                    value[name] = expected[name] = number
                elif step == "item":
                    value["items"].append(number)
                    items.append(number)
                else:
                    value["shared"] = number
                Door(way).put(regions.sync(name), value)
        regions.heal()
        regions.converge()
        first, *others = [team(regions, name).get("ada") for name in NAMES]
        assert others == [first, first]
        assert {name: first[name] for name in NAMES} == expected
        assert sorted(first["items"]) == items


@pytest.mark.parametrize("way", ["base", "update", "transaction"])
def test_derived_value_is_about_all_its_former_persons(regions, way):
    team(regions, "eu", about=["ada", "bo"]).put("ada", PROFILE)
    session, new = regions.sync("eu").session(about="bo"), {**PROFILE, "city": "Oslo"}
    register = session.space("team").register("ada")
    if way == "update":
        session.space("team").update("ada", lambda _: new)
    elif way == "base":
        register.set(new, base=register.read())
    else:
        with session.transaction() as batch:
            batch.space("team").register("ada").set(new, base=register.read())
    assert register.read().siblings[0].metadata["s"] == ["ada", "bo"]
