"""``crdtmem bridge``: keeps another system equal to a memory, or takes over what it writes."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from crdtmem.cli.base import (
    ask,
    column_meanings,
    column_option,
    node_options,
    parse_space,
    take_options,
)
from crdtmem.cli.durations import Duration
from crdtmem.cli.exit_codes import EXIT_FOUND, print_json
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time
from crdtmem.common.wall_clock import elapsed_us
from crdtmem.errors import ConfigError

if TYPE_CHECKING:
    from crdtmem.client.client import Client
    from crdtmem.integrations.bridge.comparing import VerificationReport
    from crdtmem.integrations.bridge.follower import Follower
    from crdtmem.integrations.bridge.running import Progress
    from crdtmem.integrations.bridge.taker import Taker

_PRINT_EVERY_US: Final = 10_000_000
_URL_VARIABLE: Final = "CRDTMEM_BRIDGE"
_PASSWORD: Final = re.compile(r"://[^/?#]*:[^@]+@|[?&]\w*password=.|(^|\s)\w*password\s*=")


@click.command("bridge")
@click.argument("url", required=False)
@click.option(
    "--space",
    "spaces",
    multiple=True,
    metavar="SPACE",
    help="Write only this space and those below it; repeatable. Default: all spaces. With "
    "--take: the one space that receives the items.",
)
@click.option(
    "--type",
    "types",
    multiple=True,
    metavar="TYPE",
    help="Write only this datatype, such as fact or stream; repeatable. Default: all datatypes.",
)
@click.option(
    "--into",
    default="",
    metavar="NAME",
    help="The PostgreSQL schema to write to, or the prefix of the Redis keys or Kafka "
    "topics. Default: crdtmem.",
)
@click.option(
    "--vectors",
    default="",
    metavar="MODEL",
    help="PostgreSQL only: store an embedding with each fact, made by a model such as static "
    "or multilingual, named as in recall.model. Needs pgvector. Default: no embeddings.",
)
@click.option(
    "--take",
    metavar="NAME",
    help="Work in the other direction: take this table, topic or stream into --space.",
)
@click.option(
    "--as",
    "become",
    type=click.Choice(["values", "facts", "events"]),
    default="events",
    show_default=True,
    help="With --take: whether each row, message or entry becomes a register, a fact, or an event.",
)
@click.option(
    "--about",
    default="",
    metavar="FIELD",
    help="With --take: the field or header that names the person whose data an item is, so "
    "that an erasure removes it; 'key' means the item's key.",
)
@column_option
@click.option(
    "--plain-keys",
    is_flag=True,
    envvar="CRDTMEM_PLAIN_KEYS",
    help="With --take: do not put the table's name before its keys if the space has another table. "
    "Rows with equal keys then replace each other. Also set by CRDTMEM_PLAIN_KEYS=1.",
)
@click.option(
    "--source-times/--no-source-times",
    default=True,
    help="With --take: whether an event has the time of its source, or that at which it is taken. "
    "On by default.",
)
@click.option(
    "--name",
    default="memory",
    show_default=True,
    help="The name under which the bridge keeps its position and lease. Bridges with the "
    "same name are standbys for each other; independent bridges to one system need "
    "different names.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Replace the copy of this --name although it has another memory or selection, and delete "
    "what is not in this one. With --take: let this source take the place and the keys of an "
    "earlier table, topic or stream of the same name, or this memory the place of another.",
)
@click.option(
    "--once",
    is_flag=True,
    help="End when the receiving side has caught up. Gives up if a server is away for "
    "--timeout-ms.",
)
@click.option(
    "--verify",
    is_flag=True,
    help="Catch up like --once, then compare both sides, and list and mend the "
    "differences. Exits with 6 if some cannot be mended.",
)
@click.option(
    "--verify-every",
    "verify_every_ms",
    type=Duration(0),
    default=3_600_000,
    help="The time between two verifications of a running bridge, such as 6h; 0 for none. "
    "Default: 1h.",
)
@click.option(
    "--remove",
    is_flag=True,
    help="Delete all that this bridge has created in the other system, including the data "
    "that it wrote there, and end. Give the same other options as for running it.",
)
@click.option(
    "--durability",
    type=click.Choice(["local", "region", "majority", "all"]),
    default="local",
    show_default=True,
    help="With --take: where a page of items must be on disk before the source may forget "
    "it: on this node (local), on every node of this region (region), in most regions "
    "(majority), or in every region (all).",
)
@click.option(
    "--metrics",
    metavar="HOST:PORT",
    help="Serve metrics for Prometheus at this address; :PORT listens on 127.0.0.1 only.",
)
@node_options
def bridge_command(
    url: str | None,
    spaces: tuple[str, ...],
    types: tuple[str, ...],
    into: str,
    vectors: str,
    take: str | None,
    about: str,
    name: str,
    once: bool,
    verify: bool,
    verify_every_ms: int,
    remove: bool,
    durability: str,
    metrics: str | None,
    as_json: bool,
    **where: Any,
) -> None:
    """Keep the system at URL equal to this memory, or take its data, until interrupted.

    URL begins with postgresql://, redis://, rediss://, unix:// (Redis), kafka:// or kafka+ssl://.
    Put a URL with a password into CRDTMEM_BRIDGE, because other users can see a command line.

    The bridge stores its position together with the data, so after a crash it continues without
    losing or repeating anything. Several bridges may run with one --name: one holds a lease and
    works, and another takes over 15 seconds after it dies. The signal USR1 starts a verification.

    Guides: docs/bridges.md, docs/postgres.md, docs/redis.md and docs/kafka-bridge.md.

    \b
    crdtmem bridge "postgresql:///app" --space team --vectors static
    crdtmem bridge "postgresql:///app" --take tickets --as facts --space support
    crdtmem bridge redis://localhost --space team --verify
    """
    from crdtmem.integrations.bridge.follower import Follower
    from crdtmem.integrations.bridge.sink import Sink, source_columns
    from crdtmem.integrations.bridge.systems import open_source, open_target
    from crdtmem.integrations.bridge.taker import Taker
    from crdtmem.integrations.bridge.target import Selection

    url, names = _bridge_url(url), [parse_space(space) for space in spaces]
    _check_take(take, len(names), has_options=any([about, where["columns"], durability != "local"]))
    _check_remove(remove=remove, verify=verify)
    _check_types(types)
    stored_as = take_options(where, "become", "plain_keys", "source_times")
    stored_as["columns"] = source_columns(column_meanings(where.pop("columns")))
    printer, every_s = _Printer(as_json=as_json), verify_every_ms / 1_000
    how = {"verify_every_s": every_s, "replaces": where.pop("replace")}

    def bridge_of(client: Client) -> Follower | Taker:
        if take is None:
            target = open_target(url, into=into, name=name, vectors=vectors)
            selection = Selection(tuple(names), frozenset(types))
            return Follower(client, target, selection, printer.note, **how)
        sink = Sink(names[0], stream=take, about=about, **stored_as)
        source, session = open_source(url, take, name=name), client.session(durability=durability)
        return Taker(session, source, sink, f"{name} {take}", printer.note, **how)

    async def work(client: Client) -> VerificationReport | None:
        bridge = bridge_of(client)
        if remove:
            printer.removed(await bridge.remove())
            return None
        _connect_to_operator(bridge, name, metrics)
        give_up_s = where["timeout_ms"] / 1_000 if once or verify else None
        await bridge.run(once=once, give_up_s=give_up_s, verify=verify)
        printer.end()
        return bridge.progress.report

    _run_until_stopped(work, printer, where)


def _connect_to_operator(bridge: Follower | Taker, name: str, metrics: str | None) -> None:
    """Handle the signals for a running bridge, and serve its metrics if they have an address."""
    if metrics is not None:
        _serve_metrics(metrics, bridge.progress, name)
    _handle_signals(bridge.schedule.make_due)


def _run_until_stopped(
    work: Callable[[Client], Awaitable[VerificationReport | None]],
    printer: _Printer,
    where: dict[str, Any],
) -> None:
    """Run a bridge until it ends or gets SIGTERM; exit with 6 if unrepaired differences remain."""
    try:
        report = ask(work, **where)
    except asyncio.CancelledError:
        printer.end()
    else:
        if report is not None and report.outcomes["left"]:
            sys.exit(EXIT_FOUND)


def _check_take(take: str | None, spaces: int, *, has_options: bool) -> None:
    if take is not None and spaces != 1:
        raise click.UsageError("--take needs one --space for what it takes over")
    if take is None and has_options:
        raise click.UsageError("--about, --column and --durability are for what --take takes over")


def _check_remove(*, remove: bool, verify: bool) -> None:
    if remove and verify:
        raise click.UsageError("--remove leaves nothing to --verify: give one of them")


def _bridge_url(argument: str | None) -> str:
    if argument is not None and _PASSWORD.search(argument):
        raise ConfigError(
            "other users can read this password in the list of processes",
            hint=f"change it, and set {_URL_VARIABLE} in place of the argument",
        )
    url = argument or os.environ.get(_URL_VARIABLE)
    if not url:
        raise click.UsageError(f"name a URL, or set {_URL_VARIABLE}")
    return url


def _handle_signals(verify: Callable[[], None]) -> None:
    """End this task at SIGTERM, which frees the lease at once, and verify at SIGUSR1."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    loop.add_signal_handler(signal.SIGUSR1, verify)


