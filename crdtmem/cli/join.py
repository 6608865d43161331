"""``crdtmem invite`` and ``crdtmem join``: add another machine to the cluster with one line.

``join`` exchanges the invitation for the key ring, writes the settings, and starts the node. If the
machine's store already has data, that is copied into the cluster beside what is there,
and the store is kept as a backup. ``crdtmem leave`` removes the service and the settings.
"""

from __future__ import annotations

import asyncio
import os
import platform
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections import Counter
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from crdtmem.cli.base import (
    config_option,
    crdtmem_command,
    has_data_folder,
    join_settings_path,
    json_option,
    named_store,
    node_address,
    node_options,
    own_store_file,
    request,
    settings_path,
)
from crdtmem.cli.durations import Duration
from crdtmem.cli.exit_codes import print_json, print_result
from crdtmem.cli.operation_ids import counts_once
from crdtmem.cli.terminal import one_line
from crdtmem.cli.times import local_time
from crdtmem.crdt.entries import shard_of_replica
from crdtmem.crdt.text.counted import counted, receiving_text
from crdtmem.errors import ConfigError, NotCaughtUp, Unreachable

if TYPE_CHECKING:
    from tomlkit import TOMLDocument

    from crdtmem.cli.user_service import Service
    from crdtmem.client.client import Client
    from crdtmem.node.peers.invitations import Invitation, Welcome
    from crdtmem.node.settings import Settings

_SETTINGS_MARK: Final = 'Written by "crdtmem join"; "crdtmem leave" undoes it.'
_PORT: Final = 7420
_POLL_S: Final = 0.1
_PROGRESS_S: Final = 3.0


@click.command("invite")
@click.option(
    "--address",
    "addresses",
    multiple=True,
    metavar="HOST:PORT",
    help="A further address at which the new machine may reach this node, such as that of "
    "a router which forwards the port; repeatable.",
)
@click.option(
    "--valid",
    "valid_ms",
    type=Duration(1_000, 86_400_000, needs_unit=True),
    default=3_600_000,
    help="How long the invitation is valid, from 1s to 24h, such as 10min. Default: 1h.",
)
@node_options
@counts_once(in_steps=True, shows="the invitation")
def invite_command(addresses: tuple[str, ...], valid_ms: int, as_json: bool, **where: Any) -> None:
    """Print an invitation with which one other machine can join: run `crdtmem join LINE` there.

    Anybody who has the line can join once, until it expires. It holds addresses and a code, but no
    key of the ring and no data. Only this node accepts it, and only until the node stops.

    Without --node, this node also becomes the machine's node, which commands find from every
    folder.

    Guide: docs/operation.md.
    """
    from crdtmem.cli.machine_node import register_machine_node

    invited = request(where, "invite", addresses, valid_ms)
    if where["node_url"] is None and has_data_folder() and not join_settings_path().is_file():
        register_machine_node(node_address(None, where["config_path"]), own_store_file())
    if as_json:
        print_json(invited)
        return
    from crdtmem.node.settings import is_loopback, parse_address

    click.echo(invited["line"])
    click.echo(f"valid once, until {local_time(invited['expires_us'])}", err=True)
    if all(is_loopback(parse_address(one)[0]) for one in invited["addresses"]):
        click.echo(
            "only this machine reaches the node: start it with --listen ADDRESS:7420, an address "
            "that the other machine reaches",
            err=True,
        )


