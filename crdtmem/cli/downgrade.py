"""``crdtmem downgrade``: hands a store back to release 0.4.0."""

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
@json_option
def downgrade_command(store: str, as_json: bool) -> None:
    """Let version 0.4.0 open STORE again: a file or a URL that no process has open.

    A store with data that 0.3.0 would misread, such as delayed tasks, has a format that 0.4.0
    refuses too. This lowers the format, so keep 0.3.0 away from the store afterwards. Names of
    workers and lenient rules are rewritten as 0.4.0 stores them. A store with other data that
    0.4.0 would misread is refused.

    \b
    crdtmem downgrade agents.db
    """
    # Imported here, so that `--help` does not load the engine.
    from crdtmem.hosting.downgrade import downgrade

    report = asyncio.run(downgrade(store if "://" in store else Path(store)))
    lines = [f"{report['store']}: version 0.4.0 opens it now"]
    lines += [f"{words}: {report[name]}" for name, words in _CHANGES.items() if report[name]]
    print_result(report, "\n".join(lines), as_json=as_json)
