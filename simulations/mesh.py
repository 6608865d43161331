"""Runs the production ``gossip.Mesh`` of a simulated machine on the event heap.

The mesh decides which nodes find each other, which are considered dead, and which exchange streams.
So it is tested together with the replicas, under the same faults and from the same seed.
``VirtualMesh`` does what ``gossip.driver`` and ``crdtmem.node.peers`` do in production: it passes
time and input to the mesh, sets its timer, carries out its effects in order, and lets
``node.peers.topology`` choose streams. Datagrams and exchanges use the world's network. The mesh's
memory is metadata of the simulated store. Its generation is the store's boot number, raised above
the generation of a copy. Its key ring is kept beside the store.

The steady clock of each process starts at a random number, so code that mixes two machines' clocks
fails.

All input goes through ``Machine.enter``. Nothing scheduled by one process runs in the next. A late
timer lets the mesh process received input first. Each exchange is reported once, unless its process
has ended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final

from crdtmem.node.peers.topology import (
    MESH_MEMORY,
    MESH_OFFSET,
    ConnectionPlanner,
    generation_of,
    offset_bytes,
)
from crdtmem.replica.effects import Alarm
from crdtmem.replication.anti_entropy import vector_hash
from crdtmem.testing.world.event_heap import Event
from gossip.effects import (
    Annotated,
    Answer,
    Deliver,
    Effect,
    KeyringChanged,
    MemberChanged,
    Outlived,
    Remember,
    SendDatagram,
    Warn,
)
from gossip.effects import Exchange as Asked
from gossip.errors import Rejected
from gossip.key_delivery import Delivery, Request
from gossip.mesh import Mesh
from gossip.messages import Profile, Record, State
from gossip.pool.incarnation import IncarnationSchedule
from gossip.wire.keyring import Keyring
from gossip.wire.node_keys import NODE_KEY_BYTES, NodeKey
from gossip.wire.sealed_datagrams import SESSION_BYTES, Seal
from gossip.wire.sealed_streams import KEYS, SALT_BYTES, StreamSeal, stream_prefix
from simulations.environment import Computer, MeshKind
from simulations.executor import VirtualExecutor
from simulations.mesh_streams import Exchange

LABEL: Final = "simulated"
"""The cluster's label."""

_PORT: Final = ":7946"
_LATE_US: Final = 10_000
_LOOK_US: Final = 200_000
_ANNOTATION_BYTES: Final = 8
_ASK_US: Final = 1_000_000
_REQUEST: Final = stream_prefix(KEYS) + b"?"
_ANSWER: Final = stream_prefix(KEYS) + b"!"
_UNREAD: Final = 256
"""How many datagrams wait for a paused process, as in a socket's buffer."""


def address_of(name: str) -> str:
    """Return the mesh address of a machine."""
    return name + _PORT


def name_of(address: str) -> str:
    """Return the name of the machine at a mesh address."""
    return address.removesuffix(_PORT)


