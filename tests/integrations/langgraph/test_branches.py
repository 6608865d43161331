"""A thread that ran in several regions at once is read, and continued, with the work of all."""

from __future__ import annotations

import operator
import uuid
from contextlib import contextmanager
from typing import Annotated, TypedDict

import pytest
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langgraph.checkpoint.base import id as checkpoint_ids
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt

from crdtmem.api.langgraph import lineage
from crdtmem.api.langgraph.threads import Threads
from crdtmem.errors import ConditionFailed, NotCovered
from crdtmem.integrations.langgraph import CrdtSaver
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

YES = Command(resume=True)


@pytest.fixture
def regions():
    with Regions("eu", "us") as both:
        yield both


def begun(regions, builder=None, **options):
    graphs = graphs_in(regions, builder or shop(), **options)
    say(graphs[0], "a", amount=1)
    regions.converge()
    return graphs


@contextmanager
def apart(regions):
    regions.converge()
    regions.cut("eu")
    yield
    heal(regions)


def conflicts(regions):
    return [one.key for one in regions.sync("eu").conflicts()]


@pytest.mark.sampled
@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("chat", CHATS)
def test_turns_of_both_regions_are_read_in_order_and_continued(regions, chat, durability):
    eu, us = begun(regions, shop(CHATS[chat]))
    with apart(regions):
        for graph, text in (eu, "b"), (eu, "c"), (us, "d"):
            say(graph, text, durability=durability)
    assert eu.get_state(THREAD).values == us.get_state(THREAD).values
    assert shown(eu) == [*"abcd"]
    assert conflicts(regions) == ["/leaves"]
    say(eu, "e", durability=durability)
    regions.converge()
    state = say(us, "f", durability=durability)
    assert (said(state), state["notes"], state["turns"]) == ([*"abcdef"], [*"abcdef"], 6)
    assert (len(state["messages"]), conflicts(regions)) == (6 * 5, [])


@pytest.mark.sampled
@pytest.mark.parametrize("durability", ["sync", "exit"])
@pytest.mark.parametrize("chat", ["reducer", "without ids"])
def test_three_regions_that_join_and_go_on_apart_count_each_turn_once(chat, durability):
    with Regions("eu", "us", "ap") as regions:
        graphs = begun(regions, shop(CHATS[chat]))
        for texts in ("bcd", "efg", "hij"):
            regions.cut("eu")
            regions.cut("us")
            for graph, text in zip(graphs, texts, strict=True):
                say(graph, text, durability=durability)
            heal(regions)
        state = say(graphs[0], "k")
    assert said(state) == state["notes"] == [*"abcdefghijk"]
    assert state["turns"] == 11


@pytest.mark.slow
def test_read_after_many_partitions_loads_one_base(regions, monkeypatch):
    eu, us = begun(regions)
    for number in range(6):
        with apart(regions):
            say(eu, f"b{number}"), say(us, f"c{number}")
    load, loaded = Threads.load, []
    monkeypatch.setattr(Threads, "load", lambda *given: loaded.append(given) or load(*given))
    assert (eu.get_state(THREAD).values["turns"], len(loaded)) == (13, 3)


def test_sum_is_listed_if_its_bases_are_nested_too_deeply(regions, monkeypatch):
    monkeypatch.setattr(lineage, "_MOST_NESTED", 1)
    eu, us = begun(regions)
    for number in range(3):
        with apart(regions):
            say(eu, f"b{number}", durability="exit"), say(us, f"c{number}", durability="exit")
    state = say(eu, "d")
    assert len(said(state)) == len({*said(state)}) == 8
    assert conflicts(regions) == ["/leaves"]


def test_thread_that_began_in_both_regions_is_joined(regions):
    eu, us = graphs_in(regions, shop())
    with apart(regions):
        say(eu, "a"), say(us, "b")
    state = say(eu, "c")
    assert (said(state), state["turns"]) == ([*"abc"], 3)


def test_runs_that_overlap_at_one_node_are_joined(regions):
    graphs = begun(regions, shop())
    steps = graphs[0].stream({"messages": [HumanMessage("b")]}, THREAD, durability="exit")
    next(steps)
    say(graphs[0], "c")
    list(steps)
    state = say(graphs[0], "d")
    assert (sorted(said(state)), state["turns"]) == ([*"abcd"], 4)


