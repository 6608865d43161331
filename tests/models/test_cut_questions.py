"""Tests questions that exceed a server's context, and honest servers whose counts look cut."""

from __future__ import annotations

import asyncio
import json
from itertools import takewhile

import pytest

from crdtmem import AgentMemory, Fact, InvalidValue, ModelExtractor, ModelJudge, NewFact
from crdtmem.testing import Regions
from tests.support.scripted_model import ScriptedModel

TURN = Fact(id="t", text="I moved to Oslo.", created_at_us=1_615_550_400_000_000)
OFFER = Fact(id="o", text="Go by the ferry. " * 230, source="turn:assistant")
KNOWN = [Fact(id=str(n), text=f"The user has seen {'a bay and ' * 9}inn {n}.") for n in range(60)]
FOUND = json.dumps({"facts": [{"quote": "Oslo", "text": "In Oslo."}]})
NOTHING = '{"facts": []}'


class Model:
    """Reads what ``keeps`` leaves of its tokens, and finds a fact only in a whole question."""

    def __init__(self, keeps=lambda tokens: tokens, characters_per_token=4):
        self.keeps, self.characters_per_token, self.asked = keeps, characters_per_token, []

    def __call__(self, instructions, question):
        self.asked.append(question)
        tokens = len(instructions + question) // self.characters_per_token
        read = self.keeps(tokens)
        return FOUND if read == tokens else NOTHING, read


def whole_context(size):
    return lambda tokens: min(tokens, size)


def half_context(size, first=4):
    return lambda tokens: tokens if tokens <= size else (size + first) // 2


def without_blocks(size):
    return lambda tokens: tokens if tokens < size else size // 2 + tokens % (size // 2)


def completion(text, usage=None, end="stop"):
    choices = [{"message": {"content": text}, "finish_reason": end}]
    return 200, {"choices": choices, "usage": usage}, {}


def served(model):
    def reply(asked):
        text, read = model(*[one["content"] for one in asked["messages"]])
        return completion(text, {"prompt_tokens": read})

    return ScriptedModel(reply)


def extract(extractor, before=(OFFER, OFFER)):
    return asyncio.run(extractor.extract(TURN, before, KNOWN))


@pytest.mark.parametrize(
    "keeps",
    [
        whole_context(4_096), whole_context(4_500), whole_context(3_333), half_context(4_096),
        half_context(4_096, 25), without_blocks(4_096),
    ],
)  # fmt: skip
def test_cut_question_is_asked_again_with_less_context(keeps):
    model = Model(keeps)
    assert extract(ModelExtractor.using(model, "m")) == [NewFact("In Oslo.")]
    assert [len(json.loads(model.asked[at])["known"]) for at in (0, -1)] == [60, 10]


def test_known_cut_is_not_probed_again_and_is_warned_of_once(caplog):
    with served(model := Model(whole_context(4_096))) as server:
        extractor = ModelExtractor(server.url, "m")
        assert extract(extractor) == [NewFact("In Oslo.")]
        model.asked.clear()
        assert extract(extractor) == [NewFact("In Oslo.")]
    assert len(model.asked) == 2
    assert caplog.text.count("has read only 4,096 tokens") == 1


def test_check_of_a_cut_has_its_own_time():
    model = Model(whole_context(4_096))

    async def slow(instructions, question):
        answered = asyncio.Event()
        asyncio.get_running_loop().call_later(100, answered.set)
        await answered.wait()
        return model(instructions, question)

    extractor = ModelExtractor.using(slow, "m", timeout_ms=120_000)
    with Regions("eu") as regions:
        found = regions.shared("eu").run(lambda _: extractor.extract(TURN, [OFFER] * 2, KNOWN))
    assert found == [NewFact("In Oslo.")]


def test_question_about_several_turns_is_not_answered_if_it_is_cut():
    extractor = ModelExtractor.using(Model(whole_context(4_096)), "m")
    with pytest.raises(InvalidValue, match="read only 4,096 tokens"):
        asyncio.run(extractor.extract_many([TURN, TURN], [OFFER, OFFER], KNOWN))


