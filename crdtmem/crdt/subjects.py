"""Defines the erasure of a *subject*: a person whose data leaves every replica.

Entries name their subjects in their metadata ``s``. An ``Erasure`` is a record without the
subject's name: it has a keyed hash of it, and of further places whose entries name nobody. Every
member has to recognise the name in late arrivals, so the record holds the key as well, and names of
authors are hashed under a constant. The record therefore shows no name, but a reader of a store or
a backup can confirm a guess. A receipt has the hash without the key, and confirms no guess.

An entry that crdtmem derives from another entry, such as a summary or a compacted update, names the
subjects of its source too, so that one erasure removes both: see ``with_persons``.

An erasure removes the entries that were written before their writer knew of it. So the first write
of each member after it has joined an erasure is a *seen record* (key prefix ``SEEN``). Its later
writes stay, since the subject may return, for example as a customer who signs up again. A replica
without a seen record never learned of the erasure, so all its writes count as earlier, unless
it was admitted afterwards with an exemption (``replica.subjects.exemptions``).

The caller chooses the id of an erasure, and seen records name only that id. So if a retried request
is recorded by two nodes, the two records are one erasure, and spare the same later writes.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack, plain
from crdtmem.crdt.entries import (
    ERASES,
    SUBJECTS,
    Entry,
    Field,
    Metadata,
    Stamp,
    ascending,
    written_us,
)
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.text.spelling import composed
from crdtmem.crdt.text.written_forms import folded
from crdtmem.errors import ConditionFailed, InvalidValue, LimitExceeded, UnknownName

CHANGED_AT_SOURCE: Final = "$changed_us"
"""The metadata of a transaction that copies data of another system: when it changed there.

A replica refuses the transaction if one of its subjects was erased after that time. An imported
record has it in the metadata of its operation.
"""

MADE_FROM: Final = "$made_from"
"""The metadata of a transaction with the context at which its data was read.

The writing replica checks it and stores it nowhere: see ``replica.subjects.stale_writes``.
"""

MANY_SUBJECTS: Final = "(many persons)"
"""The subject of an entry whose subjects are too many to list, or unknown: any erasure takes it."""

BEFORE_EDIT_US: Final = 1
"""A prolongation until this time changes nothing, and says that a plain write after it is an edit.

It is refused like that edit: see ``require_same_persons``.
"""

ERASURE: Final = "erasure "
"""The key prefix of an erasure's record; the id of the erasure follows."""

SEEN: Final = "met "
"""The key prefix of a seen record; the ids of the erasure and of the replica follow."""

DONE: Final = "erased "
"""The key prefix of a replica's report that the bytes have left its store; the two ids follow."""

RECORD_TIME: Final = "record_us"
"""The field of such a report with the ``at_us`` of the record for which it was signed."""

ARCHIVED: Final = "archived "
"""The key prefix of the report that the bytes have left the archive of streams; the ids follow."""

BACKUPS: Final = "backups "
"""The key prefix of the list of a replica's latest backups; the replica id follows."""

PSEUDONYM: Final = "erased-"
"""The prefix of the pseudonyms that replace the names of erased authors."""

HIDDEN_ID: Final = b"\0hidden/"
"""The prefix of the hashes that replace operation ids."""

FOUND_MARKS: Final = "marks"
FOUND_PLACES: Final = "places"
FOUND_NOTHING: Final = "nothing"
FOUND: Final = FOUND_MARKS, FOUND_PLACES, FOUND_NOTHING
"""What an erasure found at the node that took it: entries that are marked with its subject, only
the places that it was given, or neither. Of the results of several shards, the first here counts.
"""

CLOSING_S: Final = 60.0
"""The longest time for which a memory that closes goes on removing erased bytes."""

ERASURE_ID: Final = re.compile("[0-9a-f]{1,16}-[0-9a-f]{8}")

_DOT_BYTES: Final = 16
SECRET_BYTES: Final = 32
_HASH_BYTES: Final = 16
_SUBJECT_BYTES: Final = 32
_PSEUDONYM_BYTES: Final = 6
_OPERATION_ID_BYTES: Final = 64
_MOST_SUBJECTS: Final = 100
_MOST_SIMILAR: Final = 5
_MOST_LISTED: Final = 1_000
_NAME_CHARACTERS: Final = 4_096
"""The longest name of a person, and so of a user or any other scope."""