@click.command("join")
@click.argument("line", nargs=-1)
@click.option("--region", help="The region of the new node. Default: the name of this machine.")
@click.option(
    "--node-name",
    metavar="NAME",
    help="The name of the new node within its region. Default: this machine's name if "
    "--region is given, else node-1.",
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="The address on which the node listens for other nodes. Default: all interfaces, "
    "on port 7420 or else a free one.",
)
@click.option(
    "--advertise",
    metavar="HOST:PORT",
    help="The address that other nodes should use, if that is not --listen.",
)
@click.option(
    "--no-service",
    is_flag=True,
    help="Run the node in the foreground until it is interrupted, instead of as a service.",
)
@click.option(
    "--yes",
    is_flag=True,
    help="Copy this machine's existing memories into the cluster without asking.",
)
@click.option(
    "--timeout-ms",
    type=Duration(1, 86_400_000),
    default=60_000,
    show_default=True,
    help="How long to wait for the node to catch up while nothing of the memory arrives: "
    "milliseconds, or a duration such as 5min.",
)
@config_option
@json_option
def join_command(
    line: tuple[str, ...],
    no_service: bool,
    yes: bool,
    timeout_ms: int,
    config_path: str | None,
    as_json: bool,
    **given: str | None,
) -> None:
    """Join the cluster that LINE invites to; `crdtmem invite` prints it on another machine.

    Without LINE, the invitation is read from standard input. That is safer: other users of this
    machine can see arguments, and could use the line first.

    The command writes the settings of a node, and starts the node as your own service under systemd
    or launchd; without these it runs in the foreground. It uses the settings file of --config or of
    this folder. Without one, the node serves the store that `crdtmem mcp` uses, and commands find
    it from every folder.

    If that store already has memories, they are listed, and after a confirmation copied into the
    cluster, except for data of persons whom that has erased since. A differing value becomes a
    conflict, in which the copy leads even if it is older. The former store stays as a backup.

    Guide: docs/operation.md.
    """
    from crdtmem.node.peers.invitations import Invitation, redeem
    from crdtmem.node.peers.keyring import load_or_create_node_key, save_ring
    from crdtmem.node.secret_files import ring_path
    from crdtmem.store import file_of

    invitation = Invitation.parse(" ".join(line) or _read_invitation())
    file = settings_path(config_path) or join_settings_path()
    document, settings = _draft_settings(file, given)
    store = file_of(settings.store)
    key = None
    if store is not None:
        store.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        key = load_or_create_node_key(settings)
    if store is None or key is None:
        raise ConfigError(
            f"{file} is of a node that cannot join: it keeps no store, or speaks plain text",
            hint="name other settings: --config PATH",
        )
    # The former store has this name until its memories are copied, even across several attempts.
    waiting = store.with_name(f"{store.stem}.joining{store.suffix}")
    _require_no_leftovers(store, waiting)
    cluster, found = _inspect_store(store)
    is_foreign = cluster not in (0, invitation.cluster)
    if cluster != invitation.cluster:
        if waiting.exists():
            found = _count_uncopied_memories(waiting, found)
        _confirm_copy(found, yes=yes, as_json=as_json)
    welcome = asyncio.run(redeem(invitation, key, settings.region, settings.node_name))
    if is_foreign:
        _rename(store, _free_backup_path(store) if waiting.exists() else waiting)
    settings = _write_settings(file, document, invitation, welcome)
    path = ring_path(settings)
    assert path is not None
    if path.exists() and (former := path.read_bytes()) != welcome.ring:
        # A ring with a path of its own has not moved with the store, and other nodes may share it.
        save_ring(_free_backup_path(path), former)
    save_ring(path, welcome.ring)
    node = _StartedNode(file, settings, as_service=not no_service)
    told = {
        "settings": str(file),
        **node.finish_joining(waiting, _free_backup_path(store), timeout_ms),
    }
    print_result(told, _summary(told), as_json=as_json)
    sys.stdout.flush()
    sys.exit(node.wait())


def _read_invitation() -> str:
    """Read an invitation from standard input, even if it is wrapped over several lines."""
    from crdtmem.errors import InvalidValue
    from crdtmem.node.peers.invitations import Invitation

    if sys.stdin.isatty():
        click.echo("paste the line that `crdtmem invite` printed:", err=True)
    text = ""
    for part in sys.stdin:
        text += part
        with suppress(InvalidValue):
            Invitation.parse(text)
            break
    return text


def _as_region_name(text: str) -> str:
    """Turn a host name into a valid region name: ``My_Laptop.local`` becomes ``my-laptop``."""
    return re.sub("[^a-z0-9]+", "-", text.partition(".")[0].lower()).strip("-")[:32] or "node"


# ------------------------------------------------------------------ settings


def _draft_settings(file: Path, given: dict[str, str | None]) -> tuple[TOMLDocument, Settings]:
    """Return the settings for the joining node, as a TOML document and parsed; write nothing.

    They are the content of ``file``, or defaults if it does not exist, overridden by the options in
    ``given``. Raises ``ConfigError`` if they are invalid.
    """
    import tomlkit

    from crdtmem.node.settings_loader import load_settings, settings_text

    is_new = not file.exists()
    if not is_new:
        load_settings(file, {}, {})
    document = tomlkit.parse("" if is_new else settings_text(file))
    machine = _as_region_name(platform.node())
    if is_new:
        document["store"] = f"sqlite:///{file.absolute().with_name('memory.db')}"
        document["region"] = machine
        if given["region"]:
            document["node_name"] = machine
    document.update({name: value for name, value in given.items() if value})
    return document, load_settings(None, {}, document.unwrap())


