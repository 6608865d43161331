"""``crdtmem doctor``: lists the problems of a node, with their remedies.

A running node reports its alarms, the reasons for which it is not ready, and its members. Some
alarms begin only after a while; the rest shows problems at once. The node also tries its link to
each member. If no node answers, this process checks the node's settings and files for the reason
(see ``stopped_node``).
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

import click

from crdtmem.api.history_text import history_notes
from crdtmem.api.jobs.problems import spaces_with_problems, summaries_of
from crdtmem.api.recall_notes import language_notes, ranking_notes
from crdtmem.cli.base import ask, connector, node_options
from crdtmem.cli.check import Check
from crdtmem.cli.exit_codes import EXIT_FOUND, print_json
from crdtmem.cli.status import host_text
from crdtmem.cli.terminal import one_line
from crdtmem.crdt.facts.turns import LEARNING
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.text.counted import counted, receiving_text
from crdtmem.errors import (
    ConfigError,
    CrdtmemError,
    Forbidden,
    NotCaughtUp,
    ProtocolMismatch,
    RemoteError,
    UnknownName,
    Unreachable,
)
from crdtmem.learning.backlog import QueuedTurn
from crdtmem.learning.failed_turns import failed_summary

if TYPE_CHECKING:
    from crdtmem.client.client import Client
    from crdtmem.crdt.batch import SpaceName

CHECKS: Final = MappingProxyType({
    "node": ("defect", "halted", "mesh", "isolated"),
    "readiness": (),
    "store": ("store", "quarantined"),
    "disk": ("disk", "shelf"),
    "memory": ("memory", "replication_paused"),
    "key ring": ("keyring", "secret_file"),
    "certificate": ("certificate",),
    "admission": ("not_admitted",),
    "members": (
        "member_dead", "member_stopped", "member_replaced", "name_twice", "member_lagging",
        "region_lost", "eviction",
    ),
    "links": ("cut_off", "writes_missing"),
    "budgets": ("budget_stranded",),
    "erasures": ("erasure_pending",),
    "history": ("history_at_risk", "history_lost"),
    "judge": ("judge",),
    "learning": ("learning",),
    "embedding": ("embedding",),
    "versions": ("member_older",),
    "clocks": ("clock_skew",),
    "shards": ("shard", "shard_behind", "split_unfinished"),
})  # fmt: skip
"""The checks of a running node, each with the alarms that make it fail.

