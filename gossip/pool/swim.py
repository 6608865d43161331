"""Runs one pool as a pure state machine, made of the parts of this package.

Each input (a packet, a frame, a passed deadline, a command) has the time as an argument and returns
the effects to carry out, in order. The parts decide:

    UpdateRules      whether an update is believed
    FailureDetector  which member is probed, and what silence means; ``Prober`` runs the probes
    UpdateVerifier   verifies an update with its subject before it is believed
    Exchanges        compares tables over streams
    Rejoin           searches for lost members
    Broadcaster      sends gossip and payloads, and notifies dead members
    Pool             holds the shared state, and collects the effects

Only a ``GossipError`` leaves a command, and no exception leaves an input. Equal inputs and an equal
seed give equal effects. After ``leave`` the machine is silent.

Sources: SWIM (Das, Gupta, Motivala 2002), Lifeguard (Dadgar, Phillips, Currey 2017).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from gossip.config import Config
from gossip.effects import Annotated, Answer, Effect, MemberChanged
from gossip.errors import Rejected, TooLarge, UnknownMember
from gossip.messages import (
    Ack,
    Alive,
    Channel,
    Dead,
    Message,
    Nack,
    Packet,
    Ping,
    PingRequest,
    Profile,
    Record,
    Referral,
    Stamp,
    State,
    Suspect,
    User,
)
from gossip.pool.anti_entropy import Exchanges
from gossip.pool.direct_probes import UpdateVerifier
from gossip.pool.gossip_rounds import Broadcaster
from gossip.pool.member_table import Member, MemberView
from gossip.pool.probe import Prober
from gossip.pool.probe_schedule import FailureDetector
from gossip.pool.rejoin import Rejoin
from gossip.pool.shared_state import Counters, Pool
from gossip.pool.update_rules import UpdateRules
from gossip.wire.frame_codec import decode_frame, encode_frame
from gossip.wire.frames import AckFrame, Body, Frame, PingFrame
from gossip.wire.packet_codec import check_profile
from gossip.wire.sealed_datagrams import Seal

if TYPE_CHECKING:
    from random import Random

_FAREWELLS: Final = 8
"""Members that a departing member notifies directly."""


class Swim:
    """One member's part in one pool. The monotonic clock must not go back."""

    def __init__(
        self,
        me: Record,
        pool: str,
        config: Config,
        chance: Random,
        seal: Seal,
        remembered: bytes = b"",
        spared: str = "",
    ) -> None:
        """Create a pool that is not running yet. Raises ``TooLarge`` for the profile of ``me``.

        ``me`` is this member's record; ``pool`` the pool's tag; ``remembered`` the bytes of the
        last ``Remember`` of an earlier incarnation; ``spared`` the region whose members another
        pool probes as well.
        """
        check_profile(me.profile, config)
        self._pool = Pool(me, pool, config, chance, seal)
        self._seal = seal
        self._update_rules = UpdateRules(self._pool)
        self._prober = Prober(self._pool, self._handle_late_answer)
        self._verifier = UpdateVerifier(self._pool, self._update_rules, self._prober)
        self._failure_detector = FailureDetector(
            self._pool, self._update_rules, self._prober, spared
        )
        self._exchanges = Exchanges(self._pool, self._update_rules, seal.keyring)
        self._rejoin = Rejoin(self._pool, self._update_rules, self._prober, remembered)
        self._broadcaster = Broadcaster(self._pool)
        shared = self._pool
        shared.verify = self._verifier.verify
        shared.recheck = self._failure_detector.recheck
        shared.exchange = self._exchanges.open
        shared.compare_soon = self._exchanges.compare_soon
        self._handlers = {
            "round": self._probe_round,
            "stream": self._prober.stream,
            "timeout": self._prober.timeout,
            "verdict": self._prober.verdict,
            "nack": self._prober.relay_nack,
            "relay": self._prober.end_relay,
            "suspect": self._failure_detector.suspicion_over,
            "gossip": lambda _: self._broadcaster.round(),
            "remind": lambda _: self._broadcaster.remind(),
            "push_pull": lambda _: self._exchanges.push_pull(),
            "early": lambda _: self._exchanges.compare_early(),
            "met": lambda _: self._exchanges.compare_postponed(),
            "rejoin": lambda _: self._rejoin.turn(),
            "remember": lambda _: self._rejoin.remember(),
            "reap": self._reap,
        }

    # ------------------------------------------------------------------ inputs

    def start(self, now_us: int, wall_us: int, seeds: Sequence[str]) -> list[Effect]:
        """Start, and contact the ``seeds``. Raises ``Malformed`` for an invalid address."""
        pool = self._pool
        self._rejoin.add_seeds(seeds)
        self._set_clock(now_us, wall_us)
        pool.running = True
        pool.table.changed_us = now_us
        interval_us = pool.config.probe_interval_us
        # Random, so that members that start together do not stay synchronised.
        pool.deadlines.set(("round", 0), now_us + pool.chance.randrange(interval_us))
        every_us = pool.config.push_pull_interval_us
        pool.deadlines.set(("push_pull", 0), now_us + pool.chance.randrange(every_us))
        pool.broadcast_update(Alive(pool.me))
        self._rejoin.start()
        return self._take_effects()

    def receive_datagram(self, data: bytes, source: str, now_us: int, wall_us: int) -> list[Effect]:
        """Open and handle a datagram from the address ``source``."""
        pool = self._pool
        pool.counters.bytes_received += len(data)
        try:
            packet = self._seal.open(data, pool.config)
        except Rejected as error:
            pool.counters.packets_received += 1
            pool.refuse(type(error).__name__)
            return []
        return self.receive(packet, source, now_us, wall_us)

    def receive(self, packet: Packet, source: str, now_us: int, wall_us: int) -> list[Effect]:
        """Handle an opened packet from the address ``source``."""
        pool = self._pool
        pool.counters.packets_received += 1
        if not pool.running or packet.pool != pool.tag:
            pool.refuse("pool" if pool.running else "silent")
            return []
        self._set_clock(now_us, wall_us)
        sender = packet.sender
        if sender.member == pool.me.member:
            self._handle_own_id(packet)
            return self._take_effects()
        acks = []
        sender_record: Record | None = None
        reply_to = source
        for message in packet.messages:
            if isinstance(message, Ack):
                acks.append(message)
                continue
            if isinstance(message, Alive) and message.record.stamp == sender:
                sender_record = message.record
            elif isinstance(message, Ping) and message.reply_to:
                reply_to = message.reply_to
            self._handle_message(message, sender, source)
        # Last, because the updates in the packet decide what an answer proves.
        for ack in acks:
            self._update_annotation(ack.stamp.member, ack.annotation)
            answer_record = (
                sender_record
                if sender_record is not None and sender_record.stamp == ack.stamp
                else None
            )
            self._prober.ack(ack, sender, answer_record)
        self._note_sender(sender, packet.table_hash, reply_to)
        return self._take_effects()

    def receive_stream(self, stream: Any, frame: bytes, now_us: int, wall_us: int) -> list[Effect]:
        """Handle the frame of a stream; the last effect is its ``Answer``, unless it is refused."""
        try:
            decoded = decode_frame(frame, self._pool.config)
        except Rejected as error:
            self._pool.refuse(type(error).__name__)
            return []
        return self.receive_frame(stream, decoded, now_us, wall_us)

    def receive_frame(self, stream: Any, frame: Frame, now_us: int, wall_us: int) -> list[Effect]:
        """Handle the one frame of a stream, decoded."""
        pool = self._pool
        if not pool.running or frame.pool != pool.tag:
            pool.refuse("pool" if pool.running else "silent")
            return []
        self._set_clock(now_us, wall_us)
        body: Body | None
        try:
            if isinstance(frame.body, PingFrame):
                body = self._answer_probe(frame.body.ping)
            else:
                body = self._exchanges.answer(frame)
        except Rejected as error:
            pool.refuse(type(error).__name__)
            body = None
        if body is None:
            pool.refuse("frame")
        else:
            answer = Frame(pool.tag, pool.me.stamp, body)
            pool.emit(Answer(stream, encode_frame(answer, pool.config)))
        return self._take_effects()

    def exchanged(
        self, number: int, frame: bytes | None, now_us: int, wall_us: int, *, refused: bool = False
    ) -> list[Effect]:
        """Handle the outcome of an exchange: its answer, or ``None``.

        ``refused`` means that the host refused the connection.
        """
        if not self._pool.running:
            return []
        self._set_clock(now_us, wall_us)
        self._exchanges.ended(number, frame, refused=refused)
        return self._take_effects()

    def handle_timeout(self, now_us: int, wall_us: int) -> list[Effect]:
        """Handle all passed deadlines. An early call does nothing; a late one worsens health."""
        pool = self._pool
        if not pool.running:
            return []
        self._set_clock(now_us, wall_us)
        due_us = pool.deadlines.next_us()
        if due_us is not None and now_us - due_us > pool.config.probe_timeout_us // 2:
            self._failure_detector.stalled()
        while (due := pool.deadlines.pop(now_us)) is not None:
            (kind, about), _ = due
            self._handlers[kind](about)
        return self._take_effects()

    def next_deadline_us(self) -> int | None:
        """Return the next deadline, or ``None``."""
        return self._pool.deadlines.next_us() if self._pool.running else None

    # ------------------------------------------------------------------ commands

    def join(
        self, addresses: Sequence[str], now_us: int, wall_us: int, *, hearsay: bool = False
    ) -> list[Effect]:
        """Search for members at these addresses until they are found. Raises ``Malformed``.

        ``hearsay`` means that another member sent the addresses; they displace none of the host's.
        """
        self._set_clock(now_us, wall_us)
        self._rejoin.add_seeds(addresses, hearsay=hearsay)
        if self._pool.running:
            self._rejoin.try_now(addresses)
        return self._take_effects()

    def leave(self, now_us: int, wall_us: int) -> list[Effect]:
        """Announce the departure to several members, and stop."""
        pool = self._pool
        if not pool.running:
            return []
        self._set_clock(now_us, wall_us)
        departure = Dead(pool.me.stamp, pool.me.member)
        for entry in pool.table.pick(pool.chance, _FAREWELLS):
            pool.send(entry.address, departure)
        # Other members do not search for a departed one, so its next start needs their addresses.
        self._rejoin.remember()
        pool.running = False
        pool.deadlines.clear()
        return pool.take_effects()

    def remember(self, now_us: int) -> list[Effect]:
        """Return a ``Remember`` now, if the known addresses changed; ``leave`` does so too."""
        self._set_clock(now_us, self._pool.wall_us)
        self._rejoin.remember()
        return self._take_effects()

    def broadcast(
        self, payload: bytes, now_us: int, *, channel: Channel = Channel.USER, slot: str = ""
    ) -> list[Effect]:
        """Broadcast a payload; each member gets it once, or not at all. Raises ``TooLarge``.

        On a channel other than ``USER`` it replaces the queued payload in the same ``slot``.
        """
        pool = self._pool
        self._set_clock(now_us, pool.wall_us)
        self._broadcaster.broadcast(payload, channel, slot)
        return self._take_effects()

    def annotate(self, annotation: bytes) -> None:
        """Send this annotation with every probe and answer from now on. Raises ``TooLarge``."""
        limit = self._pool.config.annotation_bytes
        if len(annotation) > limit:
            raise TooLarge(f"an annotation of {len(annotation)} bytes", hint=f"at most {limit}")
        self._pool.annotation = annotation

    def update(self, profile: Profile, now_us: int) -> list[Effect]:
        """Publish a new profile of this member. Raises ``TooLarge``, ``Malformed``."""
        pool = self._pool
        check_profile(profile, pool.config)
        self._set_clock(now_us, pool.wall_us)
        pool.me = replace(pool.me, profile=profile)
        pool.publish_incarnation(pool.me.incarnation + 1)
        return self._take_effects()

    def probe_now(self, member: int, now_us: int, wall_us: int) -> list[Effect]:
        """Probe a member at once if it is alive here, because another pool suspects it."""
        self._set_clock(now_us, wall_us)
        if self._pool.running:
            self._failure_detector.probe_now(member)
        return self._take_effects()

    def forget(self, member: int, now_us: int) -> list[Effect]:
        """Remove a member, and end the search for it. Raises ``UnknownMember``."""
        pool = self._pool
        self._set_clock(now_us, pool.wall_us)
        entry = pool.table.get(member)
        # A reaped member is no longer listed, but still searched for.
        if not self._rejoin.found(member) and entry is None:
            raise UnknownMember(f"no member {member:016x} is known here", member=member)
        if entry is not None:
            self._drop(entry)
        pool.remember_soon()
        return self._take_effects()

    # ------------------------------------------------------------------ reading

    @property
    def me(self) -> Record:
        """This member's present record."""
        return self._pool.me

    def is_own(self, address: str) -> bool:
        """Return whether an address is known to lead to this member."""
        return address in self._rejoin.own_addresses()

    @property
    def pool(self) -> str:
        """The tag of the pool."""
        return self._pool.tag

    @property
    def counters(self) -> Counters:
        """The counters, up to date."""
        counters = self._pool.counters
        counters.queue_length = len(self._pool.queue)
        counters.queue_dropped = self._pool.queue.dropped
        counters.health = self._pool.health.score
        return counters

    def knows(self, member: int) -> bool:
        """Return whether a member is listed or searched for."""
        return self._pool.table.get(member) is not None or self._rejoin.seeks(member)

    @property
    def table_hash(self) -> int:
        """The hash of the live members; equal for members with equal knowledge."""
        return self._pool.table.hash

    def members(self) -> list[MemberView]:
        """Return all listed members, without this one."""
        return [entry.view(self._pool.now_us, self._pool.wall_us) for entry in self._pool.table]

    def view(self, member: int) -> MemberView | None:
        """Return a copy of one member's table entry, or ``None``."""
        entry = self._pool.table.get(member)
        return None if entry is None else entry.view(self._pool.now_us, self._pool.wall_us)

    # ------------------------------------------------------------------ messages

    def _handle_message(self, message: Message, sender: Stamp, source: str) -> None:
        match message:
            case Ping():
                self._handle_ping(message, sender, source)
            case Nack(sequence):
                self._prober.nack(sequence)
            case PingRequest():
                self._prober.relay(message)
            case Alive(record):
                self._update_rules.alive(record)
            case Suspect(stamp, accuser):
                self._update_rules.suspect(stamp, accuser, sender=sender.member)
            case Dead(stamp, accuser):
                self._update_rules.dead(stamp, accuser, sender=sender.member)
            case User():
                self._broadcaster.receive(message)
            case Ack() | Referral():
                # ``receive`` handles answers after all updates; the ``Mesh`` handles referrals.
                return

    def _handle_ping(self, ping: Ping, sender: Stamp, source: str) -> None:
        pool = self._pool
        if ping.target not in (0, pool.me.member):
            pool.refuse("target")
            return
        self._update_annotation(sender.member, ping.annotation)
        wall_us = max(0, pool.wall_us)
        answer: list[Message] = [
            Ack(
                ping.sequence,
                pool.me.stamp,
                wall_us,
                wall_us,
                pool.own_coordinate.value,
                pool.annotation,
            )
        ]
        if ping.target == 0:
            answer.append(Alive(pool.me))
        entry = pool.table.get(sender.member)
        if entry is not None and entry.state is not State.ALIVE and (sender <= entry.record.stamp):
            answer.append(pool.accusation(entry))
        pool.send(ping.reply_to or source, *answer)

    def _answer_probe(self, ping: Ping) -> AckFrame | None:
        pool = self._pool
        if ping.target not in (0, pool.me.member):
            pool.refuse("target")
            return None
        wall_us = max(0, pool.wall_us)
        place, annotation = pool.own_coordinate.value, pool.annotation
        ack = Ack(ping.sequence, pool.me.stamp, wall_us, wall_us, place, annotation)
        return AckFrame(ack, pool.me)

    def _update_annotation(self, member: int, annotation: bytes) -> None:
        entry = self._pool.table.get(member)
        if entry is not None and entry.annotation != annotation:
            entry.annotation = annotation
            self._pool.emit(Annotated(member, annotation))

    def _note_sender(self, sender: Stamp, table_hash: int, reply_to: str) -> None:
        """Update the sender's entry; probe a sender that is unknown or has another generation."""
        pool = self._pool
        entry = pool.table.get(sender.member)
        if entry is None:
            if pool.table.room():
                self._verifier.request_record(sender.member, reply_to)
            else:
                pool.refuse("members")
            return
        known = entry.record
        newer = sender.generation > known.generation
        if newer or (sender.generation < known.generation and not entry.proven):
            self._verifier.request_record(sender.member, reply_to)
        elif sender.generation < known.generation:
            pool.refuse("stale")
        elif entry.live:
            pool.heard(entry)
            self._exchanges.hash_seen(entry, table_hash)
        else:
            # A departed member is silent; this one may never have left, and must hear of it to
            # refute.
            pool.remind(entry)

    def _handle_own_id(self, packet: Packet) -> None:
        """Handle a packet with this member's id as sender: its own, returned, or that of a copy."""
        self._pool.refuse("mirror")
        for message in packet.messages:
            if isinstance(message, Alive) and message.record.stamp == packet.sender:
                self._update_rules.handle_own_id(message.record)

    def _handle_late_answer(self, entry: Member, stamp: Stamp) -> None:
        self._failure_detector.sign_of_life(entry, stamp)

    # ------------------------------------------------------------------ deadlines

    def _probe_round(self, _about: int) -> None:
        self._failure_detector.round()
        self._verifier.next()

    def _reap(self, member: int) -> None:
        entry = self._pool.table.get(member)
        if entry is not None and not entry.live:
            self._drop(entry)

    def _drop(self, entry: Member) -> None:
        """Remove a member from the table, and cancel all that concerns it."""
        pool, member = self._pool, entry.record.member
        pool.table.drop(entry, pool.now_us)
        pool.queue.forget(member)
        pool.deadlines.cancel(("suspect", member))
        pool.deadlines.cancel(("reap", member))
        pool.emit(MemberChanged(entry.record, entry.state, entry.state, gone=True))

    # ------------------------------------------------------------------ effects

    def _set_clock(self, now_us: int, wall_us: int) -> None:
        self._pool.now_us = max(self._pool.now_us, now_us)
        self._pool.wall_us = wall_us

    def _take_effects(self) -> list[Effect]:
        """Return the effects, after passing membership changes on to probing and rejoining."""
        effects = self._pool.take_effects()
        for effect in effects:
            if isinstance(effect, MemberChanged) and not effect.gone:
                record = effect.record
                if effect.state is State.DEAD:
                    self._rejoin.seek(record.member, record.profile.gossip_address)
                else:
                    self._rejoin.found(record.member)
                    if effect.state is State.ALIVE:
                        self._failure_detector.newcomer(record.member)
        return effects
