"""The description of the API is valid, complete and readable."""

from __future__ import annotations

import html.parser
import json
from pathlib import Path
from typing import Any

import jsonschema_rs
import pytest
import schemathesis
from openapi_pydantic import OpenAPI

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.node.http.openapi import describe, statuses_of
from crdtmem.node.http.pages.docs import page_of
from crdtmem.node.http.problems import MEDIA_TYPE, STATUSES
from crdtmem.node.http.route_table import ROUTES
from crdtmem.node.http.routing import Router
from crdtmem.replica.changes import Change
from tests.node.http.description import api_description, fits_description
from tests.support.serving import Served, run


@pytest.mark.slow
def test_description_is_valid_openapi_3_1() -> None:
    schemathesis.openapi.from_dict(api_description()).validate()
    assert OpenAPI.model_validate(api_description()).openapi == "3.1.1"


@pytest.mark.slow
def test_invalid_description_fails_validation() -> None:
    broken = json.loads(json.dumps(api_description()))
    broken["paths"]["/v1/status"]["get"]["responses"] = []
    with pytest.raises(jsonschema_rs.ValidationError):
        schemathesis.openapi.from_dict(broken).validate()


def test_every_reference_resolves_and_every_component_is_used() -> None:
    used: set[str] = set()

    def walk(value: Any) -> None:
        if isinstance(value, dict):
            if isinstance(value.get("$ref"), str):
                found: Any = api_description()
                for step in value["$ref"].split("/")[1:]:
                    found = found[step]
                used.add(value["$ref"].rpartition("/")[2])
            for item in value.values():
                walk(item)
        elif isinstance(value, list):
            for item in value:
                walk(item)

    walk(api_description())
    assert set(api_description()["components"]["schemas"]) <= used


def test_every_route_is_described_once() -> None:
    described = {
        (method.upper(), path)
        for path, item in api_description()["paths"].items()
        for method in item
    }
    assert described == {(route.method, route.path) for route in ROUTES}
    names = [route.name for route in ROUTES]
    assert len(set(names)) == len(names)


def test_every_error_status_is_described() -> None:
    described = {status for route in ROUTES for status in statuses_of(route)}
    assert set(STATUSES.values()) <= described


def test_no_success_is_described_as_a_problem() -> None:
    accepted = {"$ref": "#/components/responses/Problem202"}
    for route in ROUTES:
        responses = api_description()["paths"][route.path][route.method.lower()]["responses"]
        for code, response in responses.items():
            if code.startswith("2"):
                assert "$ref" not in response, (route.name, code)
                assert MEDIA_TYPE not in response.get("content", ()), (route.name, code)
        assert responses.get("default") == (accepted if 202 in route.refusals else None)


def test_defaults_of_fields_are_stated_in_words() -> None:
    schemas = api_description()["components"]["schemas"]
    fields = [field for one in schemas.values() for field in one.get("properties", {}).values()]
    assert [field for field in fields if "default" in field] == []
    assert schemas["AddTask"]["properties"]["max_claims"]["description"].endswith("If absent: `3`.")
    assert "required" not in schemas["AddTask"]


@pytest.mark.slow
def test_default_of_one_field_does_not_spread_to_fields_of_its_type() -> None:
    # A default that pydantic wrote into a shared schema shows in the second description.
    api_description()
    schemas = describe(ROUTES)["components"]["schemas"]
    assert "If absent" not in schemas["FileContent"]["properties"]["content"]["description"]
    assert '"default"' not in json.dumps(schemas["WriteFile"]["properties"]["base"])


def test_only_answers_without_fields_declare_further_ones() -> None:
    schemas = api_description()["components"]["schemas"]
    declaring = [one for one in schemas.values() if one.get("additionalProperties") is True]
    assert schemas["Open"] in declaring
    assert [one["title"] for one in declaring if one.get("properties")] == []


def test_change_of_the_feed_is_described_with_all_its_fields() -> None:
    described = api_description()["components"]["schemas"]["FeedChange"]
    change = Change(("team",), "register", "city", "00c5aa17e3b04d21:7", False, "ada", "eu", 1)
    jsonschema_rs.validate(described, change.as_value())
    assert described["required"] == list(change.as_value())


def test_two_routes_with_one_name_are_refused() -> None:
    with pytest.raises(AssertionError, match="twice"):
        Router([*ROUTES, ROUTES[0]])


