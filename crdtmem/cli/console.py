"""``crdtmem console``: opens the pages of a store in a browser."""

from __future__ import annotations

import asyncio
import signal
import sys
from typing import TYPE_CHECKING

import click

from crdtmem.cli.base import ask, config_option, json_option, named_store, unserved_store
from crdtmem.cli.exit_codes import print_json
from crdtmem.errors import ConfigError
from crdtmem.system.process import on_signal

if TYPE_CHECKING:
    from crdtmem.client.client import Client


@click.command("console")
@click.argument("store", required=False)
@click.option(
    "--port", type=click.IntRange(0, 65_535), default=0, help="The port on 127.0.0.1. Default: any."
)
@click.option("--no-browser", is_flag=True, help="Only print the address.")
@config_option
@json_option
def console_command(
    store: str | None, port: int, no_browser: bool, config_path: str | None, as_json: bool
) -> None:
    """Serve the console for STORE on this machine, until it is interrupted.

    STORE is the path or URL of a store. Without it, the console shows the memory that the other
    commands use here. Programs that attach to the store, and a node that has it open, go on
    meanwhile. The address that is printed holds a secret, and gives all rights.

    The pages are served below a random path, so the browser sends the secret to no server on
    another port. A store without a node has no regions, charts, API keys or audit log.

    The first page checks leases and workers in 20 queues, and 20 consumer groups and 10 streams of
    rejected events among the first 100 streams. A queue with over 1,000 open claims or claimed
    tasks is not checked for missing workers. `crdtmem tasks claim` counts as a worker, and an MCP
    agent with a user counts only if it may take the next task. A task shows 25 attempts from its
    first 3,000 changes. Consumer lag is counted up to 10,000 events, or 1,000 on the Work page.

    A page searches 1,000 events, 500 tasks or a team's latest 200 answers. It looks for
    conversations among 100 facts, for files among 2,000 registers, and for a fork among 100
    checkpoints. Checkpoints over about 30 MiB or 400,000 items are not shown. Accepting a fork
    closes 200 conflicts at a time. Fact counts above 1,000 may include recently deleted facts.

    The Key and Since filters cover a whole stream. A queue lists 25 workers and 25 kinds. If a
    worker has held its task for over ten minutes, only that task's kind is known. A fork shows four
    branches, and decodes 25 conflicting writes. A user's page shows the five spaces with the latest
    facts, and does not read the archive.

    Each API key may have 4 background searches, and the node 16, of which two scan all data at
    once. A search ends 30 seconds after its page is closed, or when its key is revoked. About 1,000
    entries of its result are kept for five minutes.

    \b
    crdtmem console agents.db
    """

    async def serve(client: Client) -> None:
        from crdtmem.node.http.console_server import serving_console

        stopping = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            on_signal(asyncio.get_running_loop(), number, stopping.set)
        async with serving_console(client, port) as address:
            if as_json:
                print_json({"url": address})
            else:
                click.echo(f"The console is at {address}\nCtrl-C ends it.")
            sys.stdout.flush()
            if sys.stdout.isatty() and not (no_browser or as_json):
                await asyncio.to_thread(click.launch, address)
            await stopping.wait()

    if store is not None and named_store(store) is None:
        raise ConfigError(
            f"there is no store {store}",
            hint="name its file; a node serves the console itself, at the address of --http",
        )
    ask(
        serve,
        node_url=store or unserved_store(config_path),
        config_path=config_path,
        timeout_ms=10_000,
    )