def _write_settings(
    file: Path, document: TOMLDocument, invitation: Invitation, welcome: Welcome
) -> Settings:
    """Add the cluster's details to the settings, and write them to a file private to its owner.

    An existing file that ``join`` did not write is backed up first.
    """
    import tomlkit

    from crdtmem.node.settings import is_loopback
    from crdtmem.node.settings_loader import load_settings
    from crdtmem.store.files import copy_durably, replacing

    place, reached = welcome.place, welcome.reached
    document["region"], document["node_name"] = place.region, place.name
    document["cluster"] = welcome.cluster_name
    # The id of a cluster is that of its founder.
    if (shard := shard_of_replica(invitation.cluster)) or "shards" in document:
        document["shards"] = {"number": shard}
    document["join"] = [reached, *(one for one in invitation.addresses if one != reached)]
    document.pop("peers", None)
    if "listen" not in document:
        host = f"[{welcome.own_host}]" if ":" in welcome.own_host else welcome.own_host
        port = _free_port(welcome.own_host)
        if is_loopback(welcome.own_host):
            document["listen"] = f"{host}:{port}"
        else:
            # Any address, and none advertised: that of a laptop changes. See ``own_address``.
            document["listen"] = f"{'[::]' if ':' in host else '0.0.0.0'}:{port}"  # noqa: S104
    if place.address != reached:
        document.setdefault("mesh", tomlkit.table())["routes"] = [f"{place.address}={reached}"]
    settings = load_settings(None, {}, document.unwrap())
    text = tomlkit.dumps(document)
    if _SETTINGS_MARK not in text:
        text = f"# {_SETTINGS_MARK}\n{text}"
        if file.exists():
            copy_durably(file, _settings_backup_path(file))
            shutil.copystat(file, _settings_backup_path(file))
    with replacing(file) as written:
        written.write(text.encode())
    return settings


def _settings_backup_path(file: Path) -> Path:
    return file.with_name(f"{file.name}.before-join")


def _free_port(host: str) -> int:
    """Return the default port if it is free for both TCP and UDP, or else another free port."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in (_PORT, 0):
        with (
            suppress(OSError),
            socket.socket(family) as stream,
            socket.socket(family, socket.SOCK_DGRAM) as datagrams,
        ):
            stream.bind((host, port))
            found: int = stream.getsockname()[1]
            datagrams.bind((host, found))
            return found
    raise ConfigError(f"no port of {host} is free", hint="name one: --listen HOST:PORT")


# ------------------------------------------------------------------ memories of this machine


def _inspect_store(store: Path) -> tuple[int, Counter[str]]:
    """Return a store's cluster id, and the number of its memories in each space.

    The id is 0 if the store does not exist, or if its node has not been admitted to a cluster yet.
    """
    from crdtmem.crdt.policy import SYSTEM_SPACE
    from crdtmem.crdt.space_names import space_text
    from crdtmem.memory.memory import Memory

    async def look() -> tuple[int, Counter[str]]:
        async with Memory.open(store) as memory:
            named = [tuple(record["space"]) async for record in memory.export()]
            found = Counter(space_text(space) for space in named if space != SYSTEM_SPACE)
            return memory.engine.cluster_id, found

    return asyncio.run(look()) if store.exists() else (0, Counter())


def _count_uncopied_memories(waiting: Path, found: Counter[str]) -> Counter[str]:
    """Count, by space, the memories that an interrupted ``join`` set aside in ``waiting``.

    ``found`` counts the memories in the current store. Raises ``ConfigError`` if there are any,
    because the memories set aside may have been meant for another cluster.
    """
    if found:
        raise ConfigError(
            f"the memories in {waiting} wait to be copied into another cluster",
            hint="join that one again first, or rename the file to keep it as a backup",
        )
    return _inspect_store(waiting)[1]


def _confirm_copy(found: Counter[str], *, yes: bool, as_json: bool) -> None:
    """List the memories that will be copied into the cluster, if any, and ask to confirm."""
    if not found:
        return
    listed = ", ".join(f"{one_line(space)} ({count})" for space, count in found.most_common(20))
    held = counted(found.total(), "memory")
    message = f"this machine has {held} of its own, in {counted(len(found), 'space')}"
    click.echo(f"{message}: {listed}{', …' if len(found) > 20 else ''}", err=True)
    if not yes and (as_json or not sys.stdin.isatty()):
        raise ConfigError(message, hint="add --yes to write them into the cluster")
    if not yes:
        click.confirm("Write them into the cluster?", abort=True, err=True)


def _require_no_leftovers(*stores: Path) -> None:
    """Refuse the WAL of a missing store now, while the invitation is still unused."""
    from crdtmem.store.new_store import require_unused

    for store in stores:
        if not store.exists():
            require_unused(store.resolve())


def _rename(store: Path, to: Path) -> Path:
    """Rename a store that no process has open, with its key ring; the node's key pair stays."""
    from crdtmem.store.new_store import beside, rename_store

    ring, former = beside(store, ".keys"), beside(to, ".keys")
    rename_store(store, to)
    if ring.exists():
        ring.rename(_free_backup_path(former) if former.exists() else former)
    return to