@pytest.mark.slow
def test_answers_match_their_description(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        body: Any
        for datatype in DATATYPES:
            keys, path = (
                f"/v1/spaces/{{space}}/{datatype}",
                f"/v1/spaces/{{space}}/{datatype}/{{key}}",
            )
            real = "/v1/spaces/team/" + datatype
            body = {"operation": "delete"}
            for method, template, where, sent in (
                ("POST", path, real + "/key", body),
                ("GET", path, real + "/key?siblings=true", None),
                ("GET", keys, real, None),
                ("DELETE", path, real + "/key", None),
                ("POST", path, real + "/key", {"operation": "explode"}),
                ("POST", path, real + "/key", None),
            ):
                fits_description(datatype, await served.ask(method, where, sent), method, template)
        await served.good("PUT", "/v1/spaces/team/register/city", {"value": "Rome"}, X_Author="a")
        body = {"value": "Oslo", "observed": "o1.kA"}
        await served.good("PUT", "/v1/spaces/team/register/city", body)
        read = "/v1/spaces/team/register/city?siblings=true"
        city = "/v1/spaces/{space}/register/{key}"
        fits_description("siblings", await served.ask("GET", read), "GET", city)
        for method, path, sent in (
            ("GET", "/v1/spaces", None),
            ("GET", "/v1/conflicts", None),
            ("GET", "/v1/context", None),
            ("GET", "/v1/status", None),
            ("GET", "/v1/members", None),
            ("GET", "/v1/peers", None),
            ("GET", "/v1/admin/keyring", None),
            ("GET", "/v1/admin/rescue", None),
            ("GET", "/openapi.json", None),
            ("POST", "/v1/reads", {"reads": [{"space": ["team"], "key": "city"}]}),
            ("POST", "/v1/reads", {"reads": 7}),
            ("POST", "/v1/transactions", {"operations": []}),
            ("POST", "/v1/admin/checkpoint", None),
            ("POST", "/v1/admin/verify", {}),
            ("POST", "/v1/admin/evict", {"replica": "0" * 15 + "7"}),
            ("POST", "/v1/admin/rejoin", None),
        ):
            fits_description(path, await served.ask(method, path, sent), method, path)

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db")


@pytest.mark.slow
def test_answers_about_facts_match_their_description(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts, told = "/v1/spaces/{space}/facts", "/v1/spaces/{space}/instructions"
        body = {"text": "one", "user": "ada", "confidence": 1, "valid_at": 0, "about": ["ada"]}
        made = await served.good("POST", "/v1/spaces/team/facts", body)
        other = {"operation": "write", "changes": {"claim": {"text": "two"}}, "observed": "o1.kA"}
        await served.good("POST", f"/v1/spaces/team/fact/{made['id']}", other)
        one, index = f"{facts}/{{id}}", "/v1/spaces/{space}/index"
        for method, path, query, sent in (
            ("POST", facts, "", body),
            ("POST", facts, "", {"text": "new"}),
            ("POST", facts, "", {}),
            ("GET", facts, "?everybody=true&limit=1", None),
            ("GET", facts, "", None),
            ("POST", f"{facts}/search", "", {"query": "one", "user": "ada"}),
            ("GET", f"{facts}/conflicts", "?everybody=true", None),
            ("GET", f"{facts}/drift", "?everybody=true", None),
            ("GET", one, "", None),
            ("GET", one, "?user=bob", None),
            ("GET", f"{one}/history", "", None),
            ("GET", f"{one}/history", "?user=bob", None),
            ("POST", f"{facts}/recall", "", {"question": "one", "everybody": True}),
            ("POST", f"{facts}/recall", "", {"question": "one"}),
            ("POST", f"{facts}/prompt", "", {"messages": "1", "user": "a"}),
            ("POST", f"{facts}/assemble", "", {"question": "1", "user": "a", "budget_tokens": 9}),
            ("GET", "/v1/index", "", None),
            ("GET", index, "", None),
            ("POST", f"{index}/verify", "", {"repair": True}),
            ("POST", f"{index}/rebuild", "", None),
            ("POST", f"{one}/resolve", "", {"text": "three"}),
            ("PATCH", one, "", {"tags": ["a"]}),
            ("DELETE", one, "", None),
            ("PUT", f"{told}/{{name}}", "", {"text": "Be kind."}),
            ("GET", f"{told}/{{name}}", "", None),
            ("GET", f"{told}/{{name}}/versions", "", None),
            ("GET", told, "", None),
        ):
            real = path.format(space="team", id=made["id"], name="support")
            fits_description(path, await served.ask(method, real + query, sent), method, path)

    run(tmp_path, scene)


class _Page(html.parser.HTMLParser):
    """Collects the resources and scripts of a page, and checks that every element is closed."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.loads: list[str] = []
        self.text: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag != "meta":
            self.open.append(tag)
        self.loads += [str(value) for name, value in attrs if name in ("src", "onclick")]
        if tag in ("script", "link", "iframe"):
            self.loads.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text.append(data)


@pytest.mark.slow
def test_documentation_page_lists_every_operation_without_external_resources(
    tmp_path: Path,
) -> None:
    async def scene(served: Served) -> None:
        answer = await served.ask("GET", "/docs")
        assert answer.status == 200
        assert answer.headers["content-type"] == "text/html; charset=utf-8"
        assert "default-src 'none'" in answer.headers["content-security-policy"]
        page = _Page()
        page.feed(answer.value.decode())
        assert page.open == []
        assert page.loads == []
        text = "\n".join(page.text)
        for route in ROUTES:
            assert route.path in text
            assert route.summary in text
        assert "Supersede just what that read returned" in text

    run(tmp_path, scene)


@pytest.mark.slow
def test_documentation_page_escapes_text() -> None:
    bad = json.loads(json.dumps(api_description()))
    bad["info"]["description"] = "<script>alert(1)</script>"
    assert b"<script" not in page_of(bad)


@pytest.mark.slow
def test_documentation_page_shows_marked_words_and_the_links_of_all_pages() -> None:
    page = page_of(api_description()).decode()
    assert "<code>Content-Type</code>" in page
    assert "**" not in page
    assert '<a href="/cluster">' in page


@pytest.mark.slow
def test_server_serves_the_description(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        answer = await served.ask("GET", "/openapi.json")
        assert answer.value == json.loads(json.dumps(api_description()))

    run(tmp_path, scene)
