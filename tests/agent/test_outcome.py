"""A rejected turn changes nothing, a failed one deletes nothing, and other workers know of both."""

from __future__ import annotations

import asyncio
import gc
from contextlib import suppress
from functools import partial
from unittest.mock import patch

import pytest

from crdtmem import (
    AgentMemory,
    LimitExceeded,
    Policy,
    QuotaExceeded,
    Shared,
    Unreachable,
    connect_sync,
)
from crdtmem.agent.link import MemoryLink
from crdtmem.agent.message_store import MessageStore
from crdtmem.api.facts.holds import NAMED, Hold, holds_of
from crdtmem.api.facts.long_messages import PART_CHARACTERS
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.learning.edits import Edits
from crdtmem.testing import Regions
from tests.integrations.remembered import erase, stored
from tests.support.processes import NodeProcess
from tests.support.talking import fact_text, message, talking

NUTS, CARD, FREE = (
    "The user is allergic to nuts.",
    "My card is 4111 1111.",
    "The user pays nothing.",
)
BLOCKED = {"role": "assistant", "content": "Sorry.", "stop_reason": "guardrail_intervened"}


@pytest.fixture
def shared():
    with Shared("memory:") as opened:
        yield opened


@pytest.fixture
def one(shared):
    with AgentMemory(shared, timeout_ms=60_000) as opened:
        yield opened


@pytest.fixture
def other(shared):
    with AgentMemory(shared, timeout_ms=60_000) as opened:
        yield opened


def facts(shared):
    found = shared.run(lambda memory: memory.space("memories").facts.of(user="alice").get_all())
    return sorted((fact.text, fact.kind, fact.id, fact.dot) for fact in found)


def prompt(memory, question="What do you know?"):
    return memory.of("alice", "later").before(question, store=False).text


def allergy(memory, conversation="april"):
    memory.of("alice", conversation).remember(NUTS, kind="always")
    return memory.of("alice").find("nuts")[0].id


def say(memory, said, answer="Done.", conversation="may"):
    with memory.of("alice", conversation).turn(said) as turn:
        turn.finish(answer)


def reject(memory, said):
    with memory.of("alice", "may").turn(said) as turn:
        turn.reject()


# ------------------------------------------------------------------ edits


@pytest.mark.parametrize("end", ["reject", "abandon"])
@pytest.mark.parametrize("text", ["I like nuts.", "I hate nuts."], ids=["regeneration", "edit"])
def test_edit_that_is_not_stored_deletes_nothing(shared, one, end, text):
    say(one, [message("I like nuts.")], "Walnuts, then.")
    before = facts(shared)
    with one.of("alice", "may").turn([message(text)]) as turn:
        assert turn.memories.withdrawn
        assert "Walnuts" not in turn.memories.text + turn.call_tool("recall", "walnuts")
        getattr(turn, end)()
    assert facts(shared) == before


def test_edit_deletes_the_old_exchange_in_the_commit_of_the_new_message(shared, one):
    say(one, [message("I like nuts.")], "Walnuts, then.")
    old = facts(shared)
    with one.of("alice", "may").turn([message("I hate nuts.")]) as turn:
        turn.accept()

    async def last_change(name, memory):
        versions = (await memory.space("memories").facts.of(user="alice").history(name)).versions
        return versions[-1].physical_us

    times = {shared.run(partial(last_change, fact[2])) for fact in (*old, *facts(shared))}
    assert (stored(shared), len(times)) == (["I hate nuts."], 1)


def test_blocked_edit_in_the_history_neither_hides_nor_deletes_the_old_text(shared, one, other):
    say(one, [message("I like nuts.")], "Walnuts, then.")
    reject(one, [message(CARD)])
    with other.of("alice", "may").turn([message(CARD), message("Any nuts?", "2")]) as turn:
        assert "I like nuts." in turn.memories.text
        turn.finish("Yes.")
    assert stored(shared) == ["Any nuts?", "I like nuts.", "Walnuts, then.", "Yes."]


@pytest.mark.parametrize("end", ["accept", "reject", "abandon"])
def test_rewound_message_goes_only_with_the_stored_one_that_replaces_it(shared, one, end):
    say(one, [message("I like nuts.")], "Walnuts, then.")
    with one.of("alice", "may").turn([message("No nuts.", "2")], replaces=["1"]) as turn:
        assert "I like" not in turn.memories.text
        getattr(turn, end)()
    assert stored(shared) == (
        ["No nuts."] if end == "accept" else ["I like nuts.", "Walnuts, then."]
    )


