"""Defines the query and the results of recall as plain values, for every interface of a node.

For a new recall option, add a field with a default at the end of ``RecallQuery``, validate it
there, and evaluate it in ``crdtmem/recall/``. Then add the argument to ``Facts.recall``, HTTP, the
command line and MCP. The request encoding and the cache key are derived from the fields. A node
that does not know the option refuses it with ``ConditionFailed``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from types import MappingProxyType
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import make_fields_plain
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.replica.facts.index import check_scopes

HITS_AT_MOST: Final = 500
ANY_SCORE: Final = -(1 << 53)
"""Below every score: as the lowest score of a hit, it leaves out none."""
WITHOUT_FLOOR: Final = 0.000001
"""The ``min_score`` that keeps every hit with a positive score, however far below the floor.

It serves searches whose caller has not asked to drop weak hits, since a weak hit may still be the
answer.
"""
_HEAVIEST: Final = 1_000_000
WEAK: Final = "weak"
PARTS_EXPLAINED: Final[Mapping[str, str]] = MappingProxyType(
    {
        "lexical": "how many of the question's words it has; rare ones count more",
        "semantic": "how near its meaning is to the question's",
        "neighbours": "how well the texts before and after it answer",
        "speaker": "the question names its speaker, so the parts above count double",
        "recency": "how new it is; below 0 if it fades, as the space's policy says",
        "trust": "how far its author is trusted",
        "confidence": "how sure its author is",
        "manner": "it states a standing wish; or it is the assistant's reply, or next to one",
        "update": "it came later than a text that answers, on the same matter",
        "date": "it is of the time that the question names, or tells a time if that is asked",
        WEAK: "neither words nor meaning relate it to the question, so it stays below 0",
        "verdict": "by a verdict it replaces or contradicts a fact that answers",
    }
)
"""The parts of a score with their descriptions for users, in the order of the sum."""

WEIGHTS: Final = tuple(
    [name for name in PARTS_EXPLAINED if name not in ("neighbours", WEAK, "verdict")]
)
"""The parts of a score whose weight callers may set."""

QUESTION_BYTES: Final = 16 * 1024
"""The longest question, in bytes of UTF-8."""


@dataclass(slots=True, unsafe_hash=True)
class RecallQuery:
    """A question to recall.

    ``scopes`` and ``where`` filter before anything is scored, as in ``FactQuery``. ``least`` is the
    lowest score of a hit, in millionths; ``weights`` are in thousandths: see
    ``recall.scoring.Weights``. With ``at_least`` the search waits until the index covers that
    context; with ``as_of`` it searches the facts of a past moment. With ``to_fold`` the caller
    folds turns into facts, and may get more than ``count`` hits: see ``folding``.

    The request and the cache's name of a question follow from these fields (``api.wire.queries``).
    Add a new field at the end, with a default that keeps the present answers.
    """

    question: str
    scopes: Mapping[str, str] | None
    where: Mapping[str, Any] = field(default_factory=dict)
    count: int = 10
    least: int = ANY_SCORE
    weights: Mapping[str, int] = field(default_factory=dict)
    at_least: Context | None = None
    as_of: Context | None = None
    to_fold: bool = False

    @property
    def has_floor(self) -> bool:
        """Whether hits below the model's floor are weak: see ``WITHOUT_FLOOR``."""
        return self.least != 1

    def __post_init__(self) -> None:
        make_fields_plain(self, "question", "where", "count", "least", "weights")
        if self.scopes:
            check_scopes(self.scopes)
        if type(self.question) is not str:
            raise InvalidValue(
                f"a question must be a text, not {self.question!r:.60}", hint="pass it as one text"
            )
        if not self.question.strip():
            raise InvalidValue(
                "recall cannot answer an empty question",
                hint="ask something, or use get_all; for commands: facts list",
            )
        if len(self.question.encode("utf-8", "replace")) > QUESTION_BYTES:
            raise InvalidValue(
                f"the question is longer than {QUESTION_BYTES:,} bytes",
                hint="ask for what is essential",
            )
        if type(self.count) is not int or not 0 < self.count <= HITS_AT_MOST:
            raise InvalidValue(
                f"recall cannot return {self.count!r:.20} hits: "
                f"count must be a whole number from 1 to {HITS_AT_MOST}",
                hint=f"ask for 1 to {HITS_AT_MOST}",
            )
        if type(self.to_fold) is not bool:
            raise InvalidValue("to_fold of a question must be a bool", hint="pass True or False")
        if type(self.least) is not int:
            raise InvalidValue(
                f"the least score must be a whole number of millionths, not {self.least!r:.20}",
                hint="pass a number",
            )
        is_valid = all(
            name in WEIGHTS and type(weight) is int and 0 <= weight <= _HEAVIEST
            for name, weight in self.weights.items()
        )
        if not is_valid:
            raise InvalidValue(
                f"the weights {dict(self.weights)!r:.80} have an unknown name or an invalid number",
                hint="give whole thousandths, such as {'recency': 500}, "
                f"from 0 to {_HEAVIEST}, for some of {', '.join(WEIGHTS)}",
            )


@dataclass(slots=True, unsafe_hash=True)
class RecallHit:
    """A matching fact, the dot of the claim that matched, and the ``parts`` of its score.

    ``instead_of`` is the id of an earlier fact among the hits that this one replaces: by a
    verdict, or as a guess from words.
    """

    id: str
    dot: int
    score: int
    parts: dict[str, int]
    fact: dict[str, Any]
    instead_of: str = ""
    is_trusted_answer: bool = False


@dataclass(slots=True, unsafe_hash=True)
class RecallPage:
    """Hits, the best first.

    ``context`` is what the index covered: equal contexts, questions, moments and models have equal
    hits. It is ``None`` while the index lacks more facts than a question waits for; ``behind`` is
    their number. ``model`` names the embedding model. ``degraded`` and ``filtered`` are those of
    ``Recalled``.
    """

    hits: list[RecallHit]
    context: Context | None
    behind: int
    model: str
    degraded: str = ""
    filtered: tuple[str, ...] = ()


@dataclass(slots=True, unsafe_hash=True)
class IndexReport:
    """The state of a space's index, compared with its memory.

    ``missing`` facts are in memory, but not in the index, or with other claims; ``orphaned`` ones
    are in the index only. Facts ``without_vector`` are found by their words only, for the reason in
    ``failure``. ``lag_ms`` is the time since the index last covered the whole memory.
    """

    space: SpaceName
    model: str
    documents: int
    without_vector: int
    behind: int
    lag_ms: int
    missing: int
    orphaned: int
    failure: str

    @property
    def sound(self) -> bool:
        """Whether the index holds exactly the facts in memory."""
        return not (self.missing or self.orphaned)

    def as_value(self) -> dict[str, Any]:
        """Return the report as a plain dict."""
        return {**asdict(self), "space": list(self.space), "sound": self.sound}