@dataclass(slots=True, unsafe_hash=True)
class Erasure:
    """The record of one erasure; ``dot`` is that of the record.

    ``subject`` and ``places`` are hashes under ``secret``. ``by`` is the person who asked for it.
    ``authors`` has the ``author_token`` of each name under which the subject wrote. Entries of
    these authors that are not erased get a pseudonym as their author. ``keeps`` is set after a
    split: the erasure then takes every space that this placement does not give to this shard.

    ``found`` is one of ``FOUND``.

    ``doubtful`` counts the unmarked items that stay although they may be the subject's: see
    ``replica.subjects.store_items``. ``repeats`` are the earlier erasures that this one completes.

    ``derived`` is the option of the request; ``None`` if the record does not tell.

    The other fields are for shards: see ``runtime.subjects.copied_erasures``. ``first_us`` is set
    in the copy of another shard's record, to the time of that one. ``is_wider`` says that the
    request went beyond marked entries.

    ``spares`` are dots that the erasure leaves; only records that 0.8.0 has stored have any.
    """

    id: str
    dot: int
    subject: bytes
    places: frozenset[bytes]
    secret: bytes
    reason: str
    by: str
    at_us: int
    authors: frozenset[bytes] = frozenset()
    keeps: tuple[Placement, int] | None = None
    first_us: int = 0
    is_wider: bool = False
    repeats: tuple[str, ...] = ()
    found: str = FOUND_MARKS
    doubtful: int = 0
    spares: frozenset[int] = frozenset()
    derived: bool | None = None

    def names(self, subject: str) -> bool:
        """Return whether a subject is the one that was erased."""
        return subject_hash(self.secret, subject) == self.subject


def new_erasure_id(now_us: int, drawn: int) -> str:
    """Return the id of an erasure, from its time and a random number."""
    return f"{now_us // 1_000_000:x}-{drawn & 0xFFFF_FFFF:08x}"


def erasure_id_for(operation_id: bytes | str) -> str:
    """Return the id of the erasure that a caller's operation id names. Raises ``InvalidValue``.

    The id of an erasure names that erasure itself.
    """
    given = operation_id.encode(errors="replace") if type(operation_id) is str else operation_id
    if type(given) is not bytes or not 0 < len(given) <= _OPERATION_ID_BYTES:
        raise InvalidValue(
            f"expected an operation id, got {operation_id!r:.80}",
            hint=f"pass a text or bytes of 1 to {_OPERATION_ID_BYTES} bytes",
        )
    if ERASURE_ID.fullmatch(text := given.decode("latin-1")):
        return text
    digits = hashlib.blake2b(given, person=b"erasure", digest_size=12).hexdigest()
    return f"{digits[:16]}-{digits[16:]}"


def subject_hash(secret: bytes, subject: str) -> bytes:
    """Return the keyed hash of a subject's name; both Unicode forms of a name are one subject."""
    name = composed(subject).encode("utf-8", "surrogatepass")
    return hashlib.blake2b(name, key=secret, digest_size=_SUBJECT_BYTES).digest()


def loose_name(name: str) -> str:
    """Return a form that is equal for ids which differ only in case or blanks."""
    return folded(name).replace(" ", "")


def refuse_mistaken_name(subject: str, similar_ids: Iterable[str]) -> None:
    """Raise ``UnknownName`` if ids like that of a subject without data have some."""
    if similar := sorted(similar_ids)[:_MOST_SIMILAR]:
        raise UnknownName(
            f"nothing was erased: no data is about {subject!r:.60}, but some is about "
            f"{', '.join(f'{name!r:.60}' for name in similar)}",
            hint="ids count by case and blanks; erase that id, or if it is another person, repeat "
            "the erasure with keep_doubtful",
            similar=similar,
        )


def without_names(text: str, names: Iterable[str]) -> str:
    """Return a text with ``[erased]`` for each of a person's names that is a whole word of it."""
    for name in sorted(filter(None, map(str.strip, names)), key=len, reverse=True):
        word = re.compile(rf"(?<!\w){re.escape(composed(name))}(?!\w)", re.IGNORECASE)
        if word.search(composed(text)):
            text = word.sub("[erased]", composed(text))
    return text


