"""Checks the fields that a caller states about a fact, and splits them into claim and labels.

``Said`` lists the fields, the same in Python, over HTTP and in the command line. A fact's id
follows from its scopes and its key, or else from its statement. So a retry makes no second fact,
and two regions that learn the same get one fact with two authors. A caller that is limited to a
scope cannot write into another.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypedDict, cast

from crdtmem.api.facts.instructions import Instruction
from crdtmem.api.facts.kinds import checked_kind
from crdtmem.crdt.codec import plain
from crdtmem.crdt.datatypes.fact import KIND, SCOPES, scopes_in
from crdtmem.crdt.entries import CONFIDENCE, EVIDENCE, SUBJECTS
from crdtmem.crdt.facts.fact_ids import fact_id, identity_parts
from crdtmem.crdt.text.look_alikes import typed_forms
from crdtmem.crdt.text.spelling import other_forms, same_text
from crdtmem.crdt.text.timestamps import Moment, as_text, microseconds
from crdtmem.errors import InvalidValue
from crdtmem.replica.transaction import Options, checked_ttl

_CLAIMED: Final = frozenset({"text", "subject", "predicate", "object", "source", *SCOPES})
_TIMES: Final = frozenset({"valid_at", "invalid_at"})
_MOST_LISTED: Final = 64


class Said(TypedDict, total=False):
    """The fields of a fact: keywords of ``Facts.add``, ``set``, ``update`` and ``resolve``.

    All are optional. A time is a ``datetime`` with its zone, ISO 8601 text, or microseconds since
    1970.

    ``kind`` is stored as the metadata entry ``_kind``, and survives changes of the text. Of
    concurrent marks, the most trusted wins, then the latest. A claim whose author lacks the trust
    to change the mark is stored without it. An update of the kind reaches up to 200 duplicates. A
    fact that was never marked inherits the kind of the fact that it replaces. A learned repetition
    takes the known fact's kind, and a learned replacement takes the stronger of both kinds.
    """

    text: str | None
    """The fact as a sentence."""
    subject: str | None
    """Whom or what the fact is about, if it is stated in parts."""
    predicate: str | None
    """The relation, such as ``"lives_in"``."""
    object: Any
    """The value of the relation: any value that can be stored."""
    valid_at: Moment | None
    """Since when the fact is true."""
    invalid_at: Moment | None
    """Until when it is true. The fact is still found afterwards."""
    source: str | None
    """Where it comes from, as free text."""
    instruction: Sequence[str] | None
    """Name and version of the instruction that its author followed: ``Instruction.reference``."""
    user: str | None
    """The user whose fact it is; usually set by ``Facts.of``, as are the other three scopes."""
    agent: str | None
    """The agent whose fact it is."""
    session: str | None
    """The conversation that it belongs to."""
    run: str | None
    """The run that it belongs to."""
    confidence: float | None
    """How sure the author is, from 0 to 1."""
    evidence: Iterable[str]
    """Up to 64 references: dots of writes, ``fact:ID`` of other facts, or any other text."""
    about: Iterable[str]
    """The persons whose data it is, for ``erase``, in addition to the user."""
    ttl_ms: int | None
    """After so many milliseconds the fact expires, and is no longer found."""
    tags: Iterable[str]
    """Up to 64 labels, which merge one by one."""
    metadata: Mapping[str, Any]
    """Further values by name, which merge one by one."""
    kind: str | None
    """``"always"`` marks a fact for every prompt, ``"wish"`` a preference; ``""`` unmarks it."""


EXPIRATION: Final = "expiration_date"
"""The name of a memory's last day in its metadata, written as ``2030-01-31``, for mem0's routes."""

_NAMES: Final = frozenset(Said.__annotations__)


def require_order(claim: Mapping[str, Any]) -> None:
    """Raise ``InvalidValue`` if a claim's validity ends before it begins."""
    begin_us, end_us = claim.get("valid_at_us"), claim.get("invalid_at_us")
    if begin_us is not None and end_us is not None and end_us < begin_us:
        raise InvalidValue(
            f"invalid_at ({as_text(end_us)}) is before valid_at ({as_text(begin_us)})",
            hint="valid_at says since when a fact holds, invalid_at until when",
        )


