"""``NodeKey``: a node's X25519 key pair, which seals envelopes to single nodes.

A new key ring must not travel under a leaked key of the old one, so it is sealed to each node's key
pair. The secret half never leaves its node. An envelope's key follows from the secret half of one
side and the public half of the other, so it also proves which node sealed it. ``context`` binds it
to the nonce of the receiver's request, so that an old envelope cannot answer a new request.

    key      = HKDF-SHA256(X25519(own secret, other's public), salt,
               "gossip envelope" ‖ sealer's public ‖ receiver's public ‖ context, 32 bytes)
    envelope = salt 16 ‖ AES-256-GCM(content), nonce 0: each key seals once

No ``repr`` and no error shows the secret half. There is no forward secrecy: with a node's secret
half, all earlier envelopes to it can be read.

Source: the authenticated boxes of NaCl.
"""

from __future__ import annotations

from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from gossip.errors import AuthenticationFailed
from gossip.wire.sealed_datagrams import derive

NODE_KEY_BYTES: Final = 32
"""The length of each half."""

_SALT_BYTES: Final = 16
_NONCE: Final = bytes(12)
_INFO: Final = b"gossip envelope"


class NodeKey:
    """The key pair of one node."""

    def __init__(self, secret: bytes) -> None:
        """``secret`` is 32 bytes from the operating system's source of randomness."""
        self._secret = X25519PrivateKey.from_private_bytes(secret)
        self.public = self._secret.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        """The public half."""

    def seal(self, receiver: bytes, content: bytes, context: bytes, salt: bytes) -> bytes:
        """Return an envelope for the public key ``receiver``. ``salt`` is 16 fresh random bytes.

        Raises ``AuthenticationFailed`` for an invalid public key.
        """
        info = _INFO + self.public + receiver + context
        return salt + derive(self._shared(receiver), salt, info).encrypt(_NONCE, content, None)

    def open(self, sealer: bytes, envelope: bytes, context: bytes) -> bytes:
        """Return the content of an envelope from the public key ``sealer``.

        Raises ``AuthenticationFailed`` if another node sealed it, or for another receiver or
        context.
        """
        salt, closed = envelope[:_SALT_BYTES], envelope[_SALT_BYTES:]
        info = _INFO + sealer + self.public + context
        try:
            return derive(self._shared(sealer), salt, info).decrypt(_NONCE, closed, None)
        except InvalidTag:
            raise AuthenticationFailed("an envelope from or for another node") from None

    def _shared(self, other: bytes) -> bytes:
        try:
            return self._secret.exchange(X25519PublicKey.from_public_bytes(other))
        except ValueError:
            raise AuthenticationFailed("an invalid public key") from None