Readiness fails by the reasons that the node gives, and links also by what their trial finds.
"""

HOST_CHECKS: Final = MappingProxyType(
    {name: CHECKS[name] for name in ("store", "disk", "budgets", "erasures")}
)
"""The checks of a store that programs share without a node."""

KEY_CHECKS: Final = MappingProxyType({"readiness": CHECKS["readiness"]})
"""The checks for an API key without the role admin, which learns neither alarms nor members."""

_BACKLOG_MS: Final = 600_000
"""A turn that has waited longer for a learner is a problem."""

_TRIAL_MS: Final = 60_000
"""More than the longest trial of a link."""


@click.command("doctor")
@node_options
def doctor_command(as_json: bool, **where: Any) -> None:
    """Check a node, and show each problem with its remedy.

    Prints one line per check. The node tries its link to each member, by TCP and UDP, which takes
    some seconds if one does not answer. If no node answers, the settings, the key ring, the store
    and the addresses are checked here: run the command with the settings of the node, and as its
    user. Exits with 6 if any check fails.

    Guide: docs/operation.md.
    """
    notes: list[str] = []
    links: list[dict[str, Any]] = []
    checks, host = _examine(where, notes, links)
    is_ok = not any(check.problem for check in checks)
    if as_json:
        listed = [{"ok": not check.problem, **check._asdict()} for check in checks]
        parts = ("host", host), ("notes", notes), ("links", links)
        more = {name: said for name, said in parts if said}
        print_json({"ok": is_ok, "checks": listed, **more})
    else:
        if host:
            click.echo(f"node     {host_text(host)}")
        for check in checks:
            _show(check)
        for note in notes:
            click.echo(f"note     {one_line(note)}")
    if not is_ok:
        sys.exit(EXIT_FOUND)


def _examine(
    where: dict[str, Any], notes: list[str], links: list[dict[str, Any]]
) -> tuple[list[Check], dict[str, Any] | None]:
    """Return the checks of a running node, or those of its files if no node answers.

    For a store without a node, also return which process has it open. Adds to ``notes`` what
    needs a person's attention, and is no problem of the node, and to ``links`` their trials.
    """
    spaces: list[SpaceName] = []

    async def read(client: Client) -> tuple[dict[str, Any], list[dict[str, Any]] | None]:
        health: dict[str, Any] = await client.call("health", ())
        notes[:] = await _unmarked_copy_warnings(client)
        notes.extend(await _language_notes(client, has_node="host" not in health))
        stuck = await _learning_problems(client, notes, spaces)
        stuck += await _job_problems(client, notes, spaces)
        health = {**health, "alarms": [*health["alarms"], *stuck]}
        if "host" in health:
            return health, []  # A store without a node has no members.
        try:
            members = await client.call("members", ())
        except Forbidden:
            return health, None
        notes.extend([*await _region_notes(client, members), *ranking_notes(members)])
        notes.extend(history_notes(members[0]["history"]))
        if "receiving" in health:
            notes.append(f"the node is catching up: {receiving_text(health['receiving'])}")
        links[:] = await client.call("links", (), wait_ms=_TRIAL_MS)
        if client.nodes.shard is not None:
            health |= {"shards": await _problems_of_shards(client, where, notes)}
        return health, members

    async def read_all(client: Client) -> tuple[dict[str, Any], list[dict[str, Any]] | None]:
        found = await read(client)
        # Last, since its many requests may use up the rate of an API key.
        notes.extend(await _storage_notes(client, spaces))
        return found

    try:
        health, members = ask(read_all, **where)
        host = health.get("host")
        if host is not None:
            return _performed(checks_of(health["alarms"], HOST_CHECKS), health, notes), host
        found = [*_reasons(health), *health["alarms"]]
        if members is None:
            return checks_of(found, KEY_CHECKS), None
        for cause in (cause for link in links for cause in link["causes"]):
            if cause["is_problem"]:
                found.append({**cause, "name": "links"})
            else:
                remedy = f" ({cause['remedy']})" if cause["remedy"] else ""
                notes.append(cause["message"] + remedy)
        checks = checks_of([*found, *_deaths(health, members), *health.get("shards", ())])
        return _performed(checks, health, notes), None
    except ConfigError as error:
        return [Check.failed("settings", error)], None
    except Unreachable as error:
        from crdtmem.cli.stopped_node import examine_stopped

        settled = {name: where[name] for name in ("node_url", "config_path")}
        return [Check.failed("node", error), *examine_stopped(error, **settled)], None
    except (ProtocolMismatch, RemoteError, UnknownName) as error:
        words = f"the node is of another version than this command: {error.message}"
        return [Check("versions", words, "upgrade the node, or ask it with its own crdtmem")], None


def _performed(checks: list[Check], health: dict[str, Any], notes: list[str]) -> list[Check]:
    """Return the checks without those that passed only because nothing was examined."""
    if health.get("disk_unmeasured"):
        notes.append("the disk of the store was not measured; on PostgreSQL, monitor the server's")
        checks = [one for one in checks if one.name != "disk" or one.problem]
    return [one for one in checks if one.name != "shards" or "shards" in health]


async def _region_notes(client: Client, members: list[dict[str, Any]]) -> list[str]:
    """Return a note on the work that waits, for each region in which no member is alive."""
    if all(row["state"] == "alive" for row in members if row["member"]):
        return []
    from crdtmem.cli.lost_region import read_reports, waiting_text

    try:
        return [waiting_text(report) for report in await read_reports(client)]
    except Forbidden as error:
        return [f"the work that waits for absent members was not counted: {error.message}"]


async def _unmarked_copy_warnings(client: Client) -> list[str]:
    """Return a warning if erasures may have missed unmarked copies; the list has at most one."""
    try:
        unsure = [one for one in await client.erasures() if one.get("unmarked")]
    except Forbidden:
        return []  # The API key may not list erasures.
    except Unreachable as error:
        if "shards" not in error.details:
            raise
        return []  # The check of the shards names the one that is away.
    said = f"{counted(len(unsure), 'erasure')} may have missed copies"
    return [f"{said}: {one['unmarked']}" for one in unsure[:1]]


async def _learning_problems(
    client: Client, notes: list[str], spaces: list[SpaceName]
) -> list[dict[str, Any]]:
    """Return the failed and the stuck turns of all learners as alarms, and fill ``spaces``."""
    found = []
    try:
        spaces[:] = await client.spaces()
        queues = {one[: one.index(LEARNING, 1)] for one in spaces if LEARNING in one[1:]}
        for space in sorted(queues):
            name, tasks = space_text(space), client.space(*space, LEARNING).tasks
            if failed := await failed_summary(client, [space]):
                found.append((f"{failed} in {name}", f"see `crdtmem relearn {name} --list`"))
            for task in await tasks.list("waiting", limit=1):
                counts = await tasks.counts()
                if QueuedTurn.of(task.value).id and (task.error or counts.oldest_ms > _BACKLOG_MS):
                    cause = task.error or "no learner runs, or calls_per_hour is used up"
                    waiting = f"{name} has {counted(counts.waiting, 'waiting turn')}: {cause}"
                    found.append((waiting, "see the learner's log"))
    except (Forbidden, NotCaughtUp, Unreachable) as error:
        notes.append(f"the turns of agents were not checked: {error.message}")
    return [{"name": "learning", "message": words, "remedy": how} for words, how in found]


async def _job_problems(
    client: Client, notes: list[str], spaces: list[SpaceName]
) -> list[dict[str, Any]]:
    """Return the problems that background jobs have stored, as alarms."""
    found = []
    try:
        for space in spaces_with_problems(spaces):
            found += await summaries_of(client, space)
    except (Forbidden, NotCaughtUp, Unreachable) as error:
        notes.append(f"the background jobs were not checked: {error.message}")
    remedy = "see the log of the program that runs it; the job tries again by itself"
    return [{"name": "jobs", "message": one.text, "remedy": remedy} for one in found]


async def _storage_notes(client: Client, spaces: list[SpaceName]) -> list[str]:
    """Return the notes on ``facts_per_user``, or the reason for having none."""
    from crdtmem.cli.storage_notes import storage_notes

    try:
        return [note async for note in storage_notes(client, spaces)]
    except CrdtmemError as error:
        return [f"the sizes of spaces were not checked: {error.message}"]


async def _language_notes(client: Client, *, has_node: bool) -> list[str]:
    """Return a note if the model does not know the language of some spaces of the node."""
    try:
        return language_notes(await client.call("index", (None, "languages")), has_node=has_node)
    except NotCaughtUp:
        return []  # A node that joins has no facts yet.


async def _problems_of_shards(
    client: Client, where: dict[str, Any], notes: list[str]
) -> list[dict[str, Any]]:
    """Return what is wrong with the nodes of all shards, in the form of alarms; add their notes."""
    from crdtmem.api.shards.answers import LACKING
    from crdtmem.cli.shards.survey import missed_erasure, problems_of, records_lacking, survey
    from crdtmem.crdt.shard_map import ShardMap

    connect = connector(where["timeout_ms"], where["config_path"])
    known = ShardMap.from_value(await client.call("shards", (0,)))
    states = await survey(known, connect)
    # A node that was restored does not know the shards that were split off since.
    for state in [one for one in states if not one.problem]:
        async with connect([state.address]) as other:
            if newer := await other.call("shards", (known.version,)):
                known = ShardMap.from_value(newer)
    if further := known.sites.keys() - {state.shard for state in states}:
        states += await survey(known, connect, *sorted(further))
    problems = list(problems_of(states))
    for erasure in [] if problems else await client.erasures():
        problems += [missed_erasure(erasure["id"], at) for at in erasure.get(LACKING, ())]
    try:
        problems += await records_lacking(known, states, connect)
    except Forbidden:
        notes.append("the shards were not compared: that needs an admin's key for all spaces")
    unique = dict.fromkeys(problems)
    found = [{"name": "shard", "message": words, "remedy": how} for words, how in unique]
    notes.extend(
        f"shard {one.shard} in {one.region} has not compared itself with shard {number}: {why}"
        for one in states
        for number, why in one.status.get("comparison", {}).get("not_compared", {}).items()
    )
    others = [state for state in states if state.shard != client.nodes.shard]
    said = [f"shard {one.shard}: {note}" for one in others for note in one.status.get("notes", ())]
    notes.extend(dict.fromkeys(said))
    return found + [
        {**alarm, "name": "shard", "message": f"shard {state.shard}: {alarm['message']}"}
        for state in others
        for alarm in state.status.get("alarms", ())
    ]


def _reasons(health: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the reasons for which a node is not ready, in the form of an alarm."""
    if not health["ready"]:
        yield {
            "name": "readiness",
            "message": f"not ready: {'; '.join(health['reasons'])}",
            "remedy": "wait some seconds and ask again; other problems here may be the cause",
        }


