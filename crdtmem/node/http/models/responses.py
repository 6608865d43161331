"""Models of the answers, for the description of the API.

Answers are not built from these models, since the answers of verbs need no validation. Tests check
real answers against the generated description.
"""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, RootModel

ContextToken = Annotated[
    str, Field(description="The context of the answer: pass it as X-Context.", pattern=r"^c1\.")
]
ObservedToken = Annotated[
    str, Field(description="The entries of this read: pass it as observed.", pattern=r"^o1\.")
]
DotText = Annotated[str, Field(pattern=r"^[0-9a-f]{16}:[0-9]+$")]
ReplicaText = Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]


class AnswerModel(BaseModel):
    """The base of all answers: later versions may add fields, and remove none."""

    model_config = ConfigDict(extra="allow")


class Open(AnswerModel):
    """A map whose fields may differ from version to version."""


class Problem(AnswerModel):
    """The error of a request (RFC 9457)."""

    type: str = Field(description="urn:crdtmem:problem:CODE")
    title: str
    status: int
    detail: str
    code: str = Field(description="The stable code of the error, for programs.")
    hint: str = Field(description="How to solve the problem.")
    state_left: str = Field(description="What the request has changed.")


class Sibling(AnswerModel):
    """One live entry: its value, author, region and time."""

    value: Any
    author: str
    region: str
    time_us: int
    order: int
    trust: int
    dot: DotText
    expires_at_us: int | None = None
    metadata: dict[str, Any] = {}


class ReadAnswer(AnswerModel):
    """The reading of one key."""

    value: Any
    exists: bool
    contested: bool = Field(description="Whether there are concurrent values.")
    resolver: str = Field(description="The resolver that chose the value.")
    unknown_resolver: bool = Field(description="Whether this node lacks that resolver.")
    also: list[str] = Field(
        description="Other datatypes under this key, and a document's displaced values."
    )
    observed: ObservedToken
    created_us: int | None = Field(
        None,
        description="When the key was first written, as far as it is known; null without a value.",
    )
    siblings: list[Sibling] | None = None


class LogAnswer(ReadAnswer):
    """The reading of a log."""

    before: str | None = Field(
        None, description="With `last`: the cursor for older entries; null if there are none."
    )


class VersionAnswer(Sibling):
    """One write or removal of a key."""

    field: Any = Field(description="The element of a set or the member of a map.")
    removed: bool
    superseded: list[DotText] | None = Field(
        description="The dots that it superseded; null if unknown."
    )


class Gap(RootModel):  # type: ignore[type-arg]
    """A range of deltas: the replica, and its first and last sequence."""

    # Not an argument of the base: pydantic would add another class to this module.
    root: tuple[ReplicaText, int, int]


class History(AnswerModel):
    """Versions in canonical order; ``cursor`` begins the next page, null at the end."""

    versions: list[VersionAnswer]
    cursor: str | None
    missing: list[Gap] = Field(
        description="Ranges of deltas that this node no longer holds singly, so their versions "
        "may be missing."
    )


class Reads(AnswerModel):
    """Several keys, read at one moment."""

    context: ContextToken
    readings: list[ReadAnswer]


class Written(AnswerModel):
    """The outcome of a write, which is durable on this node."""

    context: ContextToken
    results: list[Any] = Field(description="The result of each operation; empty for a retry.")
    first: DotText | None = Field(description="The first dot of the write.")
    count: int = Field(description="The number of its dots.")
    repeated: bool = Field(description="Whether an earlier request had written it.")


class BlobWritten(AnswerModel):
    """The outcome of writing or deleting a blob."""

    context: ContextToken
    size: int = Field(description="The number of bytes; 0 after a delete.")


class Keys(AnswerModel):
    """Keys in order; ``cursor`` begins the next page, null at the end."""

    keys: list[str]
    cursor: str | None


class TypedKey(AnswerModel):
    """A key, and the datatypes that have a value under it."""

    key: str
    datatypes: list[str]


class TypedKeys(AnswerModel):
    """Keys of all datatypes in order; ``cursor`` begins the next page, null at the end."""

    keys: list[TypedKey]
    cursor: str | None


class Names(AnswerModel):
    """The spaces that hold anything, as lists of labels."""

    spaces: list[list[str]]


class PolicyAnswer(AnswerModel):
    """The policy of a space."""

    policy: dict[str, Any]
    is_default: bool
    chosen: list[str]


