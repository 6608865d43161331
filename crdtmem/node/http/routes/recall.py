"""Routes to recall: questions, texts for prompts, and the indexes."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from aiohttp import web
from pydantic import Field

from crdtmem.api.facts.prompt import HITS_FOR_PROMPTS
from crdtmem.api.facts.search_query import HITS_AT_MOST
from crdtmem.api.facts.turn_step import PromptRequest
from crdtmem.errors import InvalidValue
from crdtmem.node.http.backend import RequestBackend
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.models.facts import AsOf, Everybody, FactAnswer, Text
from crdtmem.node.http.models.requests import Body, Value
from crdtmem.node.http.models.responses import AnswerModel, ContextToken, DotText
from crdtmem.node.http.routes.facts import facts_of, joined_facts, moment_of
from crdtmem.node.http.routes.streams import EventAnswer
from crdtmem.node.http.routes.values import PAST_REFUSALS, READ_HEADERS
from crdtmem.node.http.routing import Route

_USUAL_HITS: Final = 10

ScorePart = Literal[
    "lexical", "semantic", "speaker", "recency", "trust", "confidence", "manner", "update", "date"
]
Count = Annotated[int, Field(ge=1, le=HITS_AT_MOST, description="The most facts to return.")]
FoldTurns = Annotated[
    bool, Field(description="Return a turn within the fact that was learned from it.")
]


class RecallFacts(Body):
    """A question, with the scopes, the filter and the scoring of its answers."""

    question: Text = Field(examples=["Where does Alice live?"])
    where: dict[str, Value] = Field(
        {}, description="A filter, as in a search; it applies before scoring."
    )
    user: Text | None = None
    agent: Text | None = None
    session: Text | None = None
    run: Text | None = None
    everybody: Everybody = False
    count: Count = _USUAL_HITS
    min_score: float | None = Field(
        None, ge=0, le=1_000, description="The lowest score of a hit; 0 leaves out weak ones."
    )
    weights: dict[ScorePart, Annotated[int, Field(ge=0, le=1_000_000)]] = Field(
        {},
        description="The weight of each part of a score, in thousandths.",
        examples=[{"recency": 500, "trust": 200}],
    )
    include_drifted: bool = Field(
        True, description="Include facts whose instruction has changed since."
    )
    as_of: AsOf = None
    fold_turns: FoldTurns = True

    async def arguments(self, exchange: HttpExchange) -> dict[str, Any]:
        """Return the keyword arguments of ``facts.recall``."""
        return {
            "where": exchange.plain(self.where),
            "everybody": self.everybody,
            "count": self.count,
            "min_score": self.min_score,
            "weights": dict(self.weights),
            "include_drifted": self.include_drifted,
            "fold_turns": self.fold_turns,
            "as_of": await moment_of(exchange, self, self.as_of),
            "at_least": exchange.at_least(),
        }


class LastEvents(Body):
    """The latest events of a stream of the same space."""

    stream: Text
    key: str = Field("", description="Only events with this key.")
    last: int = Field(20, ge=1, le=1_000, description="The most events.")


class AssembleFacts(RecallFacts):
    """A question, and the size of the text that answers it."""

    budget_tokens: int = Field(
        ge=1,
        le=10_000_000,
        description="The most tokens of the text; four letters of English count as one.",
        examples=[500],
    )
    count: Count = HITS_FOR_PROMPTS
    fold_turns: FoldTurns = False
    events: LastEvents | None = Field(
        None, description="Events that follow the facts: the latest that fit half of the budget."
    )


class PromptFacts(Body):
    """A user's conversation, and the size of the text with its memories."""

    messages: Text | list[dict[str, Value]] = Field(
        description="The messages so far, each with `role` and `content`; or the user's last one.",
        examples=[[{"role": "user", "content": "Order me a pad thai."}]],
    )
    user: Text
    agent: Text | None = None
    session: Text | None = None
    run: Text | None = None
    conversation: str = Field("", description="The session in which its turns are stored.")
    budget_tokens: int = Field(
        1_000, ge=1, le=10_000_000, description="The most tokens of the text."
    )


