"""Checks the keyword ``format`` of a rule's schema, strictly or leniently.

Strict checks follow the RFCs. Python writes some valid values otherwise: ``datetime.now()`` has no
zone, and a ``timedelta`` may be ``PT1.5S``. A schema that pydantic derives from a model would so
refuse that model's own JSON. Lenient checks take these spellings too, and still refuse a text that
is no such value at all.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

_Check = Callable[[str], bool]

_LATER: Final = "duration", "uuid"
"""Formats that the drafts before 2019-09 do not name."""

_DURATION: Final = re.compile(
    r"-?P(?=.)(?:\d++Y)?(?:\d++M)?(?:\d++W)?(?:\d++D)?"
    r"(?:T(?=.)(?:\d++H)?(?:\d++M)?(?:\d++(?:\.\d++)?S)?)?",
    re.ASCII,
)
_URI: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*+:\S*+")
_BEYOND_ASCII: Final = re.compile(r"[^\0-\x7f]")


def format_checks(*, is_lenient: bool) -> dict[str, _Check]:
    """Return the checks that replace or add to those of the validator, by format."""
    checks = {name: _strict(name) for name in _LATER}
    if not is_lenient:
        return checks
    moment, time, email, ipv6 = map(_strict, ("date-time", "time", "email", "ipv6"))
    duration = checks["duration"]
    return checks | {
        "date-time": lambda text: _with_any_zone(moment, text.replace(" ", "T", 1)),
        "time": lambda text: _with_any_zone(time, text),
        "duration": lambda text: duration(text) or _DURATION.fullmatch(text) is not None,
        # The URLs of browsers may have letters such as ``[`` and ``|`` in their query.
        "uri": lambda text: _URI.fullmatch(text) is not None,
        "email": lambda text: email(_BEYOND_ASCII.sub("a", text)),
        "ipv6": lambda text: ipv6(text.partition("%")[0]),
        # Each language has its own syntax of regular expressions.
        "regex": lambda _: True,
    }


def _with_any_zone(check: _Check, text: str) -> bool:
    return check(text) or check(text + "Z")


def _strict(name: str) -> _Check:
    # Imported here, so that programs without rules start faster.
    from jsonschema_rs import validator_for

    return validator_for({"format": name}, validate_formats=True).is_valid
