"""``crdtmem recall``, ``prompt`` and ``index``: searches facts, and maintains the indexes."""

from __future__ import annotations

import sys
from typing import Any

import click
from click.core import ParameterSource

from crdtmem.api.facts import Assembled, Facts, Recalled
from crdtmem.api.facts.cross_encoder import EXAMPLE
from crdtmem.api.facts.fact import began_us
from crdtmem.api.facts.prompt import FILTER, HITS_FOR_PROMPTS, REASONS, assembled, places_in
from crdtmem.api.facts.reranking import RERANK_EXPLAINED
from crdtmem.api.facts.search_query import HITS_AT_MOST, PARTS_EXPLAINED, WEIGHTS
from crdtmem.cli.base import ask, find_space, limit_option, node_options
from crdtmem.cli.exit_codes import EXIT_FOUND, print_json
from crdtmem.cli.fact_options import (
    ask_facts,
    authors_of,
    competing_authors,
    everybody_option,
    filter_of,
    marked_text,
    past_option,
    scopes,
    where_option,
)
from crdtmem.cli.progress import call_with_progress
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time, moment_field
from crdtmem.client.client import Client
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.version_vector import Context


def _weights(pairs: tuple[str, ...]) -> dict[str, int]:
    """Parse ``NAME=NUMBER`` into weights in thousandths; raises ``click.BadParameter``."""
    weights = {}
    for pair in pairs:
        name, _, number = pair.partition("=")
        try:
            weights[name] = round(float(number) * 1000)
        except (ValueError, OverflowError) as error:
            raise click.BadParameter(
                f"expected NAME=NUMBER, such as recency=0.5, got {pair!r:.60}",
                param_hint="--weight",
            ) from error
    return weights


@click.command("recall")
@click.argument("space")
@click.argument("question")
@click.option(
    "--explain",
    is_flag=True,
    help="Show the parts that make up each score, and whether a prompt has each hit, or why not.",
)
@click.option(
    "--budget",
    type=click.IntRange(1),
    metavar="TOKENS",
    help=f"Show the text for a prompt of this size, made of {HITS_FOR_PROMPTS} hits unless "
    "--limit is given.",
)
@past_option
@where_option
@click.option(
    "--weight",
    "pairs",
    multiple=True,
    metavar="NAME=NUMBER",
    help="Change the weight of a part of the score, as in recency=0.5; repeatable. The "
    f"parts are {', '.join(WEIGHTS)}.",
)
@click.option(
    "--min-score",
    type=click.FloatRange(0),
    help="Leave out facts below this score; 0 leaves out those that match neither by words "
    "nor by meaning. Default: show the nearest facts, however weak.",
)
@click.option("--no-drifted", is_flag=True, help="Leave out facts whose instruction has changed.")
@click.option(
    "--rerank",
    metavar="MODEL",
    help="Order the best hits again by a cross-encoder, which runs in this command: its folder, or "
    f"its name such as {EXAMPLE}. Needs the extra semantic.",
)
@limit_option("The most facts to show.", HITS_AT_MOST, default=10)
@everybody_option
@scopes
@node_options
def recall_command(
    space: str,
    question: str,
    explain: bool,
    budget: int | None,
    as_of: str | None,
    where: str | None,
    pairs: tuple[str, ...],
    min_score: float | None,
    no_drifted: bool,
    rerank: str | None,
    limit: int,
    everybody: bool,
    as_json: bool,
    **given: Any,
) -> None:
    """Show the facts of SPACE that match a QUESTION best, by words and by meaning.

    Nodes with the same content give the same answer. --json and --explain show the context of an
    answer: pass it as --as-of, to any node, to repeat the question on the same facts.

    \b
    crdtmem recall team/notes "Where does Alice live?" --user alice
    crdtmem recall team/notes "Who is Bruno?" --everybody --explain --weight recency=0.5
    crdtmem recall team/notes "Plan a picnic." --user alice --budget 200 --explain
    """
    is_usual = click.get_current_context().get_parameter_source("limit") is ParameterSource.DEFAULT
    asked: dict[str, Any] = {
        "where": filter_of(where),
        "weights": _weights(pairs),
        "min_score": min_score,
        "include_drifted": not no_drifted,
        "count": HITS_FOR_PROMPTS if budget and is_usual else limit,
        "everybody": everybody,
        "rerank": rerank,
    }

    async def recall(facts: Facts, as_of: Context | None = None) -> Recalled:
        return await facts.recall(question, as_of=as_of, **asked)

    found = ask_facts(space, given, recall, as_of=as_of)
    prompt = assembled(found, budget or sys.maxsize)
    if as_json:
        with_prompt = {"prompt": prompt.as_value()} if budget or explain else {}
        print_json({**found.as_value(), **with_prompt, **moment_field()})
        return
    if as_of is not None:
        click.echo(f"as of {found.context}", err=True)
    if explain or not (budget and found.hits):
        _show(found, places_in(prompt) if explain else None)
    if budget and found.hits:
        _show_prompt(prompt, explain=explain)
    if found.degraded:
        click.echo(one_line(found.degraded), err=True)


