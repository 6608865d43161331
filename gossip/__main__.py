"""Runs one mesh member without a layer above it: ``python -m gossip``.

It serves to measure failure detection with real processes, and to watch a mesh. Events are printed
one per line, with ``--json`` as JSON objects. ``--state`` keeps id, generation and known peers in a
file, so that a later start is a new incarnation of the same member; without it each start is a new
member. ``--set`` changes settings of the profile, in both pools.

SIGTERM and SIGINT make the member leave, SIGUSR1 prints counters, SIGUSR2 broadcasts a payload.
Events of ``--json``, with their fields (``at_us`` is the wall clock):

    ready     address, member, generation, sealed, pid
    member    member, name, region, address, state, previous, generation, incarnation, at_us;
              the state is "gone" once the member is no longer listed
    payload   origin, payload, at_us; the sender prints its own payloads too
    counters  pools, mesh, transport, driver, lag_maximum_us, at_us
    warning   name, message, details
    left      nothing: the last event
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, Final

import click
import uvloop

from gossip.config import PROFILES, profile
from gossip.driver import Driver, wall_us
from gossip.effects import Deliver, Effect, MemberChanged, Remember, Warn
from gossip.errors import ConfigError, GossipError
from gossip.mesh import Mesh
from gossip.messages import Profile, Record
from gossip.transport.base import FrameSeal, split_address
from gossip.transport.sockets import Sockets
from gossip.wire.keyring import Keyring
from gossip.wire.sealed_datagrams import SESSION_BYTES, Seal
from gossip.wire.sealed_streams import SALT_BYTES, StreamSeal

_EXIT_USAGE: Final = 2


class _State:
    """The member's id, generation and known peers, in a file or in memory only."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self.member = secrets.randbits(63) + 1
        self.generation = 0
        self.peers = b""
        if path is not None and path.exists():
            try:
                stored = json.loads(path.read_text(encoding="utf-8"))
                self.member = int(stored["member"], 16)
                self.generation = int(stored["generation"])
                self.peers = bytes.fromhex(stored["peers"])
            except (ValueError, KeyError, TypeError) as error:
                raise ConfigError(
                    f"{path} is not a member's state: {error}",
                    hint="name another file; the member will be a new one",
                ) from error
        # Written before it is used: two incarnations must never share a generation.
        self.generation += 1
        self.keep()

    def keep(self) -> None:
        """Write the state durably and atomically; without a file, do nothing."""
        if self._path is None:
            return
        stored = {
            "member": f"{self.member:016x}",
            "generation": self.generation,
            "peers": self.peers.hex(),
        }
        temporary = self._path.with_name(self._path.name + ".new")
        with temporary.open("w", encoding="utf-8") as file:
            json.dump(stored, file)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(self._path)


