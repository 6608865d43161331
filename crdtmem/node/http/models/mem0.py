"""The bodies and queries of mem0's API, and its filters as filters of facts.

mem0 names users, agents, apps and runs within a filter. They are the scopes of facts: ``app_id`` is
the scope ``session``. ``scoped`` returns them apart from the other conditions, because facts are
indexed by scope. A filter that names no scope is refused, since it would match the memories of all
users; the value ``"*"`` asks for these explicitly. A user's memory matches only if the filter names
that user, so ``agent_id`` alone finds the agent's memories without a user.

Reads and deletions refuse unknown fields, since one may be a condition.

An expired memory is hidden, not deleted: its last day is kept in the metadata, under the name
``EXPIRATION``, and searches and lists leave it out on later days in UTC. For all other readers, the
end of that day is the fact's ``invalid_at``.
"""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Annotated, Any, Final, Literal, NamedTuple

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, model_validator

from crdtmem.api.facts.claim_input import EXPIRATION
from crdtmem.api.facts.messages import Message, message_of
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.errors import InvalidValue

SCOPE_NAMES: Final = {"user_id": "user", "agent_id": "agent", "app_id": "session", "run_id": "run"}
"""The scope of facts for each of mem0's entities."""

_PAGE_SIZE: Final = Field(
    ge=1, le=1_000, validation_alias=AliasChoices("page_size", "top_k", "limit")
)
_ANY: Final = "*"
_FIELDS: Final = {"categories": "tags", "keywords": "text", "memory": "text"}
_TIMES: Final = {"created_at": "created_at_us", "updated_at": "recorded_at_us"}
_CREATED: Final = ("created_at", "timestamp")
_OPERATORS: Final = ("eq", "ne", "gt", "gte", "lt", "lte", "in", "nin", "contains", "icontains")
_IDLE: Final = frozenset({
    "org_id", "project_id", "org_name", "project_name", "source", "version", "api_version",
    "output_format", "fields", "rerank", "keyword_search", "filter_memories", "reference_date",
    "enable_graph",
})  # fmt: skip
"""Options of mem0's clients that name the account, or steer the ranking or the answer's form."""


class _Options(BaseModel):
    """The base of all bodies. Options that steer mem0's own models have no effect here."""

    model_config = ConfigDict(extra="ignore")


class Selecting(BaseModel):
    """The base of requests that select memories: only known options are passed over."""

    model_config = ConfigDict(extra="forbid")

    @model_validator(mode="before")
    @classmethod
    def _without_idle_options(cls, given: Any) -> Any:
        if not isinstance(given, dict):
            return given
        return {name: one for name, one in given.items() if name not in _IDLE and one is not None}


class _Entities(_Options):
    """The entities that a memory belongs to, at the top level or in ``filters``."""

    user_id: str | None = None
    agent_id: str | None = None
    app_id: str | None = None
    run_id: str | None = None
    filters: dict[str, Any] = Field(default_factory=dict)

    def conditions(self) -> dict[str, Any]:
        """Return the filter, with the entities of the top level."""
        return _with_entities(self.filters, self)


def _with_entities(filters: dict[str, Any], request: BaseModel) -> dict[str, Any]:
    """Return a filter that also demands the entities at the top level of a request."""
    named = {name: one for name in SCOPE_NAMES if (one := getattr(request, name)) is not None}
    if any(filters.get(name, one) != one for name, one in named.items()):
        raise InvalidValue(
            "the filters and the request name different entities", hint="name each one once"
        )
    return {**filters, **named}


class Mem0Message(_Options):
    """One message of a conversation."""

    role: str = "user"
    content: str | list[dict[str, Any] | str] | dict[str, Any] | None = None
    created_at: Any = Field(None, description="When it was said: ISO 8601 text, or a Unix time.")
    timestamp: Any = Field(None, description="Another name of created_at.")

    def as_message(self) -> Message:
        """Return the message with its speaker's own words: without images and tools' results."""
        parts = self.content if isinstance(self.content, list) else [self.content]
        own = [one for one in parts if not (type(one) is dict and "tool" in str(one.get("type")))]
        read = {**dict(self), "role": self.role.lower(), "content": own}
        return message_of(read)


class AddMemories(_Entities):
    """Messages to remember. The user's and the assistant's are memories, or facts are learned."""

    messages: list[Mem0Message] = Field(max_length=1_000)
    infer: bool = Field(True, description="Whether to learn facts, in a space of learn.spaces.")
    metadata: dict[str, Any] = Field(default_factory=dict)
    categories: list[str] = Field(default_factory=list)
    timestamp: float | None = None
    expiration_date: str | None = None


