"""``crdtmem keys`` and ``crdtmem audit``: the API keys of a cluster, and its audit log."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from crdtmem.cli.base import (
    ask,
    json_option,
    limit_option,
    node_options,
    parse_space,
    request,
    take_node_options,
)
from crdtmem.cli.durations import Duration
from crdtmem.cli.exit_codes import print_json, print_result
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.tables import print_table
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time
from crdtmem.client.client import Client
from crdtmem.crdt.space_names import space_text

_LONGEST_MS = 100 * 365 * 86_400_000


@click.group("keys")
def keys_command() -> None:
    """Create, list and revoke API keys.

    Keys and revocations are replicated to every node.
    """


@keys_command.command("create")
@click.argument("name")
@click.option("--author", help="The author of all writes with this key. Default: NAME.")
@click.option(
    "--kind",
    type=click.Choice(["agent", "tool", "person", "policy"]),
    default="agent",
    show_default=True,
    help="What kind of author uses the key.",
)
@click.option(
    "--role",
    type=click.Choice(["read", "write", "admin"]),
    default="read",
    show_default=True,
    help="The rights of the key; each role includes those before it.",
)
@click.option(
    "--space",
    "spaces",
    multiple=True,
    help="A prefix of the spaces that the key covers: team covers team/notes. May be repeated; by "
    "default all spaces.",
)
@click.option(
    "--trust", default=0, show_default=True, help="The highest trust that a write may claim."
)
@click.option(
    "--expires-in",
    type=Duration(1, _LONGEST_MS, needs_unit=True),
    help="The time until the key expires, such as 12h or 90d. Default: it does not expire.",
)
@click.option(
    "--rate",
    type=click.IntRange(1, 1_000_000_000),
    help="The most requests per second that each node accepts with this key. Default: no limit.",
)
@click.option(
    "--rate-bytes",
    type=click.IntRange(1, 1_000_000_000),
    help="The most bytes per second that each node lets this key write. Default: no limit.",
)
@click.option(
    "--certificate-name",
    "certificate",
    metavar="NAME",
    default="",
    help="Let a client certificate with this common name stand for the key; see the "
    "setting http.tls.clients.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the key to this new file, readable by its owner only, instead of printing it.",
)
@node_options
@counts_once(in_steps=True, shows="the key")
def _create(name: str, out: Path | None, as_json: bool, **given: Any) -> None:
    """Create the API key NAME, and print it once; the cluster stores only its digest.

    Guide: docs/access.md.

    \b
    crdtmem keys create planner --role write --space team --expires-in 90d --out planner.key
    """
    where = take_node_options(given)
    expires_in = given.pop("expires_in")
    wanted = given | {
        "name": name,
        "author": given["author"] or name,
        "spaces": tuple(map(parse_space, given["spaces"])),
        "rate": given["rate"] or 0,
        "rate_bytes": given["rate_bytes"] or 0,
    }
    if out is not None and out.exists():
        raise click.BadParameter(f"{out} exists", param_hint="--out")

    async def create(client: Client) -> Any:
        expires_us = None if expires_in is None else client.now_us() + expires_in * 1_000
        return await client.call("create_api_key", (wanted | {"expires_us": expires_us},))

    made = dict(ask(create, **where))
    if out is not None:
        from crdtmem.node.access.tokens import write_key_file

        write_key_file(out, made.pop("key"))
    if as_json:
        print_json(made)
    elif out is not None:
        click.echo(f"{out}: key {made['id']}")
    else:
        click.echo(made["key"])
        click.echo(f"key {made['id']} is shown this once: keep it now", err=True)


@keys_command.command("list")
@node_options
def _list(as_json: bool, **where: Any) -> None:
    """List the API keys, including revoked and expired ones, without their secrets."""

    async def work(client: Client) -> tuple[Any, int]:
        return await client.call("api_keys", ()), client.now_us()

    keys, now_us = ask(work, **where)
    if as_json:
        print_json({"keys": keys})
        return
    if not keys:
        click.echo("there are no API keys")
        return
    rows = []
    for key in keys:
        author = f"{key['author']} ({key['kind']})"
        spaces = ", ".join([space_text(tuple(space)) for space in key["spaces"]]) or "all"
        who = key["id"], key["name"], author, key["role"], spaces, str(key["trust"])
        rows.append((*who, _rate(key), _creator(key), _state(key, now_us)))
    heads = ("id", "name", "author", "role", "spaces", "trust", "rate", "created by", "state")
    print_table(heads, rows)


def _rate(key: dict[str, Any]) -> str:
    """Return the limits of a key as text."""
    limits = (("rate", "/s"), ("rate_bytes", " B/s"))
    return ", ".join([f"{key[name]:,}{unit}" for name, unit in limits if key[name]]) or "-"


def _is_valid(key: dict[str, Any], at_us: int) -> bool:
    return key["revoked_us"] is None and (key["expires_us"] is None or key["expires_us"] > at_us)


def _state(key: dict[str, Any], now_us: int) -> str:
    """Return the state of a key as text: valid, expired or revoked, with the time."""
    if key["revoked_us"] is not None:
        return f"revoked {local_time(key['revoked_us'])}"
    if key["expires_us"] is None:
        return "valid"
    state = "valid until" if _is_valid(key, now_us) else "expired"
    return f"{state} {local_time(key['expires_us'])}"


def _creator(key: dict[str, Any]) -> str:
    """Return, for display, the id of the API key that created ``key``.

    If the node's owner created it without an API key, return the node instead.
    """
    node: str = key.get("node") or key.get("created_on") or ""
    if key.get("created_with") is None:
        return f"unknown, on {node}" if node else "unknown"
    return key["created_with"] or node


@keys_command.command("revoke")
@click.argument("key_id", metavar="ID")
@click.option(
    "--descendants",
    is_flag=True,
    help="Also revoke the keys that were created with it, and with those. ID may then also be the "
    "name or replica id of a node, or the key of http.admin_key_file.",
)
@node_options
def _revoke(key_id: str, descendants: bool, as_json: bool, **where: Any) -> None:
    """Revoke the API key ID on every node. Its connections are closed within seconds.

    Guide: docs/access.md.
    """
    from crdtmem.node.access.tokens import KEY_PREFIX, named_id

    if key_id.startswith(KEY_PREFIX):
        # A whole key was pasted, and its secret may not be shown.
        key_id = named_id(key_id)
    if not key_id:
        # Keys that the owner of a node created have an empty creator.
        raise click.BadParameter("name a key", param_hint="ID")

    async def revoke(client: Client) -> dict[str, Any]:
        if not descendants:
            return dict(await client.call("revoke_api_key", (key_id,)))
        created = await _keys_created_by(client, key_id)
        if not created and "/" not in key_id:
            return dict(await client.call("revoke_api_key", (key_id, True)))
        found: dict[str, dict[str, Any]] = {}
        for one in created:
            key = dict(await client.call("revoke_api_key", (one["id"], True)))
            ended = [*key.pop("descendants"), *([key] if _is_valid(one, client.now_us()) else [])]
            found |= {each["id"]: each for each in ended}
        return {"id": key_id, "descendants": list(found.values())}

    key = ask(revoke, **where)
    if as_json:
        print_json(key)
        return
    if "name" in key:
        click.echo(f"revoked {key['id']}, {one_line(key['name'])}")
    created = key.get("descendants", ())
    if not descendants:
        show_valid_keys(key["id"], created)
        return
    for one in created:
        words = one_line(f"{one['name']}, created by {_creator(one)}")
        click.echo(f"revoked {one['id']}, {words}")
    if not created:
        click.echo(f"no valid API key was created by {key['id']}")


async def _keys_created_by(client: Client, creator: str) -> list[dict[str, Any]]:
    """Return the API keys created by ``creator``: a node, or a key that is no longer listed.

    The result is empty if ``creator`` is the id of a listed key.
    """
    keys = [dict(row) for row in await client.call("api_keys", ())]
    if any(key["id"] == creator for key in keys):
        return []
    fields = ("created_with", "created_on", "node")
    return [key for key in keys if creator in [key.get(field) for field in fields]]


async def valid_keys_created_by(client: Client, node: str) -> list[dict[str, Any]]:
    """Return the valid API keys created on a node, which is given by name or replica id."""
    return [key for key in await _keys_created_by(client, node) if _is_valid(key, client.now_us())]


def show_valid_keys(creator: str, keys: Sequence[dict[str, Any]]) -> None:
    """Print the still valid keys that ``creator`` created, and the command that revokes them.

    ``creator`` is an API key that was just revoked, or a node that was excluded from the cluster.
    """
    if keys:
        names = ", ".join([f"{key['id']} ({key['name']})" for key in keys])
        click.echo(one_line(f"still valid, and created by {creator}: {names}"))
        command = f"crdtmem keys revoke {shlex.quote(one_line(creator))} --descendants"
        click.echo(f"to revoke them too: {command}")


@keys_command.command("generate")
@click.argument("path", type=click.Path(path_type=Path, dir_okay=False))
@json_option
def _generate(path: Path, as_json: bool) -> None:
    """Write a new key to PATH, which must not exist, for the first start of a node.

    Name the file in http.admin_key_file: the key has all rights at nodes with that setting.

    Guide: docs/access.md.
    """
    from crdtmem.node.access.tokens import draw_token, id_of, write_key_file

    token = draw_token()
    write_key_file(path, token)
    text = f"{path}: key {id_of(token)}; start nodes with http.admin_key_file = {path}"
    print_result({"path": str(path), "id": id_of(token)}, text, as_json=as_json)


@click.command("audit")
@click.argument("key", required=False)
@click.option(
    "--space", help="With KEY: look for its events only in this space. Default: all spaces."
)
@limit_option("The most records to list.", 5_000)
@click.option("--action", default="", help="List only records of this action, such as evict.")
@node_options
def audit_command(
    key: str | None, space: str | None, limit: int, action: str, as_json: bool, **where: Any
) -> None:
    """List the audit log, or with KEY the trail of one run.

    The audit log has the reads by API keys, exports, backups, and changes of the cluster, its keys
    and its policies.

    KEY is the key of events in streams, such as the id of a run. Its events are listed in order,
    each with what was known then and the events that answered or undid it.

    Guides: docs/access.md, which lists the values for --action, and docs/audit.md.

    \b
    crdtmem audit --action evict
    crdtmem audit run-17 --space team/runs
    """
    if key is None and space is not None:
        raise click.UsageError("--space is for the events of a KEY: name one, or leave it out")
    if key is not None and action:
        raise click.UsageError("--action selects records of the audit log, not events of a KEY")
    if key is not None:
        ask(lambda client: _show_events(client, key, space, as_json=as_json), **where)
        return
    records = request(where, "audit", limit, action)
    if as_json:
        print_json({"records": records})
        return
    rows = []
    for record in records:
        by = f"{record['author']} ({record['key']})" if record["key"] else "owner of the node"
        what = record["node"], record["action"], by, record.get("result", ""), record["details"]
        rows.append((local_time(record["time_us"]), *what))
    print_table(("time", "node", "action", "by", "result", "details"), rows)


async def _show_events(client: Client, key: str, space: str | None, *, as_json: bool) -> None:
    names = await client.spaces() if space is None else [parse_space(space)]
    told = [(space_text(name), await client.space(name).audit(key)) for name in names]
    events = [{"space": name, **event} for name, found in told for event in found]
    events.sort(key=lambda event: event["order"])
    if as_json:
        print_json({"events": events})
        return
    if not events:
        click.echo(f"no event has the key {one_line(key)}", err=True)
    for event in events:
        click.echo(one_line(f"{local_time(event['at_us'])} {event['space']} {event['said']}"))
        for link in ("known", "answered_by", "undone_by"):
            for said in event[link]:
                click.echo(f"    {link.replace('_', ' ')}: {one_line(said)}")
        if event["kind"] == "call" and not event["answered_by"] + event["undone_by"]:
            click.echo("    open: no event answers it")
