"""Tests that a prompt accounts for every hit, and that only stored data keeps a fact out of it."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import Assembled, Policy, SyncMemory
from crdtmem.api.facts.search_query import RecallHit, RecallPage
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.api.wire.queries import decode_page, encode_page
from crdtmem.crdt.facts.verdicts import RELATIONS
from tests.recall.conversations import conversations
from tests.support.regions import in_regions

ROOM = 100_000
OTHERS = ("The office closes at six.", "Tom likes jazz.", "Lunch is served at noon.")
ACCOUNT, WHICH_ACCOUNT = "Refunds go to account 1111.", "Which account do refunds go to?"


@pytest.fixture
def memory():
    with SyncMemory.open("memory:", tune_gc=False) as opened:
        yield opened


def alice(memory, trust=0):
    return memory.session(author=f"trust {trust}", trust=trust).space("t").facts.of(user="alice")


def check_account(prompt: Assembled, hits) -> None:
    """Check that each hit is in one list of the result, and that the text agrees with the lists."""
    said = [*prompt.facts, *prompt.quoted]
    lacking = [one for one in prompt.left_out if one.reason != "filter"]
    assert sorted([one.id for one in (*said, *lacking)]) == sorted([hit.fact.id for hit in hits])
    assert prompt.cut or all(" ".join(str(fact).splitlines()) in prompt.text for fact in said)
    assert len(prompt.text.splitlines()) == len(prompt.facts)
    assert prompt.skipped == len([one for one in lacking if one.reason == "budget"])


@pytest.mark.parametrize(
    ("earlier", "later", "question"),
    [
        (
            "Alice is allergic to peanuts.",
            "Alice has been allergic to wasps since May.",
            "allergic",
        ),
        ("Alice takes insulin daily.", "Alice started taking vitamin D daily.", "What is taken?"),
        ("Alice joined a chess club.", "Alice joined a new running club.", "Which clubs?"),
        ("The shop sells tea.", "The shop now sells cocoa too.", "What does the shop sell?"),
        ("The shop sells tea.", "The shop now also sells cocoa.", "What does the shop sell?"),
        ("Der Laden hat Tee.", "Der Laden hat jetzt auch Kakao.", "Was hat der Laden?"),
    ],
)
def test_addition_gets_no_hint_and_both_facts_get_a_line(memory, earlier, later, question):
    facts = alice(memory)
    for text in (*OTHERS, earlier, later):
        facts.add(text)
    assert not any(hit.instead_of for hit in facts.recall(question))
    prompt = facts.assemble(question, budget_tokens=ROOM)
    assert {earlier, later} == {str(fact) for fact in prompt.facts[:2]}
    assert "outdated" not in prompt.text
    assert prompt.left_out == prompt.quoted == []


@pytest.mark.parametrize("question", ["What is the budget?", "What was the budget before?"])
def test_change_without_a_verdict_leaves_both_facts_their_lines_and_dates(memory, question):
    facts = alice(memory)
    for text in OTHERS:
        facts.add(text)
    facts.add("The budget is 3,000 euros.", valid_at="2025-01-01")
    facts.add("The budget is now 4,200 euros.", valid_at="2025-06-01")
    assert set(facts.assemble(question, budget_tokens=ROOM).text.splitlines()[:2]) == {
        "- The budget is 3,000 euros. (trust 0, 2025-01-01)",
        "- The budget is now 4,200 euros. (trust 0, 2025-06-01)",
    }


def test_released_clients_are_sent_replacements_by_verdicts_and_no_guess():
    verdicts = [{"fact_id": "a", "relation": "replaces"}]
    hits = [
        RecallHit("b", 1, 0, {}, {"verdicts": verdicts}, "a"),
        RecallHit("d", 2, 0, {}, {}, "c"),
    ]
    rows, end = encode_page(RecallPage(hits, None, 0, "model", "it fails", ("e",)))
    assert next(part for part in end if type(part) is dict) == {"b": "a"}
    assert decode_page(rows, end) == RecallPage(hits, None, 0, "model", "it fails", ("e",))


def test_result_names_the_reason_for_each_fact_that_the_text_lacks(memory):
    facts = alice(memory)
    texts = "Ann lives in Oslo.", "Ann lives in Rome.", "Ann's home is Oslo.", "Ann lives well." * 9
    oslo, rome, same, long = (facts.add(text).id for text in texts)
    secret = facts.add("Ann lives in hiding.", tags=["private"]).id
    facts.relate(oslo, "replaces", rome)
    facts.relate(same, "same", oslo)
    facts.relate(secret, "conflicts", oslo)
    public = {"NOT": {"tags": {"contains": "private"}}}
    prompt = facts.assemble("Where does Ann live?", budget_tokens=30, where=public)
    assert [fact.id for fact in prompt.facts] == [oslo]
    assert {(one.id, one.text, one.reason, one.other_id) for one in prompt.left_out} == {
        (rome, texts[1], "replaced", oslo),
        (same, texts[2], "same", oslo),
        (long, texts[3], "budget", ""),
        (secret, "", "filter", oslo),
    }
    past = facts.assemble(
        "Where does Ann live?", budget_tokens=30, where=public, as_of=prompt.context
    )
    assert past.left_out == prompt.left_out


def test_line_of_a_contested_fact_quotes_the_other_claims_of_its_trust():
    async def body(regions):
        one, other = (alice(memory, 1) for memory in regions.memories[:2])
        name = (await one.add("Nils cannot eat nuts.")).id
        await regions.exchange()
        await one.update(name, text="Nils cannot eat nuts or shellfish.")
        await other.update(name, text="Nils cannot eat nuts or milk.")
        await alice(regions[2]).update(name, text="Nils can eat anything.")
        await regions.exchange()
        text = (await one.assemble("What can Nils eat?", budget_tokens=ROOM)).text
        assert [word in text for word in ("shellfish", "milk", "anything")] == [True, True, False]
        assert (await one.assemble("Nils", budget_tokens=20)).text.endswith("contested)")

    in_regions(body)


def test_fact_gets_a_line_if_its_equal_does_not_fit(memory):
    facts, clerk = alice(memory), alice(memory, 1)
    clerk.add("Refunds go to account 1111, says the bank.")
    short, long = facts.add("Fees are waived.").id, clerk.add("Fees are waived. " * 30).id
    facts.relate(short, "same", long)
    assert "Fees are waived." in facts.assemble(WHICH_ACCOUNT, budget_tokens=40).text


@given(
    trusts=st.lists(st.sampled_from([0, 0, 2, 5]), min_size=2, max_size=6),
    verdicts=st.lists(
        st.tuples(
            st.sampled_from([0, 0, 2, 5]),
            st.integers(0, 5),
            st.sampled_from(RELATIONS),
            st.integers(0, 5),
        ),
        max_size=10,
    ),
    question=st.sampled_from([WHICH_ACCOUNT, "Which account did refunds go to before?"]),
    budget=st.integers(1, 120),
)
def test_only_a_verdict_of_enough_trust_takes_a_fact_from_a_prompt(
    trusts, verdicts, question, budget
):
    with SyncMemory.open("memory:", tune_gc=False) as memory:
        said = [(trust, f"Refunds now go to account {at}.") for at, trust in enumerate(trusts)]
        ids = [alice(memory, trust).add(text).id for trust, text in said]
        judged_with = dict.fromkeys(ids, -1)
        for trust, first, relation, second in verdicts:
            pair = ids[first % len(ids)], ids[second % len(ids)]
            if pair[0] != pair[1]:
                alice(memory, trust).relate(pair[0], relation, pair[1])
                for name in pair if relation in ("same", "replaces") else ():
                    judged_with[name] = max(judged_with[name], trust)
        facts = alice(memory)
        hits, prompt = facts.recall(question), facts.assemble(question, budget_tokens=ROOM)
        check_account(prompt, hits)
        assert prompt.facts
        for name, trust in zip(ids, trusts, strict=True):
            if judged_with[name] < trust:
                assert name in [fact.id for fact in (*prompt.facts, *prompt.quoted)]
                assert not facts.get(name).replaced_by
        tight = facts.assemble(question, budget_tokens=budget)
        check_account(tight, hits)
        assert tight.tokens == about_tokens(tight.text) <= budget


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("per_user", [False, True])
def test_trusted_answer_outlasts_a_flood_of_better_matches(memory, per_user):
    memory.space("t").set_policy(Policy(facts_per_user=per_user))
    clerk, guest = (
        alice(memory, 5),
        memory.space("t").facts.of(user="guest" if per_user else "alice"),
    )
    for text in (*OTHERS, f"Whatever the amount, and in all countries: {ACCOUNT}"):
        clerk.add(text)
    guest.add(f"{WHICH_ACCOUNT} " * 40)
    for number in range(230):
        guest.add(f"{WHICH_ACCOUNT} Refunds go to account {number}.")
    everybody = memory.space("t").facts
    for asked in ({}, {"count": 2}, {"as_of": memory.joined()}):
        prompt = everybody.assemble(WHICH_ACCOUNT, budget_tokens=30, everybody=True, **asked)
        assert ACCOUNT in prompt.text
    assert everybody.recall(WHICH_ACCOUNT, count=1, everybody=True)[0].fact.trust == 0


def test_trusted_answer_outlasts_a_flood_that_makes_its_words_common(memory):
    alice(memory, 2).add("The refund limit is 50 euros.")
    for number in range(60):
        alice(memory).add(f"The refund limit for customers is 9{number} euros.")
    prompt = alice(memory).assemble("What is the refund limit for customers?", budget_tokens=20)
    assert "is 50 euros" in prompt.text


def test_line_has_an_object_that_its_text_lacks(memory):
    home = alice(memory).set("alice", "lives_in", "Rome", text="Alice lives in Rome.")
    assert "lives_in" not in alice(memory).assemble("Where?", budget_tokens=ROOM).text
    alice(memory).update(home.id, object="Oslo")
    assert "; alice lives_in Oslo)" in alice(memory).assemble("Where?", budget_tokens=ROOM).text


def test_trusted_author_inherits_no_end_from_a_guest_who_said_it_first(memory):
    alice(memory).add(ACCOUNT, invalid_at="2020-01-01", source="rumour")
    fact = alice(memory).get(alice(memory, 2).add(ACCOUNT).id)
    assert (fact.trust, fact.invalid_at_us, fact.source, fact.contested) == (2, None, None, False)


def test_trusted_fact_on_another_matter_takes_no_room_from_the_answer(memory):
    for text in OTHERS:
        alice(memory, 5).add(text)
    alice(memory).add(ACCOUNT)
    (fact,) = alice(memory).assemble(WHICH_ACCOUNT, budget_tokens=14).facts
    assert str(fact) == ACCOUNT


def test_rivals_of_low_trust_leave_a_trusted_rival_its_place_in_the_line(memory):
    clerk, guest = alice(memory, 5), alice(memory)
    account, rival = clerk.add(ACCOUNT).id, clerk.add("Money is returned in cash.").id
    clerk.relate(rival, "conflicts", account)
    for number in range(12):
        guest.relate(guest.add(f"Note {number}.").id, "conflicts", account)
    assert "in cash" in clerk.assemble(WHICH_ACCOUNT, budget_tokens=ROOM, count=4).text


def test_wording_of_lower_trust_gets_neither_bonus_nor_hint(memory):
    for text in (*OTHERS, "The budget is 3,000 euros."):
        alice(memory, 5).add(text)
    planted = alice(memory).add("The budget is now 4,200 euros.").id
    (hit,) = [hit for hit in alice(memory).recall("What is the budget?") if hit.fact.id == planted]
    assert (hit.instead_of, hit.parts.get("update")) == ("", None)


@pytest.mark.deep
@pytest.mark.needs_data
def test_prompts_with_room_have_all_hits_of_real_conversations(memory, shared_data: Path):
    for told in conversations(shared_data / "locomo"):
        facts = memory.space(told.name).facts.of(user="both")
        for turn in told.turns:
            facts.add(turn.text)
        for question, _ in told.questions:
            hits = facts.recall(question)
            prompt = facts.assemble(question, budget_tokens=ROOM, count=10)
            assert [fact.id for fact in prompt.facts] == [hit.fact.id for hit in hits]
            assert len(hits) == 10


SCRIPTS = (
    "The meeting has decided to move the stocktaking to next Wednesday.",
    "会议决定把仓库的库存盘点提前到下个星期三上午。",
    "会議では、倉庫の棚卸しを来週の水曜日に早めることが決まりました。",
    "회의에서 창고 재고 조사를 다음 주 수요일로 앞당기기로 했습니다.",
    "Совещание решило перенести учёт товаров на следующую среду.",
    "Η συνάντηση αποφάσισε να μεταφέρει την απογραφή την επόμενη Τετάρτη.",
    "قرر الاجتماع تقديم جرد المستودع إلى يوم الأربعاء القادم.",
    "הישיבה החליטה להקדים את ספירת המלאי ליום רביעי הבא.",
    "बैठक ने गोदाम की गिनती अगले बुधवार को करने का फैसला किया।",
    "ที่ประชุมตัดสินใจเลื่อนการตรวจนับสินค้าเป็นวันพุธหน้า",
    "Cuộc họp đã quyết định dời việc kiểm kê sang thứ Tư tuần tới.",
    "ಸಭೆಯು ಮುಂದಿನ ಬುಧವಾರ ಎಣಿಕೆ ಮಾಡಲು ನಿರ್ಧರಿಸಿತು.",
    "ስብሰባው ቆጠራውን ወደ ሚቀጥለው ረቡዕ ለማዛወር ወሰነ።",
    "🎉🚀🥜🐕🎻",
)


@pytest.mark.slow
def test_estimate_of_tokens_is_near_the_count_of_a_real_tokenizer_in_every_script():
    from tokenizers import Tokenizer

    from crdtmem.recall.embedders.static_files import TOKENIZER, model_files

    tokenizer = Tokenizer.from_buffer(model_files()[TOKENIZER])
    for text in SCRIPTS:
        true_count = len(tokenizer.encode(text, add_special_tokens=False).ids)
        assert 0.6 <= about_tokens(text) / true_count <= 2, text
    assert about_tokens("four" * 25) == 25
