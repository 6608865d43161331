"""Makes an extractor of a model of ADK."""

from __future__ import annotations

from contextlib import aclosing
from functools import partial
from typing import Any

from google.adk.models import BaseLlm, LlmRequest

from crdtmem import ModelExtractor
from crdtmem.agent import check_finish, with_own_connections
from crdtmem.integrations.adk.events import text_of, user_content


def _unstored(model: Any) -> Any:
    """Return a model whose requests its provider does not keep; ADK has no common setting."""
    if getattr(model, "use_interactions_api", False):
        return model.model_copy(update={"use_interactions_api": False})
    if hasattr(model, "store"):
        return model.model_copy(update={"store": False})
    if hasattr(model, "_additional_args"):  # LiteLlm keeps the arguments of its calls there.
        copy = model.model_copy()
        copy._additional_args = {**model._additional_args, "store": False}
        return copy
    if isinstance(inner := getattr(model, "models", None), list):
        return model.model_copy(update={"models": [*map(_unstored, inner)]})
    return model


def extractor_of(model: BaseLlm) -> ModelExtractor:
    """Return an extractor that has its own connections, and whose requests are not stored."""

    async def complete(own: BaseLlm, instructions: str, question: str) -> tuple[str, int]:
        request = LlmRequest(model=model.model, contents=[user_content(question)])
        request.append_instructions([instructions])
        async with aclosing(own.generate_content_async(request)) as responses:
            whole = [one async for one in responses if not one.partial]
        check_finish(*[one.error_code or one.finish_reason for one in whole])
        counts = [one.usage_metadata.prompt_token_count or 0 for one in whole if one.usage_metadata]
        return "".join([text_of(one.content) for one in whole]), max(counts, default=0)

    unstored = _unstored(model)
    fallback = None if unstored is model else partial(complete, with_own_connections(model))
    asking = partial(complete, with_own_connections(unstored))
    return ModelExtractor.using(asking, model.model, fallback=fallback)
