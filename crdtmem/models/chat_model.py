"""Asks a language model for a JSON object, through OpenAI's protocol or through a function.

A call sends one request. More are sent only to learn what the server accepts: a refused parameter
is replaced or left out, and a model whose answer is cut off, as after long reasoning, gets more
tokens. What worked is remembered. After an unexplained refusal a plain question is sent, to tell a
server that refuses one question from one that refuses all. The answer to a question that the server
has cut is never returned: see ``cut_questions``.

Each request asks the provider not to store it, since no erasure could reach that copy. Only the
refusal of the plain question ends that, so no text of a user can cause it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from json.encoder import encode_basestring
from typing import Any, Final, NamedTuple

from crdtmem.common.callbacks import run_callback
from crdtmem.errors import ConfigError, CrdtmemError, InvalidValue
from crdtmem.models.cut_questions import CountTokens, CutCheck, count_of
from crdtmem.models.model_errors import (
    CHECK_SETTINGS,
    Response,
    check_finish,
    outcome_of,
    timed_out,
)
from crdtmem.models.model_service import ModelService

Completion = str | tuple[str, int | None]
"""A model's answer, alone or with the number of tokens that the model has read."""

Complete = Callable[[str, str], Awaitable[Completion] | Completion]
"""Returns a model's answer to a system message and a user's message."""


class _Answer(NamedTuple):
    """What a model says after its reasoning, and the tokens that it has read; 0 if unknown."""

    text: str
    read: int
    is_unfinished: bool = False


_Outcome = _Answer | Response | CrdtmemError

_RESPONSE_BYTES: Final = 256 * 1024
_REASONING_TOKENS: Final = 4_096
_STORE: Final = "store"
_TOKEN_START: Final = re.compile(r"[<\[\]](?=[^\s\d])")
"""How special tokens begin, such as ``<|im_end|>``, ``</s>`` and ``[INST]``; not ``x < 5``."""
_THOUGHTS: Final = re.compile(
    r"\A(.*(</(think|thinking|thought)>|\[/THINK])|\s*(<(think|thinking|thought)>|\[THINK]).*)",
    re.DOTALL,
)
"""Reasoning before an answer. Its opening tag is missing if the prompt's template ends in that."""


def quoted(text: object, most_characters: int) -> str:
    """Return the beginning of a text as a JSON string in which no special token is left."""
    valid = str(text)[:most_characters].encode("utf-8", "replace").decode()
    return _TOKEN_START.sub(_escaped, encode_basestring(valid))


def _escaped(found: re.Match[str]) -> str:
    return f"\\u{ord(found[0]):04x}"


