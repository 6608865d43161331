"""Derives the key pair with which a replica signs its erasure reports and receipts.

The key comes from the store's secret, so it survives a restart. A store without a secret, such as
one in memory, gets a random key.

Source: Ed25519, RFC 8032.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from hashlib import blake2b
from typing import Final

from crdtmem.store import Store
from crdtmem.store.identity_file import SECRET_BYTES

_PURPOSE: Final = b"crdtmem receipts"

Sign = Callable[[bytes], tuple[bytes, bytes]]
"""Signs a statement; returns the public key and the signature."""


def signer_of(store: Store, random_bytes: Callable[[int], bytes] = secrets.token_bytes) -> Sign:
    """Return the function that signs for the owner of a store. Raises ``ConfigError``."""
    # Imported with the first erasure: the library takes long to load.
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    secret = store.secret() or random_bytes(SECRET_BYTES)
    seed = blake2b(secret, digest_size=32, person=_PURPOSE).digest()
    private = Ed25519PrivateKey.from_private_bytes(seed)
    public = private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    return lambda statement: (public, private.sign(statement))
