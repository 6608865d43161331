"""``Mesh``: one node's part in its region's pool and, as a gateway, in the wide-area pool.

Probing every node across oceans would be slow, expensive and full of false alarms. So all nodes of
a region form one pool, and the gateways of all regions (see ``regions.topology``) form another;
both are a ``Swim``. The active gateway of a region announces its region's view in the wide-area
pool, and the views of other regions at home; a node fetches the views that it lacks. Each packet
and frame names its pool; a node that is not in that pool answers with a referral.

A member's state comes from the nearest source: the node's own pool, the wide-area pool, or the view
of the member's region. If no gateway of a region answers, its members are suspect.

One port and one seal serve both pools. Exchanges of the pools and of the views have distinct
numbers. Each change is reported once, from whichever source. A node stays in the wide-area pool
until it stops, because leaving is final for a generation; if n members start one by one, about
2·ln n of them are ever elected.

Source: Consul's LAN and WAN pools.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from gossip.config import Config
from gossip.echo import ECHO, echo_frame, echo_request, handle_echo
from gossip.effects import (
    Annotated,
    Answer,
    Deliver,
    Effect,
    Exchange,
    MemberChanged,
    Remember,
    Warn,
)
from gossip.errors import KeyringError, Rejected, UnknownMember
from gossip.key_rotation import Rotation
from gossip.messages import Channel, Profile, Record, Referral, State
from gossip.pool.member_table import MemberView
from gossip.pool.saved_peers import SavedPeers
from gossip.pool.swim import Swim
from gossip.regions.gateway_lookup import WIDE, GatewayLookup, new_addresses
from gossip.regions.member_views import MemberViews
from gossip.regions.region_table import Regions
from gossip.regions.topology import Standing, gateways, peers_to_stream, standing_of, standing_of_me
from gossip.regions.view_exchange import ViewExchange
from gossip.wire.frame_codec import decode_frame, encode_frame
from gossip.wire.frames import Body, Frame, ViewRequest
from gossip.wire.keyring import parts_of_change
from gossip.wire.sealed_datagrams import Seal

if TYPE_CHECKING:
    from random import Random

_LOCAL, _FAR, _VIEWS = range(3)
_DOUBTED = (State.SUSPECT, State.DEAD)


def local_pool(region: str) -> str:
    """Return the tag of a region's pool."""
    return f"region:{region}"


