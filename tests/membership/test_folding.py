"""Members write folds by themselves, and all of them read each other's tokens."""

from __future__ import annotations

import pytest

from crdtmem.crdt.entries import as_siblings
from crdtmem.crdt.folds import FOLD_PREFIX, Folds
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.streams.fields import GROUP, fields_of, joined_position
from crdtmem.membership.members import REGISTER
from tests.support.engines import SPACE, World
from tests.support.former_members import add_former_members

pytestmark = pytest.mark.slow


def test_token_keeps_its_meaning_after_restart_and_eviction_of_the_writer() -> None:
    world = World(1)
    nodes = world.cluster("abc")
    add_former_members(nodes, 12, at_once=4)
    world.spend(15)
    state = nodes[1].engine.state
    whole, held = state.vector.copy(), state.folds.fold(state.vector)
    assert len(held) <= 4
    (writer,) = {fold.writer for fold in state.folds}
    staying = [node for node in nodes if node.id != writer]
    next(node for node in nodes if node.id == writer).kill()
    staying[0].evict(writer)
    add_former_members(staying, 3)
    world.spend(15)
    staying[1].kill()
    for node in (staying[0], staying[1].start()):
        state = node.engine.state
        assert state.folds.unfold(held, state.vector) == whole
    state = staying[0].engine.state
    assert len(state.folds.fold(state.vector)) == 3


def test_position_of_a_group_is_stored_folded() -> None:
    (node,) = World(3).cluster("a")
    add_former_members([node], 40)
    replica, position = node.engine.replica, node.engine.replica.context
    ticket = node.operate("stream", "s", "commit", "group", str(position))
    node.world.until(lambda: ticket in node.replies, "a commit")
    stored = as_siblings(fields_of(replica.state, (SPACE, "s"))[GROUP + "group"])
    assert (len(stored[0][1]), joined_position(stored)) == (4, position.vector)


def test_each_former_member_is_listed_in_one_record_only() -> None:
    (node,) = World(4).cluster("a")
    for _ in range(3):
        add_former_members([node], 8)
    node.world.spend(15)
    folds = [*node.engine.state.folds]
    listed = [name for fold in folds for name in fold.cuts]
    assert len(listed) == len({*listed}) > 20
    assert [fold.base for fold in folds] == [0, *[fold.dot for fold in folds[:-1]]]


def test_other_record_of_the_system_space_is_never_read_as_a_fold() -> None:
    (node,) = World(5).cluster("a")
    add_former_members([node], 12)
    slots, folds = node.engine.state.find(SYSTEM_SPACE, REGISTER).slots, Folds()
    renamed = {f"other {key}": slots[key] for key in slots if key.startswith(FOLD_PREFIX)}
    assert renamed
    folds.read(renamed, [*renamed, f"{FOLD_PREFIX}absent"])
    assert not folds.linked
