"""Quotes the reason that a model's provider gives for an error.

Errors reach logs, alarms and the results of tasks, which no erasure searches. Providers echo keys
and texts, also cut short or escaped. So a reason is filtered word by word.

An error message quotes up to 300 characters of the provider's response.

Invariant: a reason has no secret of the request, and no word of its texts except ``_PLAIN_WORDS``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

_READ_CHARACTERS: Final = 2_000
_REASON_CHARACTERS: Final = 300
_SHORT_WORD: Final = 3
"""A longer word is also hidden if it is only a part of a word that was sent."""
_PLAIN_WORDS: Final = re.compile(r"an?|the|is|was|be|no|not|of|to|for|in|by|or|and|this|your?")
_WORD: Final = re.compile(r"[^\W_]+")
_ESCAPE: Final = re.compile(r"\\u[0-9a-f]{4}|\\.|%[0-9a-f]{2}|&#?\w+;")
_LIKE_A_KEY: Final = re.compile(r"\bsk-\S+|(?<=Bearer )\S+|(?<=key=)\S+|(?=[\w-]*\d)[\w-]{32,}")


def provider_reason(body: bytes, texts: Iterable[str], secrets: Iterable[str] = ()) -> str:
    """Return the code and message in the body of an error, without ``texts`` and ``secrets``."""
    reason = body.decode(errors="replace")
    with suppress(ValueError, RecursionError):
        reason = _message(json.loads(reason))
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        reason = re.sub(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", "***", reason)
    sent = " ".join(texts).casefold()
    words = {*_WORD.findall(sent), *_WORD.findall(_ESCAPE.sub(" ", sent))}

    def is_echo(piece: str) -> bool:
        if _ESCAPE.search(piece) or not piece.isprintable():
            return True
        # Some scripts have no spaces between words.
        if any(letter in sent for letter in piece if letter.isalpha() and not letter.isascii()):
            return True
        return any(
            word in (sent if len(word) > _SHORT_WORD else words)
            for word in _WORD.findall(piece)
            if not _PLAIN_WORDS.fullmatch(word)
        )

    pieces = _LIKE_A_KEY.sub("***", reason[:_READ_CHARACTERS]).split()
    shown = " ".join(["…" if is_echo(piece.casefold()) else piece for piece in pieces])
    return re.sub(rf"…(( ({_PLAIN_WORDS.pattern}))* …)+", "…", shown)[:_REASON_CHARACTERS]


def _message(body: object) -> str:
    """Return the fields that explain an error. Other fields may hold the model's output."""
    if isinstance(body, list) and body:
        return _message(body[0])
    if isinstance(body, dict):
        fields = [
            _message(body.get(name)) for name in ("code", "error", "message", "detail", "msg")
        ]
        return ": ".join(filter(None, fields))
    return body if isinstance(body, str) else ""
