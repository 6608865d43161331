"""The command ``python -m simulations desk``. Progress goes to standard error."""

from __future__ import annotations

import asyncio
import logging
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import click

from crdtmem.cli.exit_codes import print_json
from crdtmem.errors import CrdtmemError
from simulations.errors import MachineFailed, SafetyViolation


@click.command("desk")
@click.option(
    "--minutes",
    type=click.FloatRange(0.5, 24 * 60),
    default=3,
    show_default=True,
    help="How long the desk is open. Closing it and the checks come on top.",
)
@click.option("--seed", type=int, default=1, show_default=True, help="Chooses the accidents.")
@click.option(
    "--rate",
    type=click.FloatRange(0.5, 20),
    default=3,
    show_default=True,
    help="Tickets per second; fewer come while 100 are open.",
)
@click.option(
    "--postgres",
    default="",
    metavar="URL",
    help="Connect the desk with this empty database, by a bridge in each direction.",
)
@click.option(
    "--shards", is_flag=True, help="Run on three shards, with a split and a shard that is killed."
)
@click.option(
    "--kafka", is_flag=True, help="Add an auditor that is a Kafka client; needs aiokafka."
)
@click.option("--keep", is_flag=True, help="Keep the stores and logs of a run that passes, too.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def desk(
    minutes: float,
    seed: int,
    rate: float,
    postgres: str,
    shards: bool,
    kafka: bool,
    keep: bool,
    as_json: bool,
) -> None:
    """Run a support desk on three real nodes through accidents, and check it by its ledger."""
    from simulations.desk.run import DeskRun

    folder = Path(tempfile.mkdtemp(prefix="crdtmem-desk-"))
    # Workers and consumers warn of each failed task and lost lease, which the ledger judges.
    log = logging.FileHandler(folder / "desk.log", delay=True)
    for name in ("crdtmem", "aiokafka"):
        logging.getLogger(name).addHandler(log)
    tell = partial(click.echo, err=True)
    try:
        run = DeskRun(
            folder,
            minutes=minutes,
            seed=seed,
            rate=rate,
            tell=tell,
            postgres=postgres,
            shards=shards,
            kafka=kafka,
        )
        report = asyncio.run(run.play())
        keep = keep or not report["passed"]
    except CrdtmemError as error:
        raise MachineFailed(f"the desk could not be opened: {error}") from error
    finally:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)
    report["folder"] = str(folder) if keep else None
    report["repeat"] = (
        f"python -m simulations desk --minutes {minutes:g} --seed {seed} --rate {rate:g}"
    ) + (" --postgres URL" if postgres else "")
    report["repeat"] += " --shards" * shards + " --kafka" * kafka
    if as_json:
        print_json(report)
    else:
        show(report)
    sys.exit(0 if report["passed"] else SafetyViolation.exit_code)


def show(report: dict[str, Any]) -> None:
    """Print a report for people."""
    parts = {title: report[title] for title in ("accidents", "counts", "errors")}
    parts |= {f"packing of {region}": metrics for region, metrics in report["packing"].items()}
    for title, part in parts.items():
        numbers = [f"{name} {number:,}" for name, number in part.items()]
        click.echo(f"{title}: {', '.join(numbers) or 'none'}")
    if "shards" in report:
        click.echo(f"shards: {report['shards']}")
    memory = report["memory"]
    click.echo(f"memory of {memory['region']}: {memory['verdict']}; {memory['reason']}")
    click.echo(f"checked: {', '.join(report['checks'])}")
    for fault in report["faults"]:
        click.echo(f"FAULT {fault['check']}: {fault['message']}")
    if report["folder"]:
        click.echo(f"stores and logs are in {report['folder']}")
    verdict = "passed" if report["passed"] else f"failed; repeat it with: {report['repeat']}"
    click.echo(f"seed {report['seed']}, {report['seconds']} s: {verdict}")
