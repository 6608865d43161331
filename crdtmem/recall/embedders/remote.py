"""Embeds texts with a remote service that implements OpenAI's embeddings endpoint.

Texts are sent in requests of at most 128, one after the other; the caller provides the thread. A
request that fails for a passing reason (no connection, a timeout, "too many requests", an error of
the service) is tried three times, after a doubling pause or the one that the service names. Others,
such as a wrong key or an unknown model, fail at once.

Services limit the texts per request and the tokens per text, and show that only by a refusal. A
refused request is therefore halved until the service accepts it, and a refused single text is cut
by half. A limit of texts is remembered. Before the first halving, a plain word is sent, to detect a
service that refuses everything. ``dimensions`` is sent only to a service that has answered with
longer vectors, since the services of models that cannot shorten theirs refuse it.

Status 500 may be due to one text too, as when Ollama computes NaN. Such a request is divided in the
same way, as long as the service embeds the plain word after each failure.

Invariants: a text is never sent again after its vector arrived, and vectors that arrived are
returned whatever fails later. Responses are bounded in size and validated. No error message
contains the key or a text.

Source: the embeddings endpoint of OpenAI's API reference.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from itertools import pairwise
from typing import Any, Final

import aiohttp

from crdtmem.common.backoff import Backoff
from crdtmem.common.event_loops import run_on_new_loop
from crdtmem.errors import ConfigError, CrdtmemError, InvalidValue, Unreachable
from crdtmem.models.model_errors import Response
from crdtmem.models.model_service import ModelService
from crdtmem.recall.embedders.base import PLAIN_WORD, FunctionEmbedder, versioned
from crdtmem.recall.embedders.choice import REMOTE

_BATCH: Final = 128
_REQUEST_BYTES: Final = 256 * 1024
"""The most text per request: fewer bytes than the tokens that OpenAI accepts."""
_TRIES: Final = 3
_FIRST_PAUSE_S: Final = 0.5
_ANSWER_BYTES: Final = 64 * 1024 * 1024
_LONGEST_PAUSE_S: Final = 5.0
"""A service that asks for a longer pause counts as away, since a question may wait for it."""
_SHORT: Final = 200
"""No model refuses a text of so many characters for its length."""
_LONG_TEXT: Final = 1_000


class _Refused(Exception):
    """The service refused a request, but may accept a smaller one."""


class _Failed(_Refused):
    """The service failed on a request, and then embedded a plain word."""


@dataclass(slots=True)
class _Part:
    """Consecutive texts for one request; ``half`` is set if they are half of a refused part."""

    first: int
    last: int
    half: _Halves | None = None

    def __len__(self) -> int:
        return self.last - self.first


@dataclass(slots=True)
class _Halves:
    """The halves of a refused part. If both are accepted, the part had too many texts."""

    taken: int = 0


class RemoteEmbedder(FunctionEmbedder):
    """The model ``model`` at ``url``, the address below which ``/embeddings`` lies.

    The prefixes are put before each question and each other text, such as ``"query: "``.
    ``headers`` go with each request.

    Besides the errors of every embedder, it raises ``Unreachable`` if the service does not answer,
    and ``ConfigError`` if the service refuses the request.
    """

    def __init__(
        self,
        url: str,
        model: str,
        dimensions: int,
        *,
        key: str = "",
        timeout_ms: int = 30_000,
        question_prefix: str = "",
        text_prefix: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(self._embed_all, model, dimensions, versioned(REMOTE, text_prefix))
        self._prefix = text_prefix
        if question_prefix != text_prefix:
            self.for_questions = RemoteEmbedder(
                url, model, dimensions, key=key, timeout_ms=timeout_ms, headers=headers,
                question_prefix=question_prefix, text_prefix=question_prefix,
            )  # fmt: skip
        self._service = ModelService(url, "embeddings", model, key, headers, follows_redirects=True)
        self._timeout_ms = timeout_ms
        self._parameters: dict[str, Any] = {"model": model}
        self._most_texts = _BATCH

    def _embed_all(self, texts: list[str]) -> list[Any]:
        found, error = self.embed_some(texts)
        if error is not None:
            raise error
        return found

    def embed_some(self, texts: Sequence[str]) -> tuple[list[Any], CrdtmemError | None]:
        """See ``PartialEmbedder``."""
        found: list[Any] = [None] * len(texts)
        return found, run_on_new_loop(self._fill(found, texts))

    async def _fill(self, found: list[Any], texts: Sequence[str]) -> CrdtmemError | None:
        """Write the vectors into ``found``; return the error that explains missing ones."""
        waiting = _parts(texts)
        is_checked = False
        missing: CrdtmemError | None = None
        async with self._service.session(self._timeout_ms) as session:
            while waiting:
                part = waiting.pop()
                if len(part) > self._most_texts:
                    starts = range(part.first, part.last, self._most_texts)
                    ends = [*starts[1:], part.last]
                    waiting += map(_Part, reversed(starts), reversed(ends), strict=False)
                    continue
                asked = texts[part.first : part.last]
                try:
                    found[part.first : part.last] = await self._embed_part(
                        session, asked, is_dividing=is_checked and len(part) > 1
                    )
                except _Refused as refusal:
                    try:
                        if not is_checked:
                            await self._check(session, refusal)
                            is_checked = True
                        if len(part) > 1:
                            waiting += _halves(part, texts, refusal)
                        else:
                            found[part.first] = await self._embed_beginning(
                                session, asked[0], refusal
                            )
                    except InvalidValue as error:
                        missing = error
                    except CrdtmemError as error:
                        return error
                except CrdtmemError as error:
                    return error
                else:
                    self._learn_limit(part)
        return missing

    def _learn_limit(self, part: _Part) -> None:
        """Lower the number of texts per request if a part was refused for its number."""
        if part.half is not None:
            part.half.taken += 1
            if part.half.taken == 2:
                self._most_texts = min(self._most_texts, len(part))

    async def _check(self, session: aiohttp.ClientSession, refusal: _Refused) -> None:
        """Raise ``ConfigError`` if the service refuses even a plain word."""
        try:
            await self._embed_part(session, [PLAIN_WORD])
        except _Refused:
            raise self._config_error(str(refusal)) from refusal

    async def _embed_beginning(
        self, session: aiohttp.ClientSession, text: str, refusal: _Refused
    ) -> Any:
        """Return the vector of the longest beginning of a text that the service accepts."""
        while len(text) > _SHORT:
            text = text[: len(text) // 2]
            try:
                (vector,) = await self._embed_part(session, [text])
            except _Refused as again:
                refusal = again
            else:
                return vector
        raise InvalidValue(
            f"{self._service.label} refuses a text with {refusal}",
            hint="its fact is found by its words",
        )

    async def _embed_part(
        self, session: aiohttp.ClientSession, texts: Sequence[str], *, is_dividing: bool = False
    ) -> list[Any]:
        """Return the vectors of a request; with ``is_dividing``, status 500 is not retried."""
        pauses = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        for left in reversed(range(_TRIES)):
            try:
                return await self._ask(session, texts)
            except Unreachable as error:
                if error.details.get("may_be_text") and (is_dividing or not left):
                    plain = await self._post(session, [PLAIN_WORD])
                    if plain.status == HTTPStatus.OK:
                        raise _Failed(error.details["summary"]) from None
                pause_s = max(pauses.take_s(), error.details.get("retry_after_ms", 0) / 1_000)
                if not left or pause_s > _LONGEST_PAUSE_S:
                    error.hint = "the texts are kept; they are embedded when the service is back"
                    raise
            await asyncio.sleep(pause_s)
        raise AssertionError("the last try returns or raises")

    async def _ask(self, session: aiohttp.ClientSession, texts: Sequence[str]) -> list[Any]:
        """Return the vectors of one request.

        Raises ``Unreachable`` if another attempt may succeed, ``_Refused`` if a smaller request
        may, and ``ConfigError`` otherwise.
        """
        response = await self._post(session, texts)
        if response.is_refusal:
            raise _Refused(response.summary)
        vectors = self._vectors(response, len(texts))
        came = next((len(one) for one in vectors if len(one) != self.dimensions), self.dimensions)
        if came > self.dimensions and "dimensions" not in self._parameters:
            response = await self._post(session, texts, dimensions=self.dimensions)
            shortened = [] if response.is_refusal else self._vectors(response, len(texts))
            if {len(one) for one in shortened} == {self.dimensions}:
                self._parameters["dimensions"] = self.dimensions
                return shortened
        if came != self.dimensions:
            raise self._config_error(f"vectors of {came:,} dimensions, not {self.dimensions:,}")
        return vectors

    async def _post(
        self, session: aiohttp.ClientSession, texts: Sequence[str], **more: Any
    ) -> Response:
        asked = {**self._parameters, **more, "input": [self._prefix + text for text in texts]}
        return await self._service.post(session, asked, texts, _ANSWER_BYTES)

    def _vectors(self, response: Response, count: int) -> list[Any]:
        """Return the vectors of a response in the order of their texts."""
        if response.status != HTTPStatus.OK:
            error = response.error(self._service.label)
            if isinstance(error, Unreachable):
                error.details["summary"] = response.summary
                raise error
            raise self._config_error(response.summary)
        if len(response.body) > _ANSWER_BYTES:
            raise self._config_error(f"more than {_ANSWER_BYTES:,} bytes")
        try:
            # Gemini leaves an index of 0 out.
            data = enumerate(response.json()["data"])
            placed = {each.get("index", at): list(each["embedding"]) for at, each in data}
            vectors = [placed[at] for at in sorted(placed)]
        except TypeError, KeyError, AttributeError:
            raise self._config_error(f"no embeddings, {response.summary}") from None
        if len(vectors) != count:
            raise self._config_error(f"{len(vectors)} vectors for {count} texts")
        return vectors

    def _config_error(self, answer: str) -> ConfigError:
        return ConfigError(
            f"{self._service.label} answers with {answer}",
            hint="check the address, the name of the model, its dimensions and the key",
        )


def _parts(texts: Sequence[str]) -> list[_Part]:
    """Divide texts into requests, in reverse order."""
    begins, size_bytes = [0], 0
    for at, text in enumerate(texts):
        size_bytes += len(text.encode("utf-8", "replace"))
        if at - begins[-1] == _BATCH or (size_bytes > _REQUEST_BYTES and at > begins[-1]):
            begins.append(at)
            size_bytes = len(text.encode("utf-8", "replace"))
    return [_Part(first, last) for first, last in pairwise([*begins, len(texts)])][::-1]


def _halves(part: _Part, texts: Sequence[str], refusal: _Refused) -> list[_Part]:
    """Return the two halves of a refused part, the second first."""
    middle = (part.first + part.last + 1) // 2
    # A refusal of long texts may be due to their length, and shows no limit of texts.
    size = sum(map(len, texts[part.first : part.last]))
    shows_limit = size <= _LONG_TEXT * len(part) and not isinstance(refusal, _Failed)
    halves = _Halves() if shows_limit else None
    return [_Part(middle, part.last, halves), _Part(part.first, middle, halves)]
