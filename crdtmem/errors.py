"""The exceptions of crdtmem. Each says what happened, what state is left, and what to do.

The class says where the fault is, and so whether the write took effect and whether to retry. After
a ``LocalError`` nothing was changed, and the caller has to act. A ``RemoteError`` is a fault of a
peer or client, whose frame was refused. After a ``StoreError`` other than ``HistoryGap`` new writes
are refused. After ``ReplicaHalted`` this replica may no longer write under its id. A ``Defect`` is
a fault of this program, which has stopped because it cannot trust its state.

::

    CrdtmemError
    ├── LocalError            nothing was changed; fix the call
    │   ├── InvalidValue      a value, key or field that cannot be stored
    │   ├── InvalidToken      a Context or Observed that does not parse
    │   ├── LimitExceeded     over a stated limit
    │   │   ├── QuotaExceeded over a quota of the space's policy; figures attached
    │   │   └── SiblingLimit  a blind write at the limit; siblings attached
    │   ├── ConditionFailed   a conditional write met newer siblings, attached
    │   ├── NotCovered        an Observed or Context not joined before the deadline
    │   ├── InsufficientRights  a bounded counter without the rights to spend
    │   ├── UnknownName       a resolver, datatype, operation or setting
    │   ├── ConfigError       a setting that cannot be used
    │   ├── Overloaded        a queue is full; retry after a pause
    │   │   └── NotCaughtUp   a node without its cluster's state yet; retry, or ask another
    │   ├── DurabilityTimeout acknowledged here, not yet as widely as asked
    │   ├── LeaseLost         another bridge has the lease
    │   ├── WrongShard        another shard owns the space; its addresses attached
    │   ├── Unauthenticated   no API key, or one that is not valid
    │   ├── Forbidden         the API key does not allow that
    │   └── Closed            the memory, client or node is closed
    ├── RemoteError           a peer's or client's fault; state untouched
    │   ├── MalformedFrame    bytes that are no valid frame or batch
    │   ├── FrameTooLarge     a length over the limit, refused before allocation
    │   ├── ProtocolMismatch  no protocol version in common
    │   ├── WrongCluster      the peer belongs to another cluster
    │   └── ForkDetected      one dot, two contents: a clone or a restored copy
    ├── StoreError            acknowledgements have stopped
    │   ├── StoreLocked       another process holds the store
    │   ├── StoreReadOnly     the path cannot be written
    │   ├── StoreFull         no space left
    │   ├── StoreCorrupt      content that fails its checksum
    │   ├── StoreFailed       an fsync or commit that failed
    │   ├── Undecided         a commit that failed and cannot be read back yet
    │   ├── StoreVersion      a format newer than this program
    │   └── HistoryGap        the history asked for is no longer held
    ├── ReplicaHalted         evicted or fenced: writes refused, reads served
    ├── Defect                a fault of this program itself: it has stopped
    └── Unreachable           no node answers; the request may or may not have been executed

The split by fault follows h11's Local/Remote pair; the hint follows httpx.
"""

from __future__ import annotations

import re
from typing import Any, Final

_PASSWORD: Final = re.compile(r"(?<=://)([^/@:\s]*:)[^/@\s]*(?=@)")
# People forget to quote what is special in a URL, so a password may have an @ or a slash.
_OF_POSTGRES: Final = r"(?i)(postg[\w+]*:?//[^/@:\s]*:)[^\s?]*(?=@)|([?&;]\w*password=)[^&\s]*"
LIBPQ_KEYWORDS: Final = r"\s*(?:\w+\s*=.*\s)?(?:host|hostaddr|dbname|user|password|service)\s*="
"""Matches the beginning of libpq's other form of an address, ``host=… dbname=…``."""

_KEYWORD: Final = r"(?i)\b(?!\w*password)\w+\s*="
_OF_KEYWORDS: Final = r"(?i)(\b\w*password\s*=\s*)(?:\\?'(?:\\.|[^'\\])*'|(?:\\.|[^\s&])+)"


def without_passwords(text: str) -> str:
    """Return text with ``***`` for each password in a URL or in ``host=… password=…``."""
    if "postg" in text and "//" in text:
        text = re.sub(_OF_POSTGRES, r"\1\2***", text)
    if "assword" in text and re.search(_KEYWORD, text):
        text = re.sub(_OF_KEYWORDS, r"\1***", text)
    return _PASSWORD.sub(r"\1***", text) if "://" in text and "@" in text else text


class CrdtmemError(Exception):
    """The base of all errors. If no subclass is raised, the node's log says more."""

    code = "error"
    """The name of the error in JSON, over HTTP and on the command line."""
    state_left = "unknown"
    """What became of the write and the stored data, in words."""

    def __init__(self, message: str, *, hint: str = "", **details: Any) -> None:
        """Set the message, without passwords in URLs; ``hint`` says what to do.

        ``details`` holds data for programs, such as siblings, a limit or a context to resume from,
        as plain values that can be sent over a socket.
        """
        self.message = without_passwords(message)
        """What happened, without passwords of URLs."""
        self.hint = without_passwords(hint)
        """What to do about it; may be empty."""
        super().__init__(self.message)
        self.details = details
        """Data for programs, such as siblings, a limit or a context to resume from."""

    def __str__(self) -> str:
        return f"{self.message} ({self.hint})" if self.hint else self.message


