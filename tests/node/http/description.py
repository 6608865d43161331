"""Compares answers with the description of the HTTP API."""

from __future__ import annotations

import functools
from typing import Any

import jsonschema_rs

from crdtmem.node.http.openapi import describe
from crdtmem.node.http.route_table import ROUTES
from tests.support.serving import Answer


@functools.cache
def api_description() -> dict[str, Any]:
    """Return the description, which takes a second to make."""
    return describe(ROUTES)


def fits_description(name: str, answer: Answer, method: str, path: str) -> None:
    """Hold an answer against the description."""
    operation = api_description()["paths"][path][method.lower()]
    declared = operation["responses"][str(answer.status)]
    if "$ref" in declared:
        declared = api_description()["components"]["responses"][declared["$ref"].rpartition("/")[2]]
    schema = declared["content"][answer.headers["content-type"]]["schema"]
    whole = {**schema, "components": api_description()["components"]}
    jsonschema_rs.validator_for(whole).validate(answer.value)
