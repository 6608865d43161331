"""A space's short forms, the same embedded, at a node, and inside a transaction."""

from __future__ import annotations

import pytest

from crdtmem import Policy, QuotaExceeded, SyncMemory


def test_many_values_are_set_in_one_transaction(memory: SyncMemory) -> None:
    space = memory.space("many")
    assert space.put_many({"city": "Rome", "nights": 3}).count == 2
    with memory.transaction() as opened:
        opened.space("many").put_many({"city": "Oslo"})
    assert [space.get(key) for key in ("city", "nights")] == ["Oslo", 3]


def test_default_is_for_absent_keys_only(memory: SyncMemory) -> None:
    space = memory.space("defaults")
    space.put("none", None)
    assert (space.get("none", "x"), space.get("absent", "x"), space.get("absent")) == (
        None,
        "x",
        None,
    )


def test_reading_of_value_with_ttl_has_its_expiry(memory: SyncMemory) -> None:
    space = memory.space("expiring")
    space.put("code", 1234, ttl_ms=3_600_000)
    (entry,) = space.register("code").read().siblings
    assert entry.expires_at_us - entry.physical_us in range(3_500_000_000, 3_700_000_000)


def test_policy_is_read_as_it_was_set(memory: SyncMemory) -> None:
    space = memory.space("ruled")
    assert space.policy() == Policy()
    written = space.set_policy(Policy(resolver="keep_all", quota_keys=7))
    assert space.policy(at_least=written.context) == Policy(resolver="keep_all", quota_keys=7)


def test_policy_counts_for_the_spaces_below_unless_they_choose(memory: SyncMemory) -> None:
    above, below, own = (memory.space(*n.split()) for n in ("firm", "firm eu rome", "firm us"))
    before = below.put("city", "Rome").context
    own.set_policy(Policy(resolver="latest"))
    own.put("city", "Boston")
    after = above.set_policy(Policy(resolver="keep_all", quota_keys=1)).context
    memory.wait_for(after)
    assert below.policy() == above.policy() == Policy(resolver="keep_all", quota_keys=1)
    assert (below.get("city"), own.get("city")) == (["Rome"], "Boston")
    assert below.register("city").read().resolver == "keep_all@1"
    assert [item.value for item in memory.select("firm")] == [["Rome"], "Boston"]
    with pytest.raises(QuotaExceeded):
        memory.space("firm", "new").put_many({"a": 1, "b": 2})
    memory.space("firm", "new").put("a", 1)
    assert memory.space("firm", "new").get("a") == [1]
    assert below.register("city").get(as_of=before) == "Rome"
    assert below.register("city").get(as_of=after) == ["Rome"]
    above.set_policy(Policy(resolver="keep_all", below=False))
    assert (below.get("city"), memory.space("firm", "new").get("a")) == ("Rome", 1)


def test_dot_of_a_write_names_its_moment(memory: SyncMemory) -> None:
    register = memory.space("moments").register("city")
    written = register.set("Rome")
    register.set("Oslo")
    assert register.get(as_of=memory.moment(dot=written.dot)) == "Rome"
    assert register.history().versions[0].dot == written.dot