class LocalError(CrdtmemError):
    """The call cannot work as it was made, and nothing was changed.

    This class is raised directly when a program uses a memory from another event loop or after a
    fork, makes a blocking call on a memory's event loop, or writes to a transaction that has ended.
    """

    code = "local"
    state_left = "nothing was changed"


class InvalidValue(LocalError):
    """A value, key or argument has a wrong type or form. The message names it: correct the call."""

    code = "invalid_value"


class InvalidToken(LocalError):
    """A context, a cursor or a read's ``observed`` does not parse. Pass tokens on unchanged."""

    code = "invalid_token"


class LimitExceeded(LocalError):
    """A value, transaction or answer is above a limit, which the message names.

    Split it, or raise the limit: see ``docs/guarantees.md#limits``.
    """

    code = "limit_exceeded"


class SiblingLimit(LimitExceeded):
    """The key already holds as many concurrent values as the setting ``limits.siblings`` allows.

    Choose a value from ``details["siblings"]``, and write it with the ``observed=`` of a new read:
    such a write is always accepted.
    """

    code = "sibling_limit"


class QuotaExceeded(LimitExceeded):
    """The write would take its space over a quota of its policy: see ``docs/guarantees.md#quotas``.

    Delete keys, or raise the quota. ``details`` names the ``space``, the ``quota`` and its
    ``limit``, and the number ``held`` before the write and ``after`` it.
    """

    code = "quota_exceeded"


class ConditionFailed(LocalError):
    """A condition of the write does not hold, so nothing was written.

    Most often the key has changed since the read that ``expect=`` names: decide again with
    ``details["siblings"]``, and write with ``details["observed"]``. It is also raised when a call
    would overwrite a value of higher trust, finish another worker's task, or create an existing
    file.
    """

    code = "condition_failed"


class NotCovered(LocalError):
    """The node has not received the writes of a context or an observation within the time-out.

    Wait longer, or ask another node. If the only node that had them is lost,
    ``client.forget_seen()`` accepts the older state.

    ``details["lost"]`` means that the writes can never arrive, as after an eviction or a restore.
    It maps replica ids to their last valid sequence. A client raises this once and goes on, so
    repeat the call. A token that you passed keeps failing: pass ``details["resume"]`` instead,
    which is the token without those writes, or read again.
    """

    code = "not_covered"


class InsufficientRights(LocalError):
    """This node holds too few rights of a bounded counter: see ``docs/budgets.md``.

    ``details["holders"]`` names the nodes that hold some. Pass ``timeout_ms`` to ``consume`` to
    wait for theirs, or mint more.
    """

    code = "insufficient_rights"


class UnknownName(LocalError):
    """No datatype, operation, resolver, fact, file or setting has this name."""

    code = "unknown_name"


class ConfigError(LocalError):
    """A setting is wrong, missing, or contradicts another. ``crdtmem config --check`` lists all."""

    code = "config"


class Overloaded(LocalError):
    """The node has no room for more work, and has not carried out the request.

    Clients retry by themselves until their time-out. ``details["retry_after_ms"]`` says when to
    retry. A large delete may be done in part: repeat it to delete the rest.
    """

    code = "overloaded"


class NotCaughtUp(Overloaded):
    """The node is still fetching its cluster's data: see ``docs/operation.md#while-a-node-joins``.

    Retry after a pause, or ask another node.
    """

    code = "not_caught_up"


class DurabilityTimeout(LocalError):
    """The write is done and durable here, but has not yet reached as many nodes as was asked.

    Do not repeat it: it keeps spreading. ``details["reached"]`` lists the regions in which a
    lasting member has it.
    ``details["context"]`` covers the write, so a read elsewhere can wait for it.
    """

    code = "durability_timeout"
    state_left = "the write is durable in this region and keeps spreading"


class Closed(LocalError):
    """The memory, client, feed or node was closed.

    Open it again. A new feed that is opened after the ``cursor`` of the closed one misses nothing.
    """

    code = "closed"


class LeaseLost(LocalError):
    """Another ``crdtmem bridge`` of the same name holds the lease on the outside system.

    This bridge waits, and takes over once that lease ends.
    """

    code = "lease_lost"


class WrongShard(LocalError):
    """Another shard owns the space: see ``docs/scale.md#clients``.

    Ask one of ``details["nodes"]``. A ``Client`` does that by itself.
    """

    code = "wrong_shard"


class Unauthenticated(LocalError):
    """The API key or owner's token is missing, unknown or has ended: see ``docs/access.md``."""

    code = "unauthenticated"


