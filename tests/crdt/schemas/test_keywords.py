"""A schema is accepted only if every replica can follow it, quickly and with the same verdicts."""

from __future__ import annotations

import json
from contextlib import suppress
from functools import reduce
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem import InvalidValue, SyncMemory
from crdtmem.crdt.schemas.declared import Declared
from crdtmem.crdt.schemas.keywords import KEYWORDS, MOST_BYTES, checked, declared_by, subschemas
from tests.crdt.schemas.verdicts import VERDICTS

RECORDS = {"type": "array", "items": {"type": "object", "properties": {"sku": {}, "count": {}}}}


def refusal(schema: Any) -> InvalidValue:
    with pytest.raises(InvalidValue) as refused:
        checked(schema if type(schema) is str else json.dumps(schema))
    return refused.value


def chain(length: int, link: Any) -> dict[str, Any]:
    """Return a schema whose definitions each lead to the next by ``link(reference)``."""
    definitions = {f"d{at}": link({"$ref": f"#/$defs/d{at + 1}"}) for at in range(length)}
    return {"$ref": "#/$defs/d0", "$defs": definitions | {f"d{length}": {"type": "integer"}}}


REFUSED = {
    "no JSON": ("cart.json", "is not valid JSON", "pass a Pydantic model"),
    "no number": ('{"maximum": NaN}', "is not valid JSON", "pass a Pydantic model"),
    "half a character": ('{"properties": {"\\ud800": 1}}', "is not valid JSON", "pass a"),
    "no object": ("true", "must be a JSON object", "pass a Pydantic model"),
    "too long": ({"title": "a" * MOST_BYTES}, "is longer than 65,536 bytes", "leave out"),
    "other draft": ({"$schema": "http://json-schema.org/draft-07/schema#"}, "draft", "2020-12"),
    "misspelled": ({"items": {"maxitems": 1}}, "part items uses the unknown", "write maxItems"),
    "unknown keyword": ({"$id": "cart"}, "unknown keyword '$id'", "remove it"),
    "pattern": ({"properties": {"a": {"pattern": "a"}}}, "properties/a uses pattern", "atomic"),
    "multiple": ({"not": {"multipleOf": 2}}, "uses multipleOf", "remove it"),
    "malformed": ({"maxItems": "2"}, "part maxItems is malformed", "correct it"),
    "remote": ({"$ref": "cart.json"}, "which it does not define", "#/$defs/NAME"),
    "inner definitions": ({"items": {"$defs": {}}}, "below its top", "move them"),
    "recursive": ({"$defs": {"a": {"items": {"$ref": "#/$defs/a"}}}}, "'a' contains itself", "Any"),
    "deep": (reduce(lambda inner, _: {"items": inner}, range(40), {}), "too deeply", "$defs"),
    "deep by references": (chain(1_000, lambda to: {"items": to}), "too deeply", "Any"),
    "deep constant": (f'{{"const": {"[" * 30_000}{"]" * 30_000}}}', "the schema", ""),
    "doubling": (chain(20, lambda to: {"allOf": [to, to]}), "endless, or too long", ""),
    "too dear": ({"anyOf": [{"const": at} for at in range(2_000)]}, "too long to check", "fewer"),
    "unknown merge": ({"x-merge": "latest"}, "unknown merge 'latest'", "atomic, set, max or min"),
    "merge of no text": ({"x-merge": ["set"]}, "unknown merge ['set']", "atomic"),
    "in a condition": ({"if": {"x-merge": "atomic"}}, "a merge within if", "move it outside"),
    "set of no list": ({"type": "string", "x-merge": "set"}, "is no list", "the list itself"),
    "no order": ({"type": "object", "x-merge": "max"}, "have no order", "mark a number"),
    "key of no text": (RECORDS | {"x-merge-key": ["sku"]}, "one field's name", "remove"),
    "lacking key": (RECORDS | {"x-merge-key": "id"}, "its records lack", "one of count, sku"),
    "no records": ({"items": {"type": "string"}, "x-merge-key": "id"}, "lack", "a set"),
}


@pytest.mark.parametrize(("schema", "cause", "hint"), REFUSED.values(), ids=REFUSED)
def test_refusal_names_its_cause_and_a_way_out(schema: Any, cause: str, hint: str) -> None:
    error = refusal(schema)
    assert cause in error.message
    assert hint in error.hint


def test_hint_for_a_sum_is_code_that_counts() -> None:
    code = refusal({"x-merge": "sum"}).hint.partition(": ")[2]
    with SyncMemory.open("memory:") as memory:
        space = memory.space("shop")
        for amount in (2, 3):
            exec(code, {"space": space, "key": "usage", "name": "tokens", "amount": amount})
        assert space.map("usage").get() == {"tokens": 5}


def test_references_may_share_a_definition_and_nest() -> None:
    nested = checked(json.dumps(chain(10, lambda to: {"properties": {"a": to}, "not": False})))
    values = [reduce(lambda inner, _: {"a": inner}, range(10), leaf) for leaf in (1, "1")]
    assert [*map(nested.accepts, values)] == [True, False]
    assert not checked(json.dumps(chain(3, lambda to: {"allOf": [to, to]}))).accepts("1")


@pytest.mark.parametrize("text", ['{"x-merge": "of a later release"}', "no JSON"])
def test_stored_schema_that_this_release_refuses_merges_nothing(text: str) -> None:
    assert declared_by(text).how == "atomic"


@pytest.mark.parametrize(("schema", "valid", "invalid"), VERDICTS, ids=lambda part: f"{part!r:.30}")
def test_verdicts_are_fixed(schema: Any, valid: list[Any], invalid: list[Any]) -> None:
    declared = checked(json.dumps(schema))
    assert [value for value in valid if not declared.accepts(value)] == []
    assert [value for value in invalid if declared.accepts(value)] == []


def test_every_accepted_keyword_has_fixed_verdicts() -> None:
    parts = [part for schema, *_ in VERDICTS for _, part in subschemas(schema)]
    assert {keyword for part in parts for keyword in part} == KEYWORDS


_WORDS = st.sampled_from([
    "a", "b", "#/$defs/a", "#/$defs/b", "#", "atomic", "set", "max", "sum", "array", "object",
    "string", "integer", "null", "date",
])  # fmt: skip
_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3) | _WORDS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_WORDS, inner, max_size=2),
    max_leaves=4,
)


def _around(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Return schemas whose keywords mostly have terms of the right kind."""
    named = st.dictionaries(st.sampled_from("ab"), inner)
    terms = st.one_of(
        st.tuples(st.sampled_from(["items", "additionalProperties", "not"]), inner),
        st.tuples(st.sampled_from(["allOf", "anyOf", "oneOf", "prefixItems"]), st.lists(inner)),
        st.tuples(st.sampled_from(["properties", "$defs"]), named),
        st.tuples(st.sampled_from(["x-merge", "x-merge-key", "type", "$ref"]), _WORDS),
        st.tuples(st.sampled_from(sorted(KEYWORDS)), _JSON | inner),
    )
    return st.lists(terms, max_size=3).map(dict)


@pytest.mark.slow
@given(_JSON | st.recursive(st.booleans() | st.just({}), _around, max_leaves=8), _JSON)
def test_any_json_is_followed_or_refused(schema: Any, value: Any) -> None:
    with suppress(InvalidValue):
        declared = checked(json.dumps(schema))
        assert isinstance(declared, Declared)
        assert declared.accepts(value) or declared.complaint(value)
