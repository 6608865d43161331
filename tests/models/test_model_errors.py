"""Tests that refusals are told from outages, and that a provider's reason reveals nothing."""

from __future__ import annotations

import asyncio
import json
from urllib.parse import quote

import pytest

from crdtmem import ModelExtractor, Unreachable
from crdtmem.models.provider_reason import provider_reason
from tests.support.provider_errors import check_errors
from tests.support.scripted_model import ScriptedModel


def test_own_client_tells_refusals_from_outages():
    check_errors(lambda url: ModelExtractor(url, "m"))


def test_gateways_failure_with_status_200_is_an_outage():
    server = ScriptedModel(lambda _: (200, {"error": {"code": 502, "message": "Down"}}, {}))
    with server, pytest.raises(Unreachable, match="502: Down"):
        asyncio.run(ModelExtractor(server.url, "m")(["Hi"]))


@pytest.mark.parametrize(
    ("raised", "kind"),
    [(ConnectionResetError, Unreachable), (TimeoutError, Unreachable), (KeyError, KeyError)],
)
def test_functions_error_is_an_outage_only_if_it_is_the_networks(raised, kind):
    def complete(*_):
        raise raised

    with pytest.raises(kind):
        asyncio.run(ModelExtractor.using(complete, "m")(["Hi"]))


@pytest.mark.parametrize("echo", [str, str.upper, ascii, json.dumps, quote, lambda text: text[:5]])
@pytest.mark.parametrize("text", ["Zacharias has\nHIV", "Jörg 4111-1111", "我住在北京的胡同"])
def test_reason_hides_an_echo_in_any_form(text, echo):
    body = json.dumps({"error": {"message": f"Refused: {echo(text)}", "failed_generation": "Ill"}})
    sent = json.dumps({"user": text}, ensure_ascii=False)
    assert provider_reason(body.encode(), [sent]) == "Refused: …"


def test_reason_hides_keys_that_only_a_framework_knows():
    assert provider_reason(b"Bad: sk-ab**cd ?key=x " + b"a1" * 16, []) == "Bad: *** ?key=*** ***"
