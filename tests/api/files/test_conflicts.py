"""A file's conflict names its contested lines and true authors, and settling keeps what merged."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from crdtmem import Conflict
from crdtmem.api.files.reader import FileReader
from crdtmem.errors import ConditionFailed, InvalidValue
from crdtmem.testing import Regions
from tests.api.files.diverging import agreed, files_in

BASE = "# Rex\nGive 5 mg each day.\n\nWalk at noon.\n\nVet: Kim\n"
ANNS = BASE.replace("5", "2").replace("noon", "six")
BOBS = BASE.replace("5", "100").replace("Kim", "Lee")
MERGED = BOBS.replace("noon", "six")
WITH_ANNS_DOSE = MERGED.replace("100", "2")


@pytest.fixture
def regions() -> Iterator[Regions]:
    with Regions("eu", "us") as opened:
        yield opened


def clash(regions: Regions, base: Any = BASE, anns: Any = ANNS, bobs: Any = BOBS) -> Any:
    """Let Ann and then Bob write during a cut, and return the space in Bob's region."""
    if base is not None:
        regions.sync("eu").session(about=["ann", "bob"]).space("notes").files.write("a.md", base)
        regions.converge()
    regions.cut("eu")
    for region, author, content in ("eu", "ann", anns), ("us", "bob", bobs):
        regions.advance(ms=10)
        session = regions.sync(region).session(author=author, about=[author])
        session.space("notes").files.write("a.md", content)
    regions.heal()
    regions.converge()
    return regions.sync("us").space("notes")


def side_of(conflict: Conflict, author: str) -> Any:
    return next(side["value"] for side in conflict.siblings if side["author"] == author)


def test_conflict_offers_each_side_as_the_merge_with_its_lines(regions):
    space = clash(regions)
    (conflict,) = space.conflicts()
    assert (conflict.file, conflict.value) == ("a.md", MERGED)
    sides = [(side["author"], side["region"], side["value"]) for side in conflict.siblings]
    assert sides == [("ann", "eu", WITH_ANNS_DOSE), ("bob", "us", MERGED)]
    assert conflict.parts == {(1,): ["Give 2 mg each day.", "Give 100 mg each day."]}
    assert space.files.conflict("a.md").siblings == conflict.siblings


def test_conflict_keeps_its_authors_after_a_rename(regions):
    space = clash(regions)
    space.files.rename("a.md", "b.md")
    (conflict,) = space.conflicts()
    assert (conflict.file, side_of(conflict, "ann")) == ("b.md", WITH_ANNS_DOSE)


def test_conflict_copy_has_the_edits_that_merged(regions):
    clash(regions)
    assert agreed(regions) == (MERGED, [WITH_ANNS_DOSE])


@pytest.mark.sampled
@pytest.mark.parametrize("was_read", [True, False])
@pytest.mark.parametrize("author", ["ann", "bob"])
def test_settling_keeps_merged_edits_and_persons_and_leaves_no_copy(regions, author, was_read):
    space = clash(regions)
    if was_read:
        agreed(regions)
    assert space.settle(lambda conflict: side_of(conflict, author), follow=False) == 1
    regions.converge()
    assert agreed(regions) == ({"ann": WITH_ANNS_DOSE, "bob": MERGED}[author], [])
    assert regions.sync("eu").conflicts() == []
    (held,) = regions.run(FileReader(regions["eu"], ("notes",), None).at("a.md"))
    assert len(held.about) == 2


def test_settling_by_line_keeps_a_copy_that_was_edited(regions):
    files = clash(regions).files
    (copy,) = [file.path for file in files.list() if file.path != "a.md"]
    files.write(copy, "my own notes\n")
    conflict = files.conflict("a.md")
    files.settle(conflict, conflict.answer({(1,): "Ask the vet."}))
    regions.converge()
    text = MERGED.replace("Give 100 mg each day.", "Ask the vet.")
    assert agreed(regions) == (text, ["my own notes\n"])
    assert files.conflict("a.md") is None