@pytest.mark.sampled
@pytest.mark.parametrize("chat", CHATS)
def test_run_that_is_joined_while_it_runs_is_joined_again(regions, chat):
    eu, us = begun(regions, shop(CHATS[chat]))
    regions.cut("eu")
    steps = eu.stream({"messages": [HumanMessage("b")]}, THREAD, durability="sync")
    next(steps)
    say(us, "c")
    heal(regions)
    assert said(say(us, "d")) == [*"abcd"]
    list(steps)
    regions.converge()
    state = say(eu, "e")
    assert (said(state), len(state["messages"]), state["turns"]) == ([*"abcde"], 25, 5)


def test_crashed_run_leaves_its_message_and_no_call_without_results(regions):
    eu, us = begun(regions, shop(during=lambda text: 1 / (text != "crash")))
    with apart(regions):
        with pytest.raises(ZeroDivisionError):
            say(eu, "crash")
        say(us, "c")
    assert said(say(us, "d")) == ["a", "crash", "c", "d"]


def test_different_messages_with_one_id_both_stay_and_a_retry_counts_once(regions):
    eu, us = begun(regions)
    with apart(regions):
        for graph, text in (eu, "b"), (us, "c"):
            sent = [HumanMessage(text, id="2"), HumanMessage("again", id="3")]
            graph.invoke({"messages": sent}, THREAD)
    assert said(say(eu, "d")) == ["a", "b", "c", "again", "d"]


def test_older_branch_expires_with_the_newest(regions):
    savers = [CrdtSaver(regions.shared(name), ttl_ms=4 * 86_400_000) for name in regions]
    eu, us = map(shop().compile, savers)
    with apart(regions):
        say(eu, "a")
        regions.advance(days=2)
        say(us, "b")
    regions.advance(days=3.5)
    assert shown(us) == [*"ab"]
    regions.advance(days=2)
    assert regions.sync("eu").spaces() == []


def test_messages_that_one_branch_has_removed_stay_removed(regions):
    eu, us = begun(regions)
    with apart(regions):
        say(eu, "trim"), say(us, "c")
    assert said(say(us, "d")) == ["trim", "c", "d"]


def test_time_travel_joins_nothing_and_past_checkpoints_stay(regions):
    eu, us = begun(regions)
    first = eu.get_state(THREAD).config
    with apart(regions):
        say(eu, "b"), say(us, "c")
        past = eu.get_state(THREAD).config
    assert shown(us, past) == [*"ab"]
    say(us, "d", first)
    regions.converge()
    assert said(say(eu, "e")) == [*"ade"]


@pytest.mark.sampled
@pytest.mark.parametrize("region", [0, 1])
def test_naming_a_leaf_is_no_time_travel(regions, region):
    graphs = eu, us = begun(regions)
    with apart(regions):
        say(eu, "b"), say(us, "c")
        leaf = graphs[region].get_state(THREAD).config
    assert sorted(said(say(us, "d", leaf))) == [*"abcd"]


@pytest.mark.sampled
@pytest.mark.parametrize("chat", ["reducer", "delta"])
def test_update_of_the_state_keeps_both_branches(regions, chat):
    eu, us = begun(regions, shop(CHATS[chat]))
    with apart(regions):
        say(eu, "b"), say(us, "c")
    update = {"turns": 10, "messages": [HumanMessage("d")]}
    us.update_state(us.get_state(THREAD).config, update, as_node="tools")
    state = say(us, "e")
    assert (said(state), state["notes"], state["turns"]) == ([*"abcde"], [*"abce"], 14)


@pytest.mark.sampled
@pytest.mark.parametrize("when", ["during the cut", "after it"])
@pytest.mark.parametrize("chat", ["reducer", "delta"])
def test_pruning_keeps_both_branches(regions, chat, when):
    eu, us = begun(regions, shop(CHATS[chat]))
    with apart(regions):
        say(eu, "b"), say(us, "c")
        if when == "during the cut":
            eu.checkpointer.prune(["t"])
    us.checkpointer.prune(["t"])
    state = say(us, "d")
    assert (said(state), state["notes"], state["turns"]) == ([*"abcd"], [*"abcd"], 4)
    us.checkpointer.prune(["t"])
    assert len([*us.get_state_history(THREAD)]) == 1


