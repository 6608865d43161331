"""Checks the numeric arguments that several calls on facts share."""

from __future__ import annotations

from crdtmem.errors import InvalidValue


def check_count(name: str, given: object, hint: str = "pass a number above 0") -> None:
    """Raise ``InvalidValue`` unless an argument is a whole number above 0."""
    if type(given) is not int or given < 1:
        raise InvalidValue(f"{name} must be a whole number above 0, not {given!r:.20}", hint=hint)
