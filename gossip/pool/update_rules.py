"""The rules by which updates about members change the table.

Updates are hearsay: a mistaken, late or malicious member must not be able to remove or impersonate
a live one. They are ordered by (generation, incarnation number, state), and most are simply newer
or older. Some are verified first: those that change the generation or profile of a live member,
accuse a record that is unknown here, raise an incarnation number by far, or announce a departure.
Then the subject is probed, and only its own answer, or its silence, decides. A reported death is
believed after a suspicion of some length; otherwise it starts one.

The listed stamp of a member only rises, and ``LEFT`` is final for a generation, unless the member
itself answers otherwise. A live member's generation and profile change only by its own direct
answer. This member's own incarnation number rises above every credible accusation.

Source: SWIM, sections 4.2 and 4.3, without the verification.
"""

from __future__ import annotations

from dataclasses import replace

from gossip.effects import MemberChanged
from gossip.messages import Alive, Dead, Record, Stamp, State, Suspect
from gossip.pool.incarnation import outlived
from gossip.pool.member_table import REFUSAL, FlapDamping, Member, Suspicion, minimum_us
from gossip.pool.shared_state import Pool


class UpdateRules:
    """Applies updates to one pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    # -------------------------------------------------------------- alive

    def alive(self, record: Record, *, proven: bool = False, pushed: bool = False) -> None:
        """Apply a member's record.

        ``proven`` means that the member itself sent it, in answer to a probe of its address;
        ``pushed``, that it is from another member's table and may be old.
        """
        pool = self._pool
        if record.member == pool.me.member:
            self._handle_own_record(record)
            return
        entry = pool.table.get(record.member)
        if entry is None:
            if pushed and not proven:
                pool.verify(record, None)
            else:
                self._admit(record)
                if proven:
                    self._mark_proven(record)
            return
        known = entry.record
        if self._is_outdated(entry, record):
            return
        if proven:
            self._install(entry, record)
            self._mark_proven(record)
            return
        jump = record.incarnation - known.incarnation > pool.config.incarnation_jump
        new_generation = record.generation != known.generation
        if entry.live:
            # A plain refutation changes the incarnation number only; any other change is verified.
            must_verify = new_generation or jump or record.profile != known.profile
        else:
            # A forged generation, once believed, would make the true one look outdated for ever.
            must_verify = pushed or jump or new_generation or entry.state is State.LEFT
        if must_verify:
            pool.verify(record, None)
        else:
            self._install(entry, record)

    def correct(self, entry: Member, record: Record) -> None:
        """Replace a record by a lower one that the member itself sent in answer to a probe.

        The higher record was forged, or hearsay from before the member was first heard.
        """
        self._pool.refuse("impersonation")
        self._install(entry, record)
        self._mark_proven(record)

    def _mark_proven(self, record: Record) -> None:
        entry = self._pool.table.get(record.member)
        if entry is not None and entry.record == record:
            entry.proven = True
            self._pool.seal.confirm(record.member, record.generation)

    def _is_outdated(self, entry: Member, record: Record) -> bool:
        """Return whether a record brings nothing new; count or report a contradiction."""
        known, pool = entry.record, self._pool
        if (record.generation, record.incarnation) < (known.generation, known.incarnation):
            pool.refuse("stale")
            return True
        moved = record.profile.gossip_address != entry.address
        newer = (record.generation, record.incarnation) > (known.generation, known.incarnation)
        gone = entry.state is State.LEFT and record.generation == known.generation
        # A member that denies its departure does so from the same address.
        if newer and not (gone and moved):
            return False
        if gone:
            pool.refuse("left")
        elif moved:
            self._report_duplicate(known, record)
        return True

    def _admit(self, record: Record) -> None:
        """Add a new member to the table, if there is room."""
        pool = self._pool
        if not pool.table.room():
            pool.refuse("members")
            pool.warn("full", 0, "the pool is full: a new member is refused", refused=record.member)
            return
        pool.table.add(record, pool.now_us)
        pool.emit(MemberChanged(record, State.ALIVE, None))
        self._announce(record)

    def _install(self, entry: Member, record: Record) -> None:
        """Replace a member's record by this newer one, and set its state to alive."""
        pool, previous = self._pool, entry.state
        if not entry.live and not pool.table.room():
            pool.refuse("members")
            return
        if previous is State.DEAD and record.generation == entry.record.generation:
            pool.counters.false_alarms += 1
        if previous is State.SUSPECT:
            pool.counters.cleared += 1
        pool.deadlines.cancel(("suspect", record.member))
        pool.deadlines.cancel(("reap", record.member))
        pool.table.renew(entry, record, pool.now_us)
        pool.emit(MemberChanged(record, State.ALIVE, previous))
        self._announce(record)

    def _announce(self, record: Record) -> None:
        """Broadcast a record that was added or replaced; warn of equal names."""
        pool = self._pool
        pool.broadcast_update(Alive(record))
        self._pool.remember_soon()
        others = pool.table.namesakes(record)
        if record.profile.name and (others or record.profile.name == pool.me.profile.name):
            other = others[0] if others else pool.me.member
            pool.warn(
                "name_conflict", record.member,
                f"members {record.member} and {other} are both named {record.profile.name!r}",
                shared_name=record.profile.name, other=other,
            )  # fmt: skip

    # -------------------------------------------------------------- this member

    def _handle_own_record(self, record: Record) -> None:
        """Refute a higher incarnation number of this member, or report a copy of it."""
        pool = self._pool
        me = pool.me
        heard, mine = (record.generation, record.incarnation), (me.generation, me.incarnation)
        if heard < mine:
            return
        elsewhere = record.profile.gossip_address != pool.address
        if record.generation > me.generation or elsewhere:
            # A refutation would make both copies outbid each other for ever.
            self._report_duplicate(me, record)
        elif heard > mine:
            self._refute(record.incarnation)

    def handle_own_id(self, record: Record) -> None:
        """Handle a packet with this member's id as sender, and with the sender's record.

        From another address it is a copy's, whatever its generation: the packet was sent just now.
        """
        if record.profile.gossip_address != self._pool.address:
            self._report_duplicate(self._pool.me, record)

    def _report_duplicate(self, known: Record, record: Record) -> None:
        """Warn that two members use one id, and notify them."""
        pool = self._pool
        if known.member == pool.me.member and record.generation > pool.me.generation:
            effect = outlived(pool.me, record.generation)
            if effect is not None:
                pool.emit(replace(effect, over=False))
        pool.refuse("doubled")
        fresh = pool.warn(
            "doubled", known.member,
            f"member {known.member} runs twice: at {known.profile.gossip_address} and at "
            f"{record.profile.gossip_address}; one of them is a copy and needs another id",
            address=known.profile.gossip_address, other_address=record.profile.gossip_address,
            generation=known.generation, other_generation=record.generation,
        )  # fmt: skip
        if not fresh:
            return
        if known.member == pool.me.member:
            pool.send(record.profile.gossip_address, Alive(pool.me), gossip=False)
        else:
            self.introduce(known, record)

    def introduce(self, known: Record, record: Record) -> None:
        """Send each of two members with one id the other's record, so that both can warn."""
        pool = self._pool
        pool.send(record.profile.gossip_address, Alive(known), gossip=False)
        pool.send(known.profile.gossip_address, Alive(record), gossip=False)

    def _handle_accusation(self, stamp: Stamp, sender: int, *, over: bool) -> None:
        """Handle an accusation of this member: refute it, unless another incarnation is meant."""
        pool = self._pool
        me = pool.me
        if stamp.generation > me.generation:
            pool.refuse("doubled")
            if over:
                self._handle_own_end(stamp.generation)
        elif stamp.generation < me.generation:
            pool.refuse("stale")
        elif stamp.incarnation >= me.incarnation:
            self._refute(stamp.incarnation)
        else:
            # The accusation is already refuted, but the sender does not know it yet.
            entry = pool.table.get(sender)
            if entry is not None and entry.reminded_us != pool.now_us:
                entry.reminded_us = pool.now_us
                pool.send(entry.address, Alive(me), gossip=False)

    def handle_own_end_entry(self, record: Record, state: State, sender: int) -> None:
        """Handle an entry of another member's table that says that this member is dead or left."""
        pool = self._pool
        elsewhere = record.profile.gossip_address != pool.address
        if state is State.LEFT and elsewhere and record.generation == pool.me.generation:
            # A departure is final for its generation: a refutation from another address is not
            # believed.
            pool.refuse("doubled")
            self._handle_own_end(record.generation)
        else:
            self._handle_accusation(record.stamp, sender, over=True)

    def _handle_own_end(self, generation: int) -> None:
        """Request a new incarnation, because one of this id ended; warn if that is not credible."""
        pool = self._pool
        effect = outlived(pool.me, generation, twin=generation == pool.me.generation)
        if effect is not None:
            pool.emit(effect)
            return
        pool.refuse("generation")
        pool.warn(
            "outlived", pool.me.member,
            f"generation {generation} of this member, far above its own, was reported as ended: "
            "members that believe it refuse this one until it has another id",
            generation=pool.me.generation, other_generation=generation,
        )  # fmt: skip

    def _refute(self, incarnation: int) -> None:
        pool = self._pool
        if incarnation - pool.me.incarnation > pool.config.incarnation_jump:
            # Other members verify such a jump here first, and this member's answer has a lower
            # number.
            pool.refuse("incarnation")
            return
        pool.counters.refutations += 1
        pool.health.worse()
        pool.publish_incarnation(incarnation + 1)

    # -------------------------------------------------------------- suspicion

    def suspect(self, stamp: Stamp, accuser: int, *, sender: int = 0) -> None:
        """Apply an update that ``accuser`` got no answer from that incarnation."""
        pool = self._pool
        if stamp.member == pool.me.member:
            self._handle_accusation(stamp, sender, over=False)
            return
        entry = self._accused_member(stamp, Suspect(stamp, accuser))
        if entry is None:
            return
        if entry.state is State.SUSPECT:
            self._confirm(entry, accuser)
        elif not self._was_just_cleared(entry):
            self._start_suspicion(entry, accuser)

    def pushed_accusation(self, stamp: Stamp, sender: int) -> None:
        """Apply an entry of another member's table that says that a member is suspect or dead.

        A member that is alive here is probed before it is suspected: when two halves of a pool
        meet, each lists the whole other half as dead.
        """
        entry = self._pool.table.get(stamp.member)
        if entry is not None and entry.state is State.ALIVE and stamp == entry.record.stamp:
            self._pool.verify(entry.record, Suspect(stamp, sender))
        else:
            self.suspect(stamp, sender, sender=sender)

    def unanswered(self, entry: Member, *, refused: bool) -> None:
        """Handle a failed probe of this member's own.

        ``refused`` means that the host refused the stream, so that the process is probably gone.
        """
        if not entry.live:
            return
        if entry.state is State.SUSPECT:
            self._confirm(entry, self._pool.me.member)
        else:
            self._start_suspicion(entry, self._pool.me.member)
        if refused:
            self._confirm(entry, REFUSAL)

    def _accused_member(self, stamp: Stamp, accusation: Suspect | Dead) -> Member | None:
        """Return the live member that an accusation names, if it accuses the listed stamp.

        An accusation of a newer stamp is verified first.
        """
        pool = self._pool
        entry = pool.table.get(stamp.member)
        if entry is None or not entry.live:
            return None
        known = entry.record.stamp
        if stamp < known:
            pool.refuse("stale")
            return None
        if stamp > known:
            pool.verify(entry.record, accusation)
            return None
        return entry

    def _was_just_cleared(self, entry: Member) -> bool:
        """Return whether the accused member lately answered for the listed stamp here."""
        pool = self._pool
        if entry.cleared != entry.record.stamp or pool.now_us >= entry.cleared_until_us:
            return False
        if entry.reminded_us is None or (
            pool.now_us - entry.reminded_us >= pool.config.probe_timeout_us
        ):
            # Notify the member: only its own refutation convinces the other members.
            entry.reminded_us = pool.now_us
            accusation = Suspect(entry.record.stamp, pool.me.member)
            pool.send(entry.address, accusation, gossip=False)
        return True

    def _start_suspicion(self, entry: Member, accuser: int) -> None:
        pool = self._pool
        member = entry.record.member
        entry.suspicion = Suspicion(
            pool.config, members=pool.table.count, accuser=accuser,
            started_us=pool.now_us, alone=pool.is_isolated(member),
        )  # fmt: skip
        previous = entry.state
        suspicion = entry.suspicion
        pool.table.change(entry, State.SUSPECT, pool.now_us)
        pool.counters.suspicions += 1
        pool.deadlines.set(("suspect", member), suspicion.deadline_us())
        pool.emit(MemberChanged(entry.record, State.SUSPECT, previous))
        pool.broadcast_update(Suspect(entry.record.stamp, accuser))

    def _confirm(self, entry: Member, accuser: int) -> None:
        """Add an accuser to a suspicion, which may shorten it."""
        pool, suspicion = self._pool, entry.suspicion
        if suspicion is None or not suspicion.confirm(accuser):
            return
        pool.counters.confirmations += 1
        key = ("suspect", entry.record.member)
        # A late timer may have extended the deadline meanwhile.
        pool.deadlines.set(
            key, min(suspicion.deadline_us(), pool.deadlines.due_us(key) or pool.now_us)
        )
        if accuser != REFUSAL:
            pool.broadcast_update(Suspect(entry.record.stamp, accuser))

    def answered(self, entry: Member, stamp: Stamp) -> None:
        """Handle a member's own answer with that stamp: it ends a suspicion here."""
        pool = self._pool
        known = entry.record.stamp
        if (
            entry.state is not State.SUSPECT
            or stamp < known
            or (stamp.generation != known.generation)
        ):
            return
        pool.deadlines.cancel(("suspect", known.member))
        pool.table.change(entry, State.ALIVE, pool.now_us)
        pool.queue.forget(known.member)
        entry.cleared = known
        # Accusations of this stamp may still be on their way for so long.
        entry.cleared_until_us = pool.now_us + minimum_us(pool.config, pool.table.count)
        pool.counters.cleared += 1
        pool.emit(MemberChanged(entry.record, State.ALIVE, State.SUSPECT))

    # -------------------------------------------------------------- death and departure

    def dead(self, stamp: Stamp, accuser: int, *, sender: int = 0) -> None:
        """Apply an update that an incarnation is over."""
        pool = self._pool
        if stamp.member == pool.me.member:
            self._handle_accusation(stamp, sender, over=True)
            return
        if stamp.member == accuser:
            self._departure(stamp)
            return
        entry = self._accused_member(stamp, Dead(stamp, accuser))
        if entry is None:
            return
        if entry.suspicion is not None and entry.suspicion.credible(pool.now_us):
            self.declare_dead(entry, accuser)
            return
        self.suspect(stamp, accuser)
        if entry.state is State.SUSPECT:
            pool.recheck(entry)

    def _departure(self, stamp: Stamp) -> None:
        """Handle a departure that was announced in the name of a member.

        It is verified even if it seems to come from the member itself: a packet's sender and source
        prove nothing.
        """
        pool = self._pool
        entry = pool.table.get(stamp.member)
        if entry is None or entry.state is State.LEFT:
            return
        if stamp < entry.record.stamp:
            pool.refuse("stale")
        elif entry.state is State.DEAD and stamp.generation == entry.record.generation:
            self.declare_left(entry)
        else:
            pool.verify(entry.record, Dead(stamp, stamp.member))

    def declare_dead(self, entry: Member, accuser: int) -> None:
        """Set a member's state to dead, and broadcast it."""
        pool = self._pool
        if entry.damping is None:
            entry.damping = FlapDamping(pool.config.flap_half_life_us, pool.config.flap_limit)
        entry.damping.charge(pool.now_us)
        pool.counters.deaths += 1
        self._end_incarnation(entry, State.DEAD, Dead(entry.record.stamp, accuser))
        pool.deadlines.set(("reap", entry.record.member), pool.now_us + pool.config.reap_dead_us)
        if ("remind", 0) not in pool.deadlines:
            pool.deadlines.set(("remind", 0), pool.now_us + pool.config.probe_interval_us)

    def declare_left(self, entry: Member) -> None:
        """Set a member's state to departed, and broadcast it."""
        pool = self._pool
        self._end_incarnation(entry, State.LEFT, Dead(entry.record.stamp, entry.record.member))
        self._pool.remember_soon()
        pool.deadlines.set(("reap", entry.record.member), pool.now_us + pool.config.reap_left_us)

    def _end_incarnation(self, entry: Member, state: State, message: Dead) -> None:
        pool, previous = self._pool, entry.state
        pool.deadlines.cancel(("suspect", entry.record.member))
        pushed = pool.table.change(entry, state, pool.now_us)
        pool.emit(MemberChanged(entry.record, state, previous))
        pool.broadcast_update(message)
        for other in pushed:
            pool.deadlines.cancel(("reap", other.record.member))
            pool.emit(MemberChanged(other.record, other.state, other.state, gone=True))

    def decide(self, accusation: Suspect | Dead) -> None:
        """Apply an accusation that its subject did not answer when probed.

        A departure is believed; anything else starts or confirms a suspicion of the listed stamp.
        """
        entry = self._pool.table.get(accusation.stamp.member)
        if entry is None or entry.state is State.LEFT:
            return
        if isinstance(accusation, Dead) and accusation.left:
            # A member that was declared dead meanwhile has left after all, if the generation is the
            # same.
            of_this_life = accusation.stamp.generation == entry.record.generation
            if of_this_life or (entry.live and accusation.stamp > entry.record.stamp):
                self.declare_left(entry)
        elif not entry.live:
            return
        elif entry.state is State.ALIVE:
            self._start_suspicion(entry, accusation.accuser)
        else:
            self._confirm(entry, accusation.accuser)