@click.command("prompt")
@click.argument("space")
@click.argument("messages", nargs=-1, required=True)
@click.option("--conversation", default="", help="The session in which its turns are stored.")
@click.option(
    "--budget",
    type=click.IntRange(1),
    default=1_000,
    show_default=True,
    metavar="TOKENS",
    help="The most tokens of the text.",
)
@click.option("--rerank", metavar="MODEL", help="A cross-encoder, as for `crdtmem recall`.")
@scopes
@node_options
def prompt_command(
    space: str,
    messages: tuple[str, ...],
    conversation: str,
    budget: int,
    rerank: str | None,
    as_json: bool,
    **given: Any,
) -> None:
    """Show the memories that an agent gets for a user's MESSAGES.

    The oldest message comes first. Nothing is stored. --json also lists the hits that were left
    out, each with the reason.

    \b
    crdtmem prompt team/notes "Find a hotel in Porto." "Yes, book it." --user alice
    """
    if given["user"] is None:
        raise click.UsageError("a prompt is made for one user: pass --user")
    asked: dict[str, Any] = {
        "conversation": conversation,
        "budget_tokens": budget,
        "rerank": rerank,
    }
    prompt = ask_facts(space, given, lambda facts: facts.prompt(messages, **asked))
    if as_json:
        print_json(prompt.as_value())
        return
    for line in prompt.text.splitlines():
        click.echo(one_line(line))
    if prompt.standing_left_out:
        click.echo(f"{prompt.standing_left_out} marked always left out: raise --budget", err=True)
    if prompt.degraded or not prompt.text:
        click.echo(one_line(prompt.degraded) or "no memory fits these messages", err=True)


def _show_prompt(prompt: Assembled, *, explain: bool) -> None:
    if explain:
        click.echo(f"\nprompt of about {prompt.tokens} tokens:")
    for line in prompt.text.splitlines():
        click.echo(one_line(line))
    if prompt.left_out and not explain:
        click.echo(f"{len(prompt.left_out)} left out: --explain says why", err=True)


def _show(found: Recalled, places: dict[str, str] | None) -> None:
    """Print the hits, best first; with their ``places`` in a prompt, explain each."""
    explain = places is not None
    present = {name for hit in found.hits for name in hit.parts}
    explained = {**PARTS_EXPLAINED, **RERANK_EXPLAINED}
    parts = [name for name in explained if name in present] if explain else []
    rows = [
        (
            f"{hit.score:z.3f}",
            *(f"{hit.parts.get(name, 0):z.3f}" for name in parts),
            marked_text(hit.fact),
            authors_of(hit.fact),
            local_time(began_us(hit.fact))[:16],
            competing_authors(hit.fact),
            *([places[hit.fact.id]] if places else []),
        )
        for hit in found.hits
    ]
    if not found.hits:
        known = "nothing that is remembered here answers that"
        click.echo("no fact was found" if found.degraded else known, err=True)
        return
    numbers = "score", *parts
    header = *numbers, "fact", "says", "since", "contested", *(["prompt"] if explain else [])
    print_table(header, rows, wrap=("fact", "prompt"), right=numbers, framed=False)
    if found.hits[0].weak:
        click.echo("no fact is near the question: these are the nearest", err=True)
    for name in found.filtered if places else ():
        click.echo(f"{one_line(name)} is left out: {REASONS[FILTER]}")
    for name in parts:
        click.echo(f"{name}: {explained[name]}")
    if explain:
        moment = found.context or "no single moment"
        click.echo(f"compared by {one_line(found.model)}; as of {moment}")


