"""``crdtmem team``: shares, shows and settles the findings of a team, as its agents do."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

import click

from crdtmem.cli.base import about_option, ask, node_options, write_options
from crdtmem.cli.durations import Duration
from crdtmem.cli.exit_codes import print_json
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time
from crdtmem.client.client import Client
from crdtmem.crdt.facts.findings import TEAMS
from crdtmem.crdt.version_vector import Observed
from crdtmem.teams.conflicts import support_text
from crdtmem.teams.findings import Findings
from crdtmem.teams.paragraph import prompt_value
from crdtmem.teams.team import Team

_agent_option: Final = click.option(
    "--agent", default="", metavar="NAME", help="The name of the agent. Default: the author."
)
_ttl_option: Final = click.option(
    "--ttl", "ttl_ms", type=Duration(1), help="The time after which the text expires, such as 2h."
)
_record_option: Final = click.option(
    "--by-record/--no-by-record",
    default=True,
    help="Weigh each agent by its record on other topics, as all other reads do. Default: yes.",
)


def _ask_team[T](name: str, given: dict[str, Any], work: Callable[[Findings], Awaitable[T]]) -> T:
    """Call a function with a team's findings; ``given`` are the options of the command."""

    def taken(*names: str) -> dict[str, Any]:
        return {one: value for one in names if (value := given.pop(one, None))}

    writer, run = taken("author", "trust", "durability", "about"), taken("agent", "conversation")
    options = {**taken("ttl_ms", "half_life_ms"), "by_record": given.pop("by_record", True)}
    if "author" in writer:
        run.setdefault("agent", writer["author"])

    async def open_and_work(client: Client) -> T:
        team = Team(name.removeprefix(f"{TEAMS}/"), **options)
        return await work(
            Findings(client.session(**writer, timeout_ms=given["timeout_ms"]), team, **run)
        )

    return ask(open_and_work, **given)


def _print_outcome(outcome: dict[str, Any], done: str, *, as_json: bool) -> None:
    if as_json:
        print_json(outcome)
    else:
        click.echo("stored; the topic is contested" if outcome["contested"] else done)


@click.group("team")
def team_command() -> None:
    """Share, show and settle the findings of a team of agents.

    \b
    crdtmem team share scouts "on strike" --topic "night train" --agent ada
    crdtmem team show scouts "night train"
    """


@team_command.command("share")
@click.argument("team")
@click.argument("text")
@click.option("--topic", default="", help="The question that the finding answers.")
@_agent_option
@click.option("--conversation", default="", metavar="ID", help="The name of the agent's run.")
@click.option("--evidence", multiple=True, help="Where the agent has found it; repeatable.")
@click.option(
    "--observed",
    metavar="TOKEN",
    help='Also replace this agent\'s findings in the "observed" of `team show --json`.',
)
@_ttl_option
@click.option(
    "--half-life",
    "half_life_ms",
    type=Duration(1),
    help="The age at which a finding on this topic weighs half. Default: as before, at first 1h.",
)
@about_option
@write_options
@node_options
@counts_once()
def _share(team: str, text: str, observed: str | None, as_json: bool, **given: Any) -> None:
    """Share a finding. It replaces that of the same agent and conversation, and no other.

    \b
    crdtmem team share scouts "on strike" --topic "night train" --agent ada
    """
    topic, evidence = given.pop("topic"), given.pop("evidence")

    async def share(findings: Findings) -> dict[str, Any]:
        seen = () if observed is None else Observed.parse(observed)
        shared = await findings.add(text, topic, evidence, None, seen)
        return await findings.outcome_value(shared.fact_id, shared.committed)

    _print_outcome(_ask_team(team, given, share), "shared", as_json=as_json)


@team_command.command("settle")
@click.argument("team")
@click.argument("text")
@click.option("--topic", required=True, help="The contested topic, or the id of its fact.")
@_agent_option
@click.option(
    "--observed",
    metavar="TOKEN",
    help='Overrule only the findings in the "observed" of `team show --json`. Default: all.',
)
@_ttl_option
@about_option
@write_options
@node_options
@counts_once()
def _settle(
    team: str, text: str, topic: str, observed: str | None, as_json: bool, **given: Any
) -> None:
    """Let TEXT overrule the other sides of a topic. Findings of higher trust stay.

    \b
    crdtmem team settle scouts "on strike" --topic "night train" --agent planner
    """

    async def settle(findings: Findings) -> dict[str, Any]:
        seen = None if observed is None else Observed.parse(observed)
        done = await findings.decide(await findings.topic(topic), text, seen)
        assert done.committed is not None
        return await findings.outcome_value(done.id, done.committed)

    _print_outcome(_ask_team(team, given, settle), "settled", as_json=as_json)


@team_command.command("show")
@click.argument("team")
@click.argument("topic")
@_record_option
@node_options
def _show(team: str, topic: str, as_json: bool, **given: Any) -> None:
    """Show all sides of a topic with their agents and evidence, the leader first.

    \b
    crdtmem team show scouts "night train"
    """
    found = _ask_team(team, given, lambda findings: findings.topic(topic))
    if as_json:
        print_json(found.as_value())
        return
    for at, side in enumerate(found.findings):
        click.echo(one_line(f"{at + 1}. {side[0]}"))
        click.echo(f"   {one_line(support_text(found, at))}; {local_time(side[0].recorded_at_us)}")
        for cited in dict.fromkeys(cited for one in side for cited in one.evidence):
            click.echo(f"   evidence: {one_line(cited)}")


@team_command.command("prompt")
@click.argument("team")
@click.argument("request", default="")
@click.option(
    "--budget", type=click.IntRange(1), default=1_000, show_default=True, help="The most tokens."
)
@_record_option
@node_options
def _prompt(team: str, request: str, budget: int, as_json: bool, **given: Any) -> None:
    """Show what an agent is told for a request; without one, the newest findings.

    \b
    crdtmem team prompt scouts "Does the night train run?"
    """
    told = prompt_value(_ask_team(team, given, lambda findings: findings.prompt(request, budget)))
    if as_json:
        print_json(told)
        return
    for line in told["text"].splitlines():
        click.echo(one_line(line))
    if note := told["degraded"] or "the team has no findings" * (not told["text"]):
        click.echo(one_line(note), err=True)


@team_command.command("records")
@click.argument("team")
@node_options
def _records(team: str, as_json: bool, **given: Any) -> None:
    """List how often each agent has agreed with the leader of a topic with several sides.

    \b
    crdtmem team records scouts
    """
    records = _ask_team(team, given, Findings.records)
    if as_json:
        print_json({"records": records})
    elif records:
        print_table([*records[0]], [[*map(str, one.values())] for one in records])
    else:
        click.echo("no agents of this team disagree", err=True)
