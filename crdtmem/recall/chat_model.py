"""Asks a language model for a JSON object, through OpenAI's endpoint for chat completions.

A call sends one request. More are sent only to learn what the server accepts: a refused parameter
is replaced or left out, and a model whose answer is cut off, as after long reasoning, gets more
tokens. What worked is remembered. After an unexplained refusal a plain question is sent, to tell a
server that refuses one question from one that refuses all.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

from crdtmem.errors import ConfigError, CrdtmemError, InvalidValue, Unreachable
from crdtmem.recall.model_service import CHECK_SETTINGS, ModelService, Response

_RESPONSE_BYTES: Final = 256 * 1024
_REASONING_TOKENS: Final = 4_096
_TOKEN_START: Final = re.compile(r"[<\[\]](?=[^\s\d])")
"""How special tokens begin, such as ``<|im_end|>``, ``</s>`` and ``[INST]``; not ``x < 5``."""
_THOUGHTS: Final = re.compile(r"\A(.*</think>|\s*<think>.*)", re.DOTALL)
"""Reasoning before an answer. Its opening tag is missing if the prompt's template ends in that."""


def quoted(text: object, most_characters: int) -> str:
    """Return the beginning of a text as a JSON string in which no special token is left."""
    valid = str(text)[:most_characters].encode("utf-8", "replace").decode()
    return _TOKEN_START.sub(
        lambda found: f"\\u{ord(found[0]):04x}", json.dumps(valid, ensure_ascii=False)
    )


def without_thoughts(content: str) -> str:
    """Return what a model says after its reasoning."""
    return _THOUGHTS.sub("", content).strip()


class ChatModel:
    """The model ``model`` at ``url``, in the ``role`` by which errors name it.

    Its answers should follow the JSON ``schema``, within ``tokens``. Every server should accept
    ``plain_question``. ``timeout_ms`` limits a whole call.
    """

    def __init__(
        self,
        url: str,
        model: str,
        *,
        role: str,
        key: str,
        timeout_ms: int,
        schema: Mapping[str, Any],
        tokens: int,
        plain_question: str,
    ) -> None:
        self._service = ModelService(url, "chat/completions", f"the {role} {model}", key)
        self.label = self._service.label
        self._model = model
        self._timeout_s = timeout_ms / 1_000
        self._plain_question = plain_question
        shape = {"name": role, "strict": True, "schema": schema}
        self._parameters: dict[str, Any] = {
            "response_format": {"type": "json_schema", "json_schema": shape},
            "max_tokens": tokens,
            "temperature": 0,
        }

    async def __call__(self, instructions: str, question: str) -> str:
        """Return the model's answer, without its reasoning.

        Raises ``Unreachable`` if a later attempt may succeed, ``ConfigError`` if no question will
        with these settings, and ``InvalidValue`` if this question is refused.
        """
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._ask(instructions, question)
        except TimeoutError:
            raise Unreachable(
                f"{self.label} gives no answer within {self._timeout_s:g} s",
                hint="try again later, or allow a slow model more time",
            ) from None

    async def _ask(self, instructions: str, question: str) -> str:
        parameters = self._parameters
        while True:
            response = await self._post(instructions, question, parameters)
            if response.status == HTTPStatus.OK:
                answer, is_cut = self._answer(response)
                if is_cut and parameters.get("max_tokens", _REASONING_TOKENS) < _REASONING_TOKENS:
                    parameters = {**parameters, "max_tokens": _REASONING_TOKENS}
                    continue
                # Only now: a refusal may name a parameter just because it echoes the question.
                self._parameters = parameters
                return answer
            if response.is_too_long:
                raise InvalidValue(
                    f"{self.label} refuses a question as too long",
                    hint="give the model a context of at least 8,192 tokens",
                )
            if not response.is_refusal:
                raise self._service.error(response)
            if (simpler := _without_refused(parameters, response.body)) is None:
                raise await self._explain_refusal(instructions, parameters)
            parameters = simpler

    async def _explain_refusal(self, instructions: str, parameters: dict[str, Any]) -> CrdtmemError:
        """Return the error for a refused question, by whether the server accepts a plain one."""
        response = await self._post(instructions, self._plain_question, parameters)
        if response.status != HTTPStatus.OK:
            return self._service.error(response)
        return InvalidValue(f"{self.label} refuses a question", hint="the server's log may say why")

    async def _post(self, instructions: str, question: str, parameters: dict[str, Any]) -> Response:
        messages = [
            {"role": "system", "content": instructions},
            {"role": "user", "content": question},
        ]
        asked = {"model": self._model, "messages": messages, **parameters}
        async with self._service.session() as session:
            return await self._service.post(session, asked, _RESPONSE_BYTES)

    def _answer(self, response: Response) -> tuple[str, bool]:
        """Return what the model says after its reasoning, and whether it ran out of tokens."""
        if len(response.body) > _RESPONSE_BYTES:
            raise InvalidValue(
                f"{self.label} answers with more than {_RESPONSE_BYTES:,} bytes",
                hint="choose a server that keeps to the limit of tokens",
            )
        try:
            choice = response.json()["choices"][0]
            content = choice["message"].get("content")
        except (TypeError, LookupError, AttributeError):
            raise ConfigError(
                f"{self.label} answers with no chat completion", hint=CHECK_SETTINGS
            ) from None
        answer = without_thoughts(content) if isinstance(content, str) else ""
        return answer, choice.get("finish_reason") == "length"


def _without_refused(parameters: dict[str, Any], refusal: bytes) -> dict[str, Any] | None:
    """Return the parameters without the first that a refusal names; ``None`` if it names none."""
    words = re.sub(rb"json[ _]schema|response format", b"response_format", refusal.lower())
    refused = next((name for name in parameters if name.encode() in words), None)
    if refused is None:
        return None
    rest = {name: value for name, value in parameters.items() if name != refused}
    if refused == "max_tokens":
        # The models that want this name reason, and count that among their tokens.
        rest["max_completion_tokens"] = _REASONING_TOKENS
    return rest
