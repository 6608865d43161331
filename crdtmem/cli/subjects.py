"""``crdtmem subject``, ``erase`` and ``receipt``: list a person's data, erase it, prove that."""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from crdtmem.api.shards.answers import (
    BY_SHARD,
    LACKING,
    UNCHECKED,
    found_by,
    is_complete_in_shard,
    shards_text,
)
from crdtmem.api.shards.one_store import ONLY_SHARD, OTHER_SHARDS
from crdtmem.api.subject_entries import entries_about
from crdtmem.cli.base import ask, node_options
from crdtmem.cli.exit_codes import (
    EXIT_FOUND,
    EXIT_REFUSED,
    field_text,
    print_json,
    print_result,
)
from crdtmem.cli.operation_ids import REPEATED, operation_id_option
from crdtmem.cli.status import brief_status
from crdtmem.cli.tables import print_table
from crdtmem.cli.times import local_time
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.subjects import CLOSING_S, FOUND_NOTHING, erasure_id_for, without_names
from crdtmem.crdt.text.counted import counted
from crdtmem.errors import ConditionFailed, Forbidden, InvalidValue, Unreachable

if TYPE_CHECKING:
    from crdtmem.client.client import Client
    from crdtmem.replica.subjects.mentions import Mention

_POLL_S: Final = 0.2
_MOST_SHOWN: Final = 200
_TEXT_LETTERS: Final = 60

_find_option = click.option(
    "--find", "words", multiple=True, metavar="WORDS",
    help='Also include entries that contain these words but are not marked with the '
'person; repeatable. Up to four letters match only as a whole word.',
)  # fmt: skip


async def _entries_with_names(
    client: Client, names: Iterable[str], gone: Iterable[Mention]
) -> list[Mention]:
    """Return the entries whose author, key or field is in ``names``, except those in ``gone``."""
    dots = {one.dot for one in gone}
    found: dict[str, Mention] = {}
    for name in names:
        for one in await client.mentions(name):
            field = one.field if type(one.field) is list else [one.field]
            if name in (one.author, one.key, *field) and one.dot not in dots:
                found[one.dot] = one
    return list(found.values())


_UNTIL_ERASED = "--wait all waits for it"
_ERASE_AT_NODE = "erase the person again at a running node, which reaches all shards"


def _show(found: Sequence[Mention]) -> None:
    rows = [
        (
            space_text(one.space),
            one.datatype,
            one.key if one.field is None else f"{one.key} · {field_text(one.field)}",
            ", ".join(one.matched),
            one.author,
            local_time(one.time_us)[:10],
            one.text[:_TEXT_LETTERS],
        )
        for one in found[:_MOST_SHOWN]
    ]
    print_table(("space", "type", "key", "by", "author", "written", "text"), rows)
    if len(found) > _MOST_SHOWN:
        click.echo(f"and {len(found) - _MOST_SHOWN} more: --json lists all")


@click.command("subject")
@click.argument("name")
@_find_option
@node_options
def subject_command(name: str, words: tuple[str, ...], as_json: bool, **where: Any) -> None:
    """List all entries that are held about the person NAME, each with the reason for listing it.

    An entry is about NAME if it is a fact with this user, or was written with --about NAME or by a
    session with about="NAME". Use --find for entries that were never marked.

    \b
    crdtmem subject alice --find "Alice Miller" --find alice@example.org
    """

    async def search(client: Client) -> tuple[list[Mention], dict[str, Any]]:
        found = await entries_about(client, name, words)
        greeting = {} if client.nodes.current is None else client.nodes.current.greeting
        return found, {one: greeting[one] for one in (ONLY_SHARD, OTHER_SHARDS) if one in greeting}

    found, shard = ask(search, **where)
    if as_json:
        print_json({"subject": name, "entries": [one.as_value() for one in found], **shard})
    elif found:
        _show(found)
        if shard:
            click.echo(f"not searched: {shards_text(shard[OTHER_SHARDS])}")
    else:
        more = "" if words else "; --find WORDS lists what does not name the person"
        place = f" on shard {shard[ONLY_SHARD]}" if shard else ""
        click.echo(f"nothing is held about {name}{place}{more}")


