"""Parses times and moments from options, and formats times and sizes."""

from __future__ import annotations

from datetime import datetime
from typing import Final

import click

from crdtmem.api.moments import is_exact, parse_as_of, parse_moment
from crdtmem.api.shards.tenants import concerning
from crdtmem.client.client import Client
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue

_AS_OF: Final = "crdtmem.as_of"


def local_time(time_us: int) -> str:
    """Return microseconds since 1970 as UTC, to the millisecond."""
    moment = datetime.fromisoformat(as_text(time_us))
    return f"{moment:%Y-%m-%d %H:%M:%S}.{moment.microsecond // 1000:03d}Z"


def _show_understood(text: str, time_us: int) -> None:
    """Print the time that a text was parsed as on standard error, unless the text is exact."""
    if not is_exact(text):
        click.echo(f"{text} is {local_time(time_us)}", err=True)


async def find_moment(
    client: Client, space: SpaceName, text: str, *further: tuple[str, ...]
) -> Context:
    """Return the context at which to read a space, for a token, ``TIME[@REGION]`` or a dot."""
    try:
        asked = parse_as_of(text, client.now_us())
    except InvalidValue as error:
        words = f"expected a time, context or dot, got {text!r:.60}: {error.hint}"
        raise click.BadParameter(words) from error
    if isinstance(asked, Context):
        return asked
    if asked.at_us is not None:
        _show_understood(text.partition("@")[0], asked.at_us)
        click.get_current_context().meta[_AS_OF] = as_text(asked.at_us)
    with concerning([space, *further]):
        return await client.moment(**asked._asdict())


def moment_field() -> dict[str, str]:
    """Return the field ``as_of_time`` for JSON, or no field if ``find_moment`` got no time."""
    time = click.get_current_context().meta.get(_AS_OF)
    return {} if time is None else {"as_of_time": time}


def time_of(text: str, present_us: int) -> int:
    """Parse a time into microseconds since 1970; prints the time if the text is not exact."""
    try:
        time_us = parse_moment(text, present_us)
    except InvalidValue as error:
        raise click.BadParameter(f"{error.message}: {error.hint}") from error
    _show_understood(text, time_us)
    return time_us


def take_time(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    """Callback of options: return the given time as ISO 8601 text in UTC."""
    return None if value is None else as_text(time_of(value, now_us()))