def _free_backup_path(store: Path) -> Path:
    """Return the first path ``NAME.before-join-N.EXT`` with which no file's name begins."""
    names = (f"{store.stem}.before-join-{number}{store.suffix}" for number in count(1))
    taken = [file.name for file in store.parent.iterdir()]
    free = (name for name in names if not any(one.startswith(name) for one in taken))
    return store.with_name(next(free))


async def _copy_memories(former: Path, client: Client) -> dict[str, Any]:
    """Copy the memories of the machine's previous store into the cluster; return the counts."""
    from crdtmem.api.transfer.copy_memory import copy_memory
    from crdtmem.memory.memory import Memory

    async with Memory.open(f"sqlite:///{former}") as memory:
        totals = await copy_memory(memory, client, str(former))
    return {"copied": totals.events, "skipped": totals.skipped}


# ------------------------------------------------------------------ the node


class _StartedNode:
    """The node that ``join`` has started, as a user service or as a child process."""

    def __init__(self, file: Path, settings: Settings, *, as_service: bool) -> None:
        self._settings = settings
        self._child: subprocess.Popen[bytes] | None = None
        self._service = _service_of(file) if as_service else None
        command = _node_command(file)
        self._command = " ".join(command)
        if self._service is not None:
            click.echo(f"{self._service.file}:\n{self._service.content}", err=True)
            self._service.register()
            return
        environment = {n: v for n, v in os.environ.items() if not n.startswith("CRDTMEM_")}
        self._child = subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environment)  # noqa: S603 - this program
        signal.signal(signal.SIGTERM, lambda *_: self._end())

    def _end(self) -> None:
        assert self._child is not None
        self._child.terminate()

    def finish_joining(self, waiting: Path, backup: Path, timeout_ms: int) -> dict[str, Any]:
        """Wait until the node has caught up, then copy the memories of the store ``waiting``."""
        try:
            told = asyncio.run(
                self._wait_and_copy(waiting if waiting.exists() else None, timeout_ms)
            )
        except BaseException:
            if waiting.exists():
                click.echo(
                    f"the memories of this machine wait in {waiting}: crdtmem join copies them",
                    err=True,
                )
            if self._child is not None:
                self._end()
                self._child.wait()
            raise
        told["backup"] = None
        if waiting.exists():
            told["backup"] = str(_rename(waiting, backup))
            waiting.with_name(f"{waiting.name}-lock").unlink()
        return told

    async def _wait_and_copy(self, waiting: Path | None, timeout_ms: int) -> dict[str, Any]:
        async with await self._ready(timeout_ms) as client:
            counts = await _copy_memories(waiting, client) if waiting else {"copied": 0}
            members = [row["node"] for row in await client.call("members", ())]
        return {
            "node": f"{self._settings.region}/{self._settings.node_name}",
            "members": members,
            **counts,
            "service": None if self._service is None else self._service.shown_by,
            "command": self._command,
        }

    async def _ready(self, timeout_ms: int) -> Client:
        """Return a client of the node, once it has what its cluster has written.

        ``timeout_ms`` counts from the last moment at which the memory was arriving.
        """
        from crdtmem.client.api_key import NO_KEY
        from crdtmem.client.client import connect
        from crdtmem.node.rpc.socket_path import control_path

        socket_path, reason = control_path(self._settings), "it has not started yet"
        clock = asyncio.get_running_loop().time
        ends_s, shown_s = clock() + timeout_ms / 1_000, clock()
        while clock() < ends_s:
            if self._child is not None and self._child.poll() is not None:
                raise ConfigError("the node has ended", hint="its log, above, says why")
            # A node that takes in a large memory may answer late; that does not end the wait.
            try:
                async with AsyncExitStack() as unless_ready:
                    client = await unless_ready.enter_async_context(
                        connect(socket_path, key=NO_KEY)
                    )
                    health = await client.call("health", ())
                    if health["ready"]:
                        unless_ready.pop_all()
                        return client
                reason = "; ".join(health["reasons"])
                if "receiving" in health:
                    ends_s = clock() + timeout_ms / 1_000
                    if clock() >= shown_s + _PROGRESS_S:
                        shown_s = clock()
                        click.echo(f"joining: {receiving_text(health['receiving'])}", err=True)
            except (Unreachable, NotCaughtUp) as error:
                reason = error.message
            await asyncio.sleep(_POLL_S)
        listen = self._settings.listen.rpartition(":")[2]
        raise Unreachable(
            f"the node is not in step after {timeout_ms / 1_000:.0f} s without progress: {reason}",
            hint=f"TCP and UDP have to pass to {', '.join(self._settings.join)}, and answers back "
            f"to port {listen}; `{self._command}` tries again, and `crdtmem doctor` then names "
            "the cause",
        )

    def wait(self) -> int:
        """Wait for the end of a child; return its exit code, 0 for a service."""
        while self._child is not None:
            # An interrupt reaches the child too, which then ends in good order.
            with suppress(KeyboardInterrupt):
                return self._child.wait()
        return 0