class VirtualMesh:
    """The mesh of one run of a machine's process."""

    def __init__(self, machine: Computer, executor: VirtualExecutor, kind: MeshKind) -> None:
        self.machine = machine
        self.executor = executor
        self.kind = kind
        self.chance: Random = machine.world.kernel.random(
            f"mesh/{machine.name}/{machine.run_number}"
        )
        self.mesh: Mesh
        self.targets: dict[str, int] = {}
        """The machines to have a stream with, each with the replica expected there."""
        self.largest_datagram = 0
        self.left = False
        self._steady_us = self.chance.randrange(10**12) - machine.world.kernel.now_us
        self._links: ConnectionPlanner
        self._timer: Event | None = None
        self._timer_us = 0
        self._catching_up = False
        self._looking = False
        self._look_event: Event | None = None
        self._unread = 0
        self._due: deque[Effect] = deque()
        self._is_carrying_out = self._has_member_changes = False
        self._published_vector: Any = None
        self.incarnation_schedule = IncarnationSchedule(Random(self.chance.getrandbits(64)))
        self._make()

    def _make(self) -> None:
        machine, engine, store = self.machine, self.executor.engine, self.machine.store
        assert store is not None, "a mesh starts after the store is open"
        self.ring = None
        if self.kind.sealed:
            held, first = machine.ring, machine.world.mesh_key
            self.ring = Keyring.load(held) if held else Keyring([first])
        metadata = store.metadata()
        generation = generation_of(store.boot.boot, metadata)
        self.mesh = Mesh(
            Record(engine.replica_id, generation, 0, self._profile()),
            self.kind.near,
            self.kind.wide,
            Random(self.chance.getrandbits(64)),
            Seal(LABEL, self.ring, self.chance.randbytes(SESSION_BYTES)),
            metadata.get(MESH_MEMORY, b""),
        )
        self.keys = None if self.ring is None else KeyDelivery(self, self.ring)
        self.left = False
        self.incarnation_schedule.cancel()
        self._links = ConnectionPlanner(engine.replica_id, address_of(machine.name))
        self._published_vector = None

    def _profile(self) -> Profile:
        machine = self.machine
        address = address_of(machine.name)
        return Profile(
            name=machine.name_in_mesh or machine.name,
            region=machine.region,
            gossip_address=address,
            stream_address=address,
            software="simulated",
            keys=() if self.ring is None else self.ring.ids,
        )

    # ------------------------------------------------------------------ membership

    def start(self) -> None:
        """Join the mesh."""
        self.machine.world.report("meshed", self.machine)
        seeds = [address_of(name) for name in self.machine.seeds]
        self.command(lambda now, wall: self.mesh.start(now, wall, seeds))
        if self.keys is not None:
            self.keys.start()
        self._look()

    def leave(self) -> None:
        """Depart, and send nothing more."""
        if not self.left:
            self.left = True
            self.machine.world.note("leave", self.machine.name)
            self.machine.world.report("left", self.machine)
            self._carry_out(self.mesh.leave(self.now_us(), self.machine.clock.now_us()))

    def broadcast(self, payload: bytes) -> None:
        """Send a payload to all members of the own region."""
        if not self.left:
            self.machine.world.note("broadcast", self.machine.name)
            self.machine.world.report("broadcast", self.machine, payload)
            self.command(lambda now, wall: self.mesh.broadcast(payload, now, wall))

    def begin_again(self) -> None:
        """Depart, and join as a new member after the replica id has changed."""
        self.leave()
        self._make()
        self.start()

    def _outlived(self, generation: int, *, over: bool = True) -> None:
        before_us = self.incarnation_schedule.due_us
        note = self.incarnation_schedule.heard if over else self.incarnation_schedule.heard_of
        note(generation, self.now_us())
        due_us = self.incarnation_schedule.due_us
        if before_us != due_us and due_us is not None:
            at_us = due_us - self._steady_us
            self.machine.world.kernel.at(at_us, self.fire, self._succeed)

    def _succeed(self) -> None:
        """Start a new generation above that of a copy that has ended, once it is durable."""
        mesh, store, executor = self.mesh, self.machine.store, self.executor
        generation = self.incarnation_schedule.take(self.now_us(), mesh.me.generation)
        if generation is None or store is None or self.left:
            return
        if executor.closed or executor.broken is not None:
            return

        def write() -> None:
            offset = offset_bytes(generation, store.boot.boot, store.metadata())
            store.put_metadata({MESH_OFFSET: offset})
            store.sync()

        def written(_: Any, error: BaseException | None) -> None:
            if self.mesh is not mesh or self.left:
                return
            if error is not None:
                self._outlived(generation - 1)
                return
            self.machine.world.sometimes("a copy's life was outbid")
            self.machine.world.note("outlived", self.machine.name)
            self.machine.world.report("outlived", self.machine)
            # No departure: the member stays alive, and its peers must not see it leave.
            self._make()
            self.start()

        self.command(mesh.remember)
        executor.run_in_store(write, written)

    # ------------------------------------------------------------------ time

    def now_us(self) -> int:
        """Return the steady clock of this process."""
        return self.machine.world.kernel.now_us + self._steady_us

    def command(self, run: Callable[[int, int], list[Effect]]) -> None:
        """Call the mesh, carry out its effects, and set its timer."""
        self._carry_out(run(self.now_us(), self.machine.clock.now_us()))
        self._set_timer()

    def _set_timer(self) -> None:
        due_us = None if self._catching_up else self.mesh.next_deadline_us()
        if due_us is None:
            return
        if self._timer is not None:
            if self._timer_us <= due_us:
                return
            self._timer.cancel()
        self._timer_us = due_us
        at_us = due_us - self._steady_us
        self._timer = self.machine.world.kernel.at(at_us, self.fire, self._wake)

    def fire(self, work: Callable[[], None]) -> None:
        """Run work of this process, unless it has ended."""
        self.machine.fire(self.executor, work)

    def _wake(self) -> None:
        self._timer = None
        if self.now_us() - self._timer_us > _LATE_US:
            # Received input is processed first, or the mesh would miss answers that have arrived.
            self._catching_up = True
            self.machine.world.kernel.after(0, self.fire, self._caught_up)
        else:
            self._timeout()

    def _caught_up(self) -> None:
        self._catching_up = False
        self._timeout()

    def _timeout(self) -> None:
        due_us = self.mesh.next_deadline_us()
        if due_us is not None and due_us <= self.now_us():
            self.command(self.mesh.handle_timeout)
        else:
            self._set_timer()

    # ------------------------------------------------------------------ input

    def datagram(self, source: str, data: bytes) -> None:
        """Receive a datagram. A paused process drops those beyond its socket's buffer."""
        if self.machine.paused:
            self._unread += 1
            if self._unread > _UNREAD:
                return
        self.fire(partial(self._datagram, address_of(source), data))

    def _datagram(self, source: str, data: bytes) -> None:
        self._unread = 0
        if self.keys is not None and data.startswith((_REQUEST, _ANSWER)):
            self.keys.take(name_of(source), data)
            return
        self.command(lambda now, wall: self.mesh.receive_datagram(data, source, now, wall))

    def asked(self, exchange: Exchange, frame: bytes) -> None:
        """Receive the request of an exchange."""
        self.fire(partial(self._asked, exchange, frame))

    def _asked(self, exchange: Exchange, frame: bytes) -> None:
        answered = False

        def ask(now: int, wall: int) -> list[Effect]:
            nonlocal answered
            effects = self.mesh.receive_stream(exchange, frame, now, wall)
            answered = any(isinstance(effect, Answer) for effect in effects)
            return effects

        self.command(ask)
        if not answered:
            exchange.refuse()

    def stream_seal(self, *, initiator: bool) -> StreamSeal:
        """Return a new seal for one stream."""
        return StreamSeal(
            LABEL, self.ring, self.chance.randbytes(SALT_BYTES), initiator=initiator,
            wall_us=self.machine.clock.now_us(),
        )  # fmt: skip

    # ------------------------------------------------------------------ effects

    def _carry_out(self, effects: Sequence[Effect]) -> None:
        self._due.extend(effects)
        if self._is_carrying_out:
            return
        self._is_carrying_out = True
        try:
            while self._due:
                self.machine.before_effect()
                self._do(self._due.popleft())
                if self._has_member_changes and not self._due:
                    # Once for all changes of a message, as a node does.
                    self._has_member_changes = False
                    self._update_links()
        finally:
            self._is_carrying_out = False

    def _do(self, effect: Effect) -> None:
        machine, world = self.machine, self.machine.world
        match effect:
            case SendDatagram(address, data):
                self.largest_datagram = max(self.largest_datagram, len(data))
                there = name_of(address)
                if there in world.network.endpoints:
                    world.network.send_datagram(machine.name, there, data)
            case Asked():
                self._ask(effect)
            case Answer(exchange, frame):
                exchange.answer(frame)
            case MemberChanged():
                state = "gone" if effect.gone else effect.state.name.lower()
                member = effect.record.member & 0xFFFF_FFFF
                world.note("member", machine.name, state, member)
                world.report("member_changed", machine, effect)
                self._has_member_changes = True
            case Annotated(member, annotation):
                self._links.heard(member, annotation, self.now_us())
                self.look_soon()
            case Outlived(generation, over):
                self._outlived(generation, over=over)
            case Remember(peers):
                self._keep(peers)
            case KeyringChanged(dump):
                machine.ring = dump
                self.command(lambda now, wall: self.mesh.update(self._profile(), now, wall))
            case Warn(name, message, details):
                world.alarmed(machine, Alarm(f"mesh: {name}", message, dict(details)))
                if name == "doubled" and details["member"] == self.mesh.me.member:
                    self._links.doubled(details["address"], details["other_address"])
                    self.look_soon()
            case Deliver():
                world.note("delivered", machine.name)
                world.report("delivered", machine, effect)

    def _ask(self, asked: Asked) -> None:
        machine = self.machine
        seal, mesh = self.stream_seal(initiator=True), self.mesh

        def told(answer: bytes | None, refused: bool) -> None:
            self.fire(partial(report, answer, refused))

        def report(answer: bytes | None, refused: bool) -> None:
            if self.mesh is mesh:
                self.command(
                    lambda now, wall: mesh.exchanged(
                        asked.number, answer, now, wall, refused=refused
                    )
                )

        there = name_of(asked.address)
        exchange = Exchange(machine.world.network, machine.name, there, seal, told)
        exchange.begin(asked.frame, asked.timeout_us)

    def _keep(self, peers: bytes) -> None:
        store, executor = self.machine.store, self.executor
        assert store is not None

        def write() -> None:
            store.put_metadata({MESH_MEMORY: peers})
            store.sync()

        if not executor.closed and executor.broken is None:
            # A failure is harmless: the next commit repairs the store, and the mesh repeats this.
            executor.run_in_store(write, lambda *_: None)

    # ------------------------------------------------------------------ streams

    def _update_links(self) -> None:
        mesh = self.mesh
        self._links.see_mesh(
            mesh.members(), mesh.peers_to_stream(), self.machine.region, self.now_us()
        )
        self._look()

    def connections_changed(self) -> None:
        """Update the links after a stream was greeted or has ended."""
        self._links.set_connected(self.executor.engine.sync.by_replica, self.now_us())
        self.look_soon()

    def look_soon(self) -> None:
        """Schedule ``_look`` for the next fifth of a second on the steady clock.

        A node looks at each of these times. Here, those without any news are left out.
        """
        if not self._looking:
            self._looking = True
            pause_us = _LOOK_US - self.now_us() % _LOOK_US
            self.machine.world.kernel.after(pause_us, self.fire, self._look_now)

    def _look_now(self) -> None:
        self._looking = False
        self._look()

    def _look(self) -> None:
        """Dial, close and compare as the planner requests, and schedule the next check."""
        if self.left:
            return
        machine, engine, now_us = self.machine, self.executor.engine, self.now_us()
        vector = engine.state.vector
        if vector is not self._published_vector:
            self._published_vector = vector
            annotation = vector_hash(vector)[:_ANNOTATION_BYTES]
            self.mesh.annotate(annotation)
            self._links.own(annotation, now_us)
        due = self._links.due_actions(
            now_us,
            engine.epoch.leaving,
            lambda: engine.sync.link_load(self.executor.steady_us(), machine.unproven()),
            engine.epoch.short_lived,
        )
        engine.sync.declined = due.declined
        self.targets = {name_of(address): replica for replica, address in due.dial.items()}
        for name in self.targets:
            if name in machine.world.network.endpoints:
                machine.dial(name)
        machine.hang_up(due.hang_up)
        if due.compare:
            self.executor.attempt(
                lambda: engine.sync.compare_with(due.compare, self.executor.steady_us())
            )
        self._look_later(self._links.next_deadline_us(now_us))

    def _look_later(self, due_us: int | None) -> None:
        if self._look_event is not None:
            self._look_event.cancel()
        if due_us is not None:
            at_us = due_us - self._steady_us
            self._look_event = self.machine.world.kernel.at(at_us, self.fire, self.look_soon)

    def seeks(self, name: str) -> bool:
        """Return whether a stream to a machine is wanted and missing."""
        if name not in self.targets:
            return False
        return self.targets[name] not in self.executor.engine.sync.by_replica


