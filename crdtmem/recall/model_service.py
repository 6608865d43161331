"""Sends requests to a service of OpenAI's protocol, for the judge, the extractor and the embedder.

A request is sent once: pauses and retries are the caller's. The package ``openai`` is not used,
since it reads responses of any size, and quotes them in its errors.

Invariants: responses are bounded in size. No error names the key, the password or the query of the
address. Since servers echo texts, an error quotes a response only if its caller adds ``excerpt``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crdtmem.errors import ConfigError, CrdtmemError, Unreachable
from crdtmem.wall_clock import now_us

if TYPE_CHECKING:
    from aiohttp import ClientSession

CHECK_SETTINGS: Final = "check the service's address (most end in /v1), its model and its key"

_PASSING: Final = frozenset({408, 409, 425, 429})
_REFUSALS: Final = frozenset({400, 422, 424})
_TOO_LONG: Final = re.compile(
    rb"exceed_context_size|context[ _](length|window)|prompt is too long|too large to process"
)
_EXCERPT_LETTERS: Final = 200
_LONGEST_WAIT_MS: Final = 24 * 3_600_000


class Response(NamedTuple):
    """The answer of a service. ``body`` is cut just above the limit of its request."""

    status: int
    body: bytes
    headers: Mapping[str, str]

    @property
    def is_refusal(self) -> bool:
        """Whether the service has refused the content of the request, and may accept another."""
        return self.status in _REFUSALS or self.is_too_long

    @property
    def is_too_long(self) -> bool:
        """Whether the service says that a text is too long; llama.cpp does so with status 500."""
        if self.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return True
        return self.status in {*_REFUSALS, 500} and _TOO_LONG.search(self.body) is not None

    def json(self) -> Any:
        """Return the parsed body, or ``None`` if it is no JSON."""
        try:
            return json.loads(self.body)
        except (ValueError, RecursionError):
            return None


class ModelService:
    """The endpoint ``path`` below ``url``; a query of ``url``, as Azure's has one, stays last."""

    def __init__(
        self, url: str, path: str, name: str, key: str, *, follows_redirects: bool = False
    ) -> None:
        base, mark, query = url.partition("?")
        base = f"{base.rstrip('/')}/{path}"
        self.label = f"{name} at {re.sub('//[^/]*@', '//', base)}"
        """Names the service in errors."""
        self._url = base + mark + query
        self._headers = {"Authorization": f"Bearer {key.strip()}"} if key.strip() else {}
        self._key = key.strip()
        self._follows_redirects = follows_redirects

    def session(self, timeout_ms: int | None = None) -> ClientSession:
        """Return a pool of connections for ``post``; ``timeout_ms`` limits each request."""
        import aiohttp

        total_s = None if timeout_ms is None else timeout_ms / 1_000
        return aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=total_s))

    async def post(self, session: ClientSession, asked: object, most_bytes: int) -> Response:
        """Send one request. Raises ``Unreachable``, or ``ConfigError`` for a malformed address."""
        import aiohttp

        body = bytearray()
        try:
            async with session.post(
                self._url,
                json=asked,
                headers=self._headers,
                allow_redirects=self._follows_redirects,
            ) as response:
                while piece := await response.content.read(most_bytes + 1 - len(body)):
                    body += piece
                return Response(response.status, bytes(body), response.headers)
        # The errors of aiohttp hold the request's headers and parts of the response.
        except (ValueError, aiohttp.NonHttpUrlClientError) as error:
            raise ConfigError(
                f"{self.label} cannot be asked: {type(error).__name__}", hint=CHECK_SETTINGS
            ) from None
        except (aiohttp.ClientError, OSError) as error:
            raise Unreachable(
                f"{self.label} does not answer: {type(error).__name__}",
                hint="check that its server runs, and try again",
            ) from None

    def excerpt(self, response: Response) -> str:
        """Return the status of a response, and the beginning of its body without the key."""
        words = response.body[: 2 * _EXCERPT_LETTERS + len(self._key)].decode(errors="replace")
        words = words.replace(self._key, "***") if self._key else words
        return f"status {response.status}: {words:.{_EXCERPT_LETTERS}}"

    def error(self, response: Response) -> CrdtmemError:
        """Return ``Unreachable`` if a later attempt may succeed, else ``ConfigError``.

        A rate limit has ``retry_after_ms`` in its details; that is 0 if the service names no time.
        """
        status = response.status
        message = f"{self.label} answers with status {status}"
        if status == HTTPStatus.TOO_MANY_REQUESTS and b"insufficient_quota" in response.body:
            return ConfigError(f"{message}: the quota is used up", hint="check the account's plan")
        if status not in _PASSING and status < HTTPStatus.INTERNAL_SERVER_ERROR:
            return ConfigError(message, hint=CHECK_SETTINGS)
        error = Unreachable(message, hint="its server is busy or failing; try again later")
        wait_ms = _retry_after_ms(response.headers)
        if wait_ms is not None or status == HTTPStatus.TOO_MANY_REQUESTS:
            error.details["retry_after_ms"] = max(0, min(wait_ms or 0, _LONGEST_WAIT_MS))
        return error


def _retry_after_ms(headers: Mapping[str, str]) -> int | None:
    """Return the pause that a service asks for: in milliseconds, in seconds, or until a date."""
    for name, unit_ms in (("Retry-After-Ms", 1), ("Retry-After", 1_000)):
        with suppress(KeyError, ValueError, OverflowError):
            return round(float(headers[name]) * unit_ms)
    with suppress(KeyError, ValueError, OverflowError):
        until_s = parsedate_to_datetime(headers["Retry-After"]).timestamp()
        return round(until_s * 1_000 - now_us() / 1_000)
    return None