def author_token(name: str) -> bytes:
    """Return the hash of an author's name that is the same in all erasures.

    So replicas that joined two erasures of one author in different order choose the same pseudonym.
    """
    return subject_hash(b"author", name)


def pseudonym_of(secret: bytes, token: bytes) -> str:
    """Return the pseudonym of an erased author, given its token: some digits of a keyed hash."""
    digits = hashlib.blake2b(token, key=secret, digest_size=_PSEUDONYM_BYTES).hexdigest()
    return PSEUDONYM + digits


def hashed_operation_id(secret: bytes, identity: bytes) -> bytes:
    """Return the keyed hash that replaces an operation id after an erasure.

    An id may contain a person's name. The hash hides it, and still lets a replica recognise a
    retry. An id that is hashed already is returned unchanged.
    """
    if identity.startswith(HIDDEN_ID):
        return identity
    return HIDDEN_ID + hashlib.blake2b(identity, key=secret, digest_size=_HASH_BYTES).digest()


def place_hash(
    secret: bytes, space: SpaceName, datatype: int, key: str, field: Field | None = None
) -> bytes:
    """Return the keyed hash of a place; without a field, that of the whole key.

    A fact has the same hash in its main space and in a user's space, since it may move meanwhile.
    """
    named = field if field is None or type(field) is not int else field.to_bytes(16)
    data = pack((main_space_of(space), datatype, key, named))
    return hashlib.blake2b(data, key=secret, digest_size=_HASH_BYTES).digest()


def record_value(
    secret: bytes,
    subject: str,
    places: Iterable[bytes],
    reason: str,
    by: str,
    at_us: int,
    authors: Iterable[str] = (),
) -> dict[str, Any]:
    """Return the value of the record of a new erasure."""
    return {
        "at_us": at_us,
        "authors": b"".join(sorted(set(map(author_token, authors)))),
        "by": by,
        "places": b"".join(sorted(set(places))),
        "reason": reason,
        "secret": secret,
        "subject": subject_hash(secret, subject),
    }


def erasure_of(key: str, dot: int, value: Any) -> Erasure | None:
    """Parse a register of the erasures' space; return ``None`` unless it records an erasure."""
    if not key.startswith(ERASURE) or type(value) is not dict:
        return None
    subject, places, secret = (value.get(name) for name in ("subject", "places", "secret"))
    reason, by, at_us = (value.get(name) for name in ("reason", "by", "at_us"))
    if not (type(subject) is type(places) is type(secret) is bytes and 0 < len(secret) <= 64):
        return None
    if not (type(reason) is type(by) is str and type(at_us) is int):
        return None
    authors = value.get("authors", b"")
    if type(authors) is not bytes:
        return None
    identity, hashes = key.removeprefix(ERASURE), _parts(places, _HASH_BYTES)
    names = _parts(authors, _SUBJECT_BYTES)
    kept = value.get("keeps")
    keeps = None if kept is None else (Placement.from_value(kept[0]), kept[1])
    # A record without the field is wider if it names places or authors.
    is_wider = bool(value.get("wider", places or authors))
    of_shards = value.get("first_us", 0), is_wider, tuple(value.get("repeats", ()))
    found = value["found"] if value.get("found") in FOUND else FOUND_MARKS
    spares = frozenset(map(int.from_bytes, _parts(value.get("spares", b""), _DOT_BYTES)))
    left = found, value.get("doubtful", 0), spares
    return Erasure(
        identity, dot, subject, hashes, secret, reason, by, at_us, names, keeps, *of_shards, *left,
        derived=value.get("derived"),
    )  # fmt: skip


def _parts(joined: bytes, size: int) -> frozenset[bytes]:
    return frozenset([joined[at : at + size] for at in range(0, len(joined), size)])


def persons_of(entries: Iterable[Entry]) -> frozenset[str]:
    """Return the subjects of some entries."""
    named = [stamp.metadata.get(SUBJECTS, ()) for _, _, stamp in entries]
    return frozenset([name for names in named if type(names) is tuple for name in names])


def common_persons(entries: Iterable[Entry]) -> frozenset[str]:
    """Return the subjects that each of one or more entries names."""
    return frozenset.intersection(*[persons_of([entry]) for entry in entries])


def changed_us(metadata: Metadata, time_us: int) -> int:
    """Return when the data of an entry last changed where it was written first."""
    copied_us, own_us = metadata.get(CHANGED_AT_SOURCE), written_us(metadata, time_us)
    return min(copied_us, own_us) if type(copied_us) is int else own_us