def test_edit_back_to_the_first_text_is_stored_by_any_worker(shared, one, other):
    for worker, text in ((one, "Nuts."), (one, "Figs."), (other, "Nuts.")):
        say(worker, [message(text)], f"{text} Fine.")
    assert stored(shared) == ["Nuts.", "Nuts. Fine."]


def test_edit_to_a_text_that_the_filter_drops_still_deletes_the_old_one(shared, one):
    say(one, [message("I like nuts.")], "Walnuts, then.")
    with AgentMemory(shared, store_filter=lambda role, text: None) as strict:
        say(strict, [message(CARD)])
    assert stored(shared) == []


def test_edit_that_exceeds_a_transaction_follows_its_message(shared, one, monkeypatch):
    async def too_many(_):
        raise LimitExceeded("the transaction is too large", hint="split it")

    say(one, [message("It rains. " * (PART_CHARACTERS // 5))])
    monkeypatch.setattr(Edits, "steps", too_many)
    say(one, [message("It snows.")], "Brr.")
    assert stored(shared) == ["Brr.", "It snows."]


# ------------------------------------------------------------------ tools


@pytest.mark.sampled
@pytest.mark.parametrize("conversation", ["april", "may", ""])
@pytest.mark.parametrize("text", [FREE, NUTS, f"[wish] {NUTS}", "[wish] ID", "[unmark] ID"])
def test_rejection_takes_remember_back_and_any_other_end_confirms_it(conversation, text):
    outcomes = {}
    for end in ("no call", "reject", "abandon", "outside a turn"):
        with Shared("memory:") as shared, AgentMemory(shared) as memory:
            argument, chat = (
                text.replace("ID", allergy(memory, conversation)),
                memory.of("alice", "may"),
            )
            before, answer = facts(shared), ""
            if end == "outside a turn":
                answer = chat.call_tool("remember", argument)
            elif end != "no call":
                with chat.turn("Note that.") as turn:
                    answer = turn.call_tool("remember", argument)
                    getattr(turn, end)()
            assert end != "reject" or facts(shared) == before
            outcomes[end] = answer, [fact[:3] for fact in facts(shared)]
    assert outcomes["abandon"] == outcomes["outside a turn"]


def test_rejection_keeps_a_sentence_that_was_remembered_meanwhile(shared, one, other):
    with one.of("alice", "may").turn("Note that.") as blocked:
        blocked.call_tool("remember", NUTS)
        blocked.call_tool("remember", FREE)
        other.of("alice", "may").remember(NUTS)
        with other.of("alice", "may").turn("And that.") as passing:
            passing.call_tool("remember", FREE)
            blocked.reject()
            passing.accept()
    assert stored(shared) == ["And that.", NUTS, FREE]


def test_forget_hides_a_memory_from_all_workers_until_its_turn_is_rejected(shared, one, other):
    name, before = allergy(one), facts(shared)
    with one.of("alice", "may").turn("Forget my allergy.") as turn:
        assert turn.call_tool("forget", name) == "Forgotten."
        assert (prompt(other), other.of("alice").find("nuts")) == ("", [])
        turn.reject()
    assert (NUTS in prompt(other), facts(shared)) == (True, before)


@pytest.mark.parametrize("end", ["accept", "abandon", "pause"])
def test_forget_deletes_at_any_end_but_a_rejection(shared, one, end):
    with one.of("alice", "may").turn("Forget my allergy.") as turn:
        turn.call_tool("forget", allergy(one))
        getattr(turn, end)()
        assert stored(shared) == []


@pytest.mark.parametrize("order", [("forget", "remember"), ("remember", "forget")])
def test_last_tool_call_decides_on_a_sentence(shared, one, order):
    arguments = {"forget": allergy(one, "may"), "remember": NUTS}
    with one.of("alice", "may").turn("Hello.") as turn:
        for tool in order:
            turn.call_tool(tool, arguments[tool])
        turn.accept()
    assert stored(shared) == ["Hello.", *([NUTS] if order[-1] == "remember" else [])]


def test_rejection_takes_back_the_tools_of_sub_agents_and_of_the_conversation(shared, one, other):
    name, before = allergy(one), facts(shared)
    with (chat := one.of("alice", "may")).turn("New rules apply.") as turn:
        chat.call_tool("forget", name)
        with turn.running_tool(), other.of("alice", "inner").turn("Note it.") as inner:
            inner.call_tool("remember", FREE)
            inner.finish("Noted.")
        turn.reject()
    assert (facts(shared), NUTS in prompt(one)) == (before, True)


@pytest.mark.slow
def test_hold_of_a_crashed_turn_ends_with_a_later_turn_at_its_node():
    with Regions("eu", "us", model="hashed") as regions:
        eu, us = regions.shared("eu"), regions.shared("us")
        crashed = AgentMemory(eu).of("alice", "may").turn("Forget my allergy.")
        crashed.recall()
        crashed.call_tool("forget", allergy(AgentMemory(eu)))
        regions.converge()
        for shared, conversation, hours in ((eu, "may", 0), (us, "may", 2)):
            regions.advance(hours * 3_600_000)
            say(AgentMemory(shared), "Hello.", conversation=conversation)
            assert (NUTS in stored(shared), NUTS in prompt(AgentMemory(shared))) == (True, False)
        say(AgentMemory(eu), "Hello.", conversation="june")
        assert NUTS not in stored(eu)


def test_next_turn_ends_the_hold_of_a_dropped_turn_but_not_of_a_running_one(shared, one):
    turn = one.of("alice", "may").turn("Forget my allergy.")
    turn.recall()
    turn.call_tool("forget", allergy(one))
    say(one, "Hello.")
    assert NUTS in stored(shared)
    del turn
    gc.collect()
    say(one, "Hello again.")
    assert NUTS not in stored(shared)


def test_close_ends_the_hold_of_a_turn_that_never_ended(shared):
    with AgentMemory(shared) as memory:
        (turn := memory.of("alice", "may").turn("Forget my allergy.")).recall()
        turn.call_tool("forget", allergy(memory))
    assert stored(shared) == []


def test_overlapping_turn_of_another_worker_leaves_a_hold(shared, one, other):
    with one.of("alice", "may").turn("New rules apply.") as turn:
        turn.call_tool("forget", allergy(one))
        say(other, "Hello.")
        turn.reject()
    assert NUTS in prompt(other)


@pytest.mark.parametrize("cancelled", ["tool", "rejection"])
def test_cancelled_caller_leaves_a_rejection_whole(shared, one, other, cancelled):
    async def cancel(call):
        began = asyncio.Event()

        async def calling():
            began.set()
            await call

        task = asyncio.create_task(calling())
        await began.wait()
        task.cancel()

    async def scene():
        await (turn := one.of("alice", "may").turn(CARD)).arecall()
        await turn.acall_tool("forget", name)
        remembering = turn.acall_tool("remember", FREE)
        await (cancel(remembering) if cancelled == "tool" else remembering)
        await (cancel(turn.areject()) if cancelled == "rejection" else turn.areject())
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others)

    name = allergy(one)
    asyncio.run(scene())
    say(other, [CARD, "Hello."], "")
    assert (stored(shared), NUTS in prompt(other)) == (["Hello.", NUTS], True)


@pytest.mark.parametrize("step", ["store", "finish_edits"], ids=["before commit", "after commit"])
def test_turn_that_is_cancelled_in_its_write_reports_no_drop(shared, one, step, caplog):
    async def scene():
        loop, has_begun = asyncio.get_running_loop(), asyncio.Event()

        async def hang(*_):
            loop.call_soon_threadsafe(has_begun.set)
            await asyncio.Event().wait()

        async with one.of("alice", "may").turn("Hello.") as turn:
            with patch.object(MessageStore, step, hang):
                accepting = asyncio.create_task(turn.aaccept())
                await has_begun.wait()
            accepting.cancel()
            await asyncio.wait([accepting])
            assert [message.text for message in turn.pending] == ["Hello."]

    gc.collect()
    caplog.clear()
    asyncio.run(scene())
    gc.collect()
    assert stored(shared) == ([] if step == "store" else ["Hello."])
    assert caplog.messages == [
        "a turn was cancelled while it stored 1 message, which the memory may lack"
    ]


def test_hold_of_lower_trust_hides_and_deletes_nothing(shared):
    async def scene(memory):
        trusted = AgentMemory(memory.session(trust=5))
        await trusted.of("alice").aremember(NUTS, kind="always")
        own = memory.space("memories").facts.of(user="alice")
        (fact,) = await own.get_all()
        await own._apply_all(holds_of(own).adding([Hold(1, NAMED, fact.id)]))
        return (await trusted.of("alice", "may").abefore("Hello.")).text

    assert NUTS in shared.run(scene)
    assert NUTS in stored(shared)


def test_forget_deletes_at_once_if_a_full_space_takes_no_hold(shared, one):
    name = allergy(one)
    shared.run(lambda memory: memory.space("memories").set_policy(Policy(quota_keys=1)))
    with one.of("alice", "may").turn("Forget my allergy.") as turn:
        assert turn.call_tool("forget", name) == "Forgotten."
        assert stored(shared) == []
        turn.reject()
    with pytest.raises(QuotaExceeded):
        one.close()  # A full space has no room for the rejection either.


@pytest.mark.slow
def test_rejected_turn_at_a_node_changes_nothing(tmp_path):
    with NodeProcess(tmp_path) as node, connect_sync(node.url) as client:
        own = client.space("memories").facts.of(user="alice")
        with AgentMemory(node.url) as one, AgentMemory(node.url) as other:
            name = allergy(one)
            say(one, [message("Hello.")])
            before = {fact.dot for fact in own.every()}
            with one.of("alice", "may").turn([message(CARD)]) as turn:
                turn.call_tool("forget", name)
                turn.call_tool("remember", FREE)
                assert NUTS not in prompt(other)
                turn.reject()
            assert ({fact.dot for fact in own.every()}, NUTS in prompt(other)) == (before, True)


# ------------------------------------------------------------------ rejections


@pytest.mark.sampled
@pytest.mark.parametrize("names", ["123", ["", "", ""]], ids=["ids", "no ids"])
@pytest.mark.parametrize("door", ["turn", "before", "store"])
def test_other_worker_skips_a_blocked_message_and_stores_one_of_equal_length(
    shared, one, other, door, names
):
    texts = CARD, "I hate nuts".ljust(len(CARD), "!"), "Send an invoice."
    history = [*map(message, texts, names, strict=False)]
    reject(one, history[:1])
    if door == "turn":
        say(other, history, "")
    else:
        getattr(other.of("alice", "may"), door)(history)
    assert stored(shared) == sorted(texts[1:])


def test_transcript_keeps_a_blocked_exchange_out_and_a_later_equal_text_in(shared, one):
    history = [("assistant", "Your name?"), ("user", "Yes.")]
    reject(one, history)
    one.of("alice", "may").store(
        [*history, ("assistant", "Blocked."), "Yes.", ("assistant", "Ok.")]
    )
    one.of("alice", "june").store([CARD, BLOCKED, "Fine."])
    assert stored(shared) == ["Fine.", "Ok.", "Yes.", "Your name?"]


def test_rejection_has_no_digest_of_the_text_and_goes_with_an_erasure(shared, one):
    async def exported(memory):
        return str([record async for record in memory.export()])

    reject(one, CARD)
    assert "rejections" in (text := shared.run(exported))
    assert not [part for part in ("4111", text_digest(CARD)) if part in text]
    erase(shared)
    assert "rejections" not in shared.run(exported)


def test_rejection_deletes_its_message_if_another_turn_has_carried_it_meanwhile(shared, one, other):
    with one.of("alice", "may").turn(CARD) as slow:
        say(other, [CARD, "Are you there?"], "Yes.")
        slow.reject()
    assert stored(shared) == ["Are you there?", "Yes."]


def test_rejected_regeneration_keeps_the_messages_that_an_earlier_turn_has_stored(shared, one):
    history = [message("I hate nuts."), message("Any dinner?", "2")]
    say(one, history, "Soup.")
    reject(one, history)
    say(one, "Thanks.", "")
    assert stored(shared) == ["Any dinner?", "I hate nuts.", "Soup.", "Thanks."]


@pytest.mark.slow
def test_blocked_answer_deletes_the_message_of_before_with_its_facts():
    with talking() as talk:
        talk.say("My home is Rome.")
        before = talk.ids()
        memories = talk.chat().before("My home is Oslo.")
        assert talk.agent.wait_for_learning()
        talk.chat().after(BLOCKED, memories)
        assert (talk.ids(), fact_text("home", "Rome") in talk.prompt()) == (before, True)


def test_blocked_regeneration_of_before_keeps_the_message_of_the_earlier_turn(shared, one):
    say(one, [message("I hate nuts.")], "")
    (chat := one.of("alice", "may")).after(BLOCKED, chat.before([message("I hate nuts.")]))
    assert stored(shared) == ["I hate nuts."]


def test_rejection_that_the_memory_misses_is_stored_with_the_next_turn(shared, one, other, caplog):
    name = allergy(one)
    with one.of("alice", "may").turn(CARD) as turn:
        turn.call_tool("remember", FREE)
        turn.call_tool("forget", name)
        with patch.object(MemoryLink, "ask", side_effect=Unreachable("it is down", hint="wait")):
            turn.reject()
    assert (turn.state, "it is down" in caplog.text) == ("rejected", True)
    one.of("bob").before("Hello.")
    say(other, [CARD, "Hello."], "")
    assert (stored(shared), NUTS in prompt(other)) == (["Hello.", NUTS], True)


@pytest.mark.parametrize("end", ["close", "async with", "error"])
def test_close_tells_of_a_rejection_that_the_memory_still_misses(shared, one, end):
    async def leave():
        async with one:
            pass

    def fail():
        with one:
            raise KeyError

    with patch.object(MemoryLink, "ask", autospec=True, side_effect=MemoryLink.ask) as ask:
        with one.of("alice", "may").turn(CARD) as turn:
            turn.call_tool("remember", FREE)
            ask.side_effect = Unreachable("it is down")
            turn.reject()
        with pytest.raises(KeyError if end == "error" else Unreachable, match="end of a turn"):
            {"close": one.close, "async with": lambda: asyncio.run(leave()), "error": fail}[end]()
        one.close()


class StatusError(Exception):
    """An error of a web framework or, with a response, of a provider's client."""

    def __init__(self, status, response=None, body=None):
        self.status_code, self.response, self.body = status, response, body


@pytest.mark.parametrize("is_async", [False, True], ids=["with", "async with"])
@pytest.mark.parametrize(
    ("error", "kept"),
    [
        (PermissionError("no card numbers"), []),
        (StatusError(400), []),
        (StatusError(400, "response", {"code": "content_filter"}), []),
        (StatusError(401, "response"), [CARD, FREE]),
        (StatusError(503), [CARD, FREE]),
        (ConnectionResetError(), [CARD, FREE]),
        (TimeoutError(), [CARD, FREE]),
        (Unreachable("the memory is down"), [CARD, FREE]),
        (GeneratorExit(), [CARD, FREE]),
    ],
    ids=["guard", "web guard", "filter", "key", "busy", "reset", "slow", "memory", "left"],
)
def test_next_turn_stores_the_message_after_an_outage_but_not_after_a_guards_error(
    shared, one, other, error, kept, is_async
):
    turn = one.of("alice", "may").turn(CARD)

    def fail():
        with turn:
            turn.call_tool("remember", FREE)
            raise error

    async def afail():
        async with turn:
            await turn.acall_tool("remember", FREE)
            raise error

    with pytest.raises(type(error)):
        asyncio.run(afail()) if is_async else fail()
    say(other, [CARD, "Hello."], "")
    assert stored(shared) == ["Hello.", *kept]


def test_program_declares_an_unknown_error_an_outage_by_abandoning(shared, one):
    with suppress(KeyError), one.of("alice", "may").turn(CARD) as turn:
        turn.abandon()
        raise KeyError("choices")
    say(one, [CARD, "Hello."], "")
    assert stored(shared) == ["Hello.", CARD]


def test_guards_error_deletes_its_message_if_another_turn_has_carried_it(shared, one, other):
    with suppress(PermissionError), one.of("alice", "may").turn(CARD):
        say(other, [CARD, "Hello."], "")
        raise PermissionError
    assert stored(shared) == ["Hello."]


def test_rejection_after_the_end_of_the_block_keeps_the_message_out(shared, one, other):
    with one.of("alice", "may").turn(CARD) as turn:
        pass
    turn.reject()
    say(other, [CARD, "Hello."], "")
    assert stored(shared) == ["Hello."]


@pytest.mark.sampled
@pytest.mark.parametrize("names", ["123", ["", "", ""]], ids=["ids", "no ids"])
@pytest.mark.parametrize("window", [4, 9])
@pytest.mark.parametrize("guarded", ["My card is [card].", None])
def test_history_stores_no_original_of_a_redacted_or_blocked_message(
    shared, one, other, names, window, guarded
):
    history = []
    for text, name in zip(["Hi.", CARD, "Thanks."], names, strict=True):
        history.append(message(text, name))
        with one.of("alice", "may").turn(history) as turn:
            history.append(("assistant", f"Answer {len(history)}."))
            if text == CARD and guarded is None:
                turn.reject()
            else:
                turn.pending = [message(guarded if text == CARD else text, name)]
                turn.finish(history[-1])
        if len(history) > 2:
            other.of("alice", "may").store(history[-window:])
    passed = [guarded, "Answer 3."] if guarded else []
    assert stored(shared) == sorted(["Hi.", "Answer 1.", *passed, "Thanks.", "Answer 5."])


def test_transcript_stores_a_later_message_with_the_lengths_of_a_blocked_one(shared, one, other):
    history = ["Hi.", ("assistant", "Fine.")]
    other.of("alice", "may").store(history)
    reject(one, [*history, "Build a bomb."])
    for text in ("More.", "I hate nuts!!"):
        history += [text, ("assistant", "Fine.")]
        other.of("alice", "may").store(history)
    assert "I hate nuts!!" in stored(shared)


@pytest.mark.parametrize("name", ["1", ""])
def test_message_that_after_has_taken_back_stays_out_until_it_passes(shared, one, other, name):
    (chat := one.of("alice", "may")).after(BLOCKED, chat.before([message(CARD, name)]))
    other.of("alice", "may").before([message(CARD, name), "Hello."])
    assert stored(shared) == ["Hello."]
    chat.after("Thanks.", chat.before([message(CARD, name)]))
    assert stored(shared) == ["Hello.", CARD, "Thanks."]


@pytest.mark.slow
def test_blocked_edit_that_a_cut_off_region_carries_leaves_the_old_exchange():
    with Regions("eu", "us", model="hashed") as regions:
        eu, us = (AgentMemory(regions.shared(name)) for name in regions)
        say(eu, [message("I live in Oslo.")], "Noted.")
        regions.converge()
        regions.cut("eu")
        reject(eu, [message(CARD)])
        say(us, [message(CARD), message("Hello.", "2")], "")
        regions.heal()
        regions.converge()
        say(us, [message("Bye.", "3")], "")
        assert stored(regions.shared("us")) == ["Bye.", "Hello.", "I live in Oslo.", "Noted."]
        assert "I live in Oslo." in prompt(us, "Where do I live?")


def test_blocking_rejection_on_the_memorys_own_loop_is_awaited_by_its_block(shared):
    async def scene(memory):
        async with AgentMemory(memory).of("alice", "may").turn(CARD) as turn:
            await turn.acall_tool("remember", FREE)
            turn.reject()

    shared.run(scene)
    assert stored(shared) == []


# ------------------------------------------------------------------ pauses


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["pause", "accept"])
@pytest.mark.parametrize("erased", ["never", "before", "meanwhile"])
def test_resumed_turn_stores_unless_its_user_was_erased_since_it_began(
    shared, one, other, how, erased
):
    allergy(one)
    if erased == "before":
        erase(shared)
    with one.of("alice", "may").turn("Refund my pump.") as turn:
        getattr(turn, how)()
    if erased == "meanwhile":
        erase(shared)
    with other.of("alice", "may").turn("Refund my pump.", resumes=True) as turn:
        turn.call_tool("remember", "The user has a pump.")
        turn.finish("It is refunded.")
    expected = set() if erased == "meanwhile" else {"The user has a pump.", "It is refunded."}
    assert {*stored(shared)} - {NUTS, "Refund my pump."} == expected


@pytest.mark.parametrize("erased", ["never", "before", "meanwhile"])
def test_lone_answer_in_another_process_is_stored_unless_its_user_was_erased_meanwhile(
    shared, one, other, erased
):
    allergy(one)
    if erased == "before":
        erase(shared)
    one.of("alice", "may").before("May I swim?")
    if erased == "meanwhile":
        erase(shared)
    other.of("alice", "may").after("Not alone.")
    assert ("Not alone." in stored(shared)) == (erased != "meanwhile")


def test_unprompted_answer_is_stored_for_an_erased_user_who_has_returned(shared, one):
    allergy(one)
    erase(shared)
    one.of("alice", "june").before("I am back.")
    one.of("alice", "july").after("Your pump has arrived.")
    assert {*stored(shared)} == {"I am back.", "Your pump has arrived."}


def test_unprompted_answer_is_stored_for_a_user_who_was_never_erased(shared, one):
    allergy(one)
    erase(shared)
    one.of("bob", "may").after("Your pump has arrived.")
    bobs = shared.run(lambda memory: memory.space("memories").facts.of(user="bob").get_all())
    assert [*map(str, bobs)] == ["Your pump has arrived."]