def _check_types(types: tuple[str, ...]) -> None:
    from crdtmem.api.places import code_of

    for name in types:
        code_of(name)


def _serve_metrics(address: str, progress: Progress, name: str) -> None:
    """Serve a bridge's Prometheus metrics from a background thread. Raises ``ConfigError``."""
    from prometheus_client import start_http_server

    from crdtmem.integrations.bridge.metrics import registry_of

    host, _, port = address.rpartition(":")
    try:
        start_http_server(int(port), host.strip("[]") or "127.0.0.1", registry_of(progress, name))
    except (OSError, ValueError, OverflowError) as error:
        cause = error if isinstance(error, OSError) else "it is not HOST:PORT"
        raise ConfigError(
            f"no metrics at the given address: {cause}", hint="pass HOST:PORT with a free port"
        ) from None


class _Printer:
    """Prints the progress now and then: as lines of text, or of JSON."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._printed_us = self._verified_us = 0
        self._counts = 0, 0
        self._printed_state: tuple[object, ...] = ()
        self._latest: Progress | None = None

    def note(self, progress: Progress) -> None:
        """Print the progress if its state has changed or is due again, and any new report."""
        self._latest = progress
        if progress.report is not None and progress.verified_us != self._verified_us:
            self._verified_us = progress.verified_us
            self._report(progress.report)
        is_new = _state_of(progress) != self._printed_state
        if is_new or elapsed_us() - self._printed_us >= _PRINT_EVERY_US:
            self._print_progress(progress)

    def end(self) -> None:
        """Print the last progress, unless it is printed already."""
        if self._latest is not None and _written_and_failed(self._latest) != self._counts:
            self._print_progress(self._latest)

    def _print_progress(self, progress: Progress) -> None:
        self._printed_state, self._printed_us = _state_of(progress), elapsed_us()
        self._counts, latest_us = _written_and_failed(progress), progress.latest_us
        if self._as_json:
            print_json({"state": progress.state, "reason": progress.reason,
                        "written": progress.written, "latest_us": latest_us or None,
                        "lag_s": progress.lag_s, "rejected": progress.rejected,
                        "lost": progress.lost})  # fmt: skip
        else:
            until = f", up to {local_time(latest_us)}" if latest_us else ""
            reason = f" ({progress.reason})" if progress.reason else ""
            failed = {"rejected": progress.rejected, "lost": progress.lost}
            besides = "".join(f", {count:,} {name}" for name, count in failed.items() if count)
            click.echo(f"{progress.state}: {progress.written:,} written{besides}{until}{reason}")

    def _report(self, report: VerificationReport) -> None:
        if self._as_json:
            print_json({"state": "verified", **report.as_value()})
            return
        for one in report.differences:
            number = f" ({one.number:,} items)" if one.number > 1 else ""
            detail = f": {one.detail}" if one.detail else ""
            click.echo(one_line(f"{one.kind} {one.name:.200}{number}, {one.outcome}{detail}"))
        click.echo(f"verified {'; '.join(report.checked)}: {report.summary()}")

    def removed(self, things: Sequence[str]) -> None:
        """Print what was removed from the other system."""
        if self._as_json:
            print_json({"state": "removed", "removed": list(things)})
        else:
            click.echo("\n".join([f"removed: {one}" for one in things] or ["nothing to remove"]))


def _written_and_failed(progress: Progress) -> tuple[int, int]:
    return progress.written, progress.rejected + progress.lost


def _state_of(progress: Progress) -> tuple[object, ...]:
    return progress.state, progress.reason, progress.written > 0
