"""The comparison of shards finds what one lacks, and offers only what that shard may store."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.policy import HIDDEN_SPACES, policy_key
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.subjects import record_value
from crdtmem.errors import MalformedFrame
from crdtmem.node.access.key_records import KEPT_US
from crdtmem.node.shards import comparison
from crdtmem.node.shards.comparison import (
    BUCKETS,
    ERASED,
    KEY,
    MAYBE_FORGOTTEN,
    NO_ROOM,
    OF_ERASED_PERSON,
    OF_REVOKED_KEY,
    POLICY,
    REVOKED,
    UNANSWERED,
    Holdings,
    Record,
    differences,
    has_taken_tenants,
    shared_spaces,
)

NOW_US = 1_000


def _map(place: dict[str, Any], *regions: str, version: int = 1) -> ShardMap:
    sites = {at: {"nodes": {region: f"https://s{at}:1"}} for at, region in enumerate(regions)}
    return ShardMap.from_value({"version": version, "place": place, "shard": sites})


MAP = _map({"": [0], "app": [0, 1, 2], "europe/shops": [1, 2], "europe": 1}, "us", "eu", "eu")


def _key(name: str, at_us: int = 1, spaces: Any = (), **more: Any) -> Record:
    return Record.of(KEY, name, at_us, {"spaces": list(spaces), "author": "bot", **more})


def _revoked(name: str, at_us: int = 5) -> list[Record]:
    return [_key(name, revoked_us=at_us), Record.of(REVOKED, name, at_us)]


def _policy(at_us: int, quota: int | None, *space: str) -> Record:
    return Record.of(POLICY, policy_key(space or ("app",)), at_us, quota and {"quota_keys": quota})


def _erasure(name: str, person: str) -> Record:
    return Record.of(ERASED, name, 3, record_value(b"secret", person, (), "asked", "dpo", 3))


def _lacking(own: list[Record], offers: dict[int, list[Record]], now_us: int = NOW_US) -> Any:
    return differences(Holdings(own, MAP), 0, offers, now_us)


def _listed(holdings: Holdings, number: int, known: list[int]) -> list[Record]:
    buckets = unpack(pack(holdings.answer(number, known)))["buckets"]
    return [Record.from_row(row) for _, _, rows in buckets for row in rows]


def test_equal_shards_list_nothing_and_one_difference_lists_one_bucket() -> None:
    keys = [_key(f"k{at}") for at in range(1_000)]
    known = Holdings(keys, MAP).digests(1)
    assert Holdings(keys[::-1], MAP).answer(0, known) == {"buckets": [], "more": False}
    listed = _listed(Holdings([*keys, Record.of(REVOKED, "k7", 5)], MAP), 0, known)
    assert len({one.bucket for one in listed}) == 1
    assert [one.record.title for one in _lacking(keys, {1: listed})] == [
        "the revocation of the API key k7"
    ]


def test_long_answer_ends_early_and_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "_ANSWER_BYTES", 100)
    answer = Holdings([_key(f"k{at}") for at in range(500)], MAP).answer(1, [0] * BUCKETS)
    assert (len(answer["buckets"]), answer["more"]) == (1, True)


def test_shard_abroad_is_offered_no_key_or_policy_of_resident_tenants() -> None:
    resident = _key("k", spaces=[("europe", "kunde")], author="jutta", revoked_us=5)
    records = [resident, Record.of(REVOKED, "k", 5), _policy(1, 7, "europe", "shops")]
    holdings = Holdings(records, MAP)
    assert _listed(holdings, 0, [0] * BUCKETS) == [Record.of(REVOKED, "k", 5)]
    assert len(_listed(holdings, 2, [0] * BUCKETS)) == 3
    # Nor does it take them from a shard whose map is outdated.
    assert _lacking([], {1: records, 2: []}) == []


def test_shared_spaces_are_those_with_several_owners() -> None:
    assert shared_spaces(MAP.placement) - HIDDEN_SPACES == {
        ("app",), ("europe",), ("europe", "shops"),
    }  # fmt: skip


def test_revoked_key_never_comes_back() -> None:
    assert _lacking(_revoked("k"), {1: [_key("k")], 2: []}) == []
    (found,) = _lacking([], {1: [_key("k")], 2: _revoked("k")})
    assert (found.record.value["revoked_us"], found.obstacle) == (5, None)
    (found,) = _lacking([], {1: [_key("k")], 2: [Record.of(REVOKED, "k", 5)]})
    assert found.record.value["revoked_us"] == 5
    assert [one.obstacle for one in _lacking([], {1: [_key("k")]})] == [UNANSWERED]


def test_keys_that_come_from_a_revoked_key_do_not_spread() -> None:
    made = [
        _key("before", 4, created_with="leaked"),
        _key("after", 6, created_with="leaked"),
        _key("further", 7, created_with="after"),
    ]
    found = _lacking(_revoked("leaked"), {1: made, 2: []})
    assert {one.record.name: one.obstacle for one in found} == {
        "before": None, "after": OF_REVOKED_KEY, "further": OF_REVOKED_KEY,
    }  # fmt: skip


def test_shard_near_its_limit_takes_no_key_whose_revocation_it_may_have_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(comparison, "MOST_KEYS", 4)
    offered = [_key("old"), _key("new1", 2 * KEPT_US), _key("new2", 2 * KEPT_US), *_revoked("gone")]
    found = _lacking([*map(_key, "abc")], {1: offered, 2: []}, 2 * KEPT_US)
    assert {one.record.name: one.obstacle for one in found} == {
        "old": MAYBE_FORGOTTEN, "new1": None, "new2": NO_ROOM,
    }  # fmt: skip


def test_name_of_an_erased_person_is_not_taken_with_a_key() -> None:
    ended = [_key(name, revoked_us=5, revoked_by="ada") for name in ("held", "ended")]
    ended += [Record.of(REVOKED, name, 5) for name in ("held", "ended")]
    offered = [_erasure("e", "ada"), _key("valid", author="ada"), *ended]
    found = _lacking([_key("held")], {1: offered, 2: []})
    assert [(one.record.name, one.obstacle) for one in found] == [
        ("held", None), ("e", None), ("valid", OF_ERASED_PERSON),
    ]  # fmt: skip
    assert "ada" not in str([one.record for one in found if one.obstacle is None])


@pytest.mark.parametrize("seed", range(20))
def test_shards_end_with_the_latest_policy_and_all_revocations_in_any_order(seed: int) -> None:
    rng = Random(seed)
    shards: list[dict[Any, Record]] = [{}, {}, {}]
    versions = [_policy(at, rng.choice([None, 1, 2])) for at in range(1, 5)]
    made = [*versions, _erasure("e", "ada"), _key("a"), _key("b"), _revoked("a")[1]]
    for record in made:
        for held in rng.sample(shards, rng.randint(1, 2)):
            held[record[:2]] = record
    for number in [*rng.choices(range(3), k=4), *range(3)]:
        offers = {at: list(held.values()) for at, held in enumerate(shards) if at != number}
        own = Holdings(shards[number].values(), MAP)
        for record, _, obstacle in differences(own, number, offers, NOW_US):
            assert obstacle is None
            shards[number][record[:2]] = record
    for held in shards:
        policy = held.get(versions[-1][:2])
        assert (policy and policy.value) == versions[-1].value
        assert {(ERASED, "e"), (KEY, "a"), (KEY, "b")} <= held.keys()
        assert (REVOKED, "a") in held or held[KEY, "a"].value["revoked_us"] == 5


@pytest.mark.parametrize(
    "row", [(), ("policy", "member:1", 1, {}), ("erasure", "e", 1, {}), ("API key", "k", 1, None)]
)
def test_malformed_record_is_refused(row: Any) -> None:
    with pytest.raises(MalformedFrame):
        Record.from_row(row)


def test_only_a_later_split_of_this_shard_takes_its_tenants() -> None:
    own = _map({"": [0], "app": [0, 1]}, "eu", "eu")
    of_zero = _map({"": [0], "app": [0, 2, 1, 1]}, "eu", "eu", "eu", version=2)
    of_one = _map({"": [0], "app": [0, 0, 1, 2]}, "eu", "eu", "eu", version=2)
    edited = _map({"": [0], "app": [2, 1, 0, 1]}, "eu", "eu", "eu", version=2)
    assert has_taken_tenants(own, 0, of_zero, 2)
    assert not has_taken_tenants(own, 0, of_zero, 1)
    assert not has_taken_tenants(own, 0, of_zero._replace(version=1), 2)
    assert not has_taken_tenants(own, 0, of_one, 2)
    assert not has_taken_tenants(own, 0, edited, 2)
