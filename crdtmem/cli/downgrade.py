"""``crdtmem downgrade``: hands a store back to an earlier release."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

import click

from crdtmem.cli.base import json_option
from crdtmem.cli.exit_codes import print_result

_CHANGES: Final = {
    "tasks": "tasks whose worker is now the author of its API key",
    "rules": "rules that now check formats strictly",
}


@click.command("downgrade")
@click.argument("store")
@click.option(
    "--to",
    "release",
    type=click.Choice(["0.4.0", "0.5.0", "0.6.0"]),
    default="0.4.0",
    show_default=True,
    help="The version that shall open the store.",
)
@json_option
def downgrade_command(store: str, release: str, as_json: bool) -> None:
    """Let an earlier version open STORE again: a file or a URL that no process has open.

    A store with answers of agents holds their fact ids in a packed form, which versions before
    0.7.0 refuse. This unpacks them.

    A store with data that 0.3.0 would misread, such as delayed tasks, has a format that 0.4.0
    refuses too. For 0.4.0 this lowers the format, so keep 0.3.0 away from the store afterwards.
    Names of workers and lenient rules are rewritten as 0.4.0 stores them. A store with other data
    that the version would misread is refused.

    \b
    crdtmem downgrade agents.db
    crdtmem downgrade agents.db --to 0.6.0
    """
    # Imported here, so that `--help` does not load the engine.
    from crdtmem.hosting.downgrade import downgrade

    report = asyncio.run(downgrade(store if "://" in store else Path(store), release))
    lines = [f"{report['store']}: version {release} opens it now"]
    lines += [f"{words}: {report[name]}" for name, words in _CHANGES.items() if report[name]]
    print_result(report, "\n".join(lines), as_json=as_json)
