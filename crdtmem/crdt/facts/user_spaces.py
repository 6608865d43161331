"""Names the spaces in which the policy ``facts_per_user`` stores the facts of each user.

A *user's space* lies below its *main space*, the space that callers name. It is a unit of storage,
which can be packed on its own, and no address: reads, feeds and exports show its facts as those of
the main space. Its name is that of the main space, an empty label, and a hash of the user's name in
form NFC. Every version refuses an empty label from a caller, yet stores and replicates it. So the
name alone tells a user's space from any space of a program, and no function here needs the state.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.text.spelling import composed

USER_LABEL: Final = ""
"""The label between the name of a main space and the hash of a user."""

_HASH_BYTES: Final = 8


def user_space(main_space: SpaceName, user: str) -> SpaceName:
    """Return the space below ``main_space`` for a user's facts, in any Unicode form of the name."""
    name = composed(user).encode("utf-8", "surrogatepass")
    return (*main_space, USER_LABEL, blake2b(name, digest_size=_HASH_BYTES).hexdigest())


def is_user_space(space: SpaceName) -> bool:
    """Return whether a space is that of a user."""
    return len(space) > 2 and space[-2] == USER_LABEL and len(space[-1]) == 2 * _HASH_BYTES


def main_space_of(space: SpaceName) -> SpaceName:
    """Return the main space of a user's space, and any other space unchanged."""
    return space[:-2] if is_user_space(space) else space
