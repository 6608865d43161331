"""Compares answers with the description of the HTTP API."""

from __future__ import annotations

import copy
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


def for_fuzzing(description: dict[str, Any]) -> dict[str, Any]:
    """Return a copy without the two forms that are there for generators, and mislead a fuzzer.

    The response ``default`` would allow every status, so it becomes 202. A space is only a text,
    since a list with wrong items is a valid text once it stands in a path.
    """
    found = copy.deepcopy(description)
    for item in found["paths"].values():
        for operation in item.values():
            if "default" in operation["responses"]:
                operation["responses"]["202"] = operation["responses"].pop("default")
            for parameter in operation["parameters"]:
                if (parameter["name"], parameter["in"]) == ("space", "path"):
                    parameter["schema"], _ = parameter["schema"]["anyOf"]
    return found


def fits_description(name: str, answer: Answer, method: str, path: str) -> None:
    """Hold an answer against the description."""
    operation = api_description()["paths"][path][method.lower()]
    declared = operation["responses"]["default" if answer.status == 202 else str(answer.status)]
    if "$ref" in declared:
        declared = api_description()["components"]["responses"][declared["$ref"].rpartition("/")[2]]
    schema = declared["content"][answer.headers["content-type"]]["schema"]
    whole = {**schema, "components": api_description()["components"]}
    jsonschema_rs.validator_for(whole).validate(answer.value)
