"""Tells a model's refusal of one text from an outage, for our own requests and for frameworks.

``InvalidValue`` means that this text is refused, ``Unreachable`` that a later attempt may succeed,
and ``ConfigError`` that no text will succeed with these settings. Status 400 alone does not decide:
Gemini uses it for a wrong key, and Anthropic for an empty account. Callers then send a plain text.

The errors of frameworks are recognised by their attributes and names, so none is imported.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from crdtmem.common.wall_clock import now_us
from crdtmem.errors import ConfigError, CrdtmemError, InvalidValue, Unreachable
from crdtmem.models.provider_reason import provider_reason

CHECK_SETTINGS: Final = "check the service's address (most end in /v1), its model and its key"

_PASSING: Final = frozenset({408, 409, 425, 429})
_REFUSALS: Final = frozenset({400, 422, 424})
_TOO_LONG: Final = re.compile(
    rb"exceed_context_size|context[ _](length|window)|prompt is too long|too large to process"
    rb"|exceeds the maximum number of tokens"
)
_FILTERED: Final = re.compile(
    rb"content[ _](filter|policy|management policy)|ResponsibleAIPolicyViolation|invalid_prompt"
    rb"|prohibited_content|was flagged",
    re.IGNORECASE,
)
_FILTERED_FINISH: Final = re.compile(
    r"content_filter(ed|: \w+)?|guardrail_intervened|refusal|blocklist|spii|model_armor|jailbreak"
    r"|(image_)?(safety|recitation|prohibited_content)"
)
_FILTER_ERRORS: Final = re.compile(r"ContentFilter|ContentPolicy|Refusal|BlockedPrompt")
_LENGTH_ERRORS: Final = re.compile(r"LengthFinishReason|ContextOverflow|ContextWindowExceeded")
_NETWORK_ERRORS: Final = re.compile(r"ConnectionError|TransportError|Timeout")
_ERROR_STATUSES: Final = range(400, 600)
_LONGEST_WAIT_MS: Final = 24 * 3_600_000


class Response(NamedTuple):
    """The answer of a service. ``body`` is cut just above the limit of its request."""

    status: int
    body: bytes
    headers: Mapping[str, str]
    reason: str = ""
    """The provider's words for an error, as ``provider_reason`` filters them."""

    @property
    def summary(self) -> str:
        """The status and the reason, for a message."""
        return f"status {self.status}: {self.reason}".removesuffix(": ")

    @property
    def is_filtered(self) -> bool:
        """Whether a content filter has refused the request; gateways do so with status 403."""
        return self.status in {*_REFUSALS, 403, 451} and _FILTERED.search(self.body) is not None

    @property
    def is_unexplained(self) -> bool:
        """Whether the request is refused, and the cause may be its text or the settings."""
        return self.status in _REFUSALS and not (self.is_too_long or self.is_filtered)

    @property
    def is_refusal(self) -> bool:
        """Whether the service has refused the content of the request, and may accept another."""
        return self.status in _REFUSALS or self.is_too_long or self.is_filtered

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
        except ValueError, RecursionError:
            return None

    def error(self, label: str) -> CrdtmemError:
        """Return the error of the service ``label``; an unexplained refusal is a ``ConfigError``.

        A rate limit has ``retry_after_ms`` in its details; that is 0 if the service names no time.
        ``may_be_text`` marks a failure that a single text can cause, as by crashing the model.
        """
        status = self.status
        message = f"{label} answers with {self.summary}"
        if self.is_filtered:
            return _filtered(label, self.summary)
        if self.is_too_long:
            return InvalidValue(
                f"{label} refuses a question as too long, with {self.summary}",
                hint="give the model a context of at least 8,192 tokens",
            )
        if status == HTTPStatus.TOO_MANY_REQUESTS and b"insufficient_quota" in self.body:
            return ConfigError(f"{message}: the quota is used up", hint="check the account's plan")
        if status not in _PASSING and status < HTTPStatus.INTERNAL_SERVER_ERROR:
            return ConfigError(message, hint=CHECK_SETTINGS)
        error = Unreachable(message, hint="its server is busy or failing; try again later")
        wait_ms = _retry_after_ms(self.headers)
        if wait_ms is not None or status == HTTPStatus.TOO_MANY_REQUESTS:
            error.details["retry_after_ms"] = max(0, min(wait_ms or 0, _LONGEST_WAIT_MS))
        elif status == HTTPStatus.INTERNAL_SERVER_ERROR:
            error.details["may_be_text"] = True
        return error

    def refusal(self, label: str) -> InvalidValue:
        """Return the error for an unexplained refusal by a service that accepts a plain text."""
        return InvalidValue(
            f"{label} refuses a question with {self.summary}", hint="the server's log may say more"
        )


