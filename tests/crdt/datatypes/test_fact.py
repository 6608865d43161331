"""Tests the rules of a fact's claims, labels and verdicts at one or two replicas."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from crdtmem.crdt.datatypes import DATATYPES, fact
from crdtmem.crdt.datatypes.fact import KIND, checked_claim, claim_digest, part_of, repeats
from crdtmem.crdt.facts.moves import MARK, MOVED
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, UnknownName
from tests.support.kernel_node import NOW_US, SPACE, KernelNode, operation, settle
from tests.support.sketches import entry, segment

FACT = DATATYPES["fact"]
TEA = {"text": "tea"}


def write(node, author="ann", trust=0, options=None, **changes):
    step = operation("fact", "k", "write", changes, **options or {})
    node.commit(step, author=author, trust=trust)
    return node.value("k", "fact")


def fields(node):
    return node.replica.state.table(SPACE, FACT.code).slots["k"]


def verdict(relation):
    return {"relation": relation, "own": claim_digest(TEA), "other": "", "judge": "", "version": ""}


def test_value_shows_claim_provenance_and_labels_that_outlast_the_claim():
    node = KernelNode()
    options = {"expires_at_us": NOW_US + 5, "metadata": {"c": 0.5, "s": ("bo",), "v": ("e",)}}
    shown = write(node, "ann", 2, options, claim=TEA, tags={"pinned": 1, "no": 0}, decision="d")
    assert shown == {
        "text": "tea", "author": "ann", "region": "eu", "recorded_at_us": NOW_US, "trust": 2,
        "dot": f"{1:016x}:1", "confidence": 0.5, "evidence": ["e"], "about": ["bo"],
        "expires_at_us": NOW_US + 5, "authors": ["ann"], "contested": False, "tags": ["pinned"],
        "metadata": {}, "decision": "d",
    }  # fmt: skip
    write(node, options=options, metadata={"m": 1})
    assert [name for name, held in fields(node).items() if held[2].expires_at_us] == ["claim"]
    assert fact.is_pinned(fields(node))
    node.now_us += 5
    with pytest.raises(UnknownName):
        write(node, tags={"t": True})
    assert write(node, claim=TEA)["tags"] == []


def test_claim_keeps_the_latest_sixteen_equal_claims_of_other_authors():
    node, authors = KernelNode(), list("abcdefghijklmnopqr")
    shown = [write(node, author, claim=TEA) for author in authors][-1]
    assert (shown["authors"], shown["contested"]) == (authors[1:], False)
    assert "claims" not in write(node, claim={"text": "milk"})


def test_higher_trust_wins_over_later_claims_and_metadata_and_cannot_be_deleted():
    one, other = KernelNode(1), KernelNode(2)
    other.now_us += 5
    write(one, "ann", 1, claim=TEA, metadata={"m": 1})
    write(other, "bo", claim={"text": "milk"}, metadata={"m": 2})
    settle(one, other)
    shown = other.value("k", "fact")
    assert (shown["text"], shown["metadata"], shown["contested"]) == ("tea", {"m": 1}, True)
    other.commit(operation("fact", "k", "delete"))
    with pytest.raises(ConditionFailed):
        other.commit(operation("fact", "k", "delete"))


def test_mark_needs_the_trust_of_the_claims():
    node = KernelNode()
    write(node, trust=1, claim=TEA)
    with pytest.raises(ConditionFailed):
        write(node, metadata={KIND: "always"})
    assert write(node, claim=TEA, metadata={KIND: "always", "m": 1})["metadata"] == {"m": 1}
    assert KIND in write(node, trust=1, metadata={KIND: "always"})["metadata"]


@pytest.mark.parametrize(
    ("again", "deltas"),
    [
        ({"claim": TEA | {"created_at_us": 5}, "decision": "d"}, 0),
        ({"tags": {"t": True, "absent": False}}, 0),
        ({"tags": {"t": True}, "trust": 1}, 1),
        ({"tags": {"t": False}}, 1),
        ({"claim": TEA, "author": "bo"}, 1),
        ({"claim": TEA | {"source": "mail"}}, 1),
        ({"decision": "d"}, 1),
    ],
)
def test_repetition_by_the_same_author_writes_nothing(again, deltas):
    node = KernelNode()
    write(node, claim=TEA, tags={"t": True})
    write(node, **again)
    assert node.replica.state.vector[1] == 2 + deltas


def test_delete_takes_verdicts_and_leaves_labels_with_a_decision_that_names_the_person():
    node = KernelNode()
    write(node, options={"metadata": {"s": ("bo",)}}, claim=TEA)
    write(node, tags={"t": True}, verdicts={"o": verdict("same")})
    node.commit(operation("fact", "k", "delete"))
    _, decision, stamp = fields(node)["decision"]
    assert (set(fields(node)), decision) == ({"tag:t", "decision"}, {"action": "delete"})
    assert stamp.metadata["s"] == ("bo",)


def test_verdicts_make_room_by_trust_and_end_with_their_claim(monkeypatch):
    monkeypatch.setattr(fact, "MOST_VERDICTS", 3)
    node = KernelNode()
    first = dict(zip("abc", map(verdict, ("same", "conflicts", "compatible")), strict=True))
    write(node, claim=TEA, verdicts=first)
    with pytest.raises(LimitExceeded):
        write(node, verdicts={"d": verdict("same")})
    for other, left in ("d", "abd"), ("e", "bde"), ("f", "def"):
        judged = write(node, trust=1, verdicts={other: verdict("same")})["judged"]
        assert "".join(one["fact_id"] for one in judged) == left
    assert "judged" in write(node, trust=1, claim={"text": "TEA", "invalid_at_us": 1})
    assert "judged" not in write(node, trust=1, claim={"text": "milk"})


@pytest.mark.parametrize("part", ["claim", "tags", "metadata"])
def test_name_is_written_in_the_unicode_form_that_the_fact_holds(part):
    node = KernelNode()
    for name in "e\u0301", "\xe9":
        given = TEA | {"subject": name} if part == "claim" else {name: True}
        shown = write(node, **{"claim": TEA, part: given})
    assert ([shown["subject"]] if part == "claim" else list(shown[part])) == ["e\u0301"]


@pytest.mark.parametrize(
    "wrong",
    [{"text": ""}, {"text": None}, {"user": 1}, {"valid_at_us": 1 << 62}, {"valid_at_us": 1.0},
     {"instruction": ["a"]}, {"instruction": ["a", 1]}, {"instruction": "ab"}, {"colour": 1}],
)  # fmt: skip
def test_malformed_claim_is_refused_by_the_name_of_its_part(wrong):
    assert checked_claim({"object": 0, "instruction": ["a", "1"], "valid_at_us": 0})
    with pytest.raises(InvalidValue) as raised:
        checked_claim(TEA | wrong)
    assert next(iter(wrong)) in raised.value.message


def test_content_ignores_a_final_dot_and_omitted_names_but_not_case():
    found = [repeats({"text": text}, TEA | {"user": "bo"}) for text in (" tea. ", "Tea", ".tea")]
    assert found == [True, False, False]
    assert not repeats({"text": "!"}, {"text": "?"})


def test_field_is_turned_back_into_its_change():
    assert [part_of(field, 1) for field in ("claim", "tag:a:b", "metadata:m", "verdict:o")] == [
        {"claim": 1}, {"tags": {"a:b": 1}}, {"metadata": {"m": 1}}, {"verdicts": {"o": 1}},
    ]  # fmt: skip


def test_only_labels_and_removals_are_queued_for_collection():
    deltas = (TEA, "claim"), (None, "claim"), (True, "tag:t")
    segments = [segment("fact", entry(1, 1, value), field=field) for value, field in deltas]
    assert list(map(FACT.leaves_behind, segments)) == [False, True, True]


@pytest.mark.parametrize("name", ["text", "object"])
@pytest.mark.parametrize(
    ("chosen", "source"), [("a", "first"), (("a", "b"), "last"), (None, "last")]
)
def test_resolver_of_the_predicate_picks_a_claim_or_fills_the_latest(name, chosen, source):
    shared = {"predicate": "p"}
    claims = (
        entry(1, 1, shared | {name: "a", "source": "first"}),
        entry(2, 2, shared | {name: "b", "source": "last"}),
    )
    reader = SimpleNamespace(
        now_us=0,
        resolve=lambda _, predicate: {"p": chosen}[predicate],
        team=None,
        weighs_claims=lambda _: False,
        follows_validity=lambda _: False,
    )
    expected = shared | {"source": source} | ({name: chosen} if chosen else {})
    assert FACT.resolved(claims, reader) == expected


def test_decision_of_a_delete_replaces_the_earlier_one_while_a_claim_stays():
    node = KernelNode()
    for author in "ann", "bo":
        write(node, author, claim=TEA, decision="added")
    node.commit(operation("fact", "k", "delete", "wrong", observed=frozenset({node.dot(1)})))
    assert (node.value("k", "fact")["authors"], fields(node)["decision"][1]) == (["bo"], "wrong")


def test_decision_of_a_delete_never_expires():
    node = KernelNode()
    write(node, claim=TEA)
    node.commit(operation("fact", "k", "delete", "wrong", expires_at_us=NOW_US + 5))
    assert fields(node)["decision"][2].expires_at_us is None


@pytest.mark.parametrize("is_move", [False, True])
def test_labels_and_removals_are_left_to_the_collector_unless_they_move(is_move):
    metadata = {MOVED: {MARK: is_move}}
    for field, value, is_left in ("claim", TEA, False), ("claim", None, True), ("tag:t", 1, True):
        written = segment("fact", entry(1, 1, value, metadata=metadata), field=field)
        assert FACT.leaves_behind(written) is (is_left and not is_move)