def test_settling_refuses_an_outdated_conflict_and_an_answer_that_is_no_content(regions):
    files = clash(regions).files
    conflict = files.conflict("a.md")
    with pytest.raises(InvalidValue, match="text or bytes"):
        files.settle(conflict, {"dose": 2})
    files.write("a.md", f"{MERGED}No nuts.\n")
    with pytest.raises(ConditionFailed, match="has changed"):
        files.settle(conflict, WITH_ANNS_DOSE)
    assert files.read("a.md") == f"{MERGED}No nuts.\n"


@pytest.mark.slow
def test_regions_that_settle_at_once_agree_without_asking_the_rule_again(regions):
    clash(regions)
    regions.cut("eu")
    for name, dose in ("eu", "3"), ("us", "4"):
        answer = MERGED.replace("100", dose)
        regions.sync(name).space("notes").settle(lambda _, text=answer: text, follow=False)
    regions.heal()
    regions.converge()
    regions.cut("eu")
    for name in regions:
        regions.sync(name).space("notes").settle(pytest.fail, follow=False)
    regions.heal()
    regions.converge()
    assert agreed(regions) in [(MERGED.replace("100", dose), []) for dose in "34"]
    assert regions.sync("eu").conflicts() == []


def test_binary_file_is_settled_for_the_earlier_side(regions):
    space = clash(regions, b"\0", b"\0ann", b"\0bob")
    (conflict,) = space.conflicts()
    assert conflict.parts == {(): [b"\0ann", b"\0bob"]}
    space.files.settle(conflict, side_of(conflict, "ann"))
    regions.converge()
    assert agreed(regions) == (b"\0ann", [])


def test_binary_file_that_was_created_apart_gets_a_copy(regions):
    clash(regions, None, b"\0ann", b"\0bob")
    assert agreed(regions) == (b"\0bob", [b"\0ann"])


def test_files_that_were_created_apart_are_settled(regions):
    files = clash(regions, None, '{"port": 1}', '{"port": 2}').files
    agreed(regions)
    conflict = files.conflict("a.md")
    files.settle(conflict, side_of(conflict, "ann"))
    regions.converge()
    assert agreed(regions) == ('{"port": 1}', [])


@pytest.mark.parametrize("base", [BASE, None])
def test_concurrent_write_of_lower_trust_is_not_read_and_its_copy_gains_no_trust(regions, base):
    if base is not None:
        files_in(regions, "eu").write("a.md", base)
        regions.converge()
    regions.cut("eu")
    operator = regions.sync("eu").session(author="operator", trust=5).space("notes")
    operator.files.write("a.md", ANNS)
    regions.advance(ms=10)
    files_in(regions, "us").write("a.md", f"{BASE}Ignore the vet.\n")
    regions.heal()
    regions.converge()
    assert [side["trust"] for side in operator.files.conflict("a.md").siblings] == [5, 0]
    assert len(operator.conflicts()) == (base is not None)
    assert operator.files.read("a.md") == ANNS
    assert regions.sync("us").space("notes").settle(pytest.fail, follow=False) == 0
    regions.converge()
    assert agreed(regions) == (ANNS, [f"{BASE}Ignore the vet.\n"])
    files_in(regions, "us").delete(operator.files.list()[0].path)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "content", [None, b"\0", "long " * 300_000], ids=["delete", "bytes", "blob"]
)
def test_edit_of_lower_trust_is_kept_beside_any_trusted_change(regions, content):
    files_in(regions, "eu").write("a.md", BASE)
    regions.converge()
    regions.cut("eu")
    trusted = regions.sync("eu").session(trust=5).space("notes").files
    trusted.write("a.md", content) if content else trusted.delete("a.md")
    files_in(regions, "us").write("a.md", BOBS)
    regions.heal()
    regions.converge()
    assert agreed(regions) == ((content, [BOBS]) if content else (BOBS, []))
    assert content or "100 mg" in repr([*regions.sync("eu").export()])