class VerifyIndex(Body):
    """Whether to repair what a verification finds."""

    repair: bool = Field(False, description="Also repair the index.")


# ------------------------------------------------------------------ answers


class HitAnswer(AnswerModel):
    """A fact that answers a question; the sum of ``parts`` is its score."""

    score: float
    weak: bool = Field(
        False, description="Whether the fact matches the question neither by words nor by meaning."
    )
    parts: dict[str, float]
    dot: DotText = Field(description="The dot of the matching claim.")
    fact: FactAnswer
    instead_of: str = Field(
        "", description="The id of an earlier fact that this one seems to replace: a hint."
    )
    turns: list[FactAnswer] = Field(
        [], description="The turns that the fact was learned from, if they match too."
    )


class RecalledAnswer(AnswerModel):
    """Facts, in order of score."""

    hits: list[HitAnswer]
    context: ContextToken | None = Field(
        description="The context of the index; null while it processes many changes."
    )
    behind: int = Field(description="The number of changed facts that the index lacks.")
    model: str = Field(description="The embedding model.")
    degraded: str = Field("", description="Why answers may be missing; empty as a rule.")
    filtered: list[str] = Field(
        [], description="The ids of facts that replace or contradict a hit, but fail the filter."
    )
    trusted: list[str] = Field(
        [], description="The ids of the hits that keep their place against those of lower trust."
    )


class LeftOutAnswer(AnswerModel):
    """A fact that a prompt lacks, with the reason."""

    id: str
    text: str = Field(description="What the fact says; empty if the filter excludes it.")
    reason: Literal["budget", "replaced", "same", "filter", "present", "repeated"]
    other_id: str = Field(description="The hit that a verdict relates it to, or empty.")


class AssembledAnswer(AnswerModel):
    """The best answers within the budget, as one text for a prompt."""

    text: str
    tokens: int
    facts: list[FactAnswer]
    context: ContextToken | None
    skipped: int = Field(0, description="The number of answers beyond the budget.")
    cut: bool = Field(False, description="Whether the best answer was cut to fit.")
    events: list[EventAnswer] = Field([], description="The events in the text, the oldest first.")
    quoted: list[FactAnswer] = Field([], description="The facts in the line of another fact.")
    left_out: list[LeftOutAnswer] = Field([], description="The hits that the text lacks.")
    degraded: str = Field("", description="Why answers may be missing; empty as a rule.")
    standing_left_out: int = Field(
        description="The number of facts of the kind `always` that a conversation's prompt lacks."
    )


class AnswersUsage(AnswerModel):
    """The cache of answers, with its use since the node started."""

    answers: int
    size_bytes: int
    hits: int
    misses: int
    evicted: int = Field(description="Answers that were dropped for newer ones.")
    hit_rate: float | None = Field(description="Null before the first question.")


class IndexAnswer(AnswerModel):
    """The state of the index of one space."""

    space: list[str]
    model: str
    documents: int
    without_vector: int = Field(description="Documents that are found by words only.")
    behind: int
    lag_ms: int = Field(description="The time since the index was last complete.")
    missing: int = Field(description="Facts that the verification found missing or outdated.")
    orphaned: int = Field(description="Documents without a fact in memory.")
    failure: str = Field(description="Why texts have no vector; empty if none waits for one.")
    sound: bool
    answers: AnswersUsage


class IndexesAnswer(AnswerModel):
    """The open indexes: a space has one from its first question on."""

    indexes: list[IndexAnswer]


async def _recall(exchange: HttpExchange, body: RecallFacts) -> web.StreamResponse:
    """Return the facts that answer a question best."""
    found = await facts_of(exchange, body).recall(body.question, **await body.arguments(exchange))
    answer = found.as_value()
    return exchange.reply(answer, context=answer["context"])