def _summary(told: dict[str, Any]) -> str:
    """Return what was done, in lines."""
    others = ", ".join(one for one in told["members"] if one != told["node"])
    lines = [f"{told['node']} has joined {one_line(others)}", f"settings: {told['settings']}"]
    if told["backup"]:
        lines.append(
            f"copied {counted(told['copied'], 'memory')}; the former store is {told['backup']}"
        )
    lines += [f"{count} skipped: {reason}" for reason, count in told.get("skipped", {}).items()]
    if told["service"]:
        lines.append(f"runs as your service: {told['service']}")
        if sys.platform == "linux":
            lines.append("to run it while you are not logged in: loginctl enable-linger")
    else:
        lines.append(f"runs until it is interrupted; start it again by: {told['command']}")
    return "\n".join(lines)


def _node_command(file: Path) -> list[str]:
    return [*crdtmem_command(), "node", "--config", str(file.absolute())]


def _service_of(file: Path) -> Service | None:
    from crdtmem.cli.user_service import user_service

    # Relative paths in the settings of a folder count from where this command was run.
    folder = file.parent if has_data_folder() and file == join_settings_path() else Path.cwd()
    return user_service(_node_command(file), folder)


def undo_join(node_url: str, config_path: str | None) -> list[str]:
    """Remove the service and settings that ``join`` created; return a message for each action."""
    from crdtmem.client.address import parse_address
    from crdtmem.node.rpc.socket_path import control_path
    from crdtmem.node.settings_loader import load_settings, settings_text

    file, store = settings_path(config_path) or join_settings_path(), named_store(node_url)
    own = (
        Path(store.removeprefix("sqlite:///")).with_suffix(".sock")
        if store
        else parse_address(node_url).path
    )
    if not own or not file.exists() or _SETTINGS_MARK not in settings_text(file):
        return []
    if Path(own).absolute() != Path(control_path(load_settings(file, {}, {}))).absolute():
        return []
    done = []
    service = _service_of(file)
    if service is not None and service.remove():
        done.append(f"removed the service {service.file}")
    left = file.replace(file.with_name(f"{file.name}.left"))
    done.append(f"renamed the settings to {left}")
    if _settings_backup_path(file).exists():
        done.append(f"restored the former settings {_settings_backup_path(file).replace(file)}")
    return done
