"""Parses what an operator types in place of contested values, and refuses a slip of the keyboard.

Elsewhere, text that is no JSON is stored as text. Here that would replace a profile with a string
because of one stray comma, so the values that the answer replaces decide how it is read.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final

from crdtmem.api.transfer.export import from_text, value_of_json
from crdtmem.common.text_files import pasted_cause
from crdtmem.crdt.edits import ABSENT
from crdtmem.errors import InvalidValue

_OPENING: Final = ("{", "[", '"')
_KINDS: Final[dict[type, str]] = {dict: "a JSON object", list: "a JSON array"}


def typed_answer(text: str, replaced: Sequence[Any], *, is_text: bool) -> Any:
    """Return the value that a typed text stands for; raises ``InvalidValue`` with the cause.

    ``replaced`` has the value of each side. With ``is_text``, the place holds a line or a file.
    """
    # Browsers send the line breaks of a form as CRLF.
    text = text.replace("\r\n", "\n")
    values = [value for value in replaced if value is not ABSENT]
    kinds = {*map(type, values)}
    if is_text or (kinds == {str} and any("\n" in value for value in values)):
        return text
    is_json = text.lstrip().startswith(_OPENING)
    if str in kinds and not is_json:
        return from_text(text)
    value = _parsed(text, "correct it, and put any text in double quotes")
    if kinds <= _KINDS.keys() and type(value) not in kinds:
        raise InvalidValue(
            f"the answer must be {' or '.join(sorted([_KINDS[kind] for kind in kinds]))}, "
            "like the values that it replaces",
            hint="correct it, or store another kind of value with crdtmem set",
        )
    return value


def require_json_like(answer: Any, replaced: Sequence[Any]) -> None:
    """Raise ``InvalidValue`` if a text is no JSON, although it replaces only JSON documents."""
    if type(answer) is str and all(map(_is_json_document, replaced)):
        _parsed(answer, "each side is a JSON document, so the result has to be one too")


def _is_json_document(value: Any) -> bool:
    try:
        return type(value) is str and type(json.loads(value.removeprefix("\ufeff"))) in _KINDS
    except ValueError, RecursionError:
        return False


def _parsed(text: str, hint: str) -> Any:
    try:
        return value_of_json(json.loads(text.removeprefix("\ufeff")))
    except json.JSONDecodeError as error:
        cause = f"{error.msg}: line {error.lineno}, column {error.colno}"
        cause += pasted_cause(error.doc, error.pos)
        raise InvalidValue(f"this is not JSON. {cause}", hint=hint) from error
    except (ValueError, RecursionError) as error:
        raise InvalidValue(f"this JSON cannot be stored: {error}", hint=hint) from error
