"""Key rings: rotation with a member offline, merged removals, and no key in traces."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from gossip.config import LAN, Config
from gossip.effects import Exchange, KeyringChanged
from gossip.errors import AuthenticationFailed, KeyringError
from gossip.mesh import Mesh
from gossip.messages import Profile, Record, Stamp, State
from gossip.pool.swim import Swim
from gossip.wire.frame_codec import decode_frame, encode_frame
from gossip.wire.frames import Frame, Records, Summary
from gossip.wire.keyring import GRACE_US, Keyring, key_id
from gossip.wire.sealed_datagrams import Seal
from gossip.wire.sealed_streams import StreamSeal
from tests.gossip.hostile import KEY, SMALL, Pool, record, seal

_NEW = b"n" * 32


def _node(member: int, config: Config, chance: Random) -> Mesh:
    sealed = seal(member, config)
    assert sealed.keyring is not None
    me = record(member)
    me = replace(me, profile=replace(me.profile, keys=sealed.keyring.ids))
    return Mesh(me, config, config, chance, sealed)


def _ring(machine: Mesh) -> Keyring:
    ring = machine._seal.keyring
    assert ring is not None
    return ring


class _Sealed(Pool):
    """Streams open only where both ends unseal them, as on real sockets."""

    def __init__(self, seed: int) -> None:
        super().__init__(3, SMALL, seed, _node)
        self.meet = self._unsealed

    def _unsealed(self, one: int, other: int) -> bool:
        ends = [
            StreamSeal(
                "c", _ring(self.machines[member]), bytes((member,)) * 16,
                initiator=member == one, wall_us=self.wall_us,
            )
            for member in (one, other)
        ]  # fmt: skip
        try:
            ends[0].receive(ends[1].hello())
            ends[1].receive(ends[0].hello())
            return ends[1].receive(ends[0].seal(b"x")) == [b"x"]
        except AuthenticationFailed:
            return False

    def rotate(self) -> None:
        """Install, use, remove, each as soon as the living let it."""
        node = self.machines[1]
        old = _ring(node).primary.id
        self.run(1, node.install_key(_NEW, self.now_us, self.wall_us))
        self.advance(5_000_000)
        self.run(1, node.use_key(key_id(_NEW), self.now_us, self.wall_us))
        self.advance(5_000_000)
        self.run(1, node.remove_key(old, self.now_us, self.wall_us))
        self.advance(5_000_000)


def _away(pool: _Sealed) -> Mesh:
    absentee: Mesh = pool.machines.pop(3)
    pool.advance(60_000_000)
    view = pool.machines[1].view(3)
    assert view is not None
    assert view.state is State.DEAD
    return absentee


def test_offline_member_gets_new_ring_within_grace_period() -> None:
    """A serf agent that was offline during a key rotation never rejoined."""
    pool = _Sealed(1)
    absentee = _away(pool)
    pool.rotate()
    assert _ring(pool.machines[2]).ids == (key_id(_NEW),)
    pool.machines[3] = absentee
    pool.advance(60_000_000)
    assert _ring(absentee).ids == (key_id(_NEW),)
    for member in (1, 2):
        for view in (pool.machines[member].view(3), absentee.view(member)):
            assert view is not None
            assert view.state is State.ALIVE
            assert not view.degraded


def test_removed_key_is_erased_after_grace_period() -> None:
    pool = _Sealed(1)
    _away(pool)
    pool.rotate()
    ring = _ring(pool.machines[1])
    assert KEY in ring.dump()
    pool.kept.clear()
    pool.now_us += GRACE_US
    pool.advance(1_000_000)
    assert KEY not in ring.dump()
    assert pool.kept[1] == ring.dump()


@pytest.mark.slow
def test_offline_member_stays_out_after_grace_period() -> None:
    pool = _Sealed(1)
    absentee = _away(pool)
    pool.rotate()
    pool.now_us += GRACE_US
    pool.machines[3] = absentee
    pool.advance(60_000_000)
    assert _ring(absentee).ids == (key_id(KEY),)
    view = pool.machines[1].view(3)
    assert view is None or view.state is State.DEAD


def test_key_is_not_used_before_every_live_member_holds_it() -> None:
    pool = _Sealed(1)
    node = pool.machines[1]
    # Asked at once, nobody else can hold it yet.
    pool.run(1, node.install_key(_NEW, pool.now_us, pool.wall_us))
    with pytest.raises(KeyringError, match="not every live member holds"):
        node.use_key(key_id(_NEW), pool.now_us, pool.wall_us)
    assert _ring(node).primary.material == KEY


_ONE = b"1" * 32
_TWO = b"2" * 32


def test_last_key_stays_when_its_removal_is_merged() -> None:
    """The ring forgot the key's material before it was known which key stays."""
    other = Keyring([_TWO, _ONE])
    change = other.remove(key_id(_ONE), [other.ids], 5, compromised=True)
    ring = Keyring([_ONE])
    ring.merge(change, wall_us=10)
    assert ring.primary.material == _ONE
    assert ring.find(key_id(_ONE)) == _ONE
    assert ring.merge(other.state(), wall_us=10)
    assert ring.ids == (key_id(_TWO),)
    assert _ONE not in ring.dump()


_LETTERS = bytes(range(65, 97))


def test_repr_of_effects_and_frames_hides_keys() -> None:
    """Effects and frames that carry a key ring showed its keys in traces and assertions."""
    ring = Keyring([_LETTERS])
    bodies = (Summary(1, (), ring.state()), Records((), (), ring.state()))
    frames = [Frame("region:r", Stamp(1, 1, 0), body) for body in bodies]
    for value in (KeyringChanged(ring.dump()), *bodies, *frames):
        assert "ABCDEFGH" not in repr(value)


def test_exchange_of_differing_key_rings_sends_no_member_records() -> None:
    me = Record(1, 1, 0, Profile("one", "r", "10.0.0.1:1"))
    swim = Swim(me, "region:r", LAN, Random(1), Seal("c", Keyring([_LETTERS]), bytes(16)))
    swim.start(0, 0, [])
    swim._exchanges.compare("10.0.0.2:1")
    other = Keyring([_LETTERS, bytes(32)])
    number = swim._exchanges._number
    answer = Frame("region:r", Stamp(2, 1, 0), Summary(swim.table_hash, (), other.state()))
    effects = swim.exchanged(number, encode_frame(answer, LAN), 1, 1)
    frames = [
        decode_frame(effect.frame, LAN).body for effect in effects if isinstance(effect, Exchange)
    ]
    sent = [body for body in frames if isinstance(body, Records)]
    assert len(sent) == 1
    assert sent[0].ring
    assert sent[0].entries == ()
