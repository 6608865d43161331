"""``crdtmem facts`` and ``crdtmem drift``: adds, finds, changes and resolves the facts of agents.

Every command passes its options to ``space.facts`` at the node, which has all the logic of facts
(see ``crdtmem.api.facts``).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Final

import click

from crdtmem.api.facts import (
    Claim,
    DeletedFacts,
    Fact,
    Facts,
    Found,
    Instruction,
    Remembered,
    containing,
    missing,
)
from crdtmem.api.facts.deletion import total_of
from crdtmem.api.facts.fact import period
from crdtmem.api.facts.nearest import MOST_NEAREST
from crdtmem.api.versions import KeyHistory, Version
from crdtmem.cli.base import ask, find_space, node_options, write_options
from crdtmem.cli.durations import ttl_options
from crdtmem.cli.exit_codes import json_text, plain_text, print_json, print_result
from crdtmem.cli.fact_options import (
    ask_facts,
    everybody_option,
    filter_of,
    list_facts,
    list_options,
    past_option,
    scopes,
    show_facts,
    where_option,
)
from crdtmem.cli.history import page_options, show_history
from crdtmem.cli.move import move_command
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time, moment_field, take_time
from crdtmem.cli.values import parse_value_argument
from crdtmem.client.client import Client
from crdtmem.crdt.datatypes.fact import ALWAYS, WISH
from crdtmem.crdt.facts.verdicts import RELATIONS
from crdtmem.crdt.version_vector import Context, Observed
from crdtmem.replica.facts.index import FOUND_AT_MOST

_SINGLE: Final = (
    "text", "subject", "predicate", "object", "valid_at", "invalid_at", "source", "instruction",
    "confidence", "ttl_ms", "kind",
)  # fmt: skip
_SINCE: Final = "When the fact became true: 2026-03-01T12:30, 16:20, yesterday; UTC without a zone."
_LISTED: Final = ("evidence", "about", "tags")
_EMPTY: Final[dict[str, Any]] = {**dict.fromkeys(_LISTED, ()), "kind": ""}


# ------------------------------------------------------------------ options


def _claim_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options for the content of a claim."""
    options = [
        click.option("--subject", help="The person or thing that the fact is about."),
        click.option("--predicate", help="The property of the subject, such as lives_in."),
        click.option(
            "--object",
            metavar="VALUE",
            help="The value of that property, such as Oslo: JSON, or else text.",
        ),
        click.option("--valid-at", callback=take_time, metavar="TIME", help=_SINCE),
        click.option(
            "--invalid-at",
            callback=take_time,
            metavar="TIME",
            help="When the fact stopped being true, written like --valid-at.",
        ),
        click.option("--source", help="Where the fact comes from, as free text such as a URL."),
        click.option(
            "--instruction",
            metavar="NAME",
            help="The instruction under which the fact was derived: NAME for its current version, "
            "or NAME@VERSION. See `crdtmem drift`.",
        ),
        click.option(
            "--confidence",
            type=click.FloatRange(0, 1),
            help="How sure the author is of the fact, from 0 to 1.",
        ),
        click.option(
            "--evidence",
            multiple=True,
            help="What the fact is based on: a dot, fact:ID, or any other reference; repeatable.",
        ),
        click.option(
            "--about",
            multiple=True,
            help="A person whose data the fact is, so that `crdtmem erase` removes it; repeatable. "
            "Default: the --user.",
        ),
        click.option(
            "--kind",
            type=click.Choice([ALWAYS, WISH]),
            help="Mark the fact for prompts: always for every prompt, wish for a preference. "
            "`facts update --without kind` unmarks it.",
        ),
        ttl_options("Let the fact expire after this time"),
        click.option(
            "--tag",
            "tags",
            multiple=True,
            help="A tag of the fact; repeatable. The given tags replace all earlier ones.",
        ),
        click.option(
            "--metadata",
            multiple=True,
            metavar="NAME=VALUE",
            help="Set a field of the fact's metadata; repeatable. VALUE is JSON or text, and null "
            "removes the field.",
        ),
    ]
    for option in reversed(options):
        command = option(command)
    return command


def _take_claim(given: dict[str, Any]) -> dict[str, Any]:
    """Remove the content of a claim from a command's options, and return it."""
    names = (*_SINGLE, *_LISTED, "metadata")
    said = {name: given.pop(name) for name in names if name in given}
    said = {name: value for name, value in said.items() if value not in (None, ())}
    if "object" in said:
        said["object"] = parse_value_argument(said["object"])
    if "metadata" in said:
        pairs = [pair.partition("=") for pair in said["metadata"]]
        if not all(name and equals for name, equals, _ in pairs):
            raise click.BadParameter("write NAME=VALUE", param_hint="--metadata")
        said["metadata"] = {name: parse_value_argument(value) for name, _, value in pairs}
    return said


