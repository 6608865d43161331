"""The bound and the order of ``BoundedDict``."""

from __future__ import annotations

from crdtmem.common.bounded_dict import BoundedDict


def test_full_dict_drops_the_key_that_was_put_longest_ago() -> None:
    held: BoundedDict[str, int] = BoundedDict(2)
    held.put("a", 1)
    held.put("b", 2)
    held.put("a", 3)
    assert held["b"] == 2
    held.put("c", 4)
    assert list(held.items()) == [("a", 3), ("c", 4)]
