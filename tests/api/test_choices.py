"""A choice that is plain data settles a file, or the forms of a map's name, like any value."""

from __future__ import annotations

import pytest

from crdtmem import ConditionFailed
from crdtmem.api.choices import Choice, conflicts_to_settle, select_conflict, settle_by_choice
from crdtmem.testing import Regions

TEXT = "# Ada\nGive 1 mg each day.\nWalks daily.\nSleeps well.\n"


@pytest.fixture
def regions():
    with Regions("eu", "us") as made:
        yield made


async def write_apart(regions, in_europe, in_america):
    await regions.converge()
    regions.cut("eu")
    for name, write in (("eu", in_europe), ("us", in_america)):
        await regions.advance(ms=10)
        await write(regions[name].session(author=name).space("team"))
    regions.heal()
    await regions.converge()


@pytest.mark.parametrize(
    ("choice", "dose"),
    [(Choice("eu"), "2 mg"), (Choice("eu", {(1,): "Give 3 mg each day."}), "3 mg")],
)
def test_choice_settles_a_file_by_its_path_and_keeps_merged_lines(regions, choice, dose):
    async def main():
        space = regions["us"].space("team")
        await space.files.write("ada.md", TEXT)
        await write_apart(
            regions,
            lambda eu: eu.files.write("ada.md", TEXT.replace("1 mg", "2 mg")),
            lambda us: us.files.write("ada.md", TEXT.replace("1 mg", "9 mg") + "Likes tea.\n"),
        )
        conflict = select_conflict(await conflicts_to_settle(space), "ada.md")
        await settle_by_choice(space, conflict, choice)
        assert await space.files.read("ada.md") == TEXT.replace("1 mg", dose) + "Likes tea.\n"
        assert await space.conflicts() == []
        with pytest.raises(ConditionFailed):
            await settle_by_choice(space, conflict, Choice("us"))

    regions.run(main())


def test_choice_settles_the_forms_of_a_name_in_a_map(regions):
    async def main():
        space = regions["us"].space("team")
        await write_apart(
            regions,
            lambda eu: eu.map("trip").set("hotel", "Miramar"),
            lambda us: us.map("trip").set(["hotel", "name"], "Ritz"),
        )
        conflict = select_conflict(await conflicts_to_settle(space), "trip", member=["hotel"])
        await settle_by_choice(space, conflict, Choice("eu"))
        assert (await space.map("trip").get(), await space.conflicts()) == (
            {"hotel": "Miramar"},
            [],
        )

    regions.run(main())