class ChatModel:
    """The model ``model`` at ``url``, in the ``role`` by which errors name it.

    Its answers should follow the JSON ``schema``, within ``tokens``; an answer that is cut off gets
    up to ``most_tokens``. Every server should accept ``plain_question``. ``timeout_ms`` limits a
    whole call, and begins anew for the check of a cut. Without a ``temperature``, the provider
    chooses it.
    """

    def __init__(
        self,
        url: str,
        model: str,
        *,
        role: str,
        key: str,
        headers: Mapping[str, str] | None,
        timeout_ms: int,
        schema: Mapping[str, Any],
        tokens: int,
        most_tokens: int = _REASONING_TOKENS,
        plain_question: str,
        temperature: float | None = 0,
    ) -> None:
        self._service = ModelService(url, "chat/completions", f"the {role} {model}", key, headers)
        self._tokens, self._most_tokens = tokens, most_tokens
        self.label = self._service.label
        self._cuts = CutCheck(self.label, plain_question)
        self._model = model
        self._timeout_s = timeout_ms / 1_000
        self._plain_question = plain_question
        shape = {"name": role, "strict": True, "schema": schema}
        self._parameters: dict[str, Any] = {
            "response_format": {"type": "json_schema", "json_schema": shape},
            "max_tokens": tokens,
            _STORE: False,
            **({} if temperature is None else {"temperature": temperature}),
        }

    async def __call__(self, instructions: str, question: str) -> str:
        """Return the model's answer, without its reasoning.

        Raises ``Unreachable`` if a later attempt may succeed, ``ConfigError`` if no question will
        with these settings, and ``InvalidValue`` if this question is refused or cut.
        """
        try:
            async with asyncio.timeout(self._timeout_s) as deadline:
                return await self._ask(instructions, question, deadline)
        except TimeoutError:
            raise timed_out(self.label, self._timeout_s) from None

    async def _ask(self, instructions: str, question: str, deadline: asyncio.Timeout) -> str:
        parameters, needs_more, is_kept = self._parameters, False, True
        while True:
            response = await self._post(instructions, question, parameters)
            if response.status == HTTPStatus.OK:
                answer = self._answer(response)
                count = _in_own_time(
                    partial(self._count_tokens, parameters), deadline, self._timeout_s
                )
                await self._cuts.check(instructions, question, answer.read, count)
                if answer.is_unfinished and (larger := self._with_more_tokens(parameters)):
                    parameters, needs_more = larger, True
                    continue
                # Only now: a refusal may name a parameter just because it echoes the question.
                # A text on which the model never ends must not raise the limit for all others.
                if is_kept and not answer.is_unfinished:
                    self._parameters = parameters
                return answer.text
            limit = _limit_in(parameters)
            if response.is_too_long and parameters.get(limit, 0) > self._tokens:
                # A raised limit takes room from the question. Without a limit, the answer gets
                # what the question leaves of the context, which is less than the refused limit.
                parameters = {**parameters, limit: self._tokens}
                if needs_more:
                    del parameters[limit]
                    is_kept = False
                continue
            if not response.is_unexplained:
                raise response.error(self.label)
            if (simpler := _without_refused(parameters, response.body)) is None:
                plain = await self._post(instructions, self._plain_question, parameters)
                if plain.status == HTTPStatus.OK:
                    raise response.refusal(self.label)
                simpler = await self._without_store(instructions, parameters, plain)
            parameters = simpler

    async def _without_store(
        self, instructions: str, parameters: dict[str, Any], plain: Response
    ) -> dict[str, Any]:
        """Return the parameters without ``store``, if the plain question was refused for that.

        Otherwise raises the server's error.
        """
        if plain.is_unexplained and _STORE in parameters:
            rest = {name: value for name, value in parameters.items() if name != _STORE}
            plain = await self._post(instructions, self._plain_question, rest)
            if plain.status == HTTPStatus.OK:
                return rest
            if plain.is_unexplained and (simpler := _without_refused(rest, plain.body)):
                return simpler
        raise plain.error(self.label)

    def _with_more_tokens(self, parameters: dict[str, Any]) -> dict[str, Any] | None:
        name = _limit_in(parameters)
        for tokens in (_REASONING_TOKENS, self._most_tokens):
            if parameters.get(name, tokens) < tokens:
                return {**parameters, name: tokens}
        return None

    async def _count_tokens(
        self, parameters: dict[str, Any], instructions: str, question: str
    ) -> int:
        response = await self._post(instructions, question, parameters)
        if response.status == HTTPStatus.OK:
            return self._answer(response).read
        raise (response.refusal if response.is_unexplained else response.error)(self.label)

    async def _post(self, instructions: str, question: str, parameters: dict[str, Any]) -> Response:
        messages = [
            {"role": "system", "content": instructions},
            {"role": "user", "content": question},
        ]
        asked = {"model": self._model, "messages": messages, **parameters}
        async with self._service.session() as session:
            return await self._service.post(session, asked, [question], _RESPONSE_BYTES)

    def _answer(self, response: Response) -> _Answer:
        if len(response.body) > _RESPONSE_BYTES:
            raise InvalidValue(
                f"{self.label} answers with more than {_RESPONSE_BYTES:,} bytes",
                hint="choose a server that keeps to the limit of tokens",
            )
        try:
            body = response.json()
            choice = body["choices"][0]
            check_finish(choice.get("finish_reason"), label=self.label)
            check_finish(choice["message"].get("refusal") and "refusal", label=self.label)
            content = choice["message"].get("content")
        except TypeError, LookupError, AttributeError:
            raise ConfigError(
                f"{self.label} answers with no chat completion, {response.summary}",
                hint=CHECK_SETTINGS,
            ) from None
        usage = body.get("usage")
        read = count_of(usage.get("prompt_tokens")) if isinstance(usage, dict) else 0
        return _Answer(_said(content), read, choice.get("finish_reason") == "length")


