"""A bitmap of dots behaves as a set of them."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.crdt.dot_bitmap import DotBitmap
from crdtmem.crdt.entries import pack_dot
from crdtmem.crdt.version_vector import VersionVector
from tests.support.depth import examples

_REPLICAS = (1, 2, (1 << 64) - 1)
_SEQUENCES = st.integers(1, 20) | st.integers(250, 260) | st.integers(510, 515) | st.just(1 << 62)
_DOTS = st.builds(pack_dot, st.sampled_from(_REPLICAS), _SEQUENCES)
_SETS = st.sets(_DOTS)


@settings(max_examples=examples(200))
@given(ours=_SETS, theirs=_SETS, run=st.tuples(_DOTS, st.integers(1, 600)), data=st.data())
def test_bitmap_behaves_as_set(
    ours: set[int], theirs: set[int], run: tuple[int, int], data: st.DataObject
) -> None:
    first, count = run
    mine, other = DotBitmap(ours), DotBitmap(theirs)
    mine.add_run(first, count)
    ours = ours | set(range(first, first + count))
    assert list(mine) == sorted(ours)
    assert [dot in mine for dot in sorted(theirs)] == [dot in ours for dot in sorted(theirs)]
    assert list(mine | other) == sorted(ours | theirs)
    assert list(mine & other) == sorted(ours & theirs)
    assert list(mine - other) == sorted(ours - theirs)
    ends = {
        replica: data.draw(_SEQUENCES) for replica in data.draw(st.sets(st.sampled_from(_REPLICAS)))
    }
    vector = VersionVector(ends)
    assert list(mine.within(vector)) == sorted(dot for dot in ours if vector.covers(dot))
    mine.difference_update(theirs)
    assert list(mine) == sorted(ours - theirs)