class Usage(AnswerModel):
    """What a space holds on this node, and its quotas; null without one."""

    keys: int
    quota_keys: int | None
    entries: int = Field(description="The number of live entries.")
    quota_entries: int | None


class ContestedPart(AnswerModel):
    """One side of a contested part; it has no ``value`` if that side lacks the part."""

    path: list[str | int] = Field(
        description="Names, and places of items and lines from 0; empty for the whole value."
    )
    value: Any = None


class ConflictSibling(Sibling):
    """One side of a conflict. Its value is the merge with that side's parts."""

    parts: list[ContestedPart] = Field(
        [], description="The same paths in every sibling. Facts and documents have none."
    )
    datatype: str | None = Field(
        None, description="Where the forms of a map's name clash: the datatype of this one."
    )
    observed: str | None = Field(None, description="With `datatype`: all entries of this form.")
    complaint: str | None = Field(
        None, description="Why the space's schema refuses the merge with this side's edits."
    )


class ConflictAnswer(AnswerModel):
    """A place that holds concurrent values."""

    space: list[str]
    datatype: str
    key: str
    field: Any
    resolver: str
    value: Any
    siblings: list[ConflictSibling]


class Conflicts(AnswerModel):
    """Conflicts in order; ``cursor`` begins the next page, null at the end."""

    conflicts: list[ConflictAnswer]
    cursor: str | None


class ContextAnswer(AnswerModel):
    """The context of the node."""

    context: ContextToken


class MomentAnswer(ContextAnswer):
    """The context of a moment."""

    time: str | None = Field(description="The time as the node understood it; null without one.")


class Health(AnswerModel):
    """Whether a node is ready for requests, the reasons if not, and its alarms."""

    ready: bool
    reasons: list[str]
    alarms: list[Open]


class Members(AnswerModel):
    """The members of the cluster, this node first."""

    members: list[Open]


class Peers(AnswerModel):
    """The connections to other nodes."""

    peers: list[Open]


class Links(AnswerModel):
    """The outcome of a trial of the link to each other member."""

    links: list[Open]


class Keyring(AnswerModel):
    """The ids of the ring's keys, never the keys themselves."""

    sealed: bool
    members: int
    keys: list[Open]
    removed: list[Open] = Field(
        [], description="Removed keys, which still open connections until `until_us`."
    )
    key: str | None = Field(None, description="After a change: the id of the key concerned.")


class ApiKey(AnswerModel):
    """An API key without its secret. Times are microseconds."""

    id: str
    name: str
    author: str
    kind: str
    role: str
    spaces: list[list[str]] = Field(
        description="Prefixes of its spaces; an empty list means all spaces."
    )
    trust: int = Field(description="The highest trust that its writes may claim.")
    created_us: int
    created_by: str
    expires_us: int | None
    revoked_us: int | None
    revoked_by: str
    certificate: str
    rate: int = Field(description="The most requests per second at one node; 0 for no limit.")
    rate_bytes: int = Field(description="The most written bytes per second; 0 for no limit.")
    created_with: str | None = Field(
        description="The id of the key with which it was created. Empty if the node's owner "
        "created it; null if that was not recorded."
    )
    created_on: str = Field(
        description="The replica id of the node that created it; empty if that is unknown."
    )
    node: str = Field(description="The name of that node, as in the list of members.")


class NewApiKey(ApiKey):
    """A new API key."""

    key: str = Field(description="The secret. It is shown only once.")


class RevokedApiKey(ApiKey):
    """A revoked API key."""

    descendants: list[ApiKey] = Field(
        description="The keys that were created with this key, directly or through other keys, "
        "and were valid until this request."
    )


class ListedApiKey(ApiKey):
    """An API key in the list."""

    used_us: int | None = Field(None, description="With `used`: its last use; null if unknown.")


class ApiKeys(AnswerModel):
    """All API keys, the oldest first."""

    keys: list[ListedApiKey]


class AuditLog(AnswerModel):
    """Records of the audit log, the newest first."""

    records: list[Open]


class LostWrites(AnswerModel):
    """Quarantined writes."""

    writes: list[Open]


class Accepted(AnswerModel):
    """Whether the request was accepted; it may still be in progress."""

    accepted: bool


class Eviction(Accepted):
    """A proposed eviction."""

    history_lost: Open | None = Field(
        None, description="Any history that only it holds: `changes`, `since_us`, `until_us`."
    )