# ------------------------------------------------------------------ indexes


@click.group("index")
def index_command() -> None:
    """Check and rebuild the indexes of `crdtmem recall`.

    The index of a space is built at its first question. It follows all changes by itself, and can
    be rebuilt at any time.
    """


def _run_action(
    space: str, action: str, title: str, *, quiet: bool, **where: Any
) -> dict[str, Any]:
    """Run an action on the index of a space with a progress bar, and return the report."""

    async def run(client: Client) -> dict[str, Any]:
        name = await find_space(client, space, to_read=True)
        result = await call_with_progress(client, "index", name, action, title=title, quiet=quiet)
        report: dict[str, Any] = result[0]
        return report

    return ask(run, **where)


def _list(reports: list[dict[str, Any]]) -> None:
    numbers = ("documents", "without_vector", "behind", "lag_ms", "missing", "orphaned")
    rows = []
    for report in reports:
        named = space_text(report["space"]), report["model"]
        rate = report["answers"]["hit_rate"]
        kept = "-" if rate is None else f"{rate:.0%}"
        rows.append((*named, *(str(report[name]) for name in numbers), kept))
    figures = *(name.replace("_", " ") for name in numbers), "from the cache"
    print_table(("space", "model", *figures), rows, wrap=(), right=figures, framed=False)
    for report in reports:
        if report["failure"]:
            line = f"{space_text(report['space'])}: no vectors: {report['failure']}"
            click.echo(one_line(line), err=True)


@index_command.command("status")
@click.argument("space", required=False)
@node_options
def _status(space: str | None, as_json: bool, **where: Any) -> None:
    """Show the size and lag of the index of SPACE, or of all indexes.

    Texts without a vector are found by their words only.
    """

    async def read(client: Client) -> list[dict[str, Any]]:
        name = None if space is None else await find_space(client, space, to_read=True)
        reports: list[dict[str, Any]] = await client.call("index", (name, "status"))
        return reports

    reports = ask(read, **where)
    if as_json:
        print_json({"indexes": reports})
    elif reports:
        _list(reports)
    else:
        click.echo("no index yet: a space has one from its first question on", err=True)


@index_command.command("verify")
@click.argument("space")
@click.option("--repair", is_flag=True, help="Also correct the differences that are found.")
@node_options
def _verify(space: str, repair: bool, as_json: bool, **where: Any) -> None:
    """Compare the index of SPACE with its facts, and show the differences.

    Exits with 6 if the index lacks a fact or holds a deleted one, unless --repair is given.
    """
    action = "repair" if repair else "verify"
    report = _run_action(space, action, "verifying", quiet=as_json, **where)
    if as_json:
        print_json(report)
    else:
        _list([report])
        mended = " when it was looked at; that is mended" if repair else ""
        click.echo("sound" if report["sound"] else f"not sound{mended}")
    if not report["sound"] and not repair:
        sys.exit(EXIT_FOUND)


@index_command.command("rebuild")
@click.argument("space")
@node_options
def _rebuild(space: str, as_json: bool, **where: Any) -> None:
    """Rebuild the index of SPACE; the old one answers questions until the new one is complete."""
    report = _run_action(space, "rebuild", "rebuilding", quiet=as_json, **where)
    if as_json:
        print_json(report)
    else:
        _list([report])