class FindMemories(_Entities, Selecting):
    """A filter of memories."""

    model_config = ConfigDict(extra="forbid")

    metadata: dict[str, Any] = Field(default_factory=dict)
    latest_only: bool = Field(True, description="Leave out the memories that were replaced.")
    categories: list[str] = Field(default_factory=list)
    show_expired: bool = False
    start_date: str | None = None
    end_date: str | None = None

    def conditions_at(self, date_us: int) -> dict[str, Any]:
        """Return the filter with all other conditions of the request, at the node's date."""
        found = self.conditions()
        more: list[dict[str, Any]] = [{"metadata": self.metadata}] if self.metadata else []
        if self.categories:
            more.append({"categories": {"in": self.categories}})
        if self.start_date is not None:
            more.append({"created_at": {"gte": self.start_date}})
        if self.end_date is not None:
            more.append({"created_at": {"lte": self.end_date}})
        if not self.show_expired:
            more.append({"NOT": {EXPIRATION: {"lt": as_text(date_us)[:10]}}})
        return {"AND": [found, *more]} if more else found


class ListMemories(FindMemories):
    """A filter of memories, and the page if the query does not name it."""

    page: int = Field(1, ge=1, le=1_000_000)
    page_size: Annotated[int, _PAGE_SIZE] = 100


class SearchMemories(FindMemories):
    """A question, and a filter of the memories that may answer it."""

    query: str = Field(min_length=1)
    top_k: int = Field(10, ge=1, le=1_000)
    limit: int | None = Field(None, ge=1, le=1_000, description="The former name of top_k.")
    threshold: float = Field(0.0, ge=0.0, le=1.0)


class UpdateMemory(_Options):
    """New fields of a memory; the others stay as they are."""

    memory_id: str = ""
    text: str | None = None
    metadata: dict[str, Any] | None = None
    timestamp: float | str | None = None
    expiration_date: str | None = None


class BatchOfMemories(Selecting):
    """Memories to update or delete."""

    memories: list[UpdateMemory] = Field(max_length=1_000)


class Feedback(_Options):
    """What a user thinks of a memory; without ``feedback`` an earlier one is taken back."""

    memory_id: str
    feedback: Literal["POSITIVE", "NEGATIVE", "VERY_NEGATIVE"] | None = None
    feedback_reason: str | None = None


class AnyBody(_Options):
    """A body that is not looked at."""


class AnyQuery(BaseModel):
    """A query whose names have no effect, such as the ids of organisation and project."""


class NumberedPageQuery(Selecting):
    """The number of a page, from 1, and its size."""

    page: int = Field(1, ge=1, le=1_000_000)
    page_size: int = Field(100, ge=1, le=1_000)


class DeleteMemoryQuery(Selecting):
    """``delete_linked`` has no effect: a new version of a fact replaces the former one."""

    delete_linked: bool = False


class DeleteMemoriesQuery(Selecting):
    """The entities whose memories are deleted, and further conditions."""

    user_id: str | None = None
    agent_id: str | None = None
    app_id: str | None = None
    run_id: str | None = None
    filters: str | None = None
    metadata: str | None = None

    def conditions(self) -> dict[str, Any]:
        """Return the filter with all other conditions of the request."""
        found = _with_entities(_object_in("filters", self.filters), self)
        metadata = _object_in("metadata", self.metadata)
        return {"AND": [found, {"metadata": metadata}]} if metadata else found


def _object_in(name: str, text: str | None) -> dict[str, Any]:
    """Return the dict in a parameter; mem0's client writes it as Python, other clients as JSON."""
    hint = f'write {name} as {{"name": "value"}}'
    try:
        found = json.loads(text) if text else {}
    except ValueError, RecursionError:
        try:
            found = ast.literal_eval(text or "")
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError) as error:
            raise InvalidValue(f"the parameter {name} is not JSON", hint=hint) from error
    if type(found) is not dict:
        raise InvalidValue(f"the parameter {name} is not an object", hint=hint)
    return found


# ------------------------------------------------------------------ times


def moment_of(given: object) -> datetime:
    """Return the moment of a Unix time or an ISO 8601 text; raises ``InvalidValue``."""
    try:
        if isinstance(given, str):
            moment = datetime.fromisoformat(given)
            return moment if moment.tzinfo else moment.replace(tzinfo=UTC)
        if type(given) is int or type(given) is float:
            return datetime.fromtimestamp(given, UTC)
        raise ValueError("neither a number nor a text")
    except (ValueError, OverflowError, OSError) as error:
        raise InvalidValue(
            f"expected a time, got {given!r:.60}", hint="write 2026-03-01, or seconds since 1970"
        ) from error


def normalized_date(date: str | None) -> str | None:
    """Return a date in its stored form, ``YYYY-MM-DD``. Raises ``InvalidValue``."""
    return None if date is None else moment_of(date).date().isoformat()


# ------------------------------------------------------------------ filters


_WRAPPED: Final = 2
"""Within so many ``AND``, a second value of a scope is a condition that nothing meets."""


class Scoped(NamedTuple):
    """The scopes that a filter requires, and its other conditions as a filter of facts."""

    scopes: dict[str, str]
    where: dict[str, Any]