def test_sum_without_its_base_is_a_listed_conflict(regions):
    eu, us = begun(regions)
    with apart(regions):
        for graph, text in (eu, "b"), (us, "c"):
            say(graph, text)
            graph.checkpointer.prune(["t"])
    state = say(us, "d")
    assert (said(state), state["notes"]) == ([*"abcd"], [*"abcd"])
    say(us, "e")
    regions.converge()
    (conflict,) = regions.sync("eu").conflicts()
    assert [one["value"].get("clash") for one in conflict.siblings if "clash" in one["value"]] == [
        "turns"
    ]


def test_deleting_one_run_keeps_the_earlier_ones_of_its_branch(regions):
    eu, us = begun(regions)
    run = str(uuid.uuid4())
    with apart(regions):
        say(eu, "b"), say(eu, "gone", {**THREAD, "metadata": {"run_id": run}}), say(us, "c")
    us.checkpointer.delete_for_runs([run])
    assert shown(us) == [*"abc"]


def test_copy_has_both_branches_also_under_the_id_of_a_deleted_thread(regions):
    eu, us = begun(regions)
    with apart(regions):
        say(eu, "b"), say(us, "c")
    us.checkpointer.delete_thread("copy")
    us.checkpointer.copy_thread("t", "copy")
    assert said(say(us, "d", {"configurable": {"thread_id": "copy"}})) == [*"abcd"]


def test_reader_without_the_graph_gets_all_messages_and_a_chat_is_no_conflict(regions):
    answer = {"messages": [("ai", "Noted.")]}
    builder = StateGraph(MessagesState).add_node("n", lambda _: answer).add_edge(START, "n")
    eu, us = graphs_in(regions, builder)
    with apart(regions):
        say(eu, "a"), say(us, "b")
    assert said(eu.checkpointer.get_tuple(THREAD).checkpoint["channel_values"]) == [*"ab"]
    assert conflicts(regions) == []


def test_clashing_value_stays_listed_until_it_is_written_again(regions):
    eu, us = begun(regions)
    with apart(regions):
        say(eu, "b", amount=2), say(us, "c", amount=3)
    for text in "de":
        assert say(eu, text)["amount"] == 3
        assert conflicts(regions) == ["/leaves"]
    say(eu, "f", amount=4)
    assert conflicts(regions) == []


def _usage(old, new):
    return {name: old.get(name, 0) + new.get(name, 0) for name in old | new}


REDUCERS = {
    "maximum": (int, lambda old, new: max(old, new), [3, 9, 5], 9),
    "floats": (float, operator.add, [0.1, 0.2, 0.7], pytest.approx(1)),
    "text": (str, operator.add, ["a", "b", "c"], "abc"),
    "set": (set, operator.or_, [{1}, {2}, {3}], {1, 2, 3}),
    "sums": (dict, _usage, [{"in": 1}, {"in": 2, "out": 1}, {"in": 2}], {"in": 5, "out": 1}),
    "window": (list, lambda old, new: (old + new)[-3:], [[1, 2, 3], [4], [5]], [3, 4, 5]),
    "calls": (int, lambda old, _: old + 1, ["x", "y", "z"], 3),
    "files": (
        dict, operator.or_, [{"f": "a\nb\nc\n"}, {"f": "A\nb\nc\n"}, {"f": "a\nb\nC\n", "g": ""}],
        {"f": "A\nb\nC\n", "g": ""},
    ),
}  # fmt: skip


@pytest.mark.sampled
@pytest.mark.parametrize("name", REDUCERS)
def test_reducer_joins_its_channel(regions, name):
    kind, reducer, (first, earlier, later), joined = REDUCERS[name]
    state = TypedDict("state", {"value": Annotated[kind, reducer]})  # noqa: UP013
    eu, us = graphs_in(regions, StateGraph(state).add_node("n", lambda _: {}).add_edge(START, "n"))
    eu.invoke({"value": first}, THREAD)
    with apart(regions):
        eu.invoke({"value": earlier}, THREAD), us.invoke({"value": later}, THREAD)
    eu.invoke({}, THREAD)
    assert eu.get_state(THREAD).values["value"] == joined
    assert conflicts(regions) == []