class Forbidden(LocalError):
    """The API key does not allow the call, or a rule of the stream excludes the author.

    See ``docs/access.md#what-a-key-may-do``.
    """

    code = "forbidden"


class RemoteError(CrdtmemError):
    """A message of a peer or client was refused, and nothing was changed."""

    code = "remote"
    state_left = "the frame was refused; state is untouched"


class MalformedFrame(RemoteError):
    """The received bytes are no valid message or batch. Check the program that sent them."""

    code = "malformed_frame"


class FrameTooLarge(RemoteError):
    """A message is longer than ``limits.frame_bytes``, which should be equal on all nodes."""

    code = "frame_too_large"


class ProtocolMismatch(RemoteError):
    """The versions of the two sides are too far apart. Upgrade the older one."""

    code = "protocol_mismatch"


class WrongCluster(RemoteError):
    """A peer belongs to another cluster. Check the settings ``cluster``, ``join`` and ``peers``."""

    code = "wrong_cluster"


class ForkDetected(RemoteError):
    """Two stores wrote under one replica id, because one is a copy or was restored from a backup.

    The copy takes a new id by itself. The writes that it made under the old id are quarantined
    until an operator writes them again: see ``docs/recovery.md#rescue``.
    """

    code = "fork_detected"


class StoreError(CrdtmemError):
    """The store failed. The message and the log say how."""

    code = "store"
    state_left = "acknowledged writes are kept; new writes are refused until it is mended"


class StoreLocked(StoreError):
    """Another process has the store open, or this one opened it twice.

    Open it with ``attach`` in every process, or connect to the node that holds it.
    """

    code = "store_locked"


class StoreReadOnly(StoreError):
    """The store's file or folder cannot be written. Check its owner, its mode and the mount.

    A backup raises it for a write, and when a node or ``Memory.open`` opens it: make a store of it
    with ``crdtmem restore``.
    """

    code = "store_read_only"


class StoreFull(StoreError):
    """The disk or a disk quota is full, or a file reached its largest size; the hint says which.

    Free some space, and then repeat the write. The node recovers without a restart.
    """

    code = "store_full"


class StoreCorrupt(StoreError):
    """Stored content fails its checksum. ``crdtmem verify`` shows which.

    Restore a backup (``docs/recovery.md#back-up-and-restore``), or start with an empty store and
    ``--join``, so that the other members send the data again.
    """

    code = "store_corrupt"


class StoreFailed(StoreError):
    """A commit or fsync failed. The node reopens the store until it works."""

    code = "store_failed"


class Undecided(StoreError):
    """A commit failed, and the store cannot be read back yet to see whether it took effect.

    Repeat the write with the same ``operation_id``, so that it counts once.
    """

    code = "store_undecided"
    state_left = "what was acknowledged is kept; this write may or may not have been done"


class StoreVersion(StoreError):
    """The store has a format or data of a newer version of crdtmem. Install that version."""

    code = "store_version"


class HistoryGap(StoreError):
    """The node no longer holds the requested versions or events: see ``docs/past.md#how-far-back``.

    Continue from the context in ``details["resume"]``, or ask a member that the hint names.

    If present, ``details["cause"]`` says why: the versions expired (``retention``), were erased
    (``erasure``), or never arrived because the node caught up from a copy of another member's
    current state (``snapshot``). With ``snapshot``, ``until_us`` is the time at which the gap ends,
    and ``members`` lists up to 20 members with ``node``, ``region``, ``replica`` and whether each
    ``holds`` the missing period.
    """

    code = "history_gap"
    state_left = "nothing was changed"


class ReplicaHalted(CrdtmemError):
    """The node was evicted, or its store is a copy. It serves reads, and refuses writes.

    It takes writes again once it has a new replica id, unless it was evicted with ``--exclude``.
    Then check for quarantined writes: see ``docs/recovery.md#rescue``.
    """

    code = "replica_halted"
    state_left = "reads are served; writes are refused"


class Defect(CrdtmemError):
    """The node found a defect of its own, and stopped to protect the data.

    Start it again, and report what its log says.
    """

    code = "defect"
    state_left = "what was acknowledged is kept; what was under way may or may not have been done"


class Unreachable(CrdtmemError):
    """No node answered in time, so a write may or may not have been done.

    ``crdtmem doctor`` says why. To repeat the write safely, pass ``details["operation_id"]`` as the
    ``operation_id`` of a transaction with the same steps: it then counts once.
    """

    code = "unreachable"
    state_left = "what was asked may or may not have been done"


def _every(root: type[CrdtmemError]) -> dict[str, type[CrdtmemError]]:
    table = {root.code: root}
    for child in root.__subclasses__():
        # A subclass without a code of its own must not take that of its base.
        table = _every(child) | table
    return table


def error_from_code(code: str, message: str, hint: str, details: dict[str, Any]) -> CrdtmemError:
    """Rebuild the error that a node sent as ``(code, message, hint, details)``."""
    return _every(CrdtmemError).get(code, CrdtmemError)(message, hint=hint, **details)
