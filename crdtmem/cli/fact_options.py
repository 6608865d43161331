"""Shared by the commands on facts: options for scopes, filters and limits, and the table of facts.

Every command opens ``space.facts`` at the node, for the scopes that its options name. Without a
scope the node refuses to list facts, unless ``--everybody`` is given.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import click

from crdtmem.api.facts import Fact, Facts, Found
from crdtmem.api.facts.fact import began_us, period
from crdtmem.api.transfer.export import value_of_json
from crdtmem.cli.base import ask, find_space, limit_option, node_options
from crdtmem.cli.durations import Duration
from crdtmem.cli.exit_codes import print_json
from crdtmem.cli.tables import print_table
from crdtmem.cli.times import find_moment, local_time, moment_field
from crdtmem.client.client import Client
from crdtmem.crdt.datatypes.fact import SCOPES
from crdtmem.crdt.space_names import parse_space
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.replica.facts.index import FOUND_AT_MOST
from crdtmem.replica.facts.views import Position

_MOST: Final = 100_000


# ------------------------------------------------------------------ options


def scopes[F: Callable[..., Any]](command: F) -> F:
    """Add ``--user``, ``--agent``, ``--session``, ``--run`` and ``--spread``."""
    about = "With --user: give a new user a group, which makes the space a spread one."
    command = click.option("--spread", is_flag=True, help=about)(command)
    for name in reversed(SCOPES):
        about = (
            f"The {name} that the facts belong to: new facts get it, and only its facts are found."
        )
        command = click.option(f"--{name}", metavar="ID", help=about)(command)
    return command


everybody_option: Final = click.option(
    "--everybody",
    is_flag=True,
    help="Cover the facts of all users. Without it, name --user; --agent, --session or --run "
    "alone cover only facts without a user.",
)
where_option: Final = click.option(
    "--where",
    metavar="JSON",
    help='Only facts that match this filter, such as \'{"confidence": {"gte": 0.5}}\'.',
)
past_option: Final = click.option(
    "--as-of",
    metavar="MOMENT",
    help="Read the state at an earlier moment: a time (2026-03-01T12:30, yesterday, 2h), "
    "TIME@REGION, a dot or a context, as for `crdtmem get`. Default: now.",
)


def list_options[F: Callable[..., Any]](command: F) -> F:
    """Add the scopes, ``--everybody``, ``--limit``, and the options of a node."""
    limit = limit_option("The most facts to show.", _MOST)
    return scopes(everybody_option(limit(node_options(command))))


def model_options[F: Callable[..., Any]](
    sent: str, key_variable: str, timeout: str
) -> Callable[[F], F]:
    """Add ``--url``, ``--model`` and ``--model-timeout``; the service receives ``sent``."""

    def check(_: click.Context, __: click.Parameter, url: str) -> str:
        if not url.startswith(("http://", "https://")):
            raise click.BadParameter("begin it with http:// or https://", param_hint="--url")
        return url

    url = click.option(
        "--url",
        required=True,
        callback=check,
        help="The address of a service that speaks OpenAI's protocol, such as "
        f"http://127.0.0.1:11434/v1. It receives {sent}. Its key is read from ${key_variable}.",
    )
    model = click.option("--model", required=True, help="The name of the service's model.")
    wait = click.option(
        "--model-timeout",
        type=Duration(1),
        default=timeout,
        show_default=True,
        help="How long to wait for one answer of the model.",
    )
    return lambda command: url(model(wait(command)))


def model_headers_option[F: Callable[..., Any]](command: F) -> F:
    """Add ``--model-headers``, whose value is the headers in the file that it names."""

    def read(_: click.Context, __: click.Parameter, path: str | None) -> dict[str, str]:
        from crdtmem.node.settings import service_headers

        return service_headers(path or "", "--model-headers")

    return click.option(
        "--model-headers",
        metavar="FILE",
        callback=read,
        help='A file with further headers for the service, one "Name: value" in each line.',
    )(command)


def filter_of(text: str | None) -> dict[str, Any]:
    """Parse a filter from JSON; raises ``click.BadParameter``."""
    if text is None:
        return {}
    try:
        where = value_of_json(json.loads(text))
    except (ValueError, RecursionError, InvalidValue) as error:
        message = f"""write JSON, such as '{{"city": "Oslo"}}': {error}"""
        raise click.BadParameter(message, param_hint="--where") from error
    if type(where) is not dict:
        raise click.BadParameter('write {"predicate": "lives_in"}', param_hint="--where")
    return where


# ------------------------------------------------------------------ asking


def ask_facts[T](
    space: str,
    given: dict[str, Any],
    work: Callable[..., Awaitable[T]],
    *,
    as_of: str | None = None,
) -> T:
    """Return the result of ``work``, called with the facts of a space.

    ``given`` are the command's options, with the scopes and the node. If ``as_of`` is a moment,
    ``work`` gets its context as the argument ``as_of``.
    """
    named = {name: given.pop(name) for name in SCOPES if name in given}
    named = {name: scope for name, scope in named.items() if scope is not None}
    if (spread := given.pop("spread", False)) and "user" not in named:
        raise click.UsageError(
            "--spread needs --user; `crdtmem select SPACE --type fact` finds facts of all users"
        )
    writer = {name: given.pop(name) for name in ("author", "trust", "durability") if name in given}

    async def open_and_work(client: Client) -> T:
        from crdtmem.api.facts.layout import places_of_user
        from crdtmem.api.facts.two_places import facts_in

        session = client.session(**writer, timeout_ms=given["timeout_ms"])
        facts = session.space(labels := parse_space(space)).facts
        facts = facts.of(**named) if named else facts
        if spread:
            facts = facts_in(facts, await places_of_user(facts, named["user"], spread=True))
        if (spaces := (await facts._found())._spaces) == (labels,):
            await find_space(client, space, to_read=not writer and as_of is None)
        if as_of is None:
            return await work(facts)
        return await work(facts, as_of=await find_moment(client, spaces[0], as_of, *spaces[1:]))

    return ask(open_and_work, **given)


def list_facts(space: str, given: dict[str, Any], look: Callable[..., Awaitable[Found]]) -> None:
    """Print facts; ``look`` returns a page of them, as ``Facts.get_all`` does."""
    as_json, everybody, limit = (given.pop(name) for name in ("as_json", "everybody", "limit"))

    async def gather(facts: Facts) -> list[Fact]:
        gathered: list[Fact] = []
        after: Position | None = None
        # One more than is shown, to know whether there are more.
        while (left := limit + 1 - len(gathered)) > 0:
            most = min(left, FOUND_AT_MOST)
            page = await look(facts, after=after, limit=most, everybody=everybody)
            gathered += page.facts
            if (after := page.after) is None:
                break
        return gathered

    show_facts(ask_facts(space, given, gather), limit, as_json=as_json)


# ------------------------------------------------------------------ showing


def show_facts(
    found: Sequence[Fact], limit: int, *, as_json: bool, as_of: Context | None = None
) -> None:
    """Print up to ``limit`` facts, whether there are more, and the context of a past reading."""
    more, found = len(found) > limit, found[:limit]
    if as_json:
        past = {} if as_of is None else {"as_of": str(as_of), **moment_field()}
        print_json({"facts": [fact.as_value() for fact in found], "more": more, **past})
        return
    if as_of is not None:
        click.echo(f"as of {as_of}", err=True)
    rows = [
        (
            one.id,
            marked_text(one),
            authors_of(one),
            local_time(began_us(one))[:16],
            competing_authors(one),
        )
        for one in found
    ]
    print_table(("id", "fact", "says", "since", "contested"), rows, wrap=("fact",), framed=False)
    if more:
        click.echo(f"there are more than {limit}: see --limit", err=True)


def marked_text(fact: Fact) -> str:
    """Return the text of a fact, with its kind, its period and what verdicts say against it."""
    ended = period(fact) and f" [{period(fact).removeprefix(', ')}]"
    against = "".join([f" [contradicted by: {claim}]" for claim in fact.rivals.values()])
    kind = fact.kind and f" [{fact.kind}]"
    return f"{fact}{kind}{ended}{' [outdated]' if fact.replaced_by else against}"


def authors_of(fact: Fact) -> str:
    """Return the authors of a fact's shown claim, or its region if they are unnamed."""
    return ", ".join(fact.authors) or f"somebody in {fact.region}"


def competing_authors(fact: Fact) -> str:
    """Return the authors of the competing claims, an empty text if there are none."""
    if not (fact := fact.as_conflict()).contested:
        return ""
    named = {claim.author for claim in fact.claims if claim.author not in fact.authors}
    return f"by {', '.join(sorted(filter(None, named))) or 'others'}"
