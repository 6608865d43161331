"""Runs the node's member of the mesh, and applies its effects to connections, store and key ring.

The mesh (``gossip.Mesh``) finds the other nodes and detects dead ones; the replica knows only what
members wrote. It runs beside the engine, on the node's own port and key ring. A member's id is the
replica id; ``incarnation`` supplies its generation. ``topology`` decides from the mesh's view which
connections to dial, compare over and close. After a change of the replica id, the member departs
under the old id and joins under the new one.

Invariants: the mesh affects only connections, never the membership of the cluster, which the engine
decides; a defect of the mesh raises an alarm, and the node continues to serve; what the mesh saves
is written by the store's thread, between commits.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final

from crdtmem.common.wall_clock import now_us
from crdtmem.errors import ConditionFailed, ConfigError, StoreError
from crdtmem.node.peers.incarnation import OwnIncarnation
from crdtmem.node.peers.key_connections import KeyConnections
from crdtmem.node.peers.keyring import load_ring, read_ring, save_ring
from crdtmem.node.peers.link_trial import FILLER_BYTES, Trial, try_link
from crdtmem.node.peers.liveness import Liveness, LivenessJudge, Signs
from crdtmem.node.peers.own_address import OwnAddress
from crdtmem.node.peers.signs import signs_of
from crdtmem.node.peers.topology import MESH_MEMORY, ConnectionPlanner
from crdtmem.node.secret_files import ring_path
from crdtmem.node.settings import Settings, parse_address
from crdtmem.replica.effects import Alarm
from crdtmem.replication.anti_entropy import published_hash
from crdtmem.replication.session import PROTOCOL_VERSIONS, certain_offset_us
from crdtmem.version import __version__
from gossip.config import Config
from gossip.driver import Driver, steady_us
from gossip.effects import (
    Annotated,
    Echoed,
    Effect,
    KeyringChanged,
    MemberChanged,
    Outlived,
    Remember,
    Warn,
)
from gossip.errors import GossipError, KeyringError, TransportError, UnknownMember
from gossip.mesh import Mesh
from gossip.messages import Profile, Record, State
from gossip.pool.member_table import MemberView
from gossip.pool.saved_peers import saved_addresses
from gossip.transport.sockets import Sockets
from gossip.wire.keyring import Keyring
from gossip.wire.node_keys import NodeKey
from gossip.wire.packet_codec import KEYS_MAXIMUM, check_profile, encode_profile
from gossip.wire.sealed_datagrams import SESSION_BYTES, Seal
from gossip.wire.sealed_streams import KEYS, SALT_BYTES, StreamSeal, purpose_of

if TYPE_CHECKING:
    from crdtmem.node.peers.connections import PeerConnections
    from crdtmem.runtime.asyncio_runtime import Runtime

_UPDATE_S: Final = 0.2
_MAINTENANCE_US: Final = 1_000_000
_SAVE_RETRY_US: Final = 30_000_000
_READ_RETRY_S: Final = 0.5
_MOST_QUEUED_CHANGES: Final = 1_000
_REFUSED_DATAGRAMS: Final = 10
_REFUSAL_ALARM_PAUSE_US: Final = 60_000_000
_NO_ANSWER_US: Final = 5_000_000
_ANNOTATION_BYTES: Final = 8
_TRIES: Final = 16
_FULL_RING: Final = tuple(2**32 - 1 - number for number in range(KEYS_MAXIMUM))
_FOUNDING: Final = "if no member is left, start this node with crdtmem node --found"
_REFUSED_CONNECTIONS: Final = "streams dropped: AuthenticationFailed"
_log = logging.getLogger("crdtmem.mesh")


class MeshMember:
    """This node's membership in the gossip mesh. Used only on the event loop's thread."""

    def __init__(
        self,
        settings: Settings,
        runtime: Runtime,
        peers: PeerConnections,
        ring: Keyring | None,
        key: NodeKey | None = None,
    ) -> None:
        """``ring`` is ``None`` for plain text.

        ``key`` is the node's key pair, for the exchange of rings with members that share no ring
        key.
        """
        self._settings = settings
        self._runtime = runtime
        self._peers = peers
        self.ring = ring
        self.mesh: Mesh | None = None
        self.driver: Driver | None = None
        self.ring_file_error = ""
        self.model = ""
        """The model of recall, as this node announces it."""
        self._unsaved_keys: frozenset[int] = frozenset()
        self._sockets: Sockets | None = None
        self._links = ConnectionPlanner(runtime.engine.replica_id)
        self._forgotten: set[int] = set()
        self._incarnation = OwnIncarnation(runtime)
        self._own_address = OwnAddress(settings)
        self._announced_address = ""
        self._timer: asyncio.TimerHandle | None = None
        self._restarting: asyncio.Task[None] | None = None
        self._closing = False
        self._announced_vector: Any = None
        self._has_reported_defect = False
        self._maintenance_due_us = 0
        self._refused = 0
        self._refusal_alarm_due_us = 0
        self._started_us = 0
        self._awaits_answer = False
        self._has_changes = False
        self._unsaved_members: bytes | None = None
        self._keep_us = 0
        self._watchers: set[asyncio.Queue[dict[str, Any]]] = set()
        self._judge = LivenessJudge(runtime.engine.sync.config)
        self._reported: dict[int, State] = {}
        self._echoes: dict[int, asyncio.Future[int]] = {}
        self._routes = dict(route.split("=", 1) for route in settings.mesh.routes)
        self.key_connections: KeyConnections | None = None
        if ring is not None and key is not None:
            self.key_connections = KeyConnections(
                settings.cluster, key, ring, self._routes, self._adopt_ring
            )
        self._saved_addresses: dict[int, str] = {}
        peers.adopter = self._adopt
        peers.on_change = self._connections_changed

    # ------------------------------------------------------------------ start and stop

    async def open(self) -> None:
        """Listen for connections and datagrams on one port number. Raises ``ConfigError``."""
        any_port = parse_address(self._settings.listen, lowest_port=0)[1] == 0
        await self._own_address.refresh()
        for tries_left in reversed(range(_TRIES)):
            await self._peers.listen()
            try:
                await self._open_datagrams(self._peers.address)
            except TransportError as error:
                await self._peers.unlisten()
                if any_port and tries_left and error.details.get("errno") == errno.EADDRINUSE:
                    continue
                raise ConfigError(
                    f"no datagrams at {self._settings.listen}: {error.args[0]}", hint=error.hint
                ) from error
            if self._own_address.may_change:
                self._runtime.spawn(self._own_address.follow(self._announce_new_address))
            return

    async def _open_datagrams(self, address: str) -> None:
        self._sockets = Sockets(self._connection_seal, routes=self._routes, listen_streams=False)
        self.driver = Driver(self._sockets, on_effect=self._happened)
        await self.driver.open(address)

    def start(self, metadata: Mapping[str, bytes]) -> None:
        """Join under the replica's id, given the store's metadata. Raises ``ConfigError``."""
        engine, settings, driver = self._runtime.engine, self._settings, self.driver
        assert driver is not None, "open comes first"
        remembered = metadata.get(MESH_MEMORY, b"")
        self._saved_addresses = saved_addresses(remembered)
        local, wide = settings.mesh.pools(settings.listen)
        self._announced_address = self._own_address.at(self._peers.address)
        self._check_profile(local)
        self._links = ConnectionPlanner(engine.replica_id, self._announced_address)
        self.mesh = Mesh(
            Record(engine.replica_id, self._incarnation.begin(metadata), 0, self._profile()),
            local,
            wide,
            Random(secrets.randbits(64)),  # noqa: S311 - jitter and turns, not secrets
            Seal(settings.cluster, self.ring, secrets.token_bytes(SESSION_BYTES)),
            remembered,
        )
        self._refused, self._announced_vector = 0, None
        self._forgotten.clear()
        self._reported.clear()
        self._started_us, self._awaits_answer = steady_us(), bool(settings.join)
        driver.start(self.mesh, settings.join)
        self._update_connections()

    def stop_updates(self) -> None:
        """Stop changing connections, since the node is about to stop. Idempotent.

        The known members are saved now, while the store still writes: no other node will look for
        this one after its departure.
        """
        if not self._closing and self.is_running:
            try:
                self.command(lambda mesh, now, wall: mesh.remember(now, wall))
            except Exception:  # noqa: BLE001 - whatever it is, the node ends
                # A mesh that breaks does not keep the node from ending.
                _log.exception("the mesh could not save its known members")
        self._closing = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def close(self, *, leave: bool = False) -> None:
        """End the mesh; with ``leave``, depart first. Idempotent."""
        self.stop_updates()
        if self._restarting is not None:
            await asyncio.gather(self._restarting, return_exceptions=True)
        if self.key_connections is not None:
            await self.key_connections.close()
        await self._end(leave=leave)

    async def _end(self, *, leave: bool) -> None:
        """End the driver, even if the mesh raises an exception."""
        if self.driver is None:
            return
        try:
            await (self.driver.leave() if leave else self.driver.close())
        except Exception:
            # The departure is not announced: the other members will detect it by probes.
            _log.exception("the mesh could not announce its departure")
            self._has_defect()
            if self.driver.defect is None:
                raise
            await self.driver.close()

    def restart(self) -> None:
        """Depart, and join again under the replica's new id."""
        self._restart(leave=True)

    def _restart(self, *, leave: bool) -> None:
        if not self._closing and self.driver is not None:
            start_again = self._start_again(self._restarting, leave=leave)
            self._restarting = asyncio.get_running_loop().create_task(start_again)

    async def _start_again(self, before: asyncio.Task[None] | None, *, leave: bool) -> None:
        """End the driver and start the mesh anew, after the restart ``before`` has finished."""
        assert self.driver is not None
        if before is not None:
            await before
        await self._end(leave=leave)
        metadata = await self._read_metadata()
        if metadata is None or self._closing:
            return
        try:
            await self._open_datagrams(self._peers.address)
        except TransportError as error:
            self._alarm("mesh", f"the mesh cannot restart: {error}")
            return
        self.start(metadata)

    async def _read_metadata(self) -> Mapping[str, bytes] | None:
        """Return the store's metadata, after any repair; ``None`` if the node stops before."""
        while not self._closing:
            try:
                return await self._runtime.in_store(self._runtime.store.metadata)
            except StoreError as error:
                _log.info("the mesh restarts once the store can be read: %s", error)
                await asyncio.sleep(_READ_RETRY_S)
        return None

    def _start_next_incarnation(self, mesh: Mesh, generation: int) -> None:
        """Start the next incarnation, whose generation is durable now."""
        again = self._restarting is not None and not self._restarting.done()
        if self.mesh is not mesh or again or not self.is_running:
            return
        if self._has_new_address():
            _log.info("this node has a new address: %s", self._own_address.at(self._peers.address))
        else:
            self._alarm(
                "mesh: outlived",
                f"a copy of this node's store used its id, {mesh.me.member:016x}, in a later "
                f"generation, and has ended; this node continues in generation {generation}",
            )
        self.command(lambda mesh, now, wall: mesh.remember(now, wall))
        # No departure: the member continues, and other nodes must not see it leave.
        self._restart(leave=False)

    # ------------------------------------------------------------------ the member's record

    @property
    def address(self) -> str:
        """HOST:PORT that this node announces to other nodes."""
        return self._announced_address or self._own_address.at(self._peers.address)

    def _has_new_address(self) -> bool:
        return self.address != self._own_address.at(self._peers.address)

    def _announce_new_address(self) -> None:
        """Start a new incarnation if the address has changed.

        Other members would take two addresses within one incarnation for a copy of the store.
        """
        if self.mesh is not None and self._has_new_address():
            self._incarnation.outlived(self.mesh.me.generation)

    def _profile(self) -> Profile:
        """Return what this node announces about itself to all members."""
        settings, address = self._settings, self.address
        profile = Profile(
            name=f"{settings.region}/{settings.node_name}",
            region=settings.region,
            gossip_address=address,
            stream_address=address,
            protocols=(min(PROTOCOL_VERSIONS), max(PROTOCOL_VERSIONS)),
            software=__version__,
            keys=() if self.ring is None else self._saved_keys(self.ring),
        )
        # The model is left out where a long name and address need the room.
        with_model = replace(profile, extra=self.model.encode(errors="replace"))
        fullest = encode_profile(replace(with_model, keys=_FULL_RING))
        room_bytes = settings.mesh.pools(settings.listen)[0].profile_bytes
        return with_model if len(fullest) <= room_bytes else profile

    def _saved_keys(self, ring: Keyring) -> tuple[int, ...]:
        # The primary key is in use even if it is not saved.
        return (ring.primary.id, *(one for one in ring.ids[1:] if one not in self._unsaved_keys))

    def _check_profile(self, config: Config) -> None:
        """Raise ``ConfigError`` if the profile would not fit into a packet with a full key ring."""
        try:
            check_profile(replace(self._profile(), keys=_FULL_RING), config)
        except GossipError as error:
            raise ConfigError(
                f"the name and address of this node cannot be told to others: {error.args[0]}",
                hint="advertise a shorter host name, or an IP address",
            ) from error

    def _connection_seal(self, opener: bool) -> StreamSeal:
        salt = secrets.token_bytes(SALT_BYTES)
        return StreamSeal(
            self._settings.cluster, self.ring, salt, initiator=opener, wall_us=now_us()
        )

    def _adopt(self, transport: asyncio.Transport, received: bytes) -> None:
        """Take over an accepted connection: for the key ring, or for the mesh."""
        if self._sockets is None or self.driver is None or self.driver.closed:
            transport.abort()
            return
        if purpose_of(received) == KEYS:
            if self.key_connections is None:
                transport.abort()
            else:
                self.key_connections.accept(transport, received)
            return
        self._sockets.adopt(transport, received)

    # ------------------------------------------------------------------ effects of the mesh

    def _happened(self, effect: Effect) -> None:
        """Carry out one effect of the mesh."""
        match effect:
            case MemberChanged():
                self._members_changed(effect)
            case Annotated(member, annotation):
                self._links.heard(member, annotation, steady_us())
            case Echoed(sequence, member):
                awaited = self._echoes.get(sequence)
                if awaited is not None and not awaited.done():
                    awaited.set_result(member)
            case Outlived(generation, over):
                self._incarnation.outlived(generation, over=over)
            case Remember(peers):
                self._save_members(peers)
            case KeyringChanged(dump):
                self._ring_changed(dump)
            case Warn("name_conflict", _, details) if any(
                details[one] in self._runtime.engine.epoch.settled for one in ("member", "other")
            ):
                return  # An evicted node has returned, and continues under a new id.
            case Warn(name, message, details):
                self._runtime.alarm(Alarm(f"mesh: {name}", message, dict(details)))
                if name == "doubled" and details["member"] == self._runtime.engine.replica_id:
                    self._links.doubled(details["address"], details["other_address"])
                    self._schedule_update()
            case _:
                return

    def _members_changed(self, change: MemberChanged) -> None:
        """Log and publish a member's new state, and schedule an update of the connections."""
        record, state, member = change.record, change.state, change.record.member
        if state is State.ALIVE:
            self._awaits_answer = False
        if change.gone:
            self._report(record, None)
        elif state in (State.ALIVE, State.LEFT):
            self._judge.judge(member, Signs(state), steady_us())
            self._report(record, state)
        else:
            views = {view.record.member: view for view in self.views()}
            is_present = member in views and views[member].state is state
            self._report(
                record, self._judged([member], views)[member].state if is_present else state
            )
        self._schedule_update()

    def _report(self, record: Record, state: State | None) -> None:
        """Log and publish a member's state if it has changed; ``None`` for a forgotten member."""
        previous = self._reported.pop(record.member, None)
        if state is not None:
            self._reported[record.member] = state
        if state == previous:
            return
        name, word = record.profile.name, "forgotten" if state is None else state.name.lower()
        level = logging.WARNING if state is State.DEAD else logging.INFO
        fields = {"member": name, "state": word}
        verb = "has" if state is State.LEFT else "is"
        _log.log(level, "%s (%016x) %s %s", name, record.member, verb, word, extra=fields)
        self._tell_watchers(
            {
                "node": name,
                "replica": f"{record.member:016x}",
                "region": record.profile.region,
                "state": word,
                "previous": None if previous is None else previous.name.lower(),
                "generation": record.generation,
                "time_us": now_us(),
            }
        )

    def _schedule_update(self) -> None:
        """Update the connections in the next turn of the loop, once for all changes until then."""
        if not self._has_changes and not self._closing:
            self._has_changes = True
            asyncio.get_running_loop().call_soon(self._update_connections)

    def _save_members(self, peers: bytes) -> None:
        """Write the mesh's known members to the store, in its thread."""
        store = self._runtime.store
        self._unsaved_members = peers

        def write() -> None:
            store.put_metadata({MESH_MEMORY: peers})
            store.sync()

        def written(_: Any, error: BaseException | None) -> None:
            # ``_maintain`` tries again once the store is repaired.
            if error is not None:
                _log.info("the mesh's known members could not be saved: %s", error)
            elif self._unsaved_members is peers:
                self._unsaved_members = None

        if not self._runtime.closed and self._runtime.broken is None:
            self._runtime.run_in_store(write, written)

    def _ring_changed(self, dump: bytes) -> None:
        """Save a changed key ring, close connections of removed keys, and announce its keys."""
        self._save_ring(dump)
        self._peers.end_removed_keys()
        if self._sockets is not None and self.ring is not None:
            opening = {key.id for key in self.ring.for_streams(now_us())}
            self._sockets.end_streams(
                lambda seal: isinstance(seal, StreamSeal) and seal.key not in {None, *opening}
            )
        self._announce_profile()

    def _announce_profile(self) -> None:
        mesh, driver = self.mesh, self.driver
        if mesh is not None and driver is not None:
            driver.command(lambda now, wall: mesh.update(self._profile(), now, wall))

    def check_ring_file(self) -> None:
        """Raise ``ConditionFailed`` if the ring's file cannot be written.

        Called before a new key is added.
        """
        error = None if self.ring is None else self._save_ring(self.ring.dump())
        if error is not None:
            raise ConditionFailed(
                error.message,
                hint="let the node write it; if it is mounted, replace it by a new ring on every "
                "node and send each SIGHUP",
            ) from error

    def _save_ring(self, dump: bytes) -> ConfigError | None:
        """Write the ring's file; return the error if that fails.

        Keys that are not in the file are not announced as held, so that a rotation waits: this node
        would lack them after a restart.
        """
        path = ring_path(self._settings)
        if path is None or self.ring is None:
            return None
        before = self.ring_file_error
        failure: ConfigError | None = None
        try:
            save_ring(path, dump)
            self.ring_file_error, self._unsaved_keys = "", frozenset()
        except ConfigError as error:
            failure = error
            # A read-only mount is replaced by the operator, and may contain all keys that a start
            # needs: then there is no alarm.
            kept = read_ring(path)
            self.ring_file_error = "" if kept and self.ring.can_start_from(kept) else error.message
            self._unsaved_keys = frozenset(self.ring.ids).difference(kept.ids if kept else ())
        if self.ring_file_error and self.ring_file_error != before:
            self._alarm("key ring", self.ring_file_error)
        return failure

    def _save_ring_again(self) -> None:
        """Write the ring's file again, if the last attempt failed."""
        if self.ring is not None and self.ring_file_error:
            self._save_ring(self.ring.dump())
            if not self.ring_file_error:
                self._announce_profile()

    def reload_ring(self) -> bool:
        """Take new keys from the ring's file; return whether there were any.

        A later state of the same ring is merged. The keys of another ring are installed, as
        ``crdtmem keyring install --from`` does. If a node was excluded, the first key of the other
        ring replaces all keys instead. Raises ``ConfigError`` and ``ConditionFailed``.
        """
        path, ring = ring_path(self._settings), self.ring
        if path is None or ring is None:
            return False
        given, before = load_ring(path), ring.state_hash
        if ring.is_related(given):
            self.command(lambda mesh, now, wall: self._join_ring(mesh, given, now, wall))
        elif self._runtime.engine.epoch.excluded and self.key_connections is not None:
            self.exchange_ring(given.primary.material)
        else:
            for key in given.live:
                self._install_key(key.material)
        return ring.state_hash != before

    def _join_ring(self, mesh: Mesh, given: Keyring, now_us: int, wall_us: int) -> list[Effect]:
        assert self.ring is not None
        self.ring.merge(given.state(), wall_us)
        return mesh.update(self._profile(), now_us, wall_us)

    def exchange_ring(self, material: bytes) -> None:
        """Replace all keys by a new one, and deliver it sealed to the key pair of each member."""
        self.command(lambda mesh, now, wall: mesh.exchange_ring(material, now, wall))
        assert self.key_connections is not None
        self.key_connections.delivery.changed()
        self._request_ring(self.views())

    def announce(self) -> None:
        """Publish the profile again, for members that could not open its last broadcast."""
        self.command(lambda mesh, now, wall: mesh.update(self._profile(), now, wall))

    def _adopt_ring(self, state: bytes) -> None:
        if self.is_running:
            self.command(lambda mesh, now, wall: mesh.adopt_ring(state, now, wall))

    def _request_ring(self, views: Sequence[MemberView]) -> None:
        """Request the ring from members that share no key with this node or have a later ring."""
        if self.key_connections is None or self._closing:
            return
        engine = self._runtime.engine
        epoch = engine.epoch
        places = {view.record.member: view.record.profile.stream_address for view in views}
        places = {**self._saved_addresses, **places}
        others = {one: key for one, key in epoch.identities().items() if one != epoch.own}
        self.key_connections.delivery.know(
            {bytes.fromhex(key): places.get(one, "") for one, key in others.items()},
            [bytes.fromhex(key) for key in epoch.excluded.values() if key],
            [bytes.fromhex(key) for key in epoch.evicted_identities()],
        )
        reached = {places[view.record.member] for view in views if view.state is State.ALIVE}
        if not any(session.replica for session in engine.sync.info()):
            # Losing every connection may mean that the others have exchanged the key ring. Ask all
            # of them now, since the mesh takes much longer to declare them dead.
            reached = set()
        self.key_connections.send_due_requests(
            {*self._settings.join, *self._settings.peers}, reached
        )

    def _install_key(self, material: bytes) -> None:
        try:
            self.command(lambda mesh, now, wall: mesh.install_key(material, now, wall))
        except GossipError as error:
            raise ConfigError(str(error.args[0]), hint=error.hint) from error

    def _alarm(self, name: str, message: str) -> None:
        self._runtime.alarm(Alarm(name, message, {}))

    # ------------------------------------------------------------------ connections

    def _connections_changed(self) -> None:
        self._links.set_connected(self._runtime.engine.sync.by_replica, steady_us())
        self._update_connections()

    def _update_connections(self) -> None:
        """Update ``ConnectionPlanner`` and carry out its decisions; repeat after ``_UPDATE_S``."""
        if self._closing or self.mesh is None or self._has_defect():
            # Nothing would lift the refusals any more.
            self._runtime.engine.sync.declined = frozenset()
            return
        at_us = steady_us()
        self._annotate(at_us)
        due = at_us >= self._maintenance_due_us
        if due or self._has_changes:
            self._has_changes = False
            views = self.mesh.members()
            self._links.see_mesh(views, self.mesh.peers_to_stream(), self._settings.region, at_us)
            if due and self.is_running:
                self._maintenance_due_us = at_us + _MAINTENANCE_US
                self._maintain(self.mesh, views, at_us)
        runtime, sync = self._runtime, self._runtime.engine.sync
        actions = self._links.due_actions(
            at_us,
            runtime.engine.epoch.leaving,
            lambda: sync.link_load(runtime.steady_us(), self._peers.unproven()),
            runtime.engine.epoch.short_lived,
        )
        sync.declined = actions.declined
        self._peers.dial(actions.dial)
        self._peers.hang_up(actions.hang_up)
        if actions.compare:
            runtime.attempt(lambda: sync.compare_with(actions.compare, runtime.steady_us()))
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(_UPDATE_S, self._update_connections)

    @property
    def is_running(self) -> bool:
        """Whether the mesh was started, and has not ended."""
        return self.mesh is not None and self.driver is not None and not self.driver.closed

    def _has_defect(self) -> bool:
        """Return whether the mesh stopped with a defect; raise the alarm once. Connections stay."""
        defect = None if self.driver is None else self.driver.defect
        if defect is not None and not self._has_reported_defect:
            self._has_reported_defect = True
            self._alarm("mesh", f"the mesh found a defect of its own and stopped: {defect!r:.300}")
        return defect is not None

    def _maintain(self, mesh: Mesh, views: Sequence[MemberView], at_us: int) -> None:
        """Exchange state with the engine, and repeat failed writes and requests.

        The engine gets the clock offsets that probes measured, and the notice of an exclusion; the
        mesh forgets evicted members.
        """
        engine = self._runtime.engine
        engine.skew.probed_us = {
            view.record.member: certain_offset_us(view.clock_offset_us, view.round_trip_us or 0)
            for view in views
            if view.state is State.ALIVE and view.clock_offset_us is not None
        }
        connections = self.key_connections
        if connections is not None and connections.delivery.is_excluded and not self.is_excluded:
            engine.sync.is_excluded = True
            self._runtime.apply(())
        living = {view.record.member for view in views if view.state <= State.SUSPECT}
        listed = {view.record.member for view in views}
        gone = engine.epoch.settled.keys() - living
        # An evicted member that the mesh no longer lists is forgotten too, one time: the mesh would
        # otherwise keep dialling its saved address.
        for member in sorted(gone & listed | gone - self._forgotten):
            self._forget(member)
        self._forgotten |= gone

        if self._unsaved_members is not None and at_us >= self._keep_us:
            self._keep_us = at_us + _SAVE_RETRY_US
            self._save_members(self._unsaved_members)
        self._save_ring_again()
        self._request_ring(views)
        self._report_failed_contact(mesh, at_us)
        self._incarnation.claim_if_due(
            at_us, mesh.me.generation, partial(self._start_next_incarnation, mesh)
        )

    def _report_failed_contact(self, mesh: Mesh, at_us: int) -> None:
        """Raise the alarms for refused connections and for a ``join`` without any answer.

        The first is raised at most once a minute, the second once. Both are needed, since each node
        sees only its own side of a wrong key ring.
        """
        sockets = self._sockets
        assert sockets is not None
        refused = sockets.counters[_REFUSED_CONNECTIONS]
        refused += mesh.counters["datagrams refused: AuthenticationFailed"]
        # A refused connection names host and reason. Datagrams do not, so several are needed.
        enough = refused - self._refused >= (1 if sockets.refusal else _REFUSED_DATAGRAMS)
        if enough and at_us >= self._refusal_alarm_due_us:
            self._refusal_alarm_due_us = at_us + _REFUSAL_ALARM_PAUSE_US
            self._alarm(
                "mesh: strangers",
                f"{refused - self._refused} datagrams and connections were refused: of another "
                "cluster, or sealed with a key that this node does not hold; the last connection "
                f"was from {sockets.refusal or 'no node'}",
            )
            self._refused = refused
        if self._awaits_answer and at_us >= self._started_us + _NO_ANSWER_US:
            self._awaits_answer = False
            if others := [seed for seed in self._settings.join if not mesh.is_own(seed)]:
                cause = self._strangers(others) or (
                    f"no node answers at {', '.join(others)}: it does not run yet, or cannot be "
                    "reached"
                )
                self._alarm("mesh: alone", f"{cause}; this node keeps trying")

    def _strangers(self, seeds: Sequence[str]) -> str:
        """Return a sentence about the seeds that refuse this node's seal; empty if none does."""
        sockets, alive = self._sockets, self._alive_addresses()
        found = [one for one in seeds if one not in alive and sockets and sockets.is_stranger(one)]
        if not found:
            return ""
        return f"a node listens at {', '.join(found)} and has another key ring or cluster name"

    def _alive_addresses(self) -> list[str]:
        alive = [one for one in self.views() if one.state is State.ALIVE]
        return [one.record.profile.gossip_address for one in alive]

    @property
    def is_excluded(self) -> bool:
        """Whether a member has told this node that it is excluded from the cluster."""
        return self._runtime.engine.sync.is_excluded

    @property
    def is_evicted(self) -> bool:
        """Whether a member that shares no ring key has told this node that it is evicted.

        A node that shares one learns of its eviction by replication.
        """
        return self.key_connections is not None and self.key_connections.delivery.is_evicted

    def admission_diagnosis(self) -> tuple[str, str]:
        """Return the likely reason why no member has admitted this node, and a remedy."""
        seeds = *self._settings.join, *self._settings.peers
        named = ", ".join(seeds)
        if not named:
            return (
                "the settings of this node name no member",
                f"name a running member with --join HOST:PORT, and copy its key ring; {_FOUNDING}",
            )
        engine = self._runtime.engine
        if not all(engine.state.vector.dominates(one.vector) for one in engine.sync.info()):
            return (
                "a node is connected, but its memory, which holds the admission, does not arrive",
                "crdtmem doctor tries the link, and names the cause",
            )
        if cause := self._strangers(seeds):
            cluster = self._settings.cluster
            return cause, f"copy the key ring of a member; the setting cluster is {cluster!r} here"
        if alive := self._alive_addresses():
            # A seed may be another name of the address that its node announces.
            answering = ", ".join([seed for seed in seeds if seed in alive] or alive[:1])
            return (
                f"a node answers at {answering}, with the right key ring and cluster name",
                "wait some seconds; if the alarm stays, run crdtmem doctor there: it may wait too",
            )
        return (
            f"no node answers at {named}",
            f"start one, or correct --join HOST:PORT; both TCP and UDP have to pass; {_FOUNDING}",
        )

    def _forget(self, member: int) -> None:
        # The mesh may never have met the member, or have forgotten it.
        with contextlib.suppress(UnknownMember):
            self.command(lambda mesh, now, wall: mesh.forget(member, now, wall))

    def _annotate(self, at_us: int) -> None:
        """Put the hash of the published version vector into the probes."""
        vector = self._runtime.engine.state.vector
        if vector is self._announced_vector or self.mesh is None:
            return
        self._announced_vector = vector
        annotation = published_hash(self._runtime.engine.state)[:_ANNOTATION_BYTES]
        self.mesh.annotate(annotation)
        self._links.own(annotation, at_us)

    # ------------------------------------------------------------------ for operators

    def views(self) -> list[MemberView]:
        """Return every other member that the mesh knows."""
        return [] if self.mesh is None else self.mesh.members()

    def liveness(self) -> dict[int, Liveness]:
        """Return the state of every other member, and of every other node that the mesh knows.

        All that shows or acts on a death reads it here, not from ``views``. The health check calls
        this every second, which also publishes the changes that no probe has caused.
        """
        engine, views = self._runtime.engine, {view.record.member: view for view in self.views()}
        members = (engine.epoch.members | views.keys()) - {engine.replica_id}
        self._judge.keep(members)
        judged = self._judged(sorted(members), views)
        for member in judged.keys() & views.keys() & self._reported.keys():
            self._report(views[member].record, judged[member].state)
        return judged

    def _judged(self, members: list[int], views: Mapping[int, MemberView]) -> dict[int, Liveness]:
        at_us, found = steady_us(), signs_of(members, views, self._runtime)
        return {member: self._judge.judge(member, signs, at_us) for member, signs in found}

    def wanted_peers(self) -> set[int]:
        """Return the members to which the mesh asks for a connection."""
        return set() if self.mesh is None else self.mesh.peers_to_stream()

    def saved_address(self, member: int) -> str:
        """Return a member's address as an earlier run knew it; empty if it knew none."""
        return self._saved_addresses.get(member, "")

    async def try_link(self, member: int, address: str, patience_s: float) -> Trial:
        """Try the path to a member; raises ``ConditionFailed`` if the mesh does not run."""

        async def echo() -> int:
            sequence = secrets.randbits(64)
            answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
            self._echoes[sequence] = answer
            try:
                self.command(lambda mesh, _now, _wall: mesh.echo(address, sequence))
                return await answer
            finally:
                del self._echoes[sequence]

        assert self.mesh is not None, "start comes first"
        return await try_link(
            member,
            self._routes.get(address, address),
            patience_s,
            frame=self.mesh.echo_frame(FILLER_BYTES),
            seal=partial(self._connection_seal, True),
            echo=echo,
        )

    def watch(self) -> asyncio.Queue[dict[str, Any]]:
        """Return a queue of future state changes of members; end it with ``unwatch``.

        It holds at most ``_MOST_QUEUED_CHANGES`` changes, and then drops the oldest.
        """
        queue: asyncio.Queue[dict[str, Any]] = asyncio.Queue(_MOST_QUEUED_CHANGES)
        self._watchers.add(queue)
        return queue

    def unwatch(self, queue: asyncio.Queue[dict[str, Any]]) -> None:
        """Stop filling a queue that ``watch`` returned. Idempotent."""
        self._watchers.discard(queue)

    def _tell_watchers(self, event: dict[str, Any]) -> None:
        for queue in self._watchers:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(event)

    def command(self, run: Callable[[Mesh, int, int], list[Effect] | None]) -> None:
        """Call ``run(mesh, now_us, wall_us)``, and carry out the effects that it returns.

        Raises ``ConditionFailed`` if the mesh does not run, and the exceptions of ``run``.
        """
        mesh, driver = self.mesh, self.driver
        if mesh is None or driver is None or driver.closed:
            raise ConditionFailed(
                "the mesh of this node does not run", hint="see its alarms; start the node again"
            )
        mesh.withholds_keys = bool(self._runtime.engine.epoch.excluded)
        try:
            driver.command(lambda now, wall: run(mesh, now, wall))
        except KeyringError as error:
            if "withheld" not in error.details:
                raise
            raise ConditionFailed(str(error.args[0]), hint=error.hint, withheld=True) from error
