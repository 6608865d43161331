"""Names the spaces in which the policy ``facts_per_user`` stores the facts of each user.

A *user's space* lies directly below its *home*, the space that callers name. It is a unit of
storage, which can be packed on its own, and no address: reads, feeds and exports show its facts as
those of the home. Its last label is a hash of the user's name in form NFC, so it has one length for
every name and does not spell the name out. The label alone identifies a user's space, so no
function here needs the state.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.spelling import composed

FACTS_PER_USER: Final = "facts-per-user"
"""The feature of members that read the facts in users' spaces as those of their home."""

MOST_LABELS: Final = 8
"""The most labels in the name of a space."""

USER_LABEL: Final = "~user-"
"""The beginning of the last label of each user's space."""

_HASH_BYTES: Final = 8
_LABEL: Final = re.compile(f"{USER_LABEL}[0-9a-f]{{{2 * _HASH_BYTES}}}")
_LABEL_LENGTH: Final = len(USER_LABEL) + 2 * _HASH_BYTES


def user_space(home: SpaceName, user: str) -> SpaceName:
    """Return the space below ``home`` for the facts of a user, in any Unicode form of the name."""
    name = composed(user).encode("utf-8", "surrogatepass")
    return (*home, USER_LABEL + blake2b(name, digest_size=_HASH_BYTES).hexdigest())


def is_user_space(space: SpaceName) -> bool:
    """Return whether a space is that of a user."""
    return len(space) > 1 and len(space[-1]) == _LABEL_LENGTH and bool(_LABEL.fullmatch(space[-1]))


def home_of(space: SpaceName) -> SpaceName:
    """Return the home of a user's space, and any other space unchanged."""
    return space[:-1] if is_user_space(space) else space


def has_room(home: SpaceName) -> bool:
    """Return whether the name of a space leaves room for the label of a user."""
    return len(home) < MOST_LABELS