def test_subgraph_with_a_memory_of_its_own_is_joined(regions):
    class Outer(TypedDict):
        text: str
        heard: list

    inner = shop().compile(checkpointer=True)

    def ask(state):
        return {"heard": said(inner.invoke({"messages": [HumanMessage(state["text"])]}))}

    eu, us = graphs_in(regions, StateGraph(Outer).add_node(ask).add_edge(START, "ask"))
    eu.invoke({"text": "a"}, THREAD)
    with apart(regions):
        eu.invoke({"text": "b"}, THREAD), us.invoke({"text": "c"}, THREAD)
    assert eu.invoke({"text": "d"}, THREAD)["heard"] == [*"abcd"]


def test_erasure_of_one_branchs_user_takes_the_joined_checkpoints(regions):
    eu, us = begun(regions)
    with apart(regions):
        say(eu, "secret", {"configurable": {"thread_id": "t", "user_id": "ada"}}), say(us, "c")
    say(us, "d")
    regions.sync("us").erase("ada", reason="asked")
    regions.converge()
    assert (shown(us), list(regions.sync("eu").mentions("secret"))) == ([*"ac"], [])


# ------------------------------------------------------------------ clocks


@pytest.mark.slow
def test_child_is_newest_although_its_parent_has_a_later_id(regions, monkeypatch):
    eu, us = begun(regions)
    with monkeypatch.context() as patch:
        ahead = checkpoint_ids._last_v6_timestamp + 3_600 * 10**7
        patch.setattr(checkpoint_ids, "_last_v6_timestamp", ahead)
        say(eu, "pay")
    regions.converge()
    us.invoke(YES, THREAD)
    say(us, "b")
    assert shown(us) == ["a", "pay", "b"]
    history = [*us.get_state_history(THREAD)]
    assert [one.parent_config for one in history[:-1]] == [one.config for one in history[1:]]
    paged = us.get_state_history(THREAD, before=history[2].config, limit=4)
    assert [one.config for one in paged] == [one.config for one in history[3:7]]
    us.checkpointer.prune(["t"])
    assert shown(us) == ["a", "pay", "b"]


# ------------------------------------------------------------------ questions


@pytest.mark.sampled
@pytest.mark.parametrize("chat", CHATS)
def test_older_question_is_answered_on_its_own_state(regions, chat):
    eu, us = begun(regions, shop(CHATS[chat]))
    with apart(regions):
        say(eu, "pay", amount=100), say(us, "c", amount=500)
    state = us.get_state(THREAD)
    assert (said(state.values), state.interrupts[0].value[1]) == (["a", "c", "pay"], 100)
    answered = us.invoke(YES, THREAD)
    assert (said(answered), answered["paid"]) == (["a", "pay"], 100)
    state = say(us, "d")
    assert (said(state), state["turns"]) == (["a", "c", "pay", "d"], 4)


def test_breakpoint_leads_like_a_question(regions):
    eu, us = graphs_in(regions, shop(), interrupt_before=["tools"])
    with apart(regions):
        say(eu, "b", amount=100)
        say(us, "c", amount=500)
        us.invoke(None, THREAD)
    assert us.get_state(THREAD).next == ("tools",)
    assert us.invoke(None, THREAD)["amount"] == 100
    assert shown(us) == [*"cb"]


def two_questions(regions):
    eu, us = begun(regions)
    with apart(regions):
        (first,) = say(eu, "pay little", amount=100)["__interrupt__"]
        say(us, "pay much", amount=500)
    return eu, first


def test_answer_that_names_neither_of_two_questions_is_always_refused(regions):
    eu, first = two_questions(regions)
    for _ in range(2):
        with pytest.raises(ConditionFailed, match="2 questions") as refusal:
            eu.invoke(YES, THREAD)
    older = {
        "configurable": {"thread_id": "t", "checkpoint_id": refusal.value.details["checkpoints"][0]}
    }
    assert [one.id for one in eu.get_state(older).interrupts] == [first.id]
    state = say(eu, "d")
    assert (said(state, may_wait=True), state["turns"]) == (["a", "pay little", "pay much", "d"], 4)
    assert "paid" not in state


def test_handover_answers_only_its_own_question(regions):
    eu, us = begun(regions)
    with apart(regions):
        say(eu, "pay little", amount=100)
        handed = eu.checkpointer.handover(THREAD)
        say(us, "pay much", amount=500)
    assert us.invoke(YES, handed)["paid"] == 100
    regions.converge()
    with pytest.raises(ConditionFailed, match="since its handover"):
        eu.invoke(YES, handed)
    # The program that has answered it may keep the config for the next question.
    assert us.invoke(YES, handed)["paid"] == 500


