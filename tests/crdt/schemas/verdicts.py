"""Schemas with values that they accept and refuse, in every release of the validator.

Replicas with different releases must read the same merge. If a release changes a verdict, exclude
it in ``pyproject.toml``, or refuse the keyword.
"""

from __future__ import annotations

from typing import Any

_BIG = 2**53
_MOST = 2**63 - 1
_NAN, _INFINITY = float("nan"), float("inf")
_INTEGER, _TEXT = {"type": "integer"}, {"type": "string"}

VERDICTS: list[tuple[dict[str, Any], list[Any], list[Any]]] = [
    (_INTEGER, [0, -1, 1.0, -0.0, 1e300, _MOST, -_MOST - 1], [1.5, True, "1", None]),
    ({"type": "number"}, [1, 0.1, 5e-324], [True, "1"]),
    ({"type": ["string", "null"]}, ["", None], [0, False, [], {}]),
    ({"type": "boolean"}, [True, False], [0, 1]),
    ({"type": "array"}, [[], (), (1, [2])], [{}, "ab"]),
    ({"type": "object"}, [{}, {"a": ()}], [[], None]),
    ({"const": 1}, [1, 1.0], [True, "1", 1.0000000000000002]),
    ({"const": 0}, [0.0, -0.0], [False, None]),
    ({"const": _BIG + 1}, [_BIG + 1], [_BIG, float(_BIG)]),
    ({"const": float(_BIG)}, [_BIG], [_BIG + 1]),
    ({"const": {"a": [1], "b": 2}}, [{"b": 2, "a": (1.0,)}], [{"a": [True], "b": 2}, {"a": [1]}]),
    ({"enum": ["é", "a"]}, ["é"], ["e\u0301", "A", ["a"]]),
    ({"enum": [1, None, [0], {"a": 1, "b": 2}]}, [1.0, None, [0.0], {"b": 2, "a": 1}],
     [True, [False]]),
    ({"enum": [*range(40)]}, [39, 1.0, -0.0], [True, 40, "1"]),
    ({"minimum": 0.1, "maximum": 0.3}, [0.1, 0.3, "9", True], [0, 0.1 + 0.2]),
    ({"exclusiveMinimum": 0, "exclusiveMaximum": 1}, [5e-324], [0, -0.0, 1, 1.0]),
    ({"maximum": _BIG}, [_BIG, float(_BIG)], [_BIG + 1]),
    ({"maximum": float(_BIG)}, [_BIG], [_BIG + 1]),
    ({"minimum": _BIG + 1}, [_BIG + 1], [float(_BIG)]),
    ({"maximum": _MOST}, [_MOST], [2.0**63, 1e300]),
    ({"exclusiveMaximum": 2**64, "minimum": -(10**30)}, [_MOST, -_MOST - 1], [1e20, -1e31]),
    ({"minLength": 2, "maxLength": 2}, ["ab", "😀😀", "e\u0301", "\0\0", 1], ["😀", "abc"]),
    ({"minItems": 1, "maxItems": 2.0}, [[1], (1, 2), "abc"], [[], [1, 2, 3]]),
    ({"uniqueItems": True}, [[1, True], [0, False], [[1], [True]], [_BIG, _BIG + 1]],
     [[1, 1.0], [0, -0.0], [[1], (1,)], [{"a": 1, "b": 2}, {"b": 2, "a": 1}]]),
    # Long lists are compared by hashes.
    ({"uniqueItems": True}, [[*range(40), True], [*range(40), _BIG, _BIG + 1]],
     [[*range(40), 1.0], [*range(40), -0.0], [*range(40), {"a": 1, "b": 2}, {"b": 2, "a": 1.0}]]),
    ({"prefixItems": [_INTEGER], "items": _TEXT}, [[], [1, "a"]], [["a"], [1, 1]]),
    ({"items": False}, [[]], [[None]]),
    ({"contains": _INTEGER}, [["a", 1]], [[], ["a"]]),
    ({"contains": _INTEGER, "minContains": 0, "maxContains": 1}, [[], [1, "a"]], [[1, 2]]),
    ({"minProperties": 1, "maxProperties": 1}, [{"a": 1}, []], [{}, {"a": 1, "b": 2}]),
    ({"required": ["a", ""]}, [{"a": None, "": 0}, []], [{"a": 1}]),
    ({"properties": {"a": _INTEGER}, "additionalProperties": False}, [{}, {"a": 1}],
     [{"a": "1"}, {"b": 1}]),
    ({"additionalProperties": _TEXT}, [{"$ref": "a"}], [{"a": 1}]),
    ({"propertyNames": {"maxLength": 1}}, [{"😀": 1}], [{"ab": 1}]),
    ({"dependentRequired": {"a": ["b"]}}, [{}, {"a": 1, "b": 1}], [{"a": None}]),
    ({"dependentSchemas": {"a": {"required": ["b"]}}}, [{"b": 1}], [{"a": 1}]),
    ({"allOf": [_INTEGER, {"minimum": 1}]}, [1], [0, 1.5]),
    ({"anyOf": [_INTEGER, _TEXT]}, [1, "a"], [None]),
    ({"oneOf": [_INTEGER, {"type": "number"}]}, [1.5], [1, 1.0, "a"]),
    ({"not": _INTEGER}, [1.5, True], [1, 1.0]),
    ({"if": _INTEGER, "then": {"minimum": 1}, "else": _TEXT}, [1, "a"], [0, None]),
    ({"$defs": {"a/b c": _INTEGER}, "$ref": "#/$defs/a~1b%20c", "minimum": 1}, [1], [0, "a"]),
    # These keywords only describe.
    ({"format": "date-time"}, ["soon"], []),
    ({"contentEncoding": "base64", "contentMediaType": "application/json", "contentSchema": False},
     ["{ ?"], []),
    ({"$comment": "", "default": 1, "deprecated": True, "description": "", "examples": [1],
      "readOnly": True, "title": "", "writeOnly": True, "discriminator": {"propertyName": "a"}},
     [{}, 1], []),
    ({"x-merge": "set"}, [[1, 1]], []),
    ({"x-merge-key": "id"}, [[{"id": 1}, {"id": 1}]], []),
    ({"x-merge-aliases": {"a": "b"}}, [{"a": 1, "b": 2}], []),
    # Values that JSON lacks.
    ({"properties": {"a": {}, "b": _INTEGER}}, [{"a": b"x", "c": [b"x"]}], [{"b": b"x"}]),
    ({"properties": {"a": {}}, "required": ["a"]}, [{"a": _NAN}, {"a": b"x"}], []),
    ({"type": "number", "minimum": 0}, [_NAN, _INFINITY], [-_INFINITY]),
    ({"type": "null"}, [], [_NAN, _INFINITY, b""]),
    (_TEXT | {"maxLength": 1}, [b"x", b"\xff"], [b"xy"]),
    ({"additionalProperties": {"maxLength": 1}}, [{"b": b"x"}], [{"b": b"xy"}]),
    ({"maxItems": 1}, [[b"x"]], [[b"x", b"y"]]),
    ({"uniqueItems": True}, [[_NAN, None]], [[b"x", b"x"]]),
]  # fmt: skip
