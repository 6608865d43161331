"""A deleted thread stays deleted, leaves no text, and its id can be used again."""

from __future__ import annotations

import pytest

from crdtmem.errors import ConditionFailed
from crdtmem.integrations.langgraph import CrdtSaver
from crdtmem.node import thread_upkeep
from crdtmem.testing import Regions
from tests.integrations.langgraph.branching import (
    CHATS,
    THREAD,
    graphs_in,
    heal,
    said,
    say,
    shop,
    shown,
)


@pytest.fixture
def regions():
    with Regions("eu", "us") as both:
        yield both


def has_text(regions, word):
    """Return whether any region stores a word."""
    regions.converge()
    return any(word in repr([*regions.sync(name).export()]) for name in regions)


@pytest.mark.sampled
@pytest.mark.parametrize("text", ["secret two", "pay secret"])
@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("chat", ["reducer", "delta"])
def test_running_graph_stores_nothing_after_the_deletion(regions, chat, durability, text):
    def during(heard):
        if heard == text:
            CrdtSaver(regions.shared("eu")).delete_thread("t")

    eu, _ = graphs_in(regions, shop(CHATS[chat], during))
    say(eu, "secret one", amount=1)
    assert has_text(regions, "secret")
    with pytest.raises(ConditionFailed) as refusal:
        say(eu, text, durability=durability)
    assert refusal.value.details["is_deleted"]
    assert not has_text(regions, "secret")
    assert said(say(eu, "new")) == shown(eu) == ["new"]


@pytest.mark.sampled
@pytest.mark.parametrize("is_reused", [True, False])
def test_pending_writes_that_land_after_the_deletion_are_removed(regions, is_reused):
    class LateSaver(CrdtSaver):
        def put_writes(self, *arguments):
            held.append(arguments)

    held = []
    eu, _ = graphs_in(regions, shop())
    say(shop().compile(LateSaver(regions.shared("eu"))), "secret")
    eu.checkpointer.delete_thread("t")
    kept = said(say(eu, "new")) if is_reused else []
    assert len(held) == 3
    for arguments in held:
        with pytest.raises(ConditionFailed, match="deleted"):
            eu.checkpointer.put_writes(*arguments)
    assert (has_text(regions, "secret"), shown(eu)) == (False, kept)


def test_checkpoint_that_was_read_before_the_deletion_is_not_put_back(regions):
    eu, _ = graphs_in(regions, shop())
    say(eu, "secret")
    saver = eu.checkpointer
    read = saver.get_tuple(THREAD)
    saver.delete_thread("t")
    with pytest.raises(ConditionFailed, match="deleted"):
        saver.put(read.config, {**read.checkpoint, "id": "z"}, read.metadata, {})
    assert not has_text(regions, "secret")


@pytest.mark.sampled
@pytest.mark.parametrize("has_arrived", [True, False])
@pytest.mark.parametrize("is_reused", [True, False])
def test_turn_of_a_region_that_was_cut_off_is_deleted_too(regions, is_reused, has_arrived):
    eu, us = graphs_in(regions, shop())
    if has_arrived:
        say(eu, "secret one")
        regions.converge()
    regions.cut("eu")
    eu.checkpointer.delete_thread("t")
    kept = [*said(say(eu, "new"))] if is_reused else []
    say(us, "secret two")
    late = us.get_state(THREAD).config
    heal(regions)
    assert len([*us.get_state_history(THREAD)]) == 4 * is_reused
    assert list(regions.sync("eu").conflicts()) == []
    assert us.checkpointer.get_tuple(late) is None
    assert shown(eu) == shown(us) == kept
    assert not has_text(regions, "secret")
    assert said(say(us, "again")) == [*kept, "again"]


def test_thread_that_both_regions_delete_keeps_what_either_began_afterwards(regions):
    eu, us = graphs_in(regions, shop())
    say(eu, "old")
    regions.converge()
    regions.cut("eu")
    for graph, text in (eu, "a"), (us, "b"):
        graph.checkpointer.delete_thread("t")
        say(graph, text)
    heal(regions)
    assert shown(eu) == [*"ab"]


def test_node_removes_a_late_turn_that_no_saver_reads(regions):
    eu, us = graphs_in(regions, shop())
    other = {"configurable": {"thread_id": "other"}}
    say(eu, "secret one"), say(eu, "kept", other)
    regions.converge()
    regions.cut("eu")
    eu.checkpointer.delete_thread("t")
    say(us, "secret two")
    heal(regions)
    assert has_text(regions, "secret")

    regions.advance(ms=thread_upkeep.LOOK_S * 1_000 + 5_000)
    assert (has_text(regions, "secret"), shown(us, other)) == (False, ["kept"])


def test_undo_brings_a_deleted_thread_back(regions):
    eu, _ = graphs_in(regions, shop())
    say(eu, "a")
    CrdtSaver(regions.shared("eu"), author="bot").delete_thread("t")
    regions.sync("eu").undo(author="bot", since=0)
    assert said(say(eu, "b")) == [*"ab"]
