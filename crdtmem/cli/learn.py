"""``crdtmem learn``: lets a language model learn facts from the turns that agents have stored."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from crdtmem.cli.base import ask, node_options, parse_space, take_options, write_options
from crdtmem.cli.exit_codes import json_text
from crdtmem.cli.fact_options import model_headers_option, model_options
from crdtmem.crdt.text.counted import counted
from crdtmem.learning.counts import Learned
from crdtmem.learning.learner import Learner
from crdtmem.learning.model_extractor import ModelExtractor
from crdtmem.learning.presence import spaces_with_turns

if TYPE_CHECKING:
    from crdtmem.client.client import Client

KEY_VARIABLE: Final = "LEARN_API_KEY"


@click.command("learn")
@click.argument("space", default="memories")
@model_options("the turns and their nearest facts", KEY_VARIABLE, "2min")
@model_headers_option
@click.option(
    "--calls",
    type=click.IntRange(1),
    default=1_000,
    show_default=True,
    help="The most calls of the model within an hour; each turn of a user takes one.",
)
@click.option(
    "--concurrency",
    type=click.IntRange(1, 1_000),
    default=4,
    show_default=True,
    help="The most calls of the model at once.",
)
@click.option(
    "--spread", is_flag=True, help="Begin in the groups of SPACE, before these have any user."
)
@click.option(
    "--provider-temperature",
    is_flag=True,
    help="Leave the model's temperature to the service, instead of asking for 0.",
)
@write_options
@node_options
def learn_command(space: str, url: str, model: str, as_json: bool, **given: Any) -> None:
    """Learn facts from the turns that agents store in SPACE, until interrupted.

    From the first run until a week after the last, agents leave a task for each turn; `crdtmem
    tasks counts SPACE/learning` shows how many wait. An interrupted run loses nothing, and any
    number of these commands may run. The author of the facts is `extractor`, unless --author or an
    API key names one. `crdtmem undo` takes them back.

    \b
    crdtmem learn --url http://127.0.0.1:11434/v1 --model llama3.2
    """
    key, timeout_ms = os.environ.get(KEY_VARIABLE, ""), given.pop("model_timeout")
    headers = given.pop("model_headers")
    temperature = None if given.pop("provider_temperature") else 0
    extractor = ModelExtractor(
        url, model, key=key, timeout_ms=timeout_ms, headers=headers, temperature=temperature
    )
    writer = take_options(given, "author", "trust", "durability")
    calls, concurrency, spread = map(given.pop, ("calls", "concurrency", "spread"))

    def report(counts: Learned) -> None:
        click.echo(json_text(counts.as_value()) if as_json else counts.failure or _summary(counts))

    async def learn(client: Client) -> None:
        session, labels = client.session(**writer), parse_space(space)
        learner = Learner(session, labels, extractor, calls_per_hour=calls, progress=report)
        started = partial(report, learner.counts)
        find_spaces = partial(spaces_with_turns, client, labels, spread=spread)
        await learner.serve(find_spaces, concurrency=concurrency, on_start=started)

    ask(learn, **given)


def _summary(counts: Learned) -> str:
    found = f"{counted(counts.facts, 'fact')}, {counted(counts.verdicts, 'verdict')}"
    invalid = f"{counted(counts.invalid, 'turn')} set aside" if counts.invalid else ""
    learned = f"{counted(counts.turns, 'turn')} learned: {found}"
    return "; ".join(filter(None, (learned, invalid, counts.backlog_text())))