class CheckedStatement:
    """The validated arguments of a statement (``Said``), with those of its claim set apart.

    Raises ``InvalidValue`` for an unknown or invalid field.
    """

    def __init__(self, said: Said, scopes: Mapping[str, str]) -> None:
        said = cast("Said", {name: plain(value) for name, value in said.items()})
        unknown = sorted(said.keys() - _NAMES)
        if unknown:
            raise InvalidValue(
                f"a fact has no field {', '.join(unknown):.80}",
                hint=f"use some of {', '.join(sorted(_NAMES))}; or put it into metadata",
            )
        for name, scope in scopes.items():
            if not _is_same(said.get(name, scope), scope):
                raise InvalidValue(
                    f"{name} {said[name]!r:.60} does not match the scope {scope!r:.60} here",  # type: ignore[literal-required]
                    hint="open the facts of that scope",
                )
        self._check(said)
        self.said = said
        self.claim: dict[str, Any] = dict(scopes)
        for name, value in said.items():
            if name in scopes:
                continue
            if name in _CLAIMED:
                self.claim[name] = value
            elif name in _TIMES:
                self.claim[f"{name}_us"] = None if value is None else microseconds(value, name)  # type: ignore[arg-type]
        if said.keys() & _TIMES:
            require_order(self.claim)
        instruction: Any = said.get("instruction")
        if isinstance(instruction, Instruction):
            instruction = instruction.reference
        if isinstance(instruction, str) or not isinstance(instruction, Iterable | None):
            raise InvalidValue(
                f"a fact's instruction must be a name and a version, not {instruction!r:.60}",
                hint="pass its name and version: instructions.current(name) returns both",
            )
        if instruction is not None:
            self.claim["instruction"] = list(instruction)

    @staticmethod
    def _check(said: Said) -> None:
        """Raise ``InvalidValue`` for an empty text, an unknown kind, or invalid metadata."""
        if said.get("kind") is not None:
            checked_kind(said["kind"])
        text, metadata = said.get("text"), said.get("metadata")
        if isinstance(text, list):
            raise InvalidValue(
                f"a fact's text is a list of {len(text)}, but must be one text",
                hint="add texts one by one; of messages, extract= says which facts they hold",
            )
        if text is not None and (not isinstance(text, str) or not text.strip()):
            raise InvalidValue(
                f"a fact's text must be non-empty text, not {text!r:.60}",
                hint="pass one sentence as non-empty text",
            )
        if metadata is not None and not isinstance(metadata, Mapping):
            raise InvalidValue(
                f"a fact's metadata must be a dict, not {metadata!r:.60}",
                hint="pass a dict of names and values",
            )

    @property
    def scopes(self) -> dict[str, str]:
        """The user, agent, session and run that the fact belongs to."""
        return scopes_in(self.claim)

    def identity(self, key: str | None) -> str:
        """Return the id of the stated fact."""
        return fact_id(self.scopes, *self._identity_parts(key))

    def dated_identity(self, identity: str, key: str | None) -> str | None:
        """Return an alternative fact id, derived from ``identity`` and the ``valid_at``.

        Equal statements with different ``valid_at`` are separate facts: the first uses
        ``identity``, later ones this id. Returns ``None`` if the statement has a key or no
        ``valid_at``.
        """
        begin_us = self.claim.get("valid_at_us")
        return None if key is not None or begin_us is None else fact_id({}, identity, begin_us)

    def identities(self, key: str | None) -> list[str]:
        """Return the ids that the fact may have, one for each form of its names or its text.

        The id of the given form comes first: see ``crdt.text.spelling``, and ``typed_forms`` of
        texts.
        """
        kind, *parts = self._identity_parts(key)
        scopes = self.scopes
        names, texts = tuple(scopes.values()), tuple([p for p in parts if type(p) is str])
        ids: dict[str, None] = {}
        for named in (names, *other_forms(names)):
            for written in (texts, *(typed_forms(texts) if kind == "text" else other_forms(texts))):
                rest = iter(written)
                identity = [next(rest) if type(part) is str else part for part in parts]
                ids[fact_id(dict(zip(scopes, named, strict=True)), kind, *identity)] = None
        return list(ids)

    def _identity_parts(self, key: str | None) -> tuple[Any, ...]:
        """Return what determines the id besides the scopes: the key, or parts of the statement."""
        key = plain(key)
        if key is not None:
            if type(key) is not str or not key:
                raise InvalidValue(
                    f"a fact's key must be non-empty text, not {key!r:.60}",
                    hint="pass non-empty text",
                )
            return "key", key
        if (parts := identity_parts(self.claim)) is None:
            raise InvalidValue(
                "a fact without text and predicate cannot be identified",
                hint="give it a text, or a predicate",
            )
        return parts

    def options(self, **fixed: Any) -> Options:
        """Return the write options with confidence, evidence, ``about`` and lifetime.

        ``fixed`` are further ``Options``.
        """
        said = self.said
        metadata: dict[str, Any] = {}
        confidence = said.get("confidence")
        if confidence is not None:
            if type(confidence) not in (int, float) or not 0 <= confidence <= 1:
                raise InvalidValue(
                    f"confidence must be a number from 0 to 1, not {confidence!r:.40}",
                    hint="pass 0 to 1",
                )
            metadata[CONFIDENCE] = float(confidence)
        evidence = _texts(said.get("evidence", ()), "evidence")
        if evidence:
            metadata[EVIDENCE] = evidence
        user = self.claim.get("user")
        about = _texts(said.get("about", ()), "about")
        if user and user not in about:
            # A fact is always marked as the data of its user.
            about.insert(0, user)
        if about:
            metadata[SUBJECTS] = about
        ttl_ms = None if said.get("ttl_ms") is None else checked_ttl(said["ttl_ms"])
        return Options(ttl_ms=ttl_ms, metadata=metadata, **fixed)

    def labels(self, tagged: Iterable[str] = ()) -> dict[str, Any]:
        """Return the changes of tags and metadata; unstated tags in ``tagged`` are removed."""
        changes: dict[str, Any] = {}
        if "tags" in self.said:
            wanted = _texts(self.said["tags"], "tags")
            tags = {**dict.fromkeys(tagged, False), **dict.fromkeys(wanted, True)}
            if tags:
                changes["tags"] = tags
        if self.said.get("metadata"):
            changes["metadata"] = dict(self.said["metadata"])
        if (kind := self.said.get("kind")) is not None:
            changes.setdefault("metadata", {})[KIND] = kind
        return changes


def _is_same(one: Any, other: Any) -> bool:
    return bool(one == other) or (type(one) is type(other) is str and same_text(one, other))


def _texts(listed: Any, what: str) -> list[str]:
    """Return a list of texts; raises ``InvalidValue`` for anything else."""
    items = [] if type(listed) is str else [plain(item) for item in listed or ()]
    is_valid = len(items) <= _MOST_LISTED and all(type(item) is str and item for item in items)
    if type(listed) is str or not is_valid:
        raise InvalidValue(
            f"{what} of a fact must be a short list of texts, not {listed!r:.60}",
            hint=f"pass a list of up to {_MOST_LISTED} non-empty texts",
        )
    return items
