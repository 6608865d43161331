"""Prints the demo: its story while it happens, and the outcome at the end.

All of it fits a screen of 80 columns and 24 lines. On a terminal, a table of the regions stands
below the story during the run. The table of conflicts and resolvers is printed only on request.
"""

from __future__ import annotations

import json
import shutil
import textwrap
import time
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Final, Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from crdtmem.api.transfer.export import to_json
from crdtmem.cli.demo.cluster import LINKS, REGIONS
from crdtmem.cli.demo.report import DemoReport
from crdtmem.crdt.text.counted import counted

NEXT_COMMANDS: Final = (
    "crdtmem node --http 127.0.0.1:7480 &",
    'crdtmem facts add travel "Alice cannot eat nuts." --user alice',
    'crdtmem recall travel "Any allergies?" --user alice',
)

_COLUMNS: Final = 80
_CONFLICTS_SHOWN: Final = 12
_DIGEST_CHARACTERS: Final = 12
_VALUE_CHARACTERS: Final = 40


def lags(statuses: Mapping[str, Mapping[str, Any]]) -> dict[str, int]:
    """Return how many deltas each region lacks of those that any region has joined."""
    known: dict[str, int] = {}
    for status in statuses.values():
        for origin, last in status["vector"].items():
            known[origin] = max(last, known.get(origin, 0))
    return {
        region: sum(last - status["vector"].get(origin, 0) for origin, last in known.items())
        for region, status in statuses.items()
    }


class Picture:
    """The story and the live table. Use ``with``; a quiet one prints nothing."""

    def __init__(self, console: Console, *, quiet: bool) -> None:
        self._console = console
        self._quiet = quiet
        self._began_s = time.monotonic()
        self._phase = "starting three nodes"
        self._body: RenderableType = Text("")
        self._live = (
            Live(console=console, refresh_per_second=8, transient=True)
            if console.is_terminal and not quiet
            else None
        )

    def __enter__(self) -> Self:
        latencies = [shape.latency_ms for shape in LINKS.values()]
        apart = f"{min(latencies):.0f} to {max(latencies):.0f} ms apart"
        self._tell(f"Three regions start on this machine, {apart}.", "")
        if self._live is not None:
            self._live.start()
        self.phase(self._phase)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._live is not None:
            self._live.stop()

    def phase(self, text: str) -> None:
        """Name the phase that begins, above the live table."""
        self._phase = text
        self._draw()

    def tell_linked(self, report: DemoReport) -> None:
        """Say that the agents begin, with all links up."""
        self.phase("all regions write")
        if (told := report.customer) is None:
            self._tell("1. Each region writes its share of the file's events.")
        else:
            regions = " and ".join(part.region for part in told.parts)
            self._tell(
                "1. Agents in all regions write to one memory.",
                f"   {regions} each hold half of a budget of {told.budget} euros.",
            )

    def tell_cut(self, report: DemoReport) -> None:
        """Say that a region is cut off."""
        self._tell(f"2. {report.cut_region} is cut off. All regions go on, also on the same keys.")

    def tell_healed(self, report: DemoReport) -> None:
        """Say what the customer's agents did while they were apart, and that the link is back."""
        for part in report.customer.parts if report.customer else ():
            spent = f"spends {part.spent} euros"
            if part.spent < part.wanted:
                spent += f" of the {part.wanted} wanted: the region's share is gone"
            self._tell(
                f'   {part.region:<9} {part.agent} learns: "{part.learned}"',
                f"   {'':<9} {part.agent} {spent}.",
            )
        self._tell("3. The link returns, and the regions catch up.")

    def _tell(self, *lines: str) -> None:
        if not self._quiet:
            self._console.print(Text("\n".join(lines)))

    def show(
        self,
        statuses: Mapping[str, Mapping[str, Any]],
        acknowledged: Mapping[str, int],
        cut_region: str | None,
    ) -> None:
        """Update the table with the nodes' statuses."""
        if self._quiet:
            return
        table = Table(expand=False)
        for column in ("region", "link"):
            table.add_column(column)
        for column in ("acknowledged", "keys", "behind by", "conflicts"):
            table.add_column(column, justify="right")
        table.add_column("digest")
        behind = lags(statuses)
        digests = {status["digest"] for status in statuses.values()}
        for region in REGIONS:
            status = statuses[region]
            cut = region == cut_region
            table.add_row(
                region,
                Text("cut off" if cut else "up", style="bold red" if cut else "green"),
                str(acknowledged.get(region, 0)),
                str(status["keys"]),
                Text(str(behind[region]), style="yellow" if behind[region] else "green"),
                str(status["conflicts"]),
                Text(
                    status["digest"][:_DIGEST_CHARACTERS],
                    style="green" if len(digests) == 1 else "yellow",
                ),
            )
        self._body = table
        self._draw()

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    def _draw(self) -> None:
        if self._live is not None:
            line = Text(f"{self._elapsed_s:5.1f} s  {self._phase}", style="bold")
            self._live.update(Group(line, self._body), refresh=True)


