"""Serves the most frequent writes: one short value of a register or one event, as a transaction.

Requests of this kind that arrive in one turn of the event loop, from any number of connections, are
queued as one ``PutGroup``. Each keeps its receipt, author, operation id and errors.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from crdtmem.api.wire.values import decode_space
from crdtmem.crdt.codec import SCALARS, freeze, pack, unpack
from crdtmem.crdt.datatypes.codes import REGISTERS
from crdtmem.crdt.limits import Limits
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.streams.fields import STREAM
from crdtmem.crdt.streams.publication import event_parts
from crdtmem.errors import CrdtmemError
from crdtmem.memory.writes import RESERVED_IDS
from crdtmem.replica.staging.single import Put
from crdtmem.replica.tasks import SPACE_LABEL
from crdtmem.replica.transaction import OPERATION_ID_BYTES, TRUST_RANGE, check_space

_RUN_TAG: Final = 0
_OPERATION_TAG: Final = 1
_RUN_PARTS: Final = 5
_PUBLISH: Final = (_OPERATION_TAG, STREAM, "publish", None)
"""Tag, datatype, name and options of a step that publishes an event."""

_DOT_BYTES: Final = 40
_PLAIN: Final = SCALARS - {float}
_SHORT_BYTES: Final = 4 * 1024
_STAMP_BYTES: Final = 48
"""About the most bytes of a transaction in its batch, without key, value, author and id."""


class PutDecoder:
    """A fast path for transactions that only set one register, or publish one event.

    It decodes and finalizes such a transaction in one step, much faster than
    ``decode_transaction``.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._most_bytes = min(_SHORT_BYTES, limits.value_bytes // 2, limits.batch_bytes // 2)
        # A character takes at most 4 bytes, so a text of this length needs no encoding to check.
        self._most_letters = limits.key_bytes // 4
        self._is_plain_space = lru_cache(maxsize=1_024)(self._check_plain_space)

    def decode(self, body: Any) -> Put | None:
        """Return a finalized write; ``None`` for any other transaction, and for a malformed one.

        The caller then uses ``decode_transaction``. So it does for names beyond ASCII, which may be
        stored in another Unicode form.
        """
        try:
            author, trust, identity, metadata, (step,) = body
            space, code = step[1:3]
            if metadata is not None or type(code) is not int or type(trust) is not int:
                # 1.0 equals the code 1, but no node could read the batch.
                return None
            written = self._register(*step) if len(step) == _RUN_PARTS else self._event(*step)
            if written is None or not self._is_plain_space(space):
                return None
            key, value, size = written
            if not (type(key) is str and key.isascii() and 0 < len(key) <= self._most_letters):
                return None
            if author != "" or trust != 0:
                if type(author) is not str or len(author) > self._most_letters:
                    return None
                if trust not in TRUST_RANGE:
                    return None
                size += len(author.encode())
            if identity is not None:
                if type(identity) is not bytes or not 0 < len(identity) <= OPERATION_ID_BYTES:
                    return None
                if identity.startswith(RESERVED_IDS):
                    return None
                size += len(identity)
        except CrdtmemError, KeyError, TypeError, ValueError:
            # ``decode_transaction`` will decode it, or raise the precise error.
            return None
        return space, code, key, value, size + _STAMP_BYTES, author, trust, identity

    def _register(
        self, tag: Any, _: Any, code: int, packed_key: Any, packed: Any
    ) -> tuple[Any, Any, int] | None:
        """Return key, frozen value and size of a step that sets one register to a short value."""
        size = len(packed_key) + len(packed)
        if tag != _RUN_TAG or code not in REGISTERS or size > self._most_bytes:
            return None
        keys, values = unpack(packed_key), unpack(packed)
        if type(keys) is not tuple or type(values) is not tuple:
            return None
        (key,), (value,) = keys, values
        return key, value if type(value) in _PLAIN else freeze(value), size

    def _event(
        self, tag: Any, _: Any, code: int, stream: Any, name: Any, arguments: Any, options: Any
    ) -> tuple[Any, Any, int] | None:
        """Return stream, parts and size of a step that publishes a short event."""
        if (tag, code, name, options) != _PUBLISH or type(arguments) is not tuple:
            return None
        size = len(pack((stream, arguments)))
        if size > self._most_bytes:
            return None
        parts = event_parts(*arguments)
        # The dot that an event answers may be stored twice, since it defaults to a header.
        return stream, parts, size + _DOT_BYTES

    def _check_plain_space(self, labels: Any) -> bool:
        """Return whether the fast path applies to a space: ASCII labels, and no special purpose.

        Task spaces are excluded since a claim may need the id of its API key: see
        ``access.lasting_writes``.
        """
        space = check_space(decode_space(labels), self._limits)
        is_special = space[0] == SYSTEM_SPACE[0] or space[-1] == SPACE_LABEL
        return "".join(space).isascii() and not is_special
