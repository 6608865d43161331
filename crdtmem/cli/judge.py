"""``crdtmem judge``: lets a language model judge which facts replace or contradict others."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Final

import click

from crdtmem.api.facts.nearest import MOST_NEAREST
from crdtmem.api.jobs.lease import takeover_after
from crdtmem.cli.base import given_key, node_options, take_options, write_options
from crdtmem.cli.exit_codes import json_text, print_result
from crdtmem.cli.fact_options import (
    ask_facts,
    everybody_option,
    model_headers_option,
    model_options,
    scopes,
)
from crdtmem.cli.progress import Watching
from crdtmem.crdt.facts.verdicts import RELATIONS
from crdtmem.crdt.text.counted import counted
from crdtmem.learning.model_judge import ModelJudge

if TYPE_CHECKING:
    from crdtmem.api.facts import Facts, Judged

KEY_VARIABLE: Final = "JUDGE_API_KEY"


@click.command("judge")
@click.argument("space")
@model_options("the facts", KEY_VARIABLE, "30s")
@model_headers_option
@click.option(
    "--nearest",
    type=click.IntRange(1, MOST_NEAREST),
    default=3,
    show_default=True,
    help="The number of earlier facts that each fact is compared with, by one call each.",
)
@click.option(
    "--calls",
    type=click.IntRange(1),
    default=1_000,
    show_default=True,
    help="The most calls of the model; with --follow, within an hour.",
)
@click.option("--follow", is_flag=True, help="Go on judging new facts, until interrupted.")
@click.option(
    "--screen",
    is_flag=True,
    help="Learn from the verdicts which pairs are worth a call, and skip about half of them.",
)
@click.option("--below", is_flag=True, help="Also judge the spaces below SPACE.")
@scopes
@everybody_option
@write_options
@node_options
def judge_command(
    space: str, url: str, model: str, calls: int, follow: bool, as_json: bool, **given: Any
) -> None:
    """Ask a model how each fact of SPACE relates to its nearest ones, and store the verdicts.

    Pairs that have a verdict are not asked again, so an interrupted run loses nothing. The author
    of the verdicts is `judge`, unless --author or an API key names one. `crdtmem undo` takes
    them back.

    \b
    crdtmem judge team --everybody --url http://127.0.0.1:11434/v1 --model llama3.2
    crdtmem facts conflicts team --everybody
    """
    key, timeout_ms = os.environ.get(KEY_VARIABLE, ""), given.pop("model_timeout")
    headers = given.pop("model_headers")
    judge = ModelJudge(url, model, key=key, timeout_ms=timeout_ms, headers=headers)
    chosen = take_options(given, "nearest", "below", "everybody")
    if given.pop("screen"):
        from crdtmem.recall.pair_screen import PairScreen

        chosen["screen"] = PairScreen()
    # An API key brings its own author, and refuses another.
    given["author"] = given["author"] or ("" if given_key() else "judge")
    printed = ""

    def report(counts: Judged) -> None:
        nonlocal printed
        state = f"{counts.calls} {counts.failure}"
        if state != printed:
            line = counts.failure or _summary(counts)
            click.echo(json_text(counts.as_value()) if as_json else line)
        printed = state

    async def judge_all(facts: Facts) -> Judged:
        if follow:
            await facts.keep_judging(
                judge,
                calls_per_hour=calls,
                takeover_ms=takeover_after(timeout_ms),
                progress=report,
                **chosen,
            )
        total = None if chosen["below"] else await facts.count(everybody=chosen["everybody"])
        with Watching(f"judging {space}", quiet=as_json) as bar:
            return await facts.judge(
                judge, max_calls=calls, progress=lambda so: bar.update(so.facts, total), **chosen
            )

    counts = ask_facts(space, given, judge_all)
    print_result(counts.as_value(), _summary(counts), as_json=as_json)
    if counts.complete and not counts.facts and not as_json:
        click.echo("there are no facts in this space and scope", err=True)
    if not counts.complete and not as_json:
        click.echo("--calls are used up: run the command again for the older facts", err=True)


def _summary(counts: Judged) -> str:
    found = [f"{counts.verdicts[name]:,} {name}" for name in RELATIONS]
    if counts.invalid:
        found.append(f"{counts.invalid:,} answers that were no relation")
    if counts.spared:
        found.append(f"{counts.spared:,} pairs skipped")
    if counts.dropped:
        found.append(f"{counts.dropped:,} not stored")
    return (
        f"{counted(counts.facts, 'fact')} done, {counted(counts.calls, 'call')}: {', '.join(found)}"
    )
