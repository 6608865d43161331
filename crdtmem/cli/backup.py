"""``crdtmem backup`` and ``restore``: copies of a store."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from pathlib import Path
from typing import Any

import click

from crdtmem.api.shards.one_store import one_shard_note
from crdtmem.cli.base import ask, given_key, json_option, named_store, node_options
from crdtmem.cli.exit_codes import print_result
from crdtmem.cli.progress import Watching, call_with_progress
from crdtmem.client.client import Client
from crdtmem.crdt.text.counted import counted, size_text
from crdtmem.errors import StoreLocked


@click.command("backup")
@click.argument("path", type=click.Path(path_type=Path))
@node_options
def backup_command(path: Path, as_json: bool, **where: Any) -> None:
    """Copy a running node's store to the new file PATH, on the node's machine.

    The copy is consistent, and is verified. `crdtmem restore` makes a store of it, whose node gets
    a new replica id. With shards, it holds the node's shard alone.

    If the verification finds damage, the command keeps the file and exits with 5.

    \b
    crdtmem backup /backups/monday.db
    """
    target = str(path.absolute())

    def backup(client: Client) -> Awaitable[Any]:
        return call_with_progress(client, "backup", target, title="copying", quiet=as_json)

    report = _back_up_outdated(where["node_url"], Path(target)) or ask(backup, **where)
    text = f"{report['path']}: {size_text(report['bytes'])}"
    if note := one_shard_note("this backup", report):
        text += f"\n{note}: back up a node of each shard"
    if report.get("recorded") is False:
        text += "\nthe store of an earlier release is unchanged, so receipts omit this backup"
    print_result(report, text, as_json=as_json)


def _back_up_outdated(node_url: str | None, path: Path) -> dict[str, Any] | None:
    """Back up the store of an earlier release; ``None`` for any other, or one that is open."""
    if (url := named_store(node_url)) is None or given_key() is not None:
        return None
    from crdtmem.node.handlers.store import back_up_outdated
    from crdtmem.store.outdated import formats_behind

    try:
        return back_up_outdated(url, path) if formats_behind(url) else None
    except StoreLocked:
        return None


@click.command("restore")
@click.argument("backup", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.argument("store", type=click.Path(path_type=Path))
@click.option("--index", is_flag=True, help="Also index the history, so that the node need not.")
@json_option
def restore_command(backup: Path, store: Path, as_json: bool, index: bool = False) -> None:
    """Create the new store file STORE from BACKUP, which is not changed.

    The backup is verified first. The node that opens STORE gets a new replica id, and fetches
    later writes from its peers. The command refuses to restore beside an old store's STORE-wal.

    Guide: docs/recovery.md.

    \b
    crdtmem restore /backups/monday.db crdtmem.db
    """
    from crdtmem.store.restore import restore

    records = restore(backup, store)
    if index:
        from crdtmem.history.prepared_index import prepare_index

        with Watching("indexing", quiet=as_json) as bar:
            prepare_index(store.resolve(), partial(bar.update, total=records))
    text = f"{store}: {counted(records, 'record')}; start it with --store sqlite:///{store}"
    print_result({"store": f"sqlite:///{store}", "records": records}, text, as_json=as_json)
