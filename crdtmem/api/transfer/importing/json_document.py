"""Reads a JSON document value by value, so that it may be larger than memory.

The text that one value takes is held as a whole. If it ends within the value, more is read and the
value is parsed again. Errors name line and column of the document.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from typing import Any, Final, NoReturn

from crdtmem.common.text_files import pasted_cause

_PART: Final = 1 << 20
"""Characters that are read at a time; of a longer value a quarter of its length."""

_BLANKS: Final = re.compile(r"[ \t\r\n]*")
_STRUCTURE: Final = re.compile(r'["\[\]{}]')
_IN_TEXT: Final = re.compile(r'"|\\.', re.DOTALL)


def reject_json_constant(constant: str) -> NoReturn:
    """Raise ``ValueError`` for ``NaN`` or an infinity, which ``json`` accepts by default."""
    raise ValueError(f"{constant} is not JSON")


_DECODER: Final = json.JSONDecoder(parse_constant=reject_json_constant)


class JsonDocument:
    """An incremental parser of a JSON document that begins in the line ``line`` of a file.

    ``read(count)`` returns about so many further characters, and none at the end.
    ``check(line, text)`` raises an error if the text of a value is too large; the value then stays
    unread. ``refuse(line, reason, cause)`` raises the error for malformed JSON.
    """

    def __init__(
        self,
        line: int,
        read: Callable[[int], str],
        check: Callable[[int, str], object],
        refuse: Callable[[int, str, Exception | None], NoReturn],
    ) -> None:
        self._line = line
        self._column = 1
        self._read = read
        self._check = check
        self._refuse = refuse
        self._text = ""
        self._at = 0

    def peek_character(self) -> str:
        """Return the next character that is not blank, without consuming it; empty at the end."""
        while True:
            blanks = _BLANKS.match(self._text, self._at)
            self._at = self._at if blanks is None else blanks.end()
            if self._at < len(self._text) or not self._refill_buffer():
                return self._text[self._at : self._at + 1]

    def value(self) -> Any:
        """Read one value."""
        self.peek_character()
        former: tuple[str, int] | None = None
        while True:
            try:
                found, end = _DECODER.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                seen = error.msg, error.pos - self._at
                # The same error in a longer text does not come from its end.
                is_certain = seen == former and not error.msg.startswith("Unterminated")
                if is_certain or not self._refill_buffer():
                    self._refuse_at(self._at + seen[1], error.msg, error)
                former = seen
            except (ValueError, RecursionError) as error:
                self._refuse(self._position(self._at)[0], f"is not JSON: {error}", error)
            else:
                length = end - self._at
                # A number at the end may go on, also one that is cut after `1.5e-`.
                if end + 2 < len(self._text) or not self._refill_buffer():
                    if length > _PART:
                        line = self._position(self._at)[0]
                        self._check(line, self._text[self._at : self._at + length])
                    self._at += length
                    return found

    def skip(self) -> None:
        """Skip the next string, array or object without keeping it in memory."""
        self.peek_character()
        depth, is_in_text = 0, False
        while True:
            sign = (_IN_TEXT if is_in_text else _STRUCTURE).search(self._text, self._at)
            if sign is None:
                # A backslash at the end belongs to the next character.
                is_cut = is_in_text and self._text.endswith("\\", self._at)
                self._at = len(self._text) - is_cut
                if not self._refill_buffer():
                    self._refuse_at(self._at, "Unterminated value")
                continue
            self._at = sign.end()
            if sign[0] == '"':
                is_in_text = not is_in_text
            elif not is_in_text:
                depth += 1 if sign[0] in "[{" else -1
            if not depth and not is_in_text:
                return

    def items(self, reported: tuple[type[Exception], ...] = ()) -> Iterator[Any]:
        """Read the items of a list. Errors of the ``reported`` types take the place of an item."""
        sign = self._take("[")
        if self.peek_character() == "]":
            sign = self._take("]")
        while sign != "]":
            try:
                item = self.value()
            except reported as error:
                self.skip()
                item = error
            sign = self._take(",]")
            yield item

    def members(self) -> Iterator[str]:
        """Read the names of an object. After each, the caller reads its value."""
        sign = self._take("{")
        if self.peek_character() == "}":
            sign = self._take("}")
        while sign != "}":
            if self.peek_character() != '"':
                self._refuse_at(self._at, "Expecting property name enclosed in double quotes")
            name = self.value()
            self._take(":")
            yield name
            sign = self._take(",}")

    def end(self) -> None:
        """Refuse what follows the last value."""
        if self.peek_character():
            self._refuse_at(self._at, "Extra data")

    def _take(self, signs: str) -> str:
        """Read one of some characters."""
        sign = self.peek_character()
        if not sign or sign not in signs:
            self._refuse_at(self._at, f"Expecting {' or '.join(map(repr, signs))}")
        self._at += 1
        return sign

    def _refill_buffer(self) -> bool:
        """Drop the parsed text from the buffer, and read more; return whether there was more."""
        self._line, self._column = self._position(self._at)
        self._text, self._at = self._text[self._at :], 0
        self._check(self._line, self._text)
        added = self._read(max(_PART, len(self._text) // 4))
        self._text += added
        return bool(added)

    def _position(self, at: int) -> tuple[int, int]:
        """Return the line and column of a place in the text."""
        lines = self._text.count("\n", 0, at)
        if lines:
            return self._line + lines, at - self._text.rfind("\n", 0, at)
        return self._line, self._column + at

    def _refuse_at(self, at: int, reason: str, error: Exception | None = None) -> NoReturn:
        line, column = self._position(at)
        cause = pasted_cause(self._text, at)
        self._refuse(line, f"is not JSON: {reason} at column {column}{cause}", error)
