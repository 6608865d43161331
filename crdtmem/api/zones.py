"""Finds time zones by name, and the bounds of their days.

The rules come from the package ``tzdata``, not from the machine: a container may have none, and two
machines with different rules would put one event into different days.
"""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from functools import cache, lru_cache
from typing import Final

from crdtmem.crdt.text.timestamps import EPOCH, microseconds
from crdtmem.errors import InvalidValue

CALENDAR_US: Final = range(microseconds("0002-01-01"), microseconds("9999-01-01"))
"""The times whose day can be computed in every zone."""

_OFFSET: Final = re.compile(r"([+-])([01][0-9]|2[0-3])(?::?([0-5][0-9]))?")
_DAY: Final = timedelta(days=1)


def zone_named(name: str) -> tzinfo:
    """Return the zone with an IANA name, or an offset like ``+05:30``; raises ``InvalidValue``."""
    zone = _zone(name) if isinstance(name, str) else None
    if zone is None:
        raise InvalidValue(
            f"no zone is called {name!r:.60}",
            hint='pass a name like "Europe/Berlin" or "UTC", or an offset like "+05:30"',
        )
    return zone


@lru_cache(maxsize=1_024)
def _zone(name: str) -> tzinfo | None:
    if name.upper() in {"UTC", "GMT", "Z"}:
        return UTC
    if (offset := _OFFSET.fullmatch(name)) is not None:
        shift = timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0))
        return timezone(-shift if offset[1] == "-" else shift)
    known = _zone_names().get(name.lower())
    if known is None:
        return None
    from importlib.resources import files
    from zoneinfo import ZoneInfo

    with (files("tzdata") / "zoneinfo" / known).open("rb") as rules:
        return ZoneInfo.from_file(rules, key=known)


@cache
def _zone_names() -> dict[str, str]:
    """Return the names of all zones by their lower case, since some file systems ignore case."""
    from importlib.resources import files

    return {name.lower(): name for name in (files("tzdata") / "zones").read_text("ascii").split()}


def day_around(time_us: int, zone: tzinfo) -> tuple[date, int, int]:
    """Return the day of a zone in which a time lies, its first microsecond, and that of the next.

    The days of a zone never overlap: if the clocks go back across midnight, the new day goes on.
    """
    time_us = min(max(time_us, CALENDAR_US.start), CALENDAR_US.stop)
    day = (EPOCH + timedelta(microseconds=time_us)).astimezone(zone).date()
    while (end := _start_of(day + _DAY, zone)) <= time_us:
        day += _DAY
    # If the clocks skip from before midnight to after it, the day before ends that much later.
    while (start := _start_of(day, zone)) > time_us:
        day, end = day - _DAY, start
    return day, start, end


@lru_cache(maxsize=4_096)
def _start_of(day: date, zone: tzinfo) -> int:
    # A midnight that the clocks skip gives the moment of the change, and a repeated one its first.
    return microseconds(datetime.combine(day, time(), zone))
