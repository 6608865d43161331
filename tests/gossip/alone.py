"""Runs one pool member, while the test plays all other members."""

from __future__ import annotations

from gossip.config import LAN, Config
from gossip.effects import Effect, Exchange, SendDatagram
from gossip.messages import Ack, Alive, Message, Packet, Ping, Profile, Record
from gossip.pool.swim import Swim
from tests.gossip.inside import plain_seal
from tests.gossip.pool_world import SECOND, World

OPENER = plain_seal("test")


def record(member: int, *, generation: int = 1, address: str = "") -> Record:
    place = address or f"10.1.0.{member}:1"
    return Record(member, generation, 0, Profile(f"m{member}", "here", place))


class Alone:
    """One pool whose peers are simulated by the test."""

    def __init__(self, config: Config = LAN) -> None:
        self.swim: Swim = World(0, config=config).host(1).swim
        self.sent: list[tuple[str, Message]] = []
        self.effects: list[Effect] = []
        self.now_us = 0
        self._take(self.swim.start(0, SECOND, []))

    def _take(self, effects: list[Effect]) -> None:
        self.effects += effects
        for effect in effects:
            if isinstance(effect, SendDatagram):
                packet = OPENER.open(effect.data)
                self.sent += [(effect.address, message) for message in packet.messages]

    def hear(self, sender: Record, *messages: Message) -> None:
        """Pass a packet from ``sender`` to the pool."""
        packet = Packet("region:here", sender.stamp, 0, messages)
        source = sender.profile.gossip_address
        self._take(self.swim.receive(packet, source, self.now_us, self.now_us + SECOND))

    def wait(self, for_us: int) -> None:
        """Advance the clock, and handle the deadlines in between."""
        end_us = self.now_us + for_us
        while (due_us := self.swim.next_deadline_us()) is not None and due_us <= end_us:
            self.now_us = max(self.now_us, due_us)
            self._take(self.swim.handle_timeout(self.now_us, self.now_us + SECOND))
        self.now_us = end_us

    def meet(self, *others: Record) -> None:
        """Add these members to the pool."""
        for other in others:
            self.hear(other, Alive(other))
        self.sent.clear()

    def refuse_streams(self) -> None:
        """Report each open exchange as refused by its host."""
        exchanges = [effect for effect in self.effects if isinstance(effect, Exchange)]
        self.effects = [effect for effect in self.effects if not isinstance(effect, Exchange)]
        for exchange in exchanges:
            self._take(
                self.swim.exchanged(
                    exchange.number, None, self.now_us, self.now_us + SECOND, refused=True
                )
            )

    def probe(self) -> tuple[str, Ping]:
        """Return the next scheduled ping, with its address."""
        for _ in range(100):
            for to, one in self.sent:
                if isinstance(one, Ping) and one.target:
                    self.sent.clear()
                    return to, one
            due_us = self.swim.next_deadline_us()
            assert due_us is not None
            self.wait(due_us - self.now_us)
        raise AssertionError("nobody was probed")

    def questions(self) -> list[tuple[str, Ping]]:
        """Return the pings that ask for a record, with their addresses."""
        found = [(to, one) for to, one in self.sent if isinstance(one, Ping) and not one.target]
        self.sent.clear()
        return found

    def answer(self, ping: Ping, by: Record) -> None:
        """Answer a ping as the member ``by``."""
        self.hear(by, Ack(ping.sequence, by.stamp, SECOND, SECOND), Alive(by))

    def listed(self, member: int) -> Record:
        view = self.swim.view(member)
        assert view is not None
        return view.record