def print_report(console: Console, report: DemoReport, *, resolvers: bool = False) -> None:
    """Print the end of the story, the verdict and the commands to try; on request each conflict."""
    if (told := report.customer) is not None and report.passed:
        console.print(
            Text("   Every region now gives its agents the same prompt, with both claims:")
        )
        width, indent = min(console.width, _COLUMNS), " " * 5
        prompt = textwrap.fill(
            told.prompt, width, initial_indent=indent, subsequent_indent=f"{indent}  "
        )
        console.print(Text(prompt, style="cyan"))
        console.print(Text(f"   Every region counts {told.spent} of {told.budget} euros as spent."))
    console.print()
    if resolvers:
        _print_conflicts(console, report)
    for fault in report.faults:
        console.print(Text(f"fault: {fault}", style="red"))
    verdict = "converged" if report.converged else "NOT converged"
    console.print(
        Text(
            f"{verdict}: {counted(report.acknowledged, 'write')} acknowledged, {report.lost} lost, "
            f"{counted(len(report.conflict_list), 'conflict')} kept, {report.elapsed_s:.1f} s",
            style="bold green" if report.passed else "bold red",
        )
    )
    if report.data is not None:
        console.print(Text(f"stores and logs are in {report.data}"), soft_wrap=True)
    if report.passed:
        dropped = counted(report.lost_by_last_write, "write")
        more = "" if resolvers else " (--resolvers lists the conflicts)"
        console.print(Text(f"Last-write-wins would have lost {dropped}{more}."))
        where = "" if shutil.which("crdtmem") else ", in the activated environment"
        console.print(Text(f"\nTry next{where} (the node also serves a web console):"))
        for command in NEXT_COMMANDS:
            console.print(Text(f"  {command}", style="bold"), soft_wrap=True)


def _print_conflicts(console: Console, report: DemoReport) -> None:
    """Print the conflicts with their authors and each resolver's value, then the digests."""
    shown = report.conflict_list[:_CONFLICTS_SHOWN]
    if shown:
        table = Table(title="conflicts: every value is kept, a resolver chooses what is read")
        for column in ("place", "siblings, by author", "reads as", "other resolvers"):
            table.add_column(column, overflow="fold")
        for conflict in shown:
            # As texts, or a list in square brackets would be taken for markup.
            table.add_row(*map(Text, _cells(conflict)), end_section=True)
        console.print(table)
    hidden = len(report.conflict_list) - len(shown)
    if hidden:
        console.print(f"and {counted(hidden, 'more conflict')}; --json lists all")
    for region, digest in report.digests.items():
        console.print(f"{region:<10} digest {digest}", highlight=False)


def _cells(conflict: Mapping[str, Any]) -> tuple[str, str, str, str]:
    at = "/".join([*conflict["space"], conflict["key"], *conflict["path"]])
    siblings = "\n".join(
        f"{_text(sibling['value'])}  ({sibling['author'] or 'unnamed'}, {sibling['region']})"
        for sibling in conflict["siblings"]
    )
    chosen = conflict["resolver"].partition("@")[0]
    others: dict[str, list[str]] = {}
    for name, value in conflict["settled"].items():
        if name != chosen:
            others.setdefault(_text(value), []).append(name)
    rest = "\n".join(f"{', '.join(names)}: {value}" for value, names in others.items())
    return (
        f"{at}\n({conflict['datatype']})",
        siblings,
        f"{_text(conflict['value'])}\n({chosen})",
        rest,
    )


def _text(value: Any) -> str:
    text = value if type(value) is str else json.dumps(to_json(value), ensure_ascii=False)
    return text if len(text) <= _VALUE_CHARACTERS else f"{text[: _VALUE_CHARACTERS - 1]}…"