class Mesh:
    """One node's mesh state machine. Each input returns the effects to carry out, in order."""

    def __init__(
        self,
        me: Record,
        local: Config,
        wide: Config,
        chance: Random,
        seal: Seal,
        remembered: bytes = b"",
    ) -> None:
        """``local`` and ``wide`` are the settings of the two pools. ``remembered`` is the last
        ``Remember`` of an earlier incarnation, or empty."""
        self.counters: Counter[str] = Counter()
        self._chance = chance
        self._seal = seal
        self._config = local
        self._wide_config = wide
        self._saved_peers = SavedPeers(remembered, self.counters)
        self._local = Swim(
            me, local_pool(me.profile.region), local, chance, seal, self._saved_peers[_LOCAL]
        )
        self._wide: Swim | None = None
        seal.doubts = self._has_earlier_incarnation
        self._regions = Regions(me.profile.region, local.members, chance)
        self._member_views = MemberViews(self._local, self._regions)
        self._view_exchange = ViewExchange(
            self._member_views, self._regions, local, chance, self.counters
        )
        self._gateway_lookup = GatewayLookup(
            self._member_views,
            self._regions,
            self._view_exchange,
            self._saved_peers,
            seal,
            local,
            chance,
        )
        self._rotation = Rotation(seal.keyring, self.counters)
        self.withholds_keys = False
        """Whether no new key may be broadcast, since an excluded node could hold the ring."""
        self._annotation = b""
        self._running = False
        self._candidate_us: int | None = None

    # ------------------------------------------------------------------ inputs

    def start(self, now_us: int, wall_us: int, seeds: Sequence[str]) -> list[Effect]:
        """Start. The seeds are addresses of members of any region."""
        self._running = True
        self._gateway_lookup.add_seeds(seeds)
        self._gateway_lookup.look_soon(now_us)
        self._view_exchange.start(now_us)
        effects = self._process_effects(
            _LOCAL, self._local.start(now_us, wall_us, seeds), now_us, wall_us
        )
        return self._finish_input(effects, now_us, wall_us)

    def receive_datagram(self, data: bytes, source: str, now_us: int, wall_us: int) -> list[Effect]:
        """Handle one datagram. An invalid one is counted and changes nothing."""
        if not self._running:
            return []
        try:
            packet = self._seal.open(data, self._config)
        except Rejected as error:
            self.counters[f"datagrams refused: {type(error).__name__}"] += 1
            return []
        if packet.pool == ECHO:
            return handle_echo(packet, source, self.me.stamp, self._seal)
        swim = self._pool(packet.pool)
        if swim is None:
            return [*self._gateway_lookup.refer(packet, source, now_us)]
        swim.counters.bytes_received += len(data)
        effects: list[Effect] = []
        for message in packet.messages:
            if isinstance(message, Referral):
                effects += self._contact_referred(message, now_us, wall_us)
        effects += self._process_effects(
            self._kind(swim), swim.receive(packet, source, now_us, wall_us), now_us, wall_us
        )
        return self._finish_input(effects, now_us, wall_us)

    def receive_stream(self, stream: Any, frame: bytes, now_us: int, wall_us: int) -> list[Effect]:
        """Handle the one frame of a stream. The effects contain one ``Answer``, unless refused."""
        if not self._running:
            return []
        try:
            asked = decode_frame(frame, self._config)
        except Rejected as error:
            self.counters[f"frames refused: {type(error).__name__}"] += 1
            return []
        if asked.pool == ECHO:
            return [self._answer(stream, ECHO, asked.body)]
        if isinstance(asked.body, ViewRequest):
            return self._view_exchange.answer(stream, asked, asked.body)
        swim = self._pool(asked.pool)
        if swim is None:
            referral = self._gateway_lookup.referral(asked.pool, now_us, streamed=True)
            return [] if referral is None else [self._answer(stream, asked.pool, referral)]
        answered = swim.receive_frame(stream, asked, now_us, wall_us)
        effects = self._process_effects(self._kind(swim), answered, now_us, wall_us)
        return self._finish_input(effects, now_us, wall_us)

    def exchanged(
        self,
        number: int,
        frame: bytes | None,
        now_us: int,
        wall_us: int,
        *,
        refused: bool = False,
    ) -> list[Effect]:
        """Handle the outcome of an exchange: its answer, or ``None``.

        ``refused`` means that the peer's host refused the connection.
        """
        number, kind = divmod(number, 3)
        effects: list[Effect] = []
        body = None
        if frame is not None:
            try:
                body = decode_frame(frame, self._config).body
            except Rejected as error:
                self.counters[f"frames refused: {type(error).__name__}"] += 1
                frame = None
        if isinstance(body, Referral):
            effects += self._contact_referred(body, now_us, wall_us)
            frame = None
        if kind == _VIEWS:
            effects += self._numbered(self._view_exchange.exchanged(number, body, now_us))
            if self._wide is None:
                effects += self._saved_peers.save_remote_gateways(self._regions.gateway_addresses())
        else:
            swim = self._local if kind == _LOCAL else self._wide
            if swim is not None:
                ended = swim.exchanged(number, frame, now_us, wall_us, refused=refused)
                effects += self._process_effects(kind, ended, now_us, wall_us)
        return self._finish_input(effects, now_us, wall_us)

    def handle_timeout(self, now_us: int, wall_us: int) -> list[Effect]:
        """Handle all deadlines that have passed. A call before the next deadline does nothing."""
        effects: list[Effect] = []
        for kind, swim in self._swims():
            due_us = swim.next_deadline_us()
            if due_us is not None and due_us <= now_us:
                effects += self._process_effects(
                    kind, swim.handle_timeout(now_us, wall_us), now_us, wall_us
                )
        fetches, told = self._view_exchange.handle_timeout(now_us)
        effects += self._numbered(fetches)
        for swim, those in told:
            effects += self._process_effects(self._kind(swim), those, now_us, wall_us)
        if self._gateway_lookup.due(now_us):
            effects += self._exchange_gateway_addresses(now_us, wall_us)
        return self._finish_input(effects, now_us, wall_us)

    def next_deadline_us(self) -> int | None:
        """Return the next deadline, or ``None``."""
        due = [swim.next_deadline_us() for _, swim in self._swims()]
        due += [self._view_exchange.next_deadline_us(), self._gateway_lookup.next_deadline_us()]
        if self._running and self._wide is None:
            due.append(self._candidate_us)
        return min((at for at in due if at is not None), default=None)

    # ------------------------------------------------------------------ commands

    def join(self, addresses: Sequence[str], now_us: int, wall_us: int) -> list[Effect]:
        """Contact members at these addresses."""
        effects = self._in_each_pool(
            lambda swim: swim.join(addresses, now_us, wall_us), now_us, wall_us
        )
        self._gateway_lookup.add_seeds(addresses)
        if self._running:
            self._gateway_lookup.look_soon(now_us)
        return effects

    def leave(self, now_us: int, wall_us: int) -> list[Effect]:
        """Announce the departure in both pools, and stop."""
        # First, so that this node is not elected as a gateway while it leaves.
        self._running = False
        self._view_exchange.stop()
        self._gateway_lookup.stop()
        return self._in_each_pool(lambda swim: swim.leave(now_us, wall_us), now_us, wall_us)

    def remember(self, now_us: int, wall_us: int) -> list[Effect]:
        """Return a ``Remember`` now, if the peers have changed; ``leave`` does so too."""
        return self._in_each_pool(lambda swim: swim.remember(now_us), now_us, wall_us)

    def broadcast(self, payload: bytes, now_us: int, wall_us: int = 0) -> list[Effect]:
        """Broadcast a payload in the own region, with best effort. Raises ``TooLarge``."""
        effects = self._local.broadcast(payload, now_us)
        return self._finish_input(
            self._process_effects(_LOCAL, effects, now_us, wall_us), now_us, wall_us
        )

    def echo(self, address: str, sequence: int) -> list[Effect]:
        """Send a datagram to an address; the answer of a member there causes ``Echoed``."""
        return [echo_request(address, sequence, self.me.stamp, self._seal)]

    def echo_frame(self, filler_bytes: int) -> bytes:
        """Return a frame with so many bytes of filler, which a member sends back on its stream."""
        return echo_frame(filler_bytes, self.me.stamp, self._config)

    def annotate(self, annotation: bytes) -> None:
        """Set the annotation, which is sent with every probe and answer. Raises ``TooLarge``."""
        self._local.annotate(annotation)
        self._annotation = annotation
        if self._wide is not None:
            self._wide.annotate(annotation)

    def update(self, profile: Profile, now_us: int, wall_us: int = 0) -> list[Effect]:
        """Publish a new profile. The region cannot change. Raises ``TooLarge``."""
        self._view_exchange.own_changed(now_us)
        return self._in_each_pool(lambda swim: swim.update(profile, now_us), now_us, wall_us)

    def forget(self, member: int, now_us: int, wall_us: int = 0) -> list[Effect]:
        """Remove a member from all tables, and stop contacting it. Raises ``UnknownMember``."""
        known = [kind for kind, swim in self._swims() if swim.knows(member)]
        if not known and self._regions.row(member) is None:
            raise UnknownMember(f"no member {member:016x} is known here", member=member)
        self._regions.forget(member)
        self._member_views.touch([member])
        effects: list[Effect] = []
        for kind, swim in self._swims():
            if kind in known:
                effects += self._process_effects(kind, swim.forget(member, now_us), now_us, wall_us)
        return self._finish_input(effects, now_us, wall_us)

    # ------------------------------------------------------------------ members

    @property
    def me(self) -> Record:
        """This node's record, as in the pool of its region."""
        return self._local.me

    def is_own(self, address: str) -> bool:
        """Return whether an address, such as a seed, is known to lead to this node."""
        return self._local.is_own(address)

    def members(self) -> list[MemberView]:
        """Return all other members, each with the source of its state."""
        return self._member_views.all()

    def view(self, member: int) -> MemberView | None:
        """Return one member with its state, or ``None`` if it is not listed."""
        return self._member_views.of(member)

    def gateways(self, region: str) -> tuple[int, ...]:
        """Return a region's gateways as this node sees them: the active one, then the second."""
        return gateways(self._standings(), region)

    def peers_to_stream(self) -> set[int]:
        """Return the members to which this node should keep a stream."""
        return peers_to_stream(standing_of_me(self.me), self._standings())

    def pool_counters(self) -> dict[str, Any]:
        """Return the counters of each pool by its tag."""
        return {swim.pool: swim.counters for _, swim in self._swims()}

    def _standings(self) -> list[Standing]:
        return [standing_of_me(self.me), *map(standing_of, self.members())]

    # ------------------------------------------------------------------ effects of the pools

    def _in_each_pool(
        self, command: Callable[[Swim], list[Effect]], now_us: int, wall_us: int
    ) -> list[Effect]:
        """Run a command in each pool of this node, and return all effects."""
        effects: list[Effect] = []
        for kind, swim in self._swims():
            effects += self._process_effects(kind, command(swim), now_us, wall_us)
        return self._finish_input(effects, now_us, wall_us)

    def _process_effects(
        self, kind: int, effects: Sequence[Effect], now_us: int, wall_us: int
    ) -> list[Effect]:
        """Return a pool's effects for the driver, and handle those that concern the mesh itself."""
        passed: list[Effect] = []
        for effect in effects:
            match effect:
                case Exchange(number):
                    passed.append(replace(effect, number=3 * number + kind))
                case MemberChanged(record):
                    self._member_views.touch([record.member])
                    if kind == _FAR:
                        passed += self._numbered(
                            self._view_exchange.gateway_changed(effect, now_us)
                        )
                        if effect.state is State.ALIVE:
                            # A member of the own region may be met in the wide-area pool first:
                            # then contact it in the region's pool too.
                            place = Referral(
                                record.profile.region, (record.profile.gossip_address,)
                            )
                            passed += self._contact_referred(place, now_us, wall_us)
                    else:
                        self._region_member_changed(effect, now_us)
                        if self._wide is not None and effect.state in _DOUBTED:
                            looked = self._wide.probe_now(record.member, now_us, wall_us)
                            passed += self._process_effects(_FAR, looked, now_us, wall_us)
                case Annotated(member):
                    if kind == _LOCAL or self._local.view(member) is None:
                        passed.append(effect)
                case Deliver(origin, payload, Channel.VIEWS):
                    swim = self._local if kind == _LOCAL else self._wide
                    assert swim is not None, "only pools that exist have effects"
                    passed += self._numbered(
                        self._view_exchange.handle_announcement(swim, origin, payload, now_us)
                    )
                case Deliver(_, payload, Channel.KEYS):
                    # The other pool may not have this change yet.
                    if self._rotation.take(payload, wall_us):
                        passed += self._broadcast_ring_change(payload, now_us, wall_us, but=kind)
                case Remember(peers):
                    passed.append(self._saved_peers.keep(kind, peers))
                case Warn():
                    tag = WIDE if kind == _FAR else self._local.pool
                    passed.append(replace(effect, details={**effect.details, "pool": tag}))
                case _:
                    passed.append(effect)
        return passed

    def _region_member_changed(self, change: MemberChanged, now_us: int) -> None:
        """Update the gateways and announcements after a change in the own region's pool."""
        self._view_exchange.own_changed(now_us)
        elected = self._view_exchange.gateways
        if len(elected) < 2 or change.record.member <= elected[-1]:
            # A member with a higher id than both gateways cannot change the election.
            self._view_exchange.gateways = self._elect()
            self._gateway_lookup.look_soon(now_us)
        if change.previous is None or change.previous > State.SUSPECT:
            # A new member has received no announcement yet.
            self._view_exchange.announce_soon(now_us, all_again=True)

    def _numbered(self, effects: Sequence[Effect]) -> list[Effect]:
        """Give the exchanges of views numbers that no pool uses."""
        return [
            replace(effect, number=3 * effect.number + _VIEWS)
            if isinstance(effect, Exchange)
            else effect
            for effect in effects
        ]

    def _finish_input(self, effects: list[Effect], now_us: int, wall_us: int) -> list[Effect]:
        """Add the effects that follow every input: key ring, gateway election, member changes."""
        effects += self._ring_changed(now_us, wall_us)
        effects += self._stand_for_election(now_us, wall_us)
        return effects + self._member_views.changes()

    # ------------------------------------------------------------------ the key ring

    def install_key(self, key: bytes, now_us: int, wall_us: int) -> list[Effect]:
        """Add a key to every member's ring, so that it can be used.

        Raises ``KeyringError``, always if ``withholds_keys``: then use ``exchange_ring``.
        """
        if self.withholds_keys:
            raise KeyringError(
                "a node was excluded from this cluster, and a broadcast key would reach it if it "
                "was given a valid ring",
                hint="exchange all keys, sealed to each member: keyring rotate --compromised",
                withheld=True,
            )
        return self._broadcast_ring_change(self._rotation.install(key), now_us, wall_us)

    def use_key(self, number: int, now_us: int, wall_us: int) -> list[Effect]:
        """Make a key the primary on every member. Raises ``KeyringError``, for example while a live
        member does not hold it."""
        return self._broadcast_ring_change(
            self._rotation.use(number, self.members()), now_us, wall_us
        )

    def remove_key(
        self, number: int, now_us: int, wall_us: int, *, compromised: bool = False
    ) -> list[Effect]:
        """Remove a key from every ring. Raises ``KeyringError``, for example while a live member
        seals with another key than the primary. See ``Keyring.remove``."""
        ring_change = self._rotation.remove(
            number, self.members(), wall_us, compromised=compromised
        )
        return self._broadcast_ring_change(ring_change, now_us, wall_us)

    def revoke_key(self, number: int, now_us: int, wall_us: int) -> list[Effect]:
        """Revoke a key at once, live or removed. Raises ``KeyringError``."""
        ring_change = self._rotation.revoke(number, self.members(), wall_us)
        return self._broadcast_ring_change(ring_change, now_us, wall_us)

    def exchange_ring(self, key: bytes, now_us: int, wall_us: int) -> list[Effect]:
        """Replace all keys by a fresh one, on this node only: see ``key_delivery``."""
        self._rotation.exchange(key, wall_us)
        return self._finish_input([], now_us, wall_us)

    def adopt_ring(self, state: bytes, now_us: int, wall_us: int) -> list[Effect]:
        """Join the ring that a trusted member sent to this node alone. Raises ``Malformed``."""
        self._rotation.adopt(state, wall_us)
        return self._finish_input([], now_us, wall_us)

    def _broadcast_ring_change(
        self, ring_change: bytes, now_us: int, wall_us: int, *, but: int | None = None
    ) -> list[Effect]:
        """Broadcast a change of the key ring in each pool, except the pool ``but``."""
        effects: list[Effect] = []
        for part in parts_of_change(ring_change):
            for kind, swim in self._swims():
                if kind != but:
                    told = swim.broadcast(part, now_us, channel=Channel.KEYS)
                    effects += self._process_effects(kind, told, now_us, wall_us)
        return effects if but is not None else self._finish_input(effects, now_us, wall_us)

    def _ring_changed(self, now_us: int, wall_us: int) -> list[Effect]:
        """If the ring has changed, store it, and publish the ids of its keys in the profile."""
        changed = self._rotation.changed(self.me.profile, wall_us)
        if changed is None:
            return []
        effects: list[Effect] = [changed[0]]
        if changed[1] is not None:
            for kind, swim in self._swims():
                effects += self._process_effects(
                    kind, swim.update(changed[1], now_us), now_us, wall_us
                )
            self._view_exchange.own_changed(now_us)
        return effects

    # ------------------------------------------------------------------ gateways

    def _elect(self) -> tuple[int, ...]:
        mine = self.me.profile.region
        near = map(standing_of, self._local.members())
        return gateways([standing_of_me(self.me), *near], mine)

    def _stand_for_election(self, now_us: int, wall_us: int) -> list[Effect]:
        """Enter the wide-area pool after this node has been elected for two probe timeouts."""
        if not self._running or self._wide is not None:
            return []
        if not self._view_exchange.gateways:
            self._view_exchange.gateways = self._elect()
        if self.me.member not in self._view_exchange.gateways:
            self._candidate_us = None
            return []
        if self._candidate_us is None:
            # A node that has just started knows no other member, and would elect itself.
            self._candidate_us = now_us + 2 * self._config.probe_timeout_us
        if now_us < self._candidate_us:
            return []
        self._wide = self._member_views.far = Swim(
            self.me, WIDE, self._wide_config, self._chance, self._seal, self._saved_peers[_FAR],
            spared=self.me.profile.region,
        )  # fmt: skip
        self._wide.annotate(self._annotation)
        self._view_exchange.announce_soon(now_us)
        effects = self._wide.start(now_us, wall_us, self._gateway_lookup.seeds)
        gateways = [place for _, place in self._regions.gateway_addresses()]
        effects += self._wide.join(gateways, now_us, wall_us, hearsay=True)
        return self._process_effects(_FAR, effects, now_us, wall_us)

    def _has_earlier_incarnation(self, member: int, generation: int) -> bool:
        """Return whether the own region's pool sees the member alive in an earlier incarnation.

        Then a claim in the wide-area pool must not exclude it from both pools.
        """
        view = self._local.view(member)
        if view is None or view.state > State.SUSPECT:
            return False
        return view.record.generation < generation

    # ------------------------------------------------------------------ referrals

    def _exchange_gateway_addresses(self, now_us: int, wall_us: int) -> list[Effect]:
        """Send unlisted addresses of other regions to the gateways; as a gateway, contact these."""
        if self._wide is None:
            return [*self._gateway_lookup.inform_gateways()]
        return self._contact_referred(self._gateway_lookup.other_gateways(), now_us, wall_us)

    def _contact_referred(self, referral: Referral, now_us: int, wall_us: int) -> list[Effect]:
        """Contact the addresses of a referral, if it is for a pool of this node."""
        kind, swim = (_FAR, self._wide) if not referral.region else (_LOCAL, self._local)
        if swim is None or referral.region not in ("", self.me.profile.region):
            return []
        living = [view.record for view in swim.members() if view.state <= State.SUSPECT]
        new = new_addresses(referral, [self.me, *living])
        return self._process_effects(
            kind, swim.join(new, now_us, wall_us, hearsay=True), now_us, wall_us
        )

    # ------------------------------------------------------------------ pools

    def _swims(self) -> list[tuple[int, Swim]]:
        far = [] if self._wide is None else [(_FAR, self._wide)]
        return [(_LOCAL, self._local), *far]

    def _pool(self, tag: str) -> Swim | None:
        if tag == self._local.pool:
            return self._local
        return self._wide if tag == WIDE else None

    def _kind(self, swim: Swim) -> int:
        return _LOCAL if swim is self._local else _FAR

    def _answer(self, stream: Any, pool: str, body: Body) -> Answer:
        return Answer(stream, encode_frame(Frame(pool, self.me.stamp, body), self._config))