def _deaths(health: dict[str, Any], members: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield the dead lasting members that have no alarm yet, in the form of alarms."""
    alarms = health["alarms"]
    if any(alarm["name"] == "not_admitted" for alarm in alarms):
        return  # No member answers the node, which is no fault of theirs.
    alarmed = {alarm.get("subject") for alarm in alarms}
    lost = {alarm["subject"] for alarm in alarms if alarm["name"] == "region_lost"}
    for row in members:
        if row.get("region") in lost or row.get("short_lived"):
            continue
        name = row["node"] or row["replica"]
        if row["state"] != "dead" or not row["member"] or alarmed & {name, row["replica"]}:
            continue
        region = row.get("region")
        states = [one["state"] for one in members if one["member"] and one.get("region") == region]
        is_region_dead = region and len(states) > 1 and "alive" not in states
        evicted = f"--region {region}" if is_region_dead else name
        yield {
            "name": "member_dead",
            "message": f"{name} has not answered for {(row.get('since_us') or 0) // 1_000_000} s",
            "remedy": f"start it again; if it is lost for good: crdtmem evict {evicted}",
        }


def checks_of(
    alarms: Iterable[dict[str, Any]], checks: Mapping[str, tuple[str, ...]] = CHECKS
) -> list[Check]:
    """Return one failed check per alarm, and all that passed."""
    names = {alarm: name for name, answered in checks.items() for alarm in answered}
    found: dict[str, list[Check]] = {name: [] for name in checks}
    for alarm in alarms:
        # A newer node may have alarms that this version does not know.
        name = names.get(alarm["name"], alarm["name"])
        found.setdefault(name, []).append(Check(name, alarm["message"], alarm["remedy"]))
    return [check for name, failed in found.items() for check in failed or [Check(name)]]


def _show(check: Check) -> None:
    if not check.problem:
        click.echo(f"{click.style('ok', fg='green')}       {check.name}")
        return
    label = click.style("problem", fg="red", bold=True)
    remedy = f" ({check.remedy})" if check.remedy else ""
    click.echo(f"{label}  {check.name}: {one_line(check.problem + remedy)}")
