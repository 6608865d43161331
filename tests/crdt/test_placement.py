"""The rules that place tenants, and the file that holds them."""

from __future__ import annotations

import unicodedata
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import ConfigError, InvalidValue
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.crdt.facts.user_spaces import user_space
from crdtmem.crdt.placement import Placement, id_in_shard
from crdtmem.crdt.shard_map import Site
from crdtmem.node.shards.shard_file import ShardFile, Split, read_shard_file, write_shard_file

PLACE = Placement.from_value({"": [0], "app": [0, 1], "app/big": [1, 2], "eu": 3})
FILE = """# Ours.
[place]
"" = [0]  # all the rest
"app" = [0, 1]

[shard.0]
nodes = { eu = "https://a:1" }

[shard.1]
nodes = { eu = ["https://b:1"], us = ["https://c:1"] }
"""
labels = st.sampled_from(["app", "big", "eu", "tasks", "é"]) | st.text(min_size=1, max_size=3)
spaces = st.lists(labels, min_size=1, max_size=4).map(tuple)


@pytest.mark.parametrize(
    ("space", "tenant", "shard"),
    [
        (("notes", "x"), ("notes",), 0),
        (("app",), ("app",), 0),
        (("app", "bob", "x"), ("app", "bob"), 1),
        (("app", "big", "bob"), ("app", "big", "bob"), 2),
        (("eu", "a", "b"), ("eu",), 3),
    ],
)
def test_longest_prefix_places_a_space(space, tenant, shard) -> None:
    assert PLACE.place(space) == (tenant, shard)


@pytest.mark.parametrize("pattern", ["tenant-{}", "user-{}", "u{}", "{:06}"])
def test_numbered_names_are_spread_over_the_shards(pattern: str) -> None:
    owner = Placement.from_value({"": [0, 1]}).owner
    assert 35 <= sum(owner((pattern.format(number),)) for number in range(100)) <= 65


@given(spaces)
def test_helper_spaces_and_other_spellings_stay_with_their_space(space) -> None:
    decomposed = tuple(unicodedata.normalize("NFD", label) for label in space)
    helpers = [(*space, label) for label in ("tasks", "rights", "bridges")]
    for other in (decomposed, user_space(space, "ada"), *helpers):
        assert PLACE.place(other) == PLACE.place(space)


@given(spaces, st.integers(0, 3), st.none() | spaces, st.booleans())
def test_split_moves_tenants_from_the_source_to_the_target_only(space, source, prefix, whole):
    try:
        after = PLACE.after_split(source, 9, prefix, whole=whole)
    except ConfigError, InvalidValue:
        return
    assert PLACE.changes_to(after) == {(source, 9)}
    assert (PLACE.owner(space), after.owner(space)) in {(source, 9), (PLACE.owner(space),) * 2}
    assert after.owner(space) in after.owners_below(space[:1])
    assert Placement.from_value(after.as_value()) == after


def test_split_without_a_prefix_divides_the_longest_of_equal_rules() -> None:
    after = Placement.from_value({"": [0], "app": [0]}).after_split(0, 1)
    assert after.as_value() == {"": [0], "app": [0, 1]}


def test_split_without_a_prefix_divides_the_rule_that_the_source_shares() -> None:
    after = Placement.from_value({"": [0], "app": [0, 1]}).after_split(0, 2)
    assert (after.owners_below(("app",)), after.as_value()[""]) == ([0, 1, 2], [0])


@given(st.integers(0, (1 << 62) - 1), st.integers(0, 255))
def test_replica_id_names_its_shard(drawn: int, shard: int) -> None:
    replica = id_in_shard(drawn << 1 | 1, shard)
    assert shard_of_replica(replica) == shard
    assert 0 < replica < 1 << 63


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ('"" = [0]', '"x" = [0]', "no rule for all other spaces"),
        ("[0, 1]", "[0, 2]", r"has no \[shard.2"),
        ("[0, 1]", "[0]", "gives shard 1 no tenants"),
        ("https://b:1", "https://b:port", "its port is no number"),
        ("https://b:1", "https://a:1", "shards 0 and 1 both have"),
        ("[0, 1]", '{ "0-500" = 0, "500-1023" = 1 }', "each slot"),
        ("[0, 1]", '{ "0-99999999999" = 0, "x" = 1 }', "each slot"),
        ("[0, 1]", "[0, 999]", "expected a shard"),
        ('"app"', '"app/tasks"', "own spaces"),
        ('"app"', '"app//x"', "expected a prefix"),
        ('nodes = { eu = "', 'node = { eu = "', "unknown name 'node'"),
        ('["https://c:1"]', "[]", "an address in each region"),
        ("[place]", "[place", "not TOML"),
    ],
)
def test_wrong_file_is_refused_with_its_cause(tmp_path: Path, old, new, words) -> None:
    path = tmp_path / "shards.toml"
    path.write_text(FILE.replace(old, new))
    with pytest.raises(ConfigError, match=words):
        read_shard_file(path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_split_is_noted_and_finished_in_a_file_that_keeps_its_comments(tmp_path, encoding) -> None:
    path = tmp_path / "shards.toml"
    path.write_bytes(FILE.replace("\n", "\r\n").encode(encoding))
    before = read_shard_file(path).map
    split = Split.of(before, before.placement.after_split(1, 2), Site({"us": ("https://d:1",)}))
    for content in (ShardFile(before, split), ShardFile(split.after)):
        write_shard_file(path, content)
        assert read_shard_file(path) == content
    assert split.after.version == 2
    assert "# Ours." in path.read_text()
    assert "# all the rest" in path.read_text()