class _Member:
    """One running member, which prints its events."""

    def __init__(self, state: _State, given: dict[str, Any]) -> None:
        self.state = state
        self.given = given
        self.show: Callable[[dict[str, Any]], None] = _as_json if given["json"] else _as_text
        for address in given["join"]:
            split_address(address)
        label = str(given["cluster"])
        keys = [bytes.fromhex(key) for key in given["key"]]
        self.ring = Keyring(keys) if keys else None
        self.seal = Seal(label, self.ring, secrets.token_bytes(SESSION_BYTES))
        self.driver = Driver(Sockets(self._stream_seal), on_effect=self._print_effect)
        self.mesh: Mesh | None = None
        self.broadcasts = 0

    def _stream_seal(self, opener: bool) -> FrameSeal:
        salt = secrets.token_bytes(SALT_BYTES)
        label = str(self.given["cluster"])
        return StreamSeal(label, self.ring, salt, initiator=opener, wall_us=wall_us())

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT, then leave. Raises the defect that stopped the driver."""
        loop = asyncio.get_running_loop()
        stopping = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stopping.set)
        loop.add_signal_handler(signal.SIGUSR1, self._show_counters)
        loop.add_signal_handler(signal.SIGUSR2, self._broadcast)
        state, changes = self.state, self.given["set"]
        near = profile(self.given["profile"], **changes)
        wide = profile("local" if self.given["profile"] == "local" else "wan", **changes)
        address = await self.driver.open(self.given["listen"])
        name = self.given["name"] or f"{state.member:016x}"
        description = Profile(
            name,
            self.given["region"],
            self.given["advertise"] or address,
            keys=self.ring.ids if self.ring else (),
        )
        self.mesh = Mesh(
            Record(state.member, state.generation, 0, description),
            near,
            wide,
            Random(secrets.randbits(64)),  # noqa: S311 - jitter and turns, not secrets
            self.seal,
            state.peers,
        )
        self.show(
            {
                "event": "ready",
                "address": address,
                "member": f"{state.member:016x}",
                "generation": state.generation,
                "sealed": self.ring is not None,
                "pid": os.getpid(),
            }
        )
        self.driver.start(self.mesh, self.given["join"])
        waits = [
            loop.create_task(stopping.wait(), name="asked to end"),
            loop.create_task(self.driver.wait_closed(), name="stopped by a defect"),
        ]
        done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await self.driver.leave()
        for task in done:
            await task
        self.show({"event": "left"})

    def _print_effect(self, effect: Effect) -> None:
        match effect:
            case MemberChanged(record, now, previous, gone):
                self.show(
                    {
                        "event": "member",
                        "member": f"{record.member:016x}",
                        "name": record.profile.name,
                        "region": record.profile.region,
                        "address": record.profile.gossip_address,
                        "state": "gone" if gone else now.name.lower(),
                        "previous": None if previous is None else previous.name.lower(),
                        "generation": record.generation,
                        "incarnation": record.incarnation,
                        "at_us": wall_us(),
                    }
                )
            case Warn(name, message, details):
                self.show(
                    {"event": "warning", "name": name, "message": message, "details": details}
                )
            case Deliver(origin, payload):
                self._show_payload(origin, payload)
            case Remember(peers):
                self.state.peers = peers
                self.state.keep()

    def _broadcast(self) -> None:
        mesh = self.mesh
        if mesh is not None:
            self.broadcasts += 1
            payload = f"{self.state.member:016x} {self.broadcasts}".encode()
            self._show_payload(self.state.member, payload)
            self.driver.command(lambda now, wall: mesh.broadcast(payload, now, wall))

    def _show_payload(self, origin: int, payload: bytes) -> None:
        self.show(
            {
                "event": "payload",
                "origin": f"{origin:016x}",
                "payload": payload.decode(errors="replace"),
                "at_us": wall_us(),
            }
        )

    def _show_counters(self) -> None:
        if self.mesh is not None:
            pools = self.mesh.pool_counters().items()
            self.show(
                {
                    "event": "counters",
                    "pools": {tag: counters.as_value() for tag, counters in pools},
                    "mesh": dict(self.mesh.counters),
                    "transport": dict(self.driver.transport.counters),
                    "driver": dict(self.driver.counters),
                    "lag_maximum_us": self.driver.lag_maximum_us,
                    "at_us": wall_us(),
                }
            )


def _as_json(event: dict[str, Any]) -> None:
    click.echo(json.dumps(event))


def _as_text(event: dict[str, Any]) -> None:
    kind = event.pop("event")
    description = " ".join(
        f"{key}={value}" for key, value in event.items() if value not in (None, "")
    )
    click.echo(f"{kind}: {description}")


def _addresses(_context: click.Context, _option: click.Parameter, given: Any) -> tuple[str, ...]:
    found = [address.strip() for text in given for address in text.split(",")]
    return tuple(address for address in found if address)


def _constants(_context: click.Context, _option: click.Parameter, given: Any) -> dict[str, int]:
    try:
        return {name: int(value) for name, value in (text.split("=", 1) for text in given)}
    except ValueError as error:
        raise click.BadParameter(f"NAME=VALUE, with a whole number: {error}") from error


@click.command()
@click.option("--listen", default="127.0.0.1:0", show_default=True, metavar="HOST:PORT")
@click.option(
    "--advertise", default="", metavar="HOST:PORT", help="Address that other members connect to."
)
@click.option(
    "--join", multiple=True, callback=_addresses, metavar="HOST:PORT",
    help="Members to contact first; repeatable, or separated by commas.",
)  # fmt: skip
@click.option("--region", default="local", show_default=True)
@click.option("--name", default="", help="Display name; the member's id by default.")
@click.option(
    "--cluster", default="default", show_default=True, help="Members of other clusters are refused."
)
@click.option("--profile", type=click.Choice(sorted(PROFILES)), default="lan", show_default=True)
@click.option(
    "--set", multiple=True, callback=_constants, metavar="NAME=VALUE",
    help="Change a setting of gossip.config, such as probe_interval_us=200000; repeatable.",
)  # fmt: skip
@click.option(
    "--key",
    multiple=True,
    metavar="HEX",
    help="Open packets with this key; repeatable, the first key seals.",
)
@click.option(
    "--state",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File for id, generation and peers.",
)
@click.option("--json", is_flag=True, help="One JSON object per line.")
def main(**given: Any) -> None:
    """Run a mesh member without a layer above it, until SIGTERM or SIGINT."""
    try:
        member = _Member(_State(given["state"]), given)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(member.run())
    except (GossipError, ValueError) as error:
        click.echo(f"gossip: {error}", err=True)
        sys.exit(_EXIT_USAGE)


if __name__ == "__main__":
    main()
