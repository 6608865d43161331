"""Tests the errors of providers as ADK raises or returns them."""

from __future__ import annotations

from google import genai
from google.adk.models import Gemini

from crdtmem.integrations.adk import _extractor_of
from tests.support.provider_errors import check_errors


def test_extractor_tells_refusals_from_outages():
    def extractor_at(url):
        model = Gemini(
            model="gemini-m",
            base_url=url,
            client=genai.Client(api_key="k", http_options={"base_url": url}),
        )
        return _extractor_of(model)

    content = {"role": "model", "parts": [{"text": '{"facts": []}'}]}
    answer = 200, {"candidates": [{"content": content, "finishReason": "STOP"}]}, {}
    blocked = (
        {"promptFeedback": {"blockReason": "PROHIBITED_CONTENT"}},
        {"candidates": [{"finishReason": "SAFETY"}]},
    )
    check_errors(extractor_at, lambda _: answer, blocked)