class KeyDelivery:
    """Delivers the key ring to members that hold none of its keys.

    The state machine is the production code, ``gossip.key_delivery``. Its frames travel as
    datagrams here, so they are lost, delayed, duplicated, altered and replayed like all others.
    Every machine knows the public keys of all machines, as from their membership records.
    """

    def __init__(self, node: VirtualMesh, ring: Keyring) -> None:
        self._node = node
        self._ring = ring
        self._asked: dict[str, Request] = {}
        self.brought = 0
        """How often an answer changed this node's ring."""
        machine = node.machine
        chance = machine.world.kernel.random(f"key questions/{machine.name}/{machine.run_number}")
        self.delivery = Delivery("simulated", self._key_of(machine.name), ring, chance.randbytes)

    def _key_of(self, name: str) -> NodeKey:
        kernel = self._node.machine.world.kernel
        return NodeKey(kernel.random(f"node key/{name}").randbytes(NODE_KEY_BYTES))

    def start(self) -> None:
        """Register the public keys of all machines, and send due requests every second."""
        names = [name for name in self._node.machine.world.network.endpoints if name != self._name]
        self.delivery.know({self._key_of(name).public: name for name in names}, ())
        self._look_later()

    def exchange(self, key: bytes) -> None:
        """Replace every key of the ring by a fresh one, as after a leak."""
        node = self._node
        node.command(lambda now, wall: node.mesh.exchange_ring(key, now, wall))
        self.delivery.changed()
        self.look()

    @property
    def _name(self) -> str:
        return self._node.machine.name

    def _look_later(self) -> None:
        self._node.machine.world.kernel.after(_ASK_US, self._node.fire, self._look_again)

    def _look_again(self) -> None:
        if not self._node.left:
            self.look()
            self._look_later()

    def look(self) -> None:
        """Send the requests that are due."""
        node = self._node
        reached = {
            view.record.profile.stream_address.partition(":")[0]
            for view in node.mesh.members()
            if view.state is State.ALIVE
        }
        for request in self.delivery.requests(node.now_us(), (), reached):
            self._asked[request.address] = request
            self._send(request.address, _REQUEST + request.frame)

    def _send(self, there: str, data: bytes) -> None:
        self._node.machine.world.network.send_datagram(self._name, there, data)

    def take(self, source: str, data: bytes) -> None:
        """Handle a request or an answer. Malformed ones are counted and change nothing."""
        frame, node = data[len(_REQUEST) :], self._node
        try:
            if data.startswith(_REQUEST):
                self._send(source, _ANSWER + self.delivery.answer(frame, node.now_us()))
                return
            request = self._asked.get(source)
            ring = None if request is None else self.delivery.answered(request, frame)
        except Rejected:
            node.mesh.counters["key frames refused"] += 1
            return
        if ring is not None:
            before = self._ring.state_hash
            node.command(lambda now, wall: node.mesh.adopt_ring(ring, now, wall))
            if self._ring.state_hash != before:
                self.brought += 1
                self.delivery.changed()
