"""Models of the requests and answers of the routes to a team's findings."""

from __future__ import annotations

from pydantic import Field

from crdtmem.node.http.models.facts import ClaimAnswer, Text, Texts
from crdtmem.node.http.models.requests import Body, QueryModel, Token, Ttl
from crdtmem.node.http.models.responses import AnswerModel, ContextToken, ObservedToken


class _Stated(Body):
    text: Text = Field(description="At most 4,000 characters.", examples=["on strike"])
    agent: str = Field("", description="The agent's name; by default the author.")
    ttl_ms: Ttl | None = None


class ShareFinding(_Stated):
    """A finding. It stands beside those of other agents and conversations."""

    topic: str = Field("", description="The question that it answers.", examples=["night train"])
    conversation: str = Field("", description="The agent's run, whose earlier finding it replaces.")
    evidence: Texts = Field([], description="Where the agent has found it.")
    observed: Token | None = Field(
        None, description="The token of a read of the topic: replace the agent's findings in it."
    )
    half_life_ms: int | None = Field(
        None, ge=1, lt=1 << 53, description="The topic's half-life from now on; at first an hour."
    )


class SettleFinding(_Stated):
    """The text that holds for a contested topic."""

    topic: Text = Field(description="The topic, or the id of its fact.", examples=["night train"])
    observed: Token | None = Field(
        None, description="Settle only the findings of that read; by default all on this node."
    )


class _Ordered(QueryModel):
    by_record: bool = Field(True, description="Weigh the agents by their records.")


class TopicQuery(_Ordered):
    """The topic to read."""

    topic: Text = Field(description="The topic, or the id of its fact.")


class TeamPromptQuery(_Ordered):
    """The request for which an agent needs findings."""

    question: str = Field("", description="The request; without one, the newest findings.")
    budget_tokens: int = Field(1_000, ge=1, le=100_000, description="The size of the findings.")


class FindingAnswer(ClaimAnswer):
    """One agent's finding."""

    finder: str | None = Field(None, description="The agent; `author` is that of its API key.")
    side: int = Field(description="The position of its side; the leader has 0.")
    earlier: bool


class SideAnswer(AnswerModel):
    """The findings that say the same, the most trusted and then the newest first."""

    text: str
    agents: int = Field(description="The number of agents that have found it.")
    earlier: bool = Field(description="It is older news, and takes no part in the dispute.")
    findings: list[FindingAnswer]


class TopicAnswer(AnswerModel):
    """A topic with all its sides, the leader first."""

    id: str
    topic: str
    contested: bool
    at_least: bool = Field(description="Counts are lower bounds, as in a full topic.")
    observed: ObservedToken
    sides: list[SideAnswer]


class WrittenFindingAnswer(AnswerModel):
    """The outcome of a finding or of a settlement."""

    id: str = Field(description="The id of the topic's fact.")
    contested: bool = Field(description="Whether the topic is a dispute now.")
    context: ContextToken
    repeated: bool


class TeamPromptAnswer(AnswerModel):
    """What an agent is told of its team."""

    text: str = Field(description="The paragraph for the model.")
    findings: str = Field(description="Its lines, which are equal for equal states.")
    topics: list[str] = Field(description="The id of each line's fact.")
    skipped: int = Field(description="The number of further topics that did not fit.")
    standing_left_out: int
    degraded: str
    silent_regions: dict[str, int] = Field(description="The milliseconds of each one's silence.")


class RecordAnswer(AnswerModel):
    """On how many topics with several sides an agent has agreed with the leader."""

    agent: str
    author: str
    agreed: int
    disagreed: int
    weight: float


class RecordsAnswer(AnswerModel):
    """The 2,000 longest records of a team."""

    records: list[RecordAnswer]
