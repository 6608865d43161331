"""``python -m simulations plan``: simulates the deployment in a TOML file, and reports on it."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click
from rich.console import Console
from rich.progress import Progress

from crdtmem.cli.exit_codes import print_json
from simulations.deployment.comparison import Comparison
from simulations.deployment.description import Deployment, read_deployment
from simulations.deployment.page import comparison_page
from simulations.deployment.run import AFTERMATH_S, DeploymentRun, Outcome
from simulations.errors import BadPlan, LivenessViolation


@click.command("plan")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--seed", type=int, help="The seed. Default: the file's, else 1.")
@click.option(
    "--picture", type=click.Path(path_type=Path, dir_okay=False), help="Write plots as HTML."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def plan(file: Path, seed: int | None, picture: Path | None, as_json: bool) -> None:
    """Simulate the deployment in a TOML FILE: latency, time-outs, staleness, traffic."""
    deployment = read_deployment(file)
    if seed is not None:
        deployment = deployment.model_copy(update={"seed": seed})
    if picture is not None:
        # Before the run, so that a wrong path does not cost its result.
        _write(picture, "")
    comparison = Comparison(deployment, _play(deployment))
    if picture is not None:
        _write(picture, comparison_page(file.stem, comparison))
    if as_json:
        print_json(comparison.as_value())
    else:
        click.echo(str(comparison))
    if not comparison.are_equal:
        raise LivenessViolation(
            "liveness",
            f"the nodes still differ {AFTERMATH_S // 60} min after the last write: "
            "a link is too thin for this workload",
        )


def _play(deployment: Deployment) -> dict[str, Outcome]:
    """Run each durability, with a bar on a terminal and else with a line for each tenth."""
    errors, outcomes, told = Console(stderr=True), {}, set[str]()
    with Progress(console=errors, transient=True, disable=not errors.is_terminal) as progress:
        task = progress.add_task("", total=1)

        def tell(durability: str, share: float) -> None:
            progress.update(task, completed=share, description=f"simulating {durability}")
            line = f"simulated {10 * int(share * 10)} % with {durability}"
            if not errors.is_terminal and share >= 0.1 and line not in told:
                told.add(line)
                click.echo(line, err=True)

        for durability in deployment.durability:
            progress.reset(task, description="forming the cluster")
            run = DeploymentRun(deployment, durability)
            run.play(partial(tell, durability))
            outcomes[str(durability)] = run.outcome()
    return outcomes


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise BadPlan(f"{path} cannot be written: {error.strerror}") from error
