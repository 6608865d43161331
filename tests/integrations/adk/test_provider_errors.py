"""Tests the errors of providers as ADK raises or returns them."""

from __future__ import annotations

import asyncio

import httpx
from google import genai
from google.adk.models import BaseLlm, FallbackModel, Gemini

from crdtmem.integrations.adk.extractor import _unstored, extractor_of
from tests.support.provider_errors import check_errors


def test_extractor_tells_refusals_from_outages():
    def extractor_at(url):
        model = Gemini(
            model="gemini-m",
            base_url=url,
            client=genai.Client(api_key="k", http_options={"base_url": url}),
        )
        return extractor_of(model)

    content = {"role": "model", "parts": [{"text": '{"facts": []}'}]}
    answer = 200, {"candidates": [{"content": content, "finishReason": "STOP"}]}, {}
    blocked = (
        {"promptFeedback": {"blockReason": "PROHIBITED_CONTENT"}},
        {"candidates": [{"finishReason": "SAFETY"}]},
    )
    check_errors(extractor_at, lambda _: answer, blocked)


def test_extractor_avoids_the_interactions_api_which_stores_requests():
    paths = []

    def answer(request):
        paths.append(request.url.path)
        content = {"role": "model", "parts": [{"text": '{"facts": []}'}]}
        return httpx.Response(200, json={"candidates": [{"content": content}]})

    transport = httpx.AsyncClient(transport=httpx.MockTransport(answer))
    options = {"base_url": "http://127.0.0.1", "httpx_async_client": transport}
    client = genai.Client(api_key="k", http_options=options)
    model = Gemini(model="gemini-m", client=client, use_interactions_api=True)
    asyncio.run(extractor_of(model)(["I have a cat"]))
    assert [one.rpartition(":")[2] for one in paths] == ["generateContent"]
    assert model.use_interactions_api


def test_models_with_a_way_to_do_so_are_told_not_to_store():
    class Model(BaseLlm):
        async def generate_content_async(self, llm_request, stream=False):
            yield

    class LikeResponses(Model):
        store: bool | None = None

    class LikeLiteLlm(Model):
        _additional_args: dict = {"temperature": 0}  # noqa: RUF012 - pydantic copies it

    given = [LikeResponses(model="a"), LikeLiteLlm(model="b")]
    responses, lite = _unstored(FallbackModel(models=given)).models
    assert (responses.store, lite._additional_args) == (False, {"temperature": 0, "store": False})
    assert (given[0].store, given[1]._additional_args) == (None, {"temperature": 0})
