"""Sealed datagrams: every alteration, replay, other cluster, other key and old life is refused."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import AuthenticationFailed, ConfigError, Malformed, Rejected, Replayed
from gossip.messages import Nack, Packet, Stamp
from gossip.wire.keyring import Keyring
from gossip.wire.packet_codec import pack
from gossip.wire.sealed_datagrams import WINDOW, Seal
from tests.gossip import shapes_drawn as drawn
from tests.gossip.inside import encode_packet, plain_seal

_KEY = b"k" * 32


def _seal(number: int, key: bytes = _KEY, label: str = "cluster", members: int = 1_000) -> Seal:
    return Seal(label, Keyring([key]), number.to_bytes(16, "big"), members=members)


def _packet(member: int = 1, generation: int = 1, sequence: int = 1) -> bytes:
    sender = Stamp(member, generation, 0)
    return encode_packet(Packet("wide", sender, 5, (Nack(sequence),)))


@given(drawn.packets.map(encode_packet), st.sampled_from([16, 24, 32]), st.booleans())
def test_sealed_datagram_opens_and_has_stated_overhead(
    packet: bytes, size: int, plain: bool
) -> None:
    sender = plain_seal("c") if plain else _seal(1, b"x" * size, "c")
    receiver = plain_seal("c") if plain else _seal(2, b"x" * size, "c")
    sealed = sender.seal(packet)
    assert len(sealed) == len(packet) + sender.overhead
    assert encode_packet(receiver.open(sealed)) == packet
    assert plain or packet[:12] not in sealed


@pytest.mark.parametrize("plain", [False, True])
def test_datagram_with_any_altered_bit_is_refused(plain: bool) -> None:
    sender = plain_seal("c") if plain else _seal(1)
    receiver = plain_seal("c") if plain else _seal(2)
    sealed = sender.seal(_packet())
    for at in range(len(sealed)):
        for bit in range(8):
            altered = bytearray(sealed)
            altered[at] ^= 1 << bit
            with pytest.raises(Rejected):
                receiver.open(bytes(altered))
    assert receiver.sessions == 0
    receiver.open(sealed)


@pytest.mark.parametrize("plain", [False, True])
def test_truncated_and_oversized_datagrams_are_refused(plain: bool) -> None:
    sender = plain_seal("c") if plain else _seal(1)
    receiver = plain_seal("c") if plain else _seal(2)
    sealed = sender.seal(_packet())
    for end in range(len(sealed)):
        with pytest.raises(Rejected):
            receiver.open(sealed[:end])
    with pytest.raises(Rejected):
        receiver.open(sealed + b"\x00")
    with pytest.raises(Malformed):
        receiver.open(sealed + bytes(70_000))


def test_datagram_of_other_cluster_with_same_key_is_refused() -> None:
    with pytest.raises(AuthenticationFailed):
        _seal(2, label="b").open(_seal(1, label="a").seal(_packet()))
    with pytest.raises(AuthenticationFailed):
        plain_seal("b").open(plain_seal("a").seal(_packet()))


def test_datagram_under_unknown_key_is_refused() -> None:
    with pytest.raises(AuthenticationFailed):
        _seal(2).open(_seal(1, b"z" * 32).seal(_packet()))


def test_sealed_and_plain_members_refuse_each_other() -> None:
    with pytest.raises(AuthenticationFailed):
        _seal(2).open(plain_seal("cluster").seal(_packet() + bytes(40)))
    with pytest.raises(AuthenticationFailed):
        plain_seal("cluster").open(_seal(1).seal(_packet()))


def test_each_datagram_is_accepted_once_in_any_order() -> None:
    sender, receiver = _seal(1), _seal(2)
    sealed = [sender.seal(_packet(sequence=number)) for number in range(WINDOW)]
    for data in reversed(sealed):
        receiver.open(data)
    for data in sealed:
        with pytest.raises(Replayed):
            receiver.open(data)


def test_datagram_below_window_is_refused() -> None:
    sender, receiver = _seal(1), _seal(2)
    sealed = [sender.seal(_packet(sequence=number)) for number in range(WINDOW + 2)]
    receiver.open(sealed[-1])
    receiver.open(sealed[2])
    for data in sealed[:2]:
        with pytest.raises(Replayed):
            receiver.open(data)


def test_altered_counter_does_not_move_window() -> None:
    sender, receiver = _seal(1), _seal(2)
    receiver.open(sender.seal(_packet()))
    forged = bytearray(sender.seal(_packet()))
    forged[21:27] = b"\xff" * 6
    with pytest.raises(AuthenticationFailed):
        receiver.open(bytes(forged))
    receiver.open(sender.seal(_packet()))


def test_session_belongs_to_one_incarnation() -> None:
    sender, receiver = _seal(1), _seal(2)
    receiver.open(sender.seal(_packet(member=1, generation=3)))
    for packet in (_packet(member=2, generation=3), _packet(member=1, generation=4)):
        with pytest.raises(AuthenticationFailed, match="session of another"):
            receiver.open(sender.seal(packet))
    receiver.open(sender.seal(_packet(member=1, generation=3)))


def test_earlier_incarnation_is_refused_only_after_later_one_is_confirmed() -> None:
    former, latter, receiver = _seal(1), _seal(2), _seal(3)
    recorded = [former.seal(_packet(generation=1)) for _ in range(3)]
    receiver.open(recorded[0])
    # A claim of a later life may be anybody's: it locks nobody out.
    receiver.open(latter.seal(_packet(generation=2)))
    receiver.open(recorded[1])
    receiver.confirm(1, 2)
    sessions = receiver.sessions
    with pytest.raises(Replayed, match="of an incarnation that is over"):
        receiver.open(recorded[2])
    assert receiver.sessions == sessions - 1
    receiver.open(latter.seal(_packet(generation=2)))


def test_own_datagram_is_refused() -> None:
    seal = _seal(1)
    with pytest.raises(Replayed):
        seal.open(seal.seal(_packet()))


def test_session_tables_are_bounded_and_ignore_unauthenticated_senders() -> None:
    receiver = _seal(1 << 64, members=4)
    for number in range(1, 200):
        receiver.open(_seal(number).seal(_packet(member=number)))
        receiver.confirm(number, 1)
        assert receiver.sessions <= 16
    before = receiver.sessions
    for number in range(1_000, 1_200):
        with pytest.raises(AuthenticationFailed):
            receiver.open(_seal(number, b"z" * 32).seal(_packet(member=number)))
        stranger = bytearray(_seal(number).seal(_packet(member=number)))
        stranger[-1] ^= 1
        with pytest.raises(AuthenticationFailed):
            receiver.open(bytes(stranger))
    assert receiver.sessions == before
    assert len(receiver._floors) <= 16


def test_malformed_packet_in_valid_seal_creates_no_session() -> None:
    receiver = _seal(2)
    sender = _seal(1)
    for content in (b"\xc1", pack((1, 2)), pack(()), b"\x91" * 1_100):
        with pytest.raises(Malformed):
            receiver.open(sender.seal(content))
    assert receiver.sessions == 0


def test_each_datagram_has_its_own_nonce() -> None:
    seal = _seal(1)
    assert len({seal.seal(b"same")[:27] for _ in range(2_000)}) == 2_000


def test_session_of_wrong_length_is_refused() -> None:
    with pytest.raises(ConfigError):
        Seal("c", Keyring([_KEY]), b"short")