def test_turn_fails_with_a_way_out_if_the_smallest_question_is_cut():
    with AgentMemory("memory:", ModelExtractor.using(Model(whole_context(512)), "m")) as memory:
        memory.of("ada").store([TURN.text])
        assert not memory.wait_for_learning()
        (failed,) = memory.failed_turns()
        assert memory.learned.turns == 0
    assert "read only 512 tokens" in failed.error
    assert "OLLAMA_CONTEXT_LENGTH" in failed.error


def test_judge_gives_no_verdict_on_a_cut_question():
    def cutting(instructions, question):
        return "same", min(512, len(instructions + question) // 4)

    with served(cutting) as server, pytest.raises(InvalidValue, match="read only 512 tokens"):
        asyncio.run(ModelJudge(server.url, "m")("It is red. " * 90, "It is round. " * 70))


@pytest.mark.parametrize("characters_per_token", [1, 3, 4, 6, 12])
def test_honest_server_is_believed_whatever_its_tokenizer(characters_per_token):
    model = Model(characters_per_token=characters_per_token)
    extractor = ModelExtractor.using(model, "m")
    for _ in range(5):
        assert extract(extractor) == [NewFact("In Oslo.")]
    assert model.asked.count(model.asked[0]) >= 5
    assert len(model.asked) <= 7


@pytest.mark.slow
def test_whole_question_of_any_size_is_believed_and_seldom_sent_twice():
    model, sizes = Model(), range(1_024)
    extractor = ModelExtractor.using(model, "m")

    async def ask_all():
        for size in sizes:
            turn = Fact(id="t", text="Oslo" + "." * (3 * size), created_at_us=TURN.created_at_us)
            assert await extractor.extract(turn, [], []) == [NewFact("In Oslo.")]

    asyncio.run(ask_all())
    assert len(sizes) < len(model.asked) < 1.04 * len(sizes)


def test_server_that_omits_cached_tokens_is_believed():
    sent = [""]

    def caching(instructions, question):
        text = instructions + question
        cached = max(
            len([*takewhile(bool, map(str.__eq__, text, one, strict=False))]) for one in sent
        )
        sent.append(text)
        return FOUND, (len(text) - cached) // 4

    extractor = ModelExtractor.using(caching, "m")
    for start in range(6):
        offer = Fact(id="o", text=OFFER.text[start:], source=OFFER.source)
        assert extract(extractor, [offer]) == [NewFact("In Oslo.")]
    assert [len(json.loads(one[one.rindex('{"today"') :])["known"]) for one in sent[1:]] == [60] * 7


@pytest.mark.parametrize(
    "usage", [None, {}, [], *[{"prompt_tokens": one} for one in (None, 0, 1, -5, "4096", 1_000)]]
)
def test_missing_or_constant_count_is_no_sign_of_a_cut(usage):
    with ScriptedModel(lambda _: completion(FOUND, usage)) as server:
        extractor = ModelExtractor(server.url, "m")
        assert extract(extractor) == [NewFact("In Oslo.")]
        server.asked.clear()
        assert extract(extractor) == [NewFact("In Oslo.")]
    assert len(server.asked) == 1


def test_long_answer_takes_no_context_from_its_own_question_or_later_ones():
    """The server refuses a question that leaves less than ``max_tokens`` of 8,192 tokens."""
    needed, answered = 0, []

    def reply(asked):
        left = 8_192 - sum(len(one["content"]) for one in asked["messages"]) // 4
        if (limit := asked.get("max_tokens", left)) > left:
            return 400, {"error": {"message": "above the maximum context length"}}, {}
        if limit < needed:
            return completion('{"facts": [', end="length")
        known = json.loads(asked["messages"][1]["content"])["known"]
        answered.append((len(known), asked.get("max_tokens")))
        return FOUND

    with ScriptedModel(reply) as server:
        extractor = ModelExtractor(server.url, "m")
        for needed, before in (2_000, []), (0, [OFFER] * 2), (2_000, [OFFER] * 2), (0, []):
            assert extract(extractor, before) == [NewFact("In Oslo.")], needed
    assert answered == [(60, 4_096), (60, 1_024), (60, None), (60, 1_024)]