class FunctionModel:
    """A model behind a function, such as a framework's. It is called like a ``ChatModel``.

    ``fallback`` replaces the function if only that gets an answer to the plain question.
    """

    def __init__(
        self,
        complete: Complete,
        label: str,
        timeout_ms: int,
        plain_question: str,
        fallback: Complete | None = None,
    ) -> None:
        self._complete, self._fallback, self._label = complete, fallback, label
        self._timeout_s = timeout_ms / 1_000
        self._plain_question = plain_question
        self._cuts = CutCheck(label, plain_question)

    async def __call__(self, instructions: str, question: str) -> str:
        """Answer or raise as ``ChatModel`` does; an error of unknown kind is raised unchanged."""
        try:
            async with asyncio.timeout(self._timeout_s) as deadline:
                answer = await self._answer(instructions, question)
                count = _in_own_time(self._count_tokens, deadline, self._timeout_s)
                await self._cuts.check(instructions, question, answer.read, count)
        except TimeoutError:
            raise timed_out(self._label, self._timeout_s) from None
        return answer.text

    async def _answer(self, instructions: str, question: str) -> _Answer:
        outcome = await self._explained(self._complete, instructions, question)
        if isinstance(outcome, _Answer):
            return outcome
        raise outcome.error(self._label) if isinstance(outcome, Response) else outcome

    async def _count_tokens(self, instructions: str, question: str) -> int:
        return (await self._answer(instructions, question)).read

    async def _explained(self, complete: Complete, instructions: str, question: str) -> _Outcome:
        """Ask, and find the cause of an unexplained refusal by the plain question."""
        outcome = await self._ask(complete, instructions, question)
        if not (isinstance(outcome, Response) and outcome.is_unexplained):
            return outcome
        plain = await self._ask(complete, instructions, self._plain_question)
        if isinstance(plain, _Answer):
            return outcome.refusal(self._label)
        fallback = None if complete is self._fallback else self._fallback
        if fallback is not None and isinstance(plain, Response) and plain.is_unexplained:
            plain = await self._ask(fallback, instructions, self._plain_question)
            if isinstance(plain, _Answer):
                self._complete = fallback
                return await self._explained(fallback, instructions, question)
        return plain

    async def _ask(self, complete: Complete, instructions: str, question: str) -> _Outcome:
        try:
            given: object = await run_callback(complete, instructions, question)
        except CrdtmemError as error:
            return error
        except Exception as error:
            if (outcome := outcome_of(error, self._label, question)) is None:
                raise
            return outcome
        content, read = given if isinstance(given, tuple) and len(given) == 2 else (given, 0)
        return _Answer(_said(content), count_of(read))


def _in_own_time(count: CountTokens, deadline: asyncio.Timeout, timeout_s: float) -> CountTokens:
    """Let each count renew a call's deadline: a slow server needs as long for it as to answer."""

    def renewing(instructions: str, question: str) -> Awaitable[int]:
        deadline.reschedule(asyncio.get_running_loop().time() + timeout_s)
        return count(instructions, question)

    return renewing


def _limit_in(parameters: dict[str, Any]) -> str:
    """Return the name of the parameter that limits the tokens of an answer."""
    return "max_tokens" if "max_tokens" in parameters else "max_completion_tokens"


def _said(content: object) -> str:
    """Return the text of a message without reasoning; ``content`` may be a list of parts."""
    if isinstance(content, list):
        parts = [part for part in content if isinstance(part, dict) and part.get("type") == "text"]
        content = "".join([str(part.get("text", "")) for part in parts])
    return _THOUGHTS.sub("", content).strip() if isinstance(content, str) else ""


def _without_refused(parameters: dict[str, Any], refusal: bytes) -> dict[str, Any] | None:
    """Return the parameters without the first that a refusal names; ``None`` if it names none."""
    words = re.sub(rb"json[ _]schema|response format", b"response_format", refusal.lower())
    refused = next((name for name in parameters if name != _STORE and name.encode() in words), None)
    if refused is None:
        return None
    rest = {name: value for name, value in parameters.items() if name != refused}
    if refused == "max_tokens":
        # The models that want this name reason, and count that among their tokens.
        rest["max_completion_tokens"] = _REASONING_TOKENS
    return rest