def with_persons(metadata: Metadata, persons: Collection[str]) -> Metadata:
    """Return metadata that names further subjects, for an entry that is made of other entries.

    All subjects that crdtmem adds by itself pass here. Over 1,000 become ``MANY_SUBJECTS``.
    """
    if not persons:
        return metadata
    named = {*metadata.get(SUBJECTS, ()), *persons}
    subjects = (MANY_SUBJECTS,) if len(named) > _MOST_LISTED else tuple(sorted(named))
    return ascending({**metadata, SUBJECTS: subjects})


def is_blank(entry: Entry) -> bool:
    """Return whether an entry is unmarked and empty, so that an edit mixes nothing with it."""
    return entry[1] in (None, "", b"", (), {}) and not persons_of([entry])


def require_same_persons(
    key: str, editors: Iterable[str], versions: Collection[frozenset[str]]
) -> None:
    """Raise ``InvalidValue`` if an edit would add a person to any of the versions that it edits.

    ``editors`` are the persons whom the write names, and each version is given by its persons. An
    edit carries the persons of all of them, so the erasure of one would take the data of the rest.
    """
    if len({*versions}) > 1:
        raise InvalidValue(
            f"{key!r:.80} was written at once about different persons, and an edit would mix "
            "their data",
            hint="put a whole value, or settle the conflict; delete a file, and write it anew",
        )
    if not all(persons.issuperset(editors) for persons in versions):
        raise InvalidValue(
            f"{key!r:.80} is not the data of the person in about=, whose erasure would delete all "
            "of it after this edit",
            hint="edit shared data without about=; if it is the person's own, put the whole value "
            "with about=, or delete the file and write it anew",
        )


def marked_counter_error(key: str) -> InvalidValue:
    """Return the refusal of a write with subjects that changes a counter or a budget."""
    return InvalidValue(
        f"{key!r:.80} holds a counter, which outlasts an erasure and so cannot be about a person",
        hint="change it without about=, or keep a person's count in a value with update",
    )


def about_nobody(metadata: Metadata) -> Metadata:
    """Return metadata without subjects, which also overrides those of its transaction."""
    return ascending({**metadata, SUBJECTS: ()})


def about_only(metadata: Metadata, persons: Collection[str], shared: Metadata) -> Metadata:
    """Return metadata with just these subjects, whichever its transaction's (``shared``) names."""
    return with_persons(
        about_nobody(metadata) if SUBJECTS in shared else ascending(metadata), persons
    )


def is_by_erasure(stamp: Stamp, *, is_removal: bool) -> bool:
    """Return whether a delta is a removal written by an erasure; history and undo omit these.

    Such a removal has the metadata ``ERASES`` and no author. If an application uses the same
    metadata key on a value, or in a transaction with an author, the result is false.
    """
    return is_removal and stamp.metadata.get(ERASES) is True and not stamp.author


def is_refused_as_erased(error: BaseException) -> bool:
    """Return whether a write was refused because its data is older than an erasure."""
    return isinstance(error, ConditionFailed) and "is_erased" in error.details


def check_name_length(named: str, name: Any) -> None:
    """Raise ``LimitExceeded`` if the name of a person or scope is too long."""
    if len(name) > _NAME_CHARACTERS:
        raise LimitExceeded(
            f"the name of the {named} has {len(name):,} characters; "
            f"the limit is {_NAME_CHARACTERS:,}",
            hint="pass an id, or a digest of the name",
        )


def subjects_of(given: Any) -> tuple[str, ...]:
    """Return the subjects that a caller names, as one text or several.

    Raises ``InvalidValue``, and ``LimitExceeded`` for a long name.
    """
    listed = (given,) if isinstance(given, str) else given
    names = tuple(plain(name) for name in listed) if isinstance(listed, Iterable) else (None,)
    if len(names) > _MOST_SUBJECTS or not all(type(name) is str and name for name in names):
        raise InvalidValue(
            f"the subjects of a write must be a few names, not {given!r:.60}",
            hint=f'pass about="alice", or a list of up to {_MOST_SUBJECTS} non-empty names',
        )
    for name in names:
        check_name_length("person", name)
    return tuple(dict.fromkeys(names))