def scoped(filters: Mapping[str, Any]) -> Scoped:
    """Translate a filter of mem0; raises ``InvalidValue`` if it names no scope."""
    if not _names_scope(filters):
        raise InvalidValue(
            "the request names no user, agent, app or run",
            hint='name one: user_id="alice" for add and delete_all, filters={"user_id": "alice"} '
            'for search and get_all; {"user_id": "*"} means all users',
        )
    scopes: dict[str, str] = {}
    rest: list[dict[str, Any]] = []
    for depth, name, wanted in _conditions(filters):
        scope = SCOPE_NAMES.get(name)
        is_scope = scope is not None and type(wanted) is str and wanted != _ANY
        if scope is not None and is_scope and scopes.setdefault(scope, wanted) == wanted:
            continue
        if is_scope and depth < _WRAPPED:
            raise InvalidValue(
                f"{name} cannot have two values at once", hint="use OR for either of them"
            )
        rest.append(_translated({name: wanted}))
    return Scoped(scopes, {"AND": rest} if rest else {})


def users_in(where: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the conditions by which a translated filter asks for some users; ``NOT`` has none."""
    parts = [part for name in ("AND", "OR") for part in where.get(name, ())]
    own = [{"user": where["user"]}] if where.get("user") is not None else []
    return own + [found for part in parts for found in users_in(part)]


def _conditions(filters: Mapping[str, Any], depth: int = 0) -> Iterator[tuple[int, str, Any]]:
    """Yield the conditions that all have to hold, each after the number of ``AND`` around it."""
    nested = filters.get("AND")
    is_list = type(nested) is list and all(type(part) is dict for part in nested)
    for name, wanted in filters.items():
        if name != "AND" or (depth and not is_list):
            yield depth, name, wanted
    for part in _conjuncts(filters) if is_list or not depth else ():
        yield from _conditions(part, depth + 1)


def _conjuncts(filters: Mapping[str, Any]) -> list[dict[str, Any]]:
    parts = filters.get("AND", [])
    if type(parts) is not list or not all(type(part) is dict for part in parts):
        raise InvalidValue("AND takes a list of filters", hint='write {"AND": [{…}, {…}]}')
    return parts


def _names_scope(wanted: Any) -> bool:
    """Whether a filter matches only memories of users, agents, apps or runs that it names."""
    if type(wanted) is not dict:
        return False
    either = wanted.get("OR")
    return (
        any(name in wanted and _is_named(wanted[name]) for name in SCOPE_NAMES)
        or any(map(_names_scope, _conjuncts(wanted)))
        or (type(either) is list and len(either) > 0 and all(map(_names_scope, either)))
    )


def _is_named(wanted: Any) -> bool:
    """Whether a condition on an entity names one or several, or ``"*"``."""
    if type(wanted) is not dict:
        return type(wanted) is str
    several = wanted.get("in", [wanted.get("eq")])
    return type(several) is list and len(several) > 0 and all(type(one) is str for one in several)


def _translated(filters: Any) -> dict[str, Any]:
    """Return a filter of facts; raises ``InvalidValue``."""
    if type(filters) is not dict:
        raise InvalidValue(
            f"expected a filter, got {filters!r:.60}", hint='write {"user_id": "alice"}'
        )
    parts: list[dict[str, Any]] = []
    for name, wanted in filters.items():
        if name in ("AND", "OR", "NOT"):
            items = wanted if type(wanted) is list else [wanted]
            parts.append({name: [_translated(item) for item in items]})
        elif name == "metadata" and type(wanted) is dict:
            parts += [{f"metadata.{key}": value} for key, value in wanted.items()]
        elif name in _CREATED or name in _TIMES:
            parts.append(_time_condition(name, wanted))
        elif name == "memory_ids":
            parts.append({"id": {"in": wanted if type(wanted) is list else [wanted]}})
        else:
            known = SCOPE_NAMES.get(name) or _FIELDS.get(name) or f"metadata.{name}"
            parts.append({known: {"ne": None} if wanted == _ANY else wanted})
    return parts[0] if len(parts) == 1 else {"AND": parts}


def _time_condition(name: str, wanted: Any) -> dict[str, Any]:
    """Translate a mem0 filter on a time field into a condition on facts.

    A memory that was added with a ``timestamp`` counts as created at that time.
    """
    asked = wanted if type(wanted) is dict else {"eq": wanted}
    if not asked.keys() <= set(_OPERATORS[:6]):
        raise InvalidValue(f"{name} is compared by {', '.join(_OPERATORS[:6])}", hint="use one")
    times = {by: int(moment_of(time).timestamp() * 1e6) for by, time in asked.items()}
    if name not in _CREATED:
        return {_TIMES[name]: times}
    return {
        "OR": [
            {"AND": [{"valid_at_us": {"ne": None}}, {"valid_at_us": times}]},
            {"valid_at_us": None, _TIMES["created_at"]: times},
        ]
    }
