"""Converts text and ``datetime`` to microseconds since 1970, and back to text."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from crdtmem.crdt.codec import plain
from crdtmem.errors import InvalidValue

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
Moment = datetime | str | int
"""A time in any accepted form: a ``datetime``, ISO 8601 text, or microseconds since 1970."""

_MICROSECOND: Final = timedelta(microseconds=1)
_LATEST: Final = 1 << 62
_OTHER_UNITS: Final = range(10**8, 10**14)
"""1973 onwards in seconds and in milliseconds; as microseconds, 100 s to three years after 1970."""
_FIRST_DAY_US: Final = (datetime(1, 1, 1, tzinfo=UTC) - EPOCH) // _MICROSECOND
_LAST_DAY_US: Final = (datetime(9999, 12, 31, tzinfo=UTC) - EPOCH) // _MICROSECOND


def microseconds(moment: Moment, what: str = "time") -> int:
    """Return a time as microseconds since 1970, negative before that; raises ``InvalidValue``.

    Text without a zone is UTC, so that all replicas read it alike. A ``datetime`` needs a zone. An
    integer that would be a moment of early 1970 is refused, since it is probably in seconds or
    milliseconds. ``what`` names the time in the message.
    """
    moment = plain(moment)
    if type(moment) is int:
        if moment in _OTHER_UNITS:
            unit, factor = ("seconds", 1_000_000) if moment < 10**11 else ("milliseconds", 1_000)
            raise InvalidValue(
                f"a {what} of {moment} looks like {unit}, not microseconds",
                hint=f"pass microseconds ({moment * factor}), a datetime, or ISO 8601 text",
            )
        if -_LATEST < moment < _LATEST:
            return moment
        raise InvalidValue(
            f"a {what} of {moment} µs is out of range", hint="count from 1970, in microseconds"
        )
    parsed = moment
    if type(moment) is str:
        try:
            parsed = datetime.fromisoformat(moment)
        except ValueError as error:
            raise InvalidValue(
                f"expected a valid {what}, got {moment!r:.60}",
                hint="write it like 2026-05-17T09:30:00+02:00",
            ) from error
        if parsed.tzinfo is None:
            parsed = parsed.replace(tzinfo=UTC)
    if not isinstance(parsed, datetime) or parsed.tzinfo is None:
        raise InvalidValue(
            f"expected a valid {what}, got {moment!r:.60}",
            hint="pass a datetime with a time zone, ISO 8601 text, or microseconds since 1970",
        )
    return (parsed - EPOCH) // _MICROSECOND


def end_of_day(day: object) -> int:
    """Return the last second of a day in UTC, which is a date or a text such as ``2030-01-31``."""
    return microseconds(f"{day}T23:59:59Z")


def as_text(time_us: int) -> str:
    """Return microseconds since 1970 as ISO 8601 text in UTC, within the calendar's years."""
    shown_us = min(max(time_us, _FIRST_DAY_US), _LAST_DAY_US)
    return (EPOCH + timedelta(microseconds=shown_us)).isoformat()
