"""The request of a recall, and the name of its cached answer, follow from ``RecallQuery``."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import pytest

from crdtmem import ConditionFailed, MalformedFrame, Memory, connect
from crdtmem.api.facts.search_query import RecallQuery
from crdtmem.api.wire import queries
from crdtmem.api.wire.queries import decode_recall_query, encode_recall_query
from crdtmem.api.wire.verbs import VERBS
from crdtmem.crdt.codec import pack, unpack
from crdtmem.crdt.version_vector import Context
from tests.support.inside import run, settings_of, started
from tests.support.memories import fresh_url, with_memory

SPACE = ("team",)
FULL = (
    "Who?",
    {"user": "eve"},
    {"kind": "wish"},
    3,
    7,
    {"trust": 5},
    Context({1: 2}),
    Context({3: 4}),
)
RELEASED_BODY = (
    SPACE, "Who?", {"user": "eve"}, {"kind": "wish"}, 3, 7, {"trust": 5}, (1, 2), (3, 4), 500,
)  # fmt: skip


@dataclass(slots=True, unsafe_hash=True)
class LaterQuery(RecallQuery):
    """The query of a later version, which has a further option."""

    language: str = ""


def sent(query: RecallQuery) -> Any:
    return unpack(pack(encode_recall_query(SPACE, query, 500)))


def test_question_without_further_options_has_only_fixed_places() -> None:
    assert sent(RecallQuery(*FULL)) == sent(LaterQuery(*FULL)) == RELEASED_BODY
    assert decode_recall_query(RELEASED_BODY) == (SPACE, RecallQuery(*FULL), 500)
    declared = [part.name for part in VERBS["recall"].parts[1:-2]]
    assert declared == [one.name for one in fields(RecallQuery)][: len(FULL)]


def test_new_field_reaches_a_node_that_knows_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "RecallQuery", LaterQuery)
    query = LaterQuery(*FULL, language="de")
    assert sent(query) == (*RELEASED_BODY, {"language": "de"})
    assert decode_recall_query(sent(query)) == (SPACE, query, 500)
    assert decode_recall_query(RELEASED_BODY)[1] == LaterQuery(*FULL)


@pytest.mark.parametrize(
    "body",
    [
        None,
        RELEASED_BODY[:-1],
        (*RELEASED_BODY, None),
        (*RELEASED_BODY, {}, {}),
        (*RELEASED_BODY, {"count": 4}),
        (*RELEASED_BODY[:-1], "500"),
        *[(*RELEASED_BODY[:at], "text", *RELEASED_BODY[at + 1 :]) for at in (0, 2, 3, 6, 7, 8, 9)],
        (*RELEASED_BODY[:3], None, *RELEASED_BODY[4:]),
    ],
)
def test_malformed_question_is_refused(body: Any) -> None:
    with pytest.raises(MalformedFrame):
        decode_recall_query(body)


def test_every_field_but_the_awaited_context_changes_the_name_of_a_cached_answer() -> None:
    async def scene(memory: Memory) -> None:
        def name(query: RecallQuery) -> Any:
            return memory.search_service._answer_name(SPACE, query)

        usual, other = LaterQuery("Why?", None), LaterQuery(*FULL, True, language="de")
        same = [
            one.name
            for one in fields(usual)
            if name(replace(usual, **{one.name: getattr(other, one.name)})) == name(usual)
        ]
        assert same == ["at_least"]
        pairs = [("trust", 1), ("recency", 2)]
        one, two = [replace(usual, weights=dict(some)) for some in (pairs, pairs[::-1])]
        assert name(one) == name(two) != name(usual)

    with_memory(fresh_url(), scene)


async def _ask_with_option(url: str, refusal: str) -> None:
    async with await connect(url) as client:
        await client.space(*SPACE).facts.add("Eve likes tea.", user="eve")
        with pytest.raises(ConditionFailed, match=refusal):
            await client.recall(SPACE, LaterQuery("tea", None, language="de"))
        query = LaterQuery("tea", None, at_least=client.seen)
        assert len((await client.recall(SPACE, query)).hits) == 1


@pytest.mark.slow
def test_node_refuses_an_option_that_it_does_not_know(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            await _ask_with_option(node.readiness()["control"], "not know the option 'language'")

    run(play)