async def _named_instruction(facts: Facts, said: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a claim with the version of its instruction filled in."""
    if "instruction" not in said:
        return said
    name, _, version = said["instruction"].partition("@")
    if not version:
        version = (await facts.instructions.require(name)).version
    return {**said, "instruction": (name, version)}


def _id_or_key[F: Callable[..., Any]](command: F) -> F:
    """Add the argument ID, and ``--key`` in its place."""
    key = click.option("--key", help="The key that the fact was added with, instead of ID.")
    return click.argument("fact_id", metavar="[ID]", required=False)(key(command))


def _require_one(fact_id: str | None, key: str | None) -> None:
    """Raise ``click.UsageError`` unless a fact is named by its id or by its key."""
    if (fact_id is None) == (key is None):
        raise click.UsageError("name the fact by its ID, or by --key")


# ------------------------------------------------------------------ showing


def _print_outcome(remembered: Remembered, *, as_json: bool) -> None:
    """Print the outcome of a write: the id on standard output, the rest on standard error."""
    committed = remembered.committed
    context = None if committed is None else str(committed.context)
    if as_json:
        printed = {"id": remembered.id, "action": remembered.action, "reason": remembered.reason}
        near = [fact.as_value() for fact in remembered.nearest]
        lists = {"nearest": near, "linked": [*remembered.linked]}
        print_json({**printed, "context": context, **{n: v for n, v in lists.items() if v}})
        return
    click.echo(one_line(remembered.id))
    reason = f": {remembered.reason}" if remembered.reason else ""
    click.echo(one_line(f"{remembered.action}{reason}"), err=True)
    for fact in remembered.nearest:
        click.echo(one_line(f"near {fact.id}: {fact.describe()}"), err=True)
    _print_linked(remembered.linked)


def _print_linked(ids: tuple[str, ...]) -> None:
    for name in ids:
        click.echo(f"also deleted: {name}", err=True)


_LINKED = "Also delete a turn's learned facts, a learned fact's turn, and the replies."


def _show(fact: Fact) -> None:
    """Print one fact with all its claims."""
    fact = fact.as_conflict()
    value = fact.as_value()
    for name in ("claims", "context", "authors", "contested", "verdicts", "heads_conflict"):
        value.pop(name, None)
    rows = []
    for name, item in value.items():
        if name.endswith("_us"):
            name, item = name.removesuffix("_us"), local_time(item)
        rows.append((name.replace("_", " "), plain_text(item)))
    print_table((), rows, framed=False)
    if fact.claims:
        print_table(
            ("claim", "author", "region", "time", "trust", "dot"),
            map(_row, fact.claims),
            wrap=("claim",),
        )
    for verdict in fact.verdicts:
        click.echo(one_line(f"{verdict.describe()}; that is the fact {verdict.fact_id}"))
    if fact.contested:
        click.echo("contested: settle it with crdtmem facts resolve SPACE ID --claim DOT", err=True)


def _row(claim: Claim) -> list[str]:
    time, trust = local_time(claim.recorded_at_us), str(claim.trust)
    return [f"{claim}{period(claim)}", claim.author or "-", claim.region, time, trust, claim.dot]


# ------------------------------------------------------------------ commands


@click.group("facts")
def facts_command() -> None:
    """Add facts, find them, and resolve conflicts between agents.

    SPACE is labels separated by /, such as team/notes. A fact belongs to the scopes that it is
    added with. To find facts, name a scope, or give --everybody.

    \b
    crdtmem facts add team/notes "Alice lives in Rome." --user alice --author ada
    crdtmem facts add team/notes --subject alice --predicate lives_in --object Oslo --only
    crdtmem facts search team/notes rome --user alice
    crdtmem facts conflicts team/notes --everybody
    """


@facts_command.command("add")
@click.argument("space")
@click.argument("text", required=False)
@click.option(
    "--key", help="A name for the fact. Adding a fact with the same key again replaces its content."
)
@click.option(
    "--only",
    is_flag=True,
    help="Let the subject have only one object for this predicate: replace the earlier one.",
)
@click.option(
    "--nearest",
    type=click.IntRange(0, MOST_NEAREST),
    default=0,
    help="Also list so many earlier facts that this one may repeat, replace or contradict.",
)
@_claim_options
@scopes
@write_options
@node_options
@counts_once()
def _add(
    space: str,
    text: str | None,
    key: str | None,
    only: bool,
    nearest: int,
    as_json: bool,
    **given: Any,
) -> None:
    """Add a fact from TEXT, or from --subject, --predicate and --object, and print its id.

    Adding equal content again, by any author, gives the same fact, which then has all these
    authors. With --key or --only, and neither text nor object, the fact has no value any more.
    """
    said = _take_claim(given)
    if text is not None:
        said["text"] = text
    if only and (key is not None or nearest or not {"subject", "predicate"} <= said.keys()):
        raise click.UsageError("--only takes --subject and --predicate, and no --key or --nearest")

    async def add(facts: Facts) -> Remembered:
        named = await _named_instruction(facts, said)
        if only:
            stated = [named.pop(name, None) for name in ("subject", "predicate", "object")]
            return await facts.set(*stated, **named)
        return await facts.add(key=key, nearest=nearest, **named)

    _print_outcome(ask_facts(space, given, add), as_json=as_json)


@facts_command.command("get")
@click.argument("space")
@_id_or_key
@past_option
@scopes
@node_options
def _get(
    space: str,
    fact_id: str | None,
    key: str | None,
    as_of: str | None,
    as_json: bool,
    **given: Any,
) -> None:
    """Show the fact ID of SPACE with its authors, times, confidence and competing claims."""
    _require_one(fact_id, key)

    async def get(facts: Facts, as_of: Context | None = None) -> Fact:
        fact = await facts.get(fact_id, key=key, as_of=as_of)
        if fact is None:
            raise missing(fact_id or key)
        return fact

    fact = ask_facts(space, given, get, as_of=as_of)
    if as_json:
        print_json({**fact.as_value(), **moment_field()})
    else:
        _show(fact)


@facts_command.command("list")
@click.argument("space")
@where_option
@list_options
def _list_all(space: str, where: str | None, **given: Any) -> None:
    """List the facts of SPACE, newest first. Name a scope, or give --everybody."""
    wanted = filter_of(where)

    list_facts(space, given, lambda facts, **page: facts.get_all(where=wanted, **page))


@facts_command.command("count")
@click.argument("space")
@where_option
@scopes
@everybody_option
@node_options
def _count(space: str, where: str | None, everybody: bool, as_json: bool, **given: Any) -> None:
    """Print the number of facts in SPACE. Name a scope, or give --everybody."""
    wanted = filter_of(where)
    count = ask_facts(space, given, lambda facts: facts.count(where=wanted, everybody=everybody))
    print_result({"count": count}, str(count), as_json=as_json)


@facts_command.command("search")
@click.argument("space")
@click.argument("words", nargs=-1, required=True)
@where_option
@list_options
def _search(space: str, words: tuple[str, ...], where: str | None, **given: Any) -> None:
    """List the facts of SPACE in which all WORDS occur, newest first.

    To search by meaning, use `crdtmem recall`.
    """
    wanted = filter_of(where)

    query = " ".join(words)
    list_facts(space, given, lambda facts, **page: facts.search(query, where=wanted, **page))


@facts_command.command("conflicts")
@click.argument("space")
@list_options
def _conflicts(space: str, **given: Any) -> None:
    """List the facts of SPACE that have competing claims; `facts resolve` settles one."""
    list_facts(space, given, lambda facts, **page: facts.conflicts_page(**page))


@facts_command.command("update")
@click.argument("space")
@click.argument("fact_id", metavar="ID")
@click.option("--text", help="The new text of the fact.")
@_claim_options
@click.option(
    "--without",
    multiple=True,
    type=click.Choice([*_SINGLE, *_LISTED]),
    help="Remove this part of the fact; repeatable.",
)
@click.option(
    "--expect",
    metavar="TOKEN",
    help='Refuse if the fact has changed since it was read; TOKEN is the "observed" of '
    "`facts get`.",
)
@scopes
@write_options
@node_options
@counts_once()
def _update(
    space: str,
    fact_id: str,
    without: tuple[str, ...],
    expect: str | None,
    as_json: bool,
    **given: Any,
) -> None:
    """Change parts of the fact ID of SPACE; parts without an option stay as they are.

    \b
    crdtmem facts update team/notes ID --confidence 0.9 --without source
    """
    taken = {name: _EMPTY.get(name) for name in without}
    said: dict[str, Any] = {**taken, **_take_claim(given)}
    observed = None if expect is None else Observed.parse(expect)

    async def update(facts: Facts) -> Remembered:
        named = said if said.get("instruction") is None else await _named_instruction(facts, said)
        return await facts.update(fact_id, expect=observed, **named)

    _print_outcome(ask_facts(space, given, update), as_json=as_json)


@facts_command.command("delete")
@click.argument("space")
@_id_or_key
@click.option(
    "--expect",
    metavar="TOKEN",
    help='Refuse if the fact has changed since it was read; TOKEN is the "observed" of '
    "`facts get`.",
)
@click.option("--linked/--no-linked", default=True, show_default=True, help=_LINKED)
@scopes
@write_options
@node_options
@counts_once(in_steps=True)
def _delete(
    space: str,
    fact_id: str | None,
    key: str | None,
    expect: str | None,
    linked: bool,
    as_json: bool,
    **given: Any,
) -> None:
    """Delete the fact ID of SPACE, or the one with --key.

    A concurrent claim survives the deletion, unless it is of a turn or was learned from one.
    """
    _require_one(fact_id, key)
    observed = None if expect is None else Observed.parse(expect)

    async def delete(facts: Facts) -> Remembered:
        return await facts.delete(fact_id, key=key, expect=observed, linked=linked)

    _print_outcome(ask_facts(space, given, delete), as_json=as_json)


@facts_command.command("delete-all")
@click.argument("space")
@where_option
@click.option("--linked/--no-linked", default=False, show_default=True, help=_LINKED)
@scopes
@everybody_option
@write_options
@node_options
@counts_once(in_steps=True)
def _delete_all(
    space: str, where: str | None, linked: bool, everybody: bool, as_json: bool, **given: Any
) -> None:
    """Delete all facts of a scope, or with --everybody all facts of SPACE.

    Prints the number of deleted facts. After an interruption, run the command again.
    """
    wanted = filter_of(where)

    async def delete(facts: Facts) -> DeletedFacts:
        total = DeletedFacts(0, 0)
        after = None
        while True:
            done = await facts.delete_all(
                where=wanted, everybody=everybody, after=after, limit=FOUND_AT_MOST, linked=linked
            )
            total = total_of([total, done])
            if (after := done.after) is None:
                return total
            click.echo(f"{total.deleted} deleted so far", err=True)

    done = ask_facts(space, given, delete)
    if as_json:
        print_json(done.as_value())
        return
    click.echo(str(done.deleted))
    _print_linked(done.linked)
    if done.linked_left:
        click.echo(
            f"linked turns, learned facts and replies that stay: {done.linked_left}", err=True
        )
    if done.kept:
        click.echo(f"{done.kept} stay: they have claims of higher trust or other sources", err=True)


@facts_command.command("resolve")
@click.argument("space")
@click.argument("fact_id", metavar="ID")
@click.option(
    "--claim", metavar="DOT", help="Keep the claim with this dot, as `facts get` shows it."
)
@click.option("--text", help="Replace all claims by this text.")
@_claim_options
@click.option(
    "--observed",
    metavar="TOKEN",
    help='Replace only the claims that a read has shown; TOKEN is the "observed" of `facts get`.',
)
@scopes
@write_options
@node_options
@counts_once()
def _resolve(
    space: str,
    fact_id: str,
    claim: str | None,
    observed: str | None,
    as_json: bool,
    **given: Any,
) -> None:
    """Resolve a conflict: keep one of the claims, or replace them all by a new one.

    The result supersedes all claims that the node knows. A concurrent claim or resolution causes a
    new conflict. Claims of higher trust than yours stay.

    \b
    crdtmem facts resolve team/notes ID --claim DOT
    crdtmem facts resolve team/notes ID --text "Alice lives in Oslo."
    """
    said, seen = _take_claim(given), None if observed is None else Observed.parse(observed)

    async def resolve(facts: Facts) -> Remembered:
        named = await _named_instruction(facts, said)
        return await facts.resolve(fact_id, dot=claim, expect=seen, **named)

    _print_outcome(ask_facts(space, given, resolve), as_json=as_json)


@facts_command.command("relate")
@click.argument("space")
@click.argument("fact_id", metavar="ID")
@click.argument("relation", type=click.Choice(RELATIONS))
@click.argument("other_id", metavar="OTHER")
@scopes
@write_options
@node_options
@counts_once()
def _relate(
    space: str, fact_id: str, relation: str, other_id: str, as_json: bool, **given: Any
) -> None:
    """Store a verdict on the facts ID and OTHER of SPACE.

    It overrules verdicts of equal and lower trust. No fact is deleted.

    \b
    crdtmem facts relate team/notes NEW replaces OLD --author ada
    crdtmem facts relate team/notes ONE compatible OTHER --trust 1
    """
    done = ask_facts(space, given, lambda facts: facts.relate(fact_id, relation, other_id))
    _print_outcome(done, as_json=as_json)


# ------------------------------------------------------------------ the past


@facts_command.command("history")
@click.argument("space")
@click.argument("fact_id", metavar="ID")
@page_options
@scopes
@node_options
def _history(
    space: str, fact_id: str, after: str | None, limit: int, as_json: bool, **given: Any
) -> None:
    """List the versions of the fact ID with author, region and time, even if it was deleted."""

    async def read(facts: Facts) -> tuple[KeyHistory, str]:
        from crdtmem.api.facts.reader import note_on_gaps

        page = await facts.history(fact_id, after=after, limit=limit)
        return page, await note_on_gaps(facts, page)

    history, note = ask_facts(space, given, read)
    if as_json:
        print_json(history.as_value())
    else:
        show_history(history, note, _version_text)


def _version_text(version: Version) -> str:
    """Return the text of a version: a claim as a sentence, any other value as JSON."""
    if version.field == "claim" and type(version.value) is dict:
        return str(Claim.of(version.value)) or "nothing holds any more"
    return json_text(version.value)


@facts_command.command("as-of")
@click.argument("space")
@click.argument("moment")
@click.argument("words", nargs=-1)
@where_option
@list_options
def _as_of(
    space: str,
    moment: str,
    words: tuple[str, ...],
    where: str | None,
    everybody: bool,
    limit: int,
    as_json: bool,
    **given: Any,
) -> None:
    """List the facts of SPACE that contained all WORDS at a MOMENT, newest first.

    MOMENT is a time: the state of this node at that time; TIME@REGION: the known state of that
    region; a dot: the state that its writer had seen; or a context.

    \b
    crdtmem facts as-of team/notes 2026-03-01T12:30 --user alice
    crdtmem facts as-of team/notes 2026-03-01@eu-west rome --everybody
    """
    wanted = filter_of(where)
    if words:
        wanted = containing(" ".join(words), wanted)

    async def read(facts: Facts, as_of: Context) -> tuple[list[Fact], Context]:
        return await facts.as_of(as_of, where=wanted, everybody=everybody), as_of

    found, context = ask_facts(space, given, read, as_of=moment)
    show_facts(found, limit, as_json=as_json, as_of=context)


# ------------------------------------------------------------------ instructions


facts_command.add_command(move_command)


@facts_command.group("instructions")
def _instructions() -> None:
    """Write and read the instructions of agents.

    A fact can name the version of the instruction that it was derived under. `crdtmem drift` lists
    the facts whose instruction has changed since.
    """


@_instructions.command("write")
@click.argument("space")
@click.argument("name")
@click.argument("text")
@write_options
@node_options
@counts_once()
def _write_instruction(space: str, name: str, text: str, as_json: bool, **given: Any) -> None:
    """Make TEXT the current version of the instruction NAME, and print the version's id.

    \b
    crdtmem facts instructions write team/notes extract "Keep only lasting preferences."
    """
    written = ask_facts(space, given, lambda facts: facts.instructions.write(name, text))
    print_result(asdict(written), written.version, as_json=as_json)


@_instructions.command("show")
@click.argument("space")
@click.argument("name", required=False)
@node_options
def _show_instructions(space: str, name: str | None, as_json: bool, **given: Any) -> None:
    """Show the versions of the instruction NAME, the current one last.

    Without NAME, show the names of all instructions.
    """

    async def read(client: Client) -> tuple[list[str], list[Instruction]]:
        labels = await find_space(client, space, to_read=name is None)
        instructions = client.space(labels).facts.instructions
        if name is None:
            return await instructions.names(), []
        await instructions.require(name)
        return [], await instructions.versions(name)

    names, versions = ask(read, **given)
    if as_json:
        found = {"versions": [asdict(one) for one in versions]}
        print_json({"names": names} if name is None else found)
    elif name is None:
        click.echo("".join(f"{one_line(one)}\n" for one in names), nl=False)
    else:
        rows = [(str(one.number), one.version, one.text) for one in versions]
        print_table(("number", "version", "text"), rows)


@click.command("drift")
@click.argument("space")
@list_options
def drift_command(space: str, **given: Any) -> None:
    """List the facts of SPACE whose instruction has changed since they were derived.

    A fact names its instruction by `facts add --instruction`, and `facts instructions write`
    changes one. The listed facts may have to be derived again.

    \b
    crdtmem drift team/notes --everybody
    """

    async def look(facts: Facts, **page: Any) -> Found:
        return await facts.get_all(where=await facts.drift_filter(), **page)

    list_facts(space, given, look)