def test_kept_handover_does_not_drop_the_answer_to_a_later_question(regions):
    eu, us = begun(regions)
    say(eu, "pay little", amount=100)
    handed = eu.checkpointer.handover(THREAD)
    assert us.invoke(YES, handed)["paid"] == 100
    with apart(regions):
        say(eu, "pay much", amount=500)
        with pytest.raises(NotCovered, match="no such answer"):
            us.invoke(YES, handed)
    assert us.invoke(YES, handed)["paid"] == 500


def test_call_that_regions_answer_differently_tells_of_both_outcomes(regions):
    call = AIMessage("", tool_calls=[{"name": "pay", "args": {}, "id": "1"}])

    def pay(_):
        return {"messages": [ToolMessage(interrupt("Pay?"), tool_call_id="1")]}

    builder = StateGraph(MessagesState).add_node(pay).add_edge(START, "pay")
    eu, us = graphs_in(regions, builder)
    eu.invoke({"messages": [call]}, THREAD)
    with apart(regions):
        eu.invoke(Command(resume="paid"), THREAD), us.invoke(Command(resume="rejected"), THREAD)
    _, result = eu.get_state(THREAD).values["messages"]
    assert result.content.split()[:: len(result.content.split()) - 1] == ["paid", "rejected"]


def test_answer_that_names_its_question_applies_to_that_one(regions):
    eu, first = two_questions(regions)
    assert eu.invoke(Command(resume={first.id: True}), THREAD)["paid"] == 100
    assert eu.invoke(YES, THREAD)["paid"] == 500
    state = say(eu, "d")
    assert (sorted(said(state)), len(state["messages"])) == (
        ["a", "d", "pay little", "pay much"],
        20,
    )


def test_question_in_a_subgraph_is_answered_in_its_branch(regions):
    inner = shop()
    outer = (
        StateGraph(inner.state_schema).add_node("inner", inner.compile()).add_edge(START, "inner")
    )
    eu, us = graphs_in(regions, outer)
    with apart(regions):
        say(eu, "pay", amount=100), say(us, "c", amount=500)
    assert us.invoke(YES, THREAD)["paid"] == 100
    assert shown(us) == ["c", "pay"]


@pytest.mark.sampled
@pytest.mark.parametrize("chat", CHATS)
def test_question_that_both_regions_answer_alike_counts_once(regions, chat):
    eu, us = begun(regions, shop(CHATS[chat]))
    say(eu, "pay")
    with apart(regions):
        eu.invoke(YES, THREAD), say(eu, "c"), us.invoke(YES, THREAD)
    state = say(eu, "d")
    assert (said(state), len(state["messages"]), state["turns"]) == (["a", "pay", "c", "d"], 20, 4)


def test_chat_that_consists_of_interrupts_keeps_the_turns_of_both_regions(regions):
    def listen(_):
        return {"messages": [HumanMessage(interrupt("Go on.")), AIMessage("Noted.")]}

    builder = StateGraph(MessagesState).add_node(listen).add_edge(START, "listen")
    eu, us = graphs_in(regions, builder.add_edge("listen", "listen"))
    say(eu, "a")
    with apart(regions):
        eu.invoke(Command(resume="b"), THREAD), us.invoke(Command(resume="c"), THREAD)
    assert "/leaves" in conflicts(regions)
    eu.invoke(Command(resume="d"), THREAD)
    assert said(us.invoke(Command(resume="e"), THREAD)) == [*"abcde"]
    regions.converge()
    assert "/leaves" not in conflicts(regions)


def test_answer_waits_for_a_question_that_is_on_its_way(regions):
    eu, us = begun(regions)
    say(eu, "pay little", amount=100)
    regions.converge()
    regions.delay("eu", "us", ms=1_000)
    eu.invoke(YES, THREAD), say(eu, "pay much", amount=500)
    assert us.invoke(YES, THREAD)["paid"] == 500


def test_answer_without_its_question_is_refused_until_the_link_heals(regions):
    eu, us = begun(regions)
    with apart(regions):
        say(eu, "pay", amount=100)
        with pytest.raises(NotCovered, match="waits for no such answer"):
            us.invoke(YES, THREAD)
    assert us.invoke(YES, THREAD)["paid"] == 100
