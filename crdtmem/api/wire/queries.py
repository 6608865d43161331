"""Encodes queries for facts, recall and history, and their pages, as plain values.

Decoding rebuilds the encoded object, or raises ``MalformedFrame``: see ``api.wire.values``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, fields, replace
from functools import cache
from types import NoneType, UnionType
from typing import Any, Final, NamedTuple, get_args, get_origin, get_type_hints

from crdtmem.api.facts.search_query import RecallHit, RecallPage, RecallQuery
from crdtmem.api.versions import KeyHistory, Version
from crdtmem.api.wire.values import (
    ANY_TIMEOUT,
    ARRAY,
    MAYBE_TEXT,
    NUMBER,
    SPACE,
    TEXT,
    VALUE,
    decode_context,
    decode_space,
    encode_context,
    items_of,
    require,
)
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.edits import marks_in
from crdtmem.crdt.entries import SEQUENCE_MASK, pack_dot, unpack_dot
from crdtmem.crdt.facts.verdicts import REPLACES, VERDICTS
from crdtmem.crdt.scopes import lacks_user
from crdtmem.crdt.version_vector import Context
from crdtmem.crdt.wire_forms import record_codec
from crdtmem.errors import ConditionFailed
from crdtmem.replica.facts.index import FactQuery, check_scopes
from crdtmem.replica.facts.views import Position
from crdtmem.replica.subjects.mentions import Mention

_MAYBE_DICT: Final = (dict, NoneType)
_NAMES: Final = tuple(field.name for field in fields(Version) if field.compare)
_METADATA: Final = _NAMES.index("metadata")
_TEXTS: Final = ("author", "region", "dot")
_NUMBERS: Final = ("physical_us", "order", "trust")
_POSITIONAL: Final = 8
"""So many fields of ``RecallQuery`` have fixed places in a request."""


def encode_history(history: KeyHistory) -> list[Any]:
    """Return a page of versions as plain values.

    They are ``[[version, …], cursor | nil, [[replica, first, last], …]]``; a version is an array of
    its fields, in the order of ``Version``. Its metadata includes its marks.
    """
    rows = [[getattr(version, name) for name in _NAMES] for version in history.versions]
    for row, version in zip(rows, history.versions, strict=True):
        if version._marks:
            row[_METADATA] = {**version._marks, **version.metadata}
    return [rows, history.cursor, history.missing]


def decode_history(body: Any) -> KeyHistory:
    """Rebuild a page of versions. Raises ``MalformedFrame``."""
    rows, cursor, missing = items_of(body, "a history", tuple, MAYBE_TEXT, tuple)
    spans = [list(items_of(span, "what is missing", int, int, int)) for span in missing]
    return KeyHistory([_version(row) for row in rows], cursor, spans)


def _version(row: Any) -> Version:
    # Checked without ``items_of``, which takes longer: a page may have thousands.
    require(type(row) is tuple and len(row) == len(_NAMES), "a version")
    named = dict(zip(_NAMES, row, strict=True))
    superseded, expires_at_us = named.pop("superseded"), named["expires_at_us"]
    require(
        all(type(named[name]) is str for name in _TEXTS)
        and all(type(named[name]) is int for name in _NUMBERS)
        and type(named["removed"]) is bool
        and type(named["metadata"]) is dict
        and (expires_at_us is None or type(expires_at_us) is int)
        and (superseded is None or set(map(type, superseded)) <= {str}),
        "a version",
    )
    given = {name: thaw(value) for name, value in named.items()}
    marks = {name: given["metadata"].pop(name) for name in marks_in(given["metadata"])}
    return Version(**given, superseded=superseded, _marks=marks)


decode_mention, encode_mention = record_codec(
    Mention, space=SPACE, datatype=TEXT, key=TEXT, field=VALUE, text=TEXT, author=TEXT, region=TEXT,
    time_us=NUMBER, dot=TEXT, about=ARRAY, matched=ARRAY,
)  # fmt: skip
"""The HTTP server passes an encoded mention to a handler directly, so its arrays are tuples."""


def encode_fact_query(space: SpaceName, query: FactQuery) -> tuple[Any, ...]:
    """Return a query for facts as plain values, in the order of the request ``facts``."""
    query = _with_absent_user(query)
    scopes = None if query.scopes is None else dict(query.scopes)
    after = encode_position(query.after)
    return space, scopes, dict(query.where), after, query.limit, query.ended


def _with_absent_user[Query: (FactQuery, RecallQuery)](query: Query) -> Query:
    """Return a query whose filter says so if its scopes lack a user, as requests do."""
    if not lacks_user(query.scopes):
        return query
    where = dict(query.where) if query.where.get("user") is None else {"AND": [query.where]}
    return replace(query, scopes=query.scopes or None, where={**where, "user": None})


def _without_absent_user[Query: (FactQuery, RecallQuery)](query: Query) -> Query:
    """Undo ``_with_absent_user``, since an index matches scopes faster than a filter."""
    if query.scopes is not None:
        check_scopes(query.scopes)
    if "user" in (query.scopes or ()) or query.where.get("user", "") is not None:
        return query
    where = {name: wanted for name, wanted in query.where.items() if name != "user"}
    return replace(query, scopes=query.scopes or {}, where=where)


def encode_position(after: Position | None) -> tuple[int, ...] | None:
    """Return the position of a fact as ``[order, replica, sequence]``, or ``None``."""
    return None if after is None else (after[0], *unpack_dot(after[1]))


def decode_fact_query(body: Any) -> tuple[SpaceName, FactQuery]:
    """Rebuild a query for facts. Raises ``MalformedFrame``, or the errors of ``FactQuery``."""
    kinds = object, _MAYBE_DICT, dict, object, object, bool
    space, scopes, where, after, limit, ended = items_of(body, "a question for facts", *kinds)
    query = FactQuery(scopes, where, decode_position(after), limit, ended)
    return decode_space(space), _without_absent_user(query)


def decode_position(after: Any) -> Position | None:
    """Rebuild the position of a fact; raises ``MalformedFrame``."""
    if after is None:
        return None
    order, replica, sequence = items_of(after, "the position of a fact", int, int, int)
    require(min(after) >= 0 and max(after) <= SEQUENCE_MASK, "the position of a fact")
    return order, pack_dot(replica, sequence)


def decode_fact(row: Any) -> tuple[str, dict[str, Any]]:
    """Rebuild a fact of a page: its id and its plain content. Raises ``MalformedFrame``."""
    name, fact = items_of(row, "a fact", str, dict)
    return name, thaw(fact)


# ------------------------------------------------------------------ recall


def recall_values(query: RecallQuery) -> dict[str, Any]:
    """Return every field of a query as a plain value, by name."""
    kind: type = type(query)
    return {name: one.encode(getattr(query, name)) for name, one in _fields_of(kind).items()}


def encode_recall_query(space: SpaceName, query: RecallQuery, timeout_ms: int) -> tuple[Any, ...]:
    """Return the body of the request ``recall``.

    Fields behind ``_POSITIONAL`` go into a map at the end, unless they have their defaults. The map
    is left out if it is empty, so a question that sets none of them is understood by every node.
    """
    kind: type = type(query)
    named, declared = [*recall_values(_with_absent_user(query)).items()], _fields_of(kind)
    options = {name: one for name, one in named[_POSITIONAL:] if one != declared[name].default}
    body = space, *[value for _, value in named[:_POSITIONAL]], timeout_ms
    return (*body, options) if options else body


def decode_recall_query(body: Any) -> tuple[SpaceName, RecallQuery, int]:
    """Rebuild a query for recall. Raises ``MalformedFrame``, or the errors of ``RecallQuery``.

    Raises ``ConditionFailed`` for an option of a later version: an answer that ignored the option
    would be the answer to another question.
    """
    require(type(body) is tuple and len(body) in (_POSITIONAL + 2, _POSITIONAL + 3), "a question")
    padded: tuple[Any, ...] = (*body, {})
    space, *values, timeout_ms, options = padded[: _POSITIONAL + 3]
    require(type(options) is dict, "a question")
    timeout_ms = ANY_TIMEOUT.decode(timeout_ms)
    declared = _fields_of(RecallQuery)
    given = dict(zip(declared, values, strict=False))
    require(given.keys().isdisjoint(options), "a question")
    if unknown := [name for name in options if name not in declared]:
        raise ConditionFailed(
            f"this node does not know the option {unknown[0]!r:.60} of recall",
            hint="upgrade the node, or ask without that option",
        )
    decoded = {name: declared[name].decode(value) for name, value in (given | options).items()}
    return decode_space(space), _without_absent_user(RecallQuery(**decoded)), timeout_ms


class _Field(NamedTuple):
    """A field of a query: the codec of its type, and its default as a plain value."""

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    default: Any


@cache
def _fields_of(kind: type) -> dict[str, _Field]:
    hints, found = get_type_hints(kind), {}
    for one in fields(kind):
        encode, decode = _codec_of(hints[one.name])
        default = one.default if one.default_factory is MISSING else one.default_factory()
        found[one.name] = _Field(encode, decode, encode(default))
    return found


def _codec_of(hint: Any) -> tuple[Callable[[Any], Any], Callable[[Any], Any]]:
    """Return the encoder and decoder of a type. ``RecallQuery`` checks the plain types itself."""
    choices = get_args(hint) if isinstance(hint, UnionType) else (hint,)
    kinds = [get_origin(one) or one for one in choices]
    if Context in kinds:
        return encode_context, decode_context
    if Mapping not in kinds:
        return _itself, _itself
    allowed = _MAYBE_DICT if NoneType in kinds else (dict,)

    def decode(value: Any) -> Any:
        require(type(value) in allowed, "a question")
        return value

    return (lambda value: dict(value) if isinstance(value, Mapping) else value), decode


def _itself(value: Any) -> Any:
    return value


def encode_hit(hit: RecallHit) -> tuple[Any, ...]:
    """Return a hit as plain values."""
    return hit.id, (*unpack_dot(hit.dot),), hit.score, hit.parts, hit.fact


def decode_hit(row: Any, instead: Mapping[str, str]) -> RecallHit:
    """Rebuild a hit; ``instead`` has the replaced facts by id. Raises ``MalformedFrame``."""
    fact_id, dot, score, parts, fact = items_of(row, "a hit", str, tuple, int, dict, dict)
    require(len(dot) == 2 and type(dot[0]) is type(dot[1]) is int, "a hit")
    return RecallHit(fact_id, pack_dot(*dot), score, parts, thaw(fact), instead.get(fact_id, ""))


PlainPage = tuple[Sequence[Any], tuple[Any, ...]]
"""The hits of a page as plain values, and the values that end the answer."""


def encode_page(page: RecallPage) -> PlainPage:
    """Return a page as plain values.

    The first map has the replacements by verdicts; the guesses from words follow in the second.
    """
    judged, guessed = dict[str, str](), dict[str, str]()
    for hit in [hit for hit in page.hits if hit.instead_of]:
        relations = {one["fact_id"]: one["relation"] for one in hit.fact.get(VERDICTS, ())}
        (judged if relations.get(hit.instead_of) == REPLACES else guessed)[hit.id] = hit.instead_of
    notes = {"guessed": guessed, "degraded": page.degraded, "filtered": page.filtered}
    notes["trusted"] = tuple([hit.id for hit in page.hits if hit.is_trusted_answer])
    end = encode_context(page.context), page.behind, page.model, judged, notes
    return [encode_hit(hit) for hit in page.hits], end


def decode_page(hits: Sequence[Any], end: Any) -> RecallPage:
    """Rebuild a page of hits. Raises ``MalformedFrame``. Ignores unknown values at the end."""
    require(type(end) is tuple, "the end of a page of hits")
    context, behind, model = items_of(end[:3], "the end of a page of hits", object, int, str)
    # A node puts the context of its answer before the two maps.
    maps: list[dict[str, Any]] = [part for part in end[3:] if type(part) is dict]
    instead, notes = [*maps, {}, {}][:2]
    noted = notes.get("guessed", {}), notes.get("degraded", ""), notes.get("filtered", ())
    guessed, degraded, filtered = items_of(noted, "the end of a page of hits", dict, str, tuple)
    instead = {**guessed, **instead}
    found, trusted = [decode_hit(hit, instead) for hit in hits], notes.get("trusted", ())
    require(type(trusted) is tuple, "the end of a page of hits")
    found = [replace(hit, is_trusted_answer=True) if hit.id in trusted else hit for hit in found]
    return RecallPage(found, decode_context(context), behind, model, degraded, filtered)
