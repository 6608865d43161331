"""Tests the errors of providers as LangChain raises or returns them."""

from __future__ import annotations

from langchain_openai import ChatOpenAI

from crdtmem.integrations.langchain.middleware import _extractor_of
from tests.support.provider_errors import check_errors


def test_extractor_tells_refusals_from_outages():
    def extractor_at(url):
        model = ChatOpenAI(base_url=url, api_key="k", model="m", use_responses_api=False)
        return _extractor_of(model)

    check_errors(extractor_at)
