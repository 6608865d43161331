"""``python -m simulations plan``: simulates the deployment in a TOML file, and reports on it."""

from __future__ import annotations

from pathlib import Path

import click
from rich.console import Console
from rich.progress import Progress

from crdtmem.cli.exit_codes import print_json
from crdtmem.simulated.summary_page import summary_page
from simulations.deployment.description import read_deployment
from simulations.deployment.run import AFTERMATH_S, DeploymentRun
from simulations.errors import BadPlan, LivenessViolation


@click.command("plan")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--seed", type=int, help="The seed. Default: the file's, else 1.")
@click.option(
    "--picture", type=click.Path(path_type=Path, dir_okay=False), help="Write plots as HTML."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def plan(file: Path, seed: int | None, picture: Path | None, as_json: bool) -> None:
    """Simulate the deployment in a TOML FILE: staleness, conflicts, risk, traffic, catch-up."""
    deployment = read_deployment(file)
    if seed is not None:
        deployment = deployment.model_copy(update={"seed": seed})
    if picture is not None:
        # Before the run, so that a wrong path does not cost its result.
        _write(picture, "")
    with Progress(console=(errors := Console(stderr=True)), transient=True,
                  disable=not errors.is_terminal) as progress:  # fmt: skip
        task = progress.add_task("forming the cluster", total=1)
        played, told = DeploymentRun(deployment), set[int]()

        def tell(share: float) -> None:
            progress.update(task, completed=share, description="simulating")
            if not errors.is_terminal and (tenths := int(share * 10)) not in {0, *told}:
                told.add(tenths)
                click.echo(f"simulated {10 * tenths} %", err=True)

        summary = played.play(tell)
    refused = dict(+played.refused)
    if picture is not None:
        outages = [(one.at, one.at + one.lasts, str(one)) for one in deployment.outages]
        _write(picture, summary_page(file.stem, summary, outages))
    if as_json:
        print_json({**summary.as_value(), "refused_writes": refused, "equal": played.are_equal})
    else:
        click.echo(f"{summary}\n")
        for region, count in refused.items():
            click.echo(f"{count:,} writes in {region} failed, since their node was down.")
        if played.are_equal:
            click.echo(f"At the end, all {len(played.world.machines)} nodes have the same state.")
    if not played.are_equal:
        raise LivenessViolation(
            "liveness",
            f"the nodes still differ {AFTERMATH_S // 60} min after the last write: "
            "a link is too thin for this workload",
        )


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise BadPlan(f"{path} cannot be written: {error.strerror}") from error