async def _assemble(exchange: HttpExchange, body: AssembleFacts) -> web.StreamResponse:
    """Return the answers to a question as one text for a prompt."""
    arguments = await body.arguments(exchange)
    if (wanted := body.events) is not None:
        if body.as_of:
            raise InvalidValue("both as_of and events are given", hint="give one of them")
        await exchange.join_context()
        page = await RequestBackend(exchange).read_events(
            exchange.space, wanted.stream, key=wanted.key, last=wanted.last, limit=wanted.last
        )
        arguments["events"] = page.events
    made = await facts_of(exchange, body).assemble(
        body.question, budget_tokens=body.budget_tokens, **arguments
    )
    answer = made.as_value()
    # The context of the index need not cover the events.
    return exchange.reply(answer, context=None if made.events else answer["context"])


async def _prompt(exchange: HttpExchange, body: PromptFacts) -> web.StreamResponse:
    """Return the memories for a conversation as one text."""
    made = await (await joined_facts(exchange, body))._prompt(
        PromptRequest.of(exchange.plain(body.messages), body.conversation, body.budget_tokens)
    )
    return exchange.reply(made.as_value())


async def _indexes(exchange: HttpExchange) -> web.StreamResponse:
    """Return the state of all indexes."""
    return exchange.reply({"indexes": await exchange.ask("index", (None, "status"))})


async def _index(exchange: HttpExchange) -> web.StreamResponse:
    """Return the state of the index of one space."""
    return exchange.reply({"indexes": await exchange.ask("index", (exchange.space, "status"))})


async def _verify(exchange: HttpExchange, body: VerifyIndex) -> web.StreamResponse:
    """Compare an index with memory, and repair it if asked to."""
    action = "repair" if body.repair else "verify"
    (report,) = await exchange.ask("index", (exchange.space, action))
    return exchange.reply(report)


async def _rebuild(exchange: HttpExchange) -> web.StreamResponse:
    """Rebuild the index of a space."""
    (report,) = await exchange.ask("index", (exchange.space, "rebuild"))
    return exchange.reply(report)


_FACTS: Final = "/v1/spaces/{space}/facts"
_INDEX: Final = "/v1/spaces/{space}/index"
_ASKING: Final[dict[str, Any]] = {
    "headers": READ_HEADERS,
    "refusals": PAST_REFUSALS | {413},
}
_INDEX_ROUTE: Final[dict[str, Any]] = {"tag": "index", "refusals": frozenset({409, 429, 507})}

ROUTES: Final = (
    Route(
        "POST", f"{_FACTS}/recall", "facts_recall", "Ask a question.", _recall, tag="facts",
        description="Returns the facts that answer it best, by words, meaning and neighbouring "
        "facts. Nodes with equal facts answer alike; `context` is the state that was searched.",
        answer=RecalledAnswer, body=RecallFacts, **_ASKING,
    ),
    Route(
        "POST", f"{_FACTS}/assemble", "facts_assemble", "Ask a question for a prompt.", _assemble,
        tag="facts", description="Returns one text with the best answers, each with its author and "
        "time, within a budget of tokens.", answer=AssembledAnswer, body=AssembleFacts, **_ASKING,
    ),
    Route(
        "POST", f"{_FACTS}/prompt", "facts_prompt", "Get the memories for a conversation.", _prompt,
        tag="facts", description="Returns the text that an agent gets: the facts that always "
        "matter, and the memories that fit the last messages. Nothing is stored.",
        answer=AssembledAnswer, body=PromptFacts, **_ASKING,
    ),
    Route(
        "GET", "/v1/index", "indexes", "Show the indexes of recall.", _indexes,
        answer=IndexesAnswer, **_INDEX_ROUTE,
    ),
    Route(
        "GET", _INDEX, "index", "Show the index of a space.", _index,
        answer=IndexesAnswer, **_INDEX_ROUTE,
    ),
    Route(
        "POST", f"{_INDEX}/verify", "index_verify", "Compare an index with memory.", _verify,
        description="With `repair`, the answer follows the repair.",
        answer=IndexAnswer, body=VerifyIndex, body_required=False, **_INDEX_ROUTE,
    ),
    Route(
        "POST", f"{_INDEX}/rebuild", "index_rebuild", "Rebuild an index.", _rebuild,
        description="The old index answers questions until the new one is complete.",
        answer=IndexAnswer, **_INDEX_ROUTE,
    ),
)  # fmt: skip