def timed_out(label: str, timeout_s: float) -> Unreachable:
    """Return the error for a model that has not answered in time."""
    return Unreachable(
        f"{label} gives no answer within {timeout_s:g} s",
        hint="try again later, or allow a slow model more time",
        may_be_text=True,
    )


def is_blocked(*reasons: object) -> bool:
    """Return whether a reason for the end of an answer is a guardrail, a filter or a refusal."""
    return any(_FILTERED_FINISH.fullmatch(_name_of(one)) for one in reasons)


def is_filter_error(raised: BaseException) -> bool:
    """Return whether the error of an SDK or a framework stands for a provider's content filter."""
    outcome = outcome_of(raised, "the model", "") if isinstance(raised, Exception) else None
    if isinstance(outcome, Response):
        return outcome.is_filtered
    return outcome is not None and bool(outcome.details.get("filtered"))


def is_outage(raised: BaseException) -> bool:
    """Return whether an error is evidently that of a provider, a connection or the memory.

    A cancellation counts too. A status such as 400 counts only with the response that had it,
    since a guard may raise the error of a web framework. Ask ``was_blocked`` first, because a
    provider's filter has a response too.
    """
    if isinstance(raised, BaseExceptionGroup):
        return all(map(is_outage, raised.exceptions))
    if isinstance(raised, CrdtmemError) or not isinstance(raised, Exception):
        return True
    if any(getattr(one, "response", None) is not None for one in (raised, raised.__cause__)):
        return True
    outcome = outcome_of(raised, "the model", "")
    if isinstance(outcome, Response):
        return isinstance(outcome.error("the model"), Unreachable)
    return outcome is not None


def is_broken_off(*finish_reasons: object) -> bool:
    """Return whether a content filter or a failure has ended a response that raised no error."""
    try:
        check_finish(*finish_reasons)
    except InvalidValue, Unreachable:
        return True
    return False


def check_finish(*reasons: object, label: str = "the model") -> None:
    """Raise if one of the reasons for the end of an answer is a filter or a failure.

    The model's own words of refusal are never quoted, since they may paraphrase the user.
    """
    for reason in reasons:
        name = _name_of(reason)
        if is_blocked(name):
            raise _filtered(label, f"the reason {name}")
        if name == "error":
            raise Unreachable(
                f"{label} breaks off its answer", hint="try again later", may_be_text=True
            )


def outcome_of(raised: Exception, label: str, question: str) -> Response | CrdtmemError | None:
    """Return the response behind a framework's error, or else its meaning; ``None`` if unknown."""
    causes: list[BaseException] = [raised]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    # The innermost error is that of the provider's client, which has the headers too.
    for error in reversed(causes):
        if (response := _response_in(error)) is not None:
            return response._replace(reason=provider_reason(response.body, [question]))
    names = " ".join([kind.__name__ for error in causes for kind in type(error).__mro__])
    name = type(raised).__name__
    # LangChain raises a plain ValueError for Azure's filter.
    if _FILTER_ERRORS.search(names) or _FILTERED.search(ascii(raised).encode()):
        return _filtered(label, name)
    if _LENGTH_ERRORS.search(names):
        return InvalidValue(f"{label} has run out of tokens ({name})", hint="allow it more tokens")
    if _NETWORK_ERRORS.search(names):
        reason = provider_reason(str(raised).encode(errors="replace"), [question])
        return Unreachable(
            f"{label} does not answer: {name}: {reason}",
            hint="check that its server runs, and try again",
        )
    return None


def _name_of(reason: object) -> str:
    return str(getattr(reason, "name", reason)).lower()


def _response_in(error: BaseException) -> Response | None:
    """Return the response in an error of OpenAI's, Anthropic's or Google's client, or httpx."""
    response = getattr(error, "response", None)
    for holder, name in ((error, "status_code"), (error, "code"), (response, "status_code")):
        status = getattr(holder, name, None)
        if isinstance(status, int) and status in _ERROR_STATUSES:
            body = getattr(error, "body", None) or getattr(error, "details", None) or str(error)
            headers = getattr(response, "headers", None) or {}
            return Response(status, json.dumps(body, default=str).encode(), headers)
    return None


def _filtered(label: str, reason: str) -> InvalidValue:
    return InvalidValue(
        f"{label} refuses a question for its content, with {reason}",
        hint="relax the provider's content filter, or choose another model",
        filtered=True,
    )


def _retry_after_ms(headers: Mapping[str, str]) -> int | None:
    """Return the pause that a service asks for: in milliseconds, in seconds, or until a date."""
    for name, unit_ms in (("Retry-After-Ms", 1), ("Retry-After", 1_000)):
        with suppress(KeyError, ValueError, OverflowError):
            return round(float(headers[name]) * unit_ms)
    with suppress(KeyError, ValueError, OverflowError):
        until_s = parsedate_to_datetime(headers["Retry-After"]).timestamp()
        return round(until_s * 1_000 - now_us() / 1_000)
    return None