@click.command("erase")
@click.argument("name", required=False)
@_find_option
@click.option(
    "--reason",
    help="Why the person is erased; the receipt keeps it. Required, except with --dry-run.",
)
@click.option("--requested-by", default="", help="Who asked for the erasure; the receipt keeps it.")
@click.option(
    "--derived",
    is_flag=True,
    help="Also erase the facts that name an erased entry as their evidence.",
)
@click.option(
    "--replace", multiple=True, metavar="NAME",
    help='Replace this name by a pseudonym where it is the author, key or field of an '
'entry that stays; repeatable.',
)  # fmt: skip
@click.option(
    "--keep-doubtful", is_flag=True,
    help="Confirm that the store items which --find items:NAME lists are not the person's, "
    "nor is the data of a similar id.",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Only list what would be erased.")
@click.option(
    "--wait", type=click.Choice(["here", "all"]), default="here", show_default=True,
    help='When to return: once reads at this node no longer show the data (here), or once '
'all members have erased it from their disks (all), within --timeout-ms.',
)  # fmt: skip
@click.option(
    "--verify", is_flag=True,
    help="Test erasure on the node's machine instead of erasing NAME: write about an "
"invented person, find the texts in the store's files, erase them, and search "
'again.',
)  # fmt: skip
@click.option(
    "--yes",
    is_flag=True,
    help="Do not ask for confirmation. Required without a terminal, and with --json.",
)
@operation_id_option
@node_options
def erase_command(
    name: str | None,
    words: tuple[str, ...],
    reason: str | None,
    requested_by: str,
    derived: bool,
    replace: tuple[str, ...],
    keep_doubtful: bool,
    dry_run: bool,
    wait: str,
    verify: bool,
    yes: bool,
    operation_id: str | None,
    as_json: bool,
    **where: Any,
) -> None:
    """Erase the data of the person NAME from all members, for good.

    The command lists the entries and asks first. Reads stop showing them at once, and each member
    then erases them from its disk; a member that is away does so when it returns. What is written
    about the person later is not erased. `crdtmem receipt` prints the proof.

    Guide: docs/subjects.md.

    \b
    crdtmem erase alice --find "Alice Miller" --dry-run
    crdtmem erase alice --find "Alice Miller" --reason "asked by mail" --requested-by dpo
    """
    if verify:
        _verify(as_json=as_json, **where)
        return
    if not name or (reason is None and not dry_run):
        raise click.UsageError("name the person, and a --reason")
    if not (dry_run or yes) and (as_json or not sys.stdin.isatty()):
        raise click.UsageError("an erasure is for good: list it with --dry-run, then add --yes")
    found = _listing(name, words, where, is_needed=bool(words) or dry_run or not yes)
    is_listed, found = found is not None, found or []
    if not derived:
        found = [one for one in found if one.matched != ("evidence",)]
    if dry_run or not yes:
        _preview(name, found, replace, where, as_json=as_json)
        if dry_run:
            return
        click.confirm(
            f"Erase {counted(len(found), 'entry')} from all members?", abort=True, err=True
        )

    async def erase(client: Client) -> dict[str, Any]:
        is_repeated = await _tells_repetition(client, operation_id)
        others = [one for one in found if name not in one.about]
        identity = await client.erase(
            name, reason=without_names(reason or "", words), places=others, derived=derived,
            requested_by=without_names(requested_by, words), replace=replace,
            keep_doubtful=keep_doubtful, operation_id=operation_id,
        )  # fmt: skip
        wait_ms = where["timeout_ms"] if wait == "all" else 0
        await _wait_for_store(client, identity, where["timeout_ms"])
        erasure = await _wait_for_erasure(client, identity, wait_ms)
        if wait_ms and UNCHECKED in erasure:
            raise ConditionFailed(
                f"the bytes have left this shard, but the erasure {identity} has not reached "
                f"{shards_text(erasure[UNCHECKED])}",
                hint=_ERASE_AT_NODE,
                shards=erasure[UNCHECKED],
            )
        return erasure | {"repeated": True} if is_repeated else erasure

    _report(name, ask(erase, **where), len(found) if is_listed else None, as_json=as_json)


async def _tells_repetition(client: Client, operation_id: str | None) -> bool:
    """Say so and return true if all shards have an id's erasure: what is listed then stays."""
    if operation_id is None:
        return False
    try:
        listed = await client.erasures()
    except Unreachable:
        return False
    identity = erasure_id_for(operation_id)
    if is_repeated := any(one["id"] == identity and LACKING not in one for one in listed):
        click.echo(REPEATED, err=True)
    return is_repeated


def _report(name: str, erasure: dict[str, Any], count: int | None, *, as_json: bool) -> None:
    """Print what an erasure has done, and what it has left; ``count`` is that of its listing."""
    entries = "the entries, which were not counted" if count is None else counted(count, "entry")
    is_empty = found_by(erasure) == FOUND_NOTHING
    text = f"found nothing about {name}" if is_empty else f"erased {entries}"
    if "repeated" in erasure:
        text, count = "erased nothing now: what was stored since the first attempt stays", None
    text += f"; the receipt: crdtmem receipt {erasure['id']}"
    if waiting := _not_yet_erased(erasure | {"copies_wait": ""}):
        text += f"\nbytes are still to be erased on {', '.join(waiting)} ({_UNTIL_ERASED})"
    if erasure["copies_wait"]:
        text += f"\nthe erasure is not complete: {erasure['copies_wait']}"
    if UNCHECKED in erasure:
        text += f"\nnothing was erased on {shards_text(erasure[UNCHECKED])}: {_ERASE_AT_NODE}"
    print_result({**erasure, "entries": count}, text, as_json=as_json)


def _listing(
    name: str, words: Sequence[str], where: dict[str, Any], *, is_needed: bool
) -> list[Mention] | None:
    """Return the entries about a person.

    If a shard is away or closed, return ``None`` unless the list ``is_needed``: that shard must not
    keep the erasure from the others.
    """
    try:
        return ask(lambda client: entries_about(client, name, words), **where)
    except (Forbidden, Unreachable) as error:
        if not {"shard", "shards"} & error.details.keys():
            raise
        if is_needed:
            error.hint += "; nothing was erased: --yes without --find erases without a listing"
            raise
        return None


def _preview(
    name: str, found: list[Mention], names: Sequence[str], where: dict[str, Any], *, as_json: bool
) -> None:
    """Print the entries that an erasure removes, and those in which it replaces ``names``."""
    kept = ask(lambda client: _entries_with_names(client, names, found), **where) if names else []
    if as_json:
        listed = {"entries": found, "replaced": kept}
        values = {word: [one.as_value() for one in some] for word, some in listed.items()}
        print_json({"subject": name, **values})
        return
    _show(found)
    if kept:
        click.echo("these stay, with a pseudonym in place of the name:")
        _show(kept)


def _not_yet_erased(erasure: dict[str, Any]) -> dict[str, str]:
    """Return the locations where an erasure is still incomplete, each with the reason."""
    members = [one for one in erasure["members"] if not one["erased_us"]]
    found = {one["node"] or one["replica"]: one["waits"] for one in members}
    if erasure["in_archive"]:
        found["the archive of streams"] = erasure["archive_waits"]
    for number in erasure.get(LACKING, ()):
        found[f"shard {number}"] = "it has not got the erasure: erase the person again"
    if erasure["copies_wait"]:
        found["unmarked copies"] = erasure["copies_wait"]
    return found


def _reasons(erasure: dict[str, Any]) -> list[str]:
    return [f"waits for {name}: {why}" for name, why in _not_yet_erased(erasure).items() if why]


async def _wait_for_store(client: Client, identity: str, timeout_ms: int) -> None:
    """Wait until the bytes have left a store without a node. Raises ``ConditionFailed``."""
    greeting = {} if client.nodes.current is None else client.nodes.current.greeting
    loop = asyncio.get_running_loop()
    until_s = loop.time() + max(CLOSING_S, timeout_ms / 1_000)
    while "store" in greeting:
        erasure = next(one for one in await client.erasures() if one["id"] == identity)
        own = [one for one in erasure["members"] if int(one["replica"], 16) == greeting["replica"]]
        if all(one["erased_us"] for one in own):
            return
        if loop.time() > until_s:
            raise ConditionFailed(
                f"the data is gone, but not yet the bytes in this store: {own[0]['waits']}",
                hint="remove that cause, or raise --timeout-ms; then repeat the command",
            )
        await asyncio.sleep(_POLL_S)


async def _wait_for_erasure(client: Client, identity: str, wait_ms: int) -> dict[str, Any]:
    """Wait until an erasure is complete on the shards that a client reaches; return its status.

    Raises ``ConditionFailed`` after ``wait_ms``. If that is 0, the status is returned at once.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + wait_ms / 1_000
    while True:
        erasure = next(one for one in await client.erasures() if one["id"] == identity)
        if is_complete_in_shard(erasure) or not wait_ms:
            return erasure
        if loop.time() > until_s:
            later = f"see `crdtmem receipt {identity}` later, or raise --timeout-ms"
            places = ", ".join(_not_yet_erased(erasure))
            raise ConditionFailed(
                f"the erasure is not complete for {places}"
                if erasure["copies_wait"]
                else f"the data is gone, but not yet the bytes on {places}",
                hint="; ".join([*_reasons(erasure), later]),
            )
        await asyncio.sleep(_POLL_S)


# ------------------------------------------------------------------ proof


@click.command("receipt")
@click.argument("receipt", required=False)
@click.option("--subject", default="", help="Refuse unless the erasure is that of this person.")
@click.option(
    "--fingerprint", default="", metavar="DIGITS",
    help="Check a file against this fingerprint of the members' keys, without a node.",
)  # fmt: skip
@node_options
def receipt_command(
    receipt: str | None, subject: str, fingerprint: str, as_json: bool, **where: Any
) -> None:
    """Print the receipt of an erasure, or check one from a file.

    RECEIPT is the id of an erasure, or a file with a receipt; without it, all erasures are listed.
    A file is checked without a node if you give the fingerprint of the members' keys, which each
    receipt shows: note it while you trust the cluster. An invalid file gives exit code 6.

    Guide: docs/subjects.md.

    \b
    crdtmem receipt 6b2b7360-0fdb1569 --json > receipt.json
    crdtmem receipt receipt.json --fingerprint 5f2c…
    """
    from crdtmem.cli.jsonc import read_json
    from crdtmem.runtime.subjects.receipts import faults_of, keys_in
    from crdtmem.runtime.subjects.receipts import fingerprint as mark_of

    if receipt is None:
        _list_erasures(ask(lambda client: client.erasures(), **where), as_json=as_json)
        return
    if Path(receipt).is_file():
        try:
            given = read_json(Path(receipt).read_bytes(), receipt)
        except InvalidValue as error:
            raise click.BadParameter(error.message) from error
        if fingerprint and subject:
            raise click.UsageError("only a node can tell whose receipt it is: leave one out")
        try:
            keys = None if fingerprint else ask(_member_public_keys, **where)
        except Unreachable as error:
            hint = f"{error.hint}, or give the --fingerprint that you noted"
            raise Unreachable(error.message, hint=hint, **error.details) from error
        faults = faults_of(given, keys, fingerprint.replace(" ", "").lower())
        if subject and not faults:
            ask(lambda client: client.receipt(given["id"], subject=subject), **where)
        if as_json:
            print_json({"valid": not faults, "faults": faults})
        else:
            click.echo("\n".join(faults) or f"valid: {_summary(given)}")
            if not faults:
                _show_not_covered(given)
        sys.exit(EXIT_FOUND if faults else 0)
    if Path(receipt).suffix:
        raise click.BadParameter(f"there is no file {receipt}")
    made, members = ask(lambda client: _fetch_receipt(client, receipt, subject), **where)
    if as_json:
        print_json(made)
        return
    click.echo(_summary(made))
    rows = [
        (row["node"], row["replica"], local_time(row["erased_us"]))
        for row in made["acknowledgements"]
    ]
    rows += [(members.get(name, ""), name, "not yet") for name in made["pending"]]
    print_table(("member", "replica", "bytes erased"), rows)
    waits = made["waits"]
    for name, why in waits.items():
        click.echo(f"waits for {members.get(name) or name}: {why}")
    _show_not_covered(made)
    click.echo("pending" if made["pending"] or waits else "complete")
    if not made["pending"] and "shards" not in waits:
        click.echo(f"fingerprint of the keys: {mark_of(keys_in(made))}")


def _show_not_covered(receipt: dict[str, Any]) -> None:
    left = receipt["not_covered"]
    for member in left["former_members"]:
        name = member["node"] or member["replica"]
        away = f"{name}, which is away and erases its copy when it returns"
        click.echo(f"not covered: {away if member.get('away') else f'the former member {name}'}")
    for backup in left["backups"]:
        made_at = local_time(backup["time_us"])
        click.echo(f"not covered: the backup {backup['path']} of {backup['node']}, {made_at}")
    nodes: dict[str, list[str]] = {}
    for one in left.get("places", ()):
        nodes.setdefault(one["place"], []).append(one["node"])
    for place, names in nodes.items():
        at = f" at {', '.join(names)}" if all(names) else ""
        click.echo(f"not covered{at}: {place}")
    if left.get("unmarked"):
        click.echo(f"not covered: {left['unmarked']}")
    if left["archive"]:
        click.echo("not covered yet: the archive of streams")


async def _fetch_receipt(
    client: Client, identity: str, subject: str
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return an erasure's receipt, and a mapping from replica ids to node names."""
    made = await client.receipt(identity, subject=subject)
    listed = [one for one in await client.erasures() if one["id"] == identity]
    return made, {one["replica"]: one["node"] for each in listed for one in each["members"]}


async def _member_public_keys(client: Client) -> dict[str, str]:
    """Return the members' public keys, collected from the receipts of all erasures."""
    from crdtmem.runtime.subjects.receipts import keys_in

    known: dict[str, str] = {}
    for erasure in reversed(await client.erasures()):
        known |= keys_in(await client.receipt(erasure["id"]))
    return known


def _summary(receipt: dict[str, Any]) -> str:
    by = f", requested by {receipt['requested_by']}" if receipt["requested_by"] else ""
    signed = [part["shard"] for part in receipt.get(BY_SHARD, [receipt]) if "shard" in part]
    made = local_time(receipt["time_us"]) + (f" on {shards_text(signed)}" if signed else "")
    if all(part.get("found_nothing") for part in receipt.get(BY_SHARD, [receipt])):
        made += ", which found nothing"
    return f"erasure {receipt['id']} of {made}: {receipt['reason']}{by}"


def _list_erasures(listed: Sequence[dict[str, Any]], *, as_json: bool) -> None:
    if as_json:
        print_json({"erasures": listed})
        return
    rows = []
    for one in listed:
        done = sum(member["erased_us"] is not None for member in one["members"])
        progress = f"{done} of {counted(len(one['members']), 'member')}"
        state = "complete" if one["complete"] else "pending"
        state += ", found nothing" * (found_by(one) == FOUND_NOTHING)
        rows.append((one["id"], local_time(one["time_us"]), state, progress, one["reason"]))
    titles = "erasure", "time", "state", "bytes erased", "reason"
    if rows:
        print_table(titles, rows)
    else:
        click.echo("none")
    for one in listed:
        for reason in _reasons(one):
            click.echo(f"{one['id']} {reason}")
    if others := {number for one in listed for number in one.get(UNCHECKED, ())}:
        click.echo(f"not asked: {shards_text(others)}; a running node lists the erasures of all")


# ------------------------------------------------------------------ the check with canaries


def _verify(*, as_json: bool, **where: Any) -> None:
    """Write about an invented person, erase it, and search the files of the store each time."""
    name = f"canary-{secrets.token_hex(8)}"

    async def prove(client: Client) -> tuple[list[str], list[str], int]:
        status = await brief_status(client)
        url, store = status["store"]["url"], Path(status["store"]["path"])
        if not url.startswith("sqlite:"):
            raise ConditionFailed(
                f"the store {url} has no files that this command could search",
                hint="--verify is for stores in SQLite; `crdtmem receipt` covers all",
            )
        if not await asyncio.to_thread(store.exists):
            raise Unreachable(
                f"the files of the store {url} are not on this machine",
                hint="run it on the machine of the node",
            )
        texts = await _write_canaries(client, name)
        planted = await asyncio.to_thread(_files_with, store, texts)
        identity = await client.erase(name, reason="crdtmem erase --verify")
        await _wait_for_erasure(client, identity, where["timeout_ms"])
        left = await asyncio.to_thread(_files_with, store, [name, *texts])
        return planted, left, len(texts)

    planted, left, count = ask(prove, **where)
    if as_json:
        print_json({"canaries": count, "found_before": planted, "found_after": left})
    elif not planted:
        click.echo("the canaries were not found on the disk before the erasure: nothing is proven")
    else:
        words = f"still in {', '.join(left)}" if left else "in no file"
        were = f"{counted(count, 'canary')} planted in {', '.join(planted)}"
        click.echo(f"{were}; after the erasure {words}")
    sys.exit(0 if planted and not left else EXIT_REFUSED)


async def _write_canaries(client: Client, name: str) -> list[str]:
    """Write unique marker strings about a test subject into several datatypes; return them.

    ``erase --verify`` searches the store's files for these strings.
    """
    texts = [f"{name}-{number}" for number in range(8)]
    space = client.session(author=texts[0], about=name).space("crdtmem erase --verify")
    await space.put(texts[1], texts[2])
    await space.set("elements").add(texts[3])
    await space.map("members").set(texts[4], True)
    await space.log("entries").append(texts[5])
    await space.facts.add(texts[6], user=name)
    await space.stream("events").publish(texts[7])
    return texts


def _files_with(store: Path, texts: Iterable[str]) -> list[str]:
    """Return the names of a store's files that contain at least one of ``texts``."""
    sought = [text.encode() for text in texts]
    files = [
        path
        for beside in store.parent.glob(f"{store.name}*")
        for path in ([beside] if beside.is_file() else beside.rglob("*"))
        if path.is_file()
    ]
    return sorted(str(path) for path in files if _holds_any(path, sought))


def _holds_any(path: Path, sought: Sequence[bytes]) -> bool:
    overlap = max(map(len, sought)) - 1
    with path.open("rb") as file:
        rest = b""
        while piece := file.read(1 << 22):
            if any(text in rest + piece for text in sought):
                return True
            rest = piece[-overlap:]
    return False
