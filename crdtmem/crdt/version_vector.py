"""Sets of dots: version vectors, and the tokens ``Context`` and ``Observed``.

* ``VersionVector``: per replica the highest sequence joined without a gap. Delivery is causal, so
  the set is causally closed.
* ``Context``: a version vector as a printable token, for waiting, sessions and reads of the past.
* ``Observed``: the dots that one read returned, as a token for a later write of that place. It is
  not a ``Context``: a replica may have joined a value that the caller has not read.

A token is a ``str``, so that the JSON encoders of other libraries can write results that hold one.
A vector never holds a zero, and equal sets have equal text in processes that know their folds.
Sources: Parker et al. 1983 (version vectors);
Almeida et al., "Scalable and Accurate Causality Tracking".
"""

from __future__ import annotations

from array import array
from collections.abc import Generator, Iterable, Mapping, Sequence
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

import msgpack

from crdtmem.crdt.entries import SEQUENCE_BITS, SEQUENCE_MASK, dots_of_pairs, shard_of_replica
from crdtmem.crdt.fold_index import FIRST_CUTS, KNOWN_FOLDS, marks_in
from crdtmem.crdt.slices import finish, sliced
from crdtmem.crdt.text import base64url
from crdtmem.errors import InvalidToken, NotCovered

_TOKEN_LIMIT_BYTES: Final = 64 * 1024
_OBSERVED_LIMIT_BYTES: Final = 32 * 1024 * 1024
"""A token lists the dot of each entry that was read, and a value may have a million."""

_TEXT_SLICE_BYTES: Final = 3 * 65_536
"""The bytes that become text in one slice: a multiple of three, which needs no padding."""

_FEW_REPLICAS: Final = 16

_PACKER: Final = msgpack.Packer()
"""Shared, since each new packer allocates a buffer, and every answer has a token."""


class VersionVector(dict[int, int]):
    """Replica id to highest contiguous sequence; absent means 0."""

    __slots__ = ()

    def covers(self, dot: int) -> bool:
        """Return whether the vector includes an integer dot."""
        return self.get(dot >> SEQUENCE_BITS, 0) >= dot & SEQUENCE_MASK

    def covers_all(self, dots: Iterable[int]) -> bool:
        """Return whether the vector includes every dot."""
        get = self.get
        return all(get(dot >> SEQUENCE_BITS, 0) >= dot & SEQUENCE_MASK for dot in dots)

    def dominates(self, other: Mapping[int, int]) -> bool:
        """Return whether the vector includes all of ``other``."""
        get = self.get
        for replica, sequence in other.items():  # noqa: SIM110 - asked for every batch
            if get(replica, 0) < sequence:
                return False
        return True

    def join(self, other: Mapping[int, int]) -> None:
        """Raise each sequence to that of ``other``, in place."""
        get = self.get
        for replica, sequence in other.items():
            if sequence > get(replica, 0):
                self[replica] = sequence

    def meet(self, other: Mapping[int, int]) -> VersionVector:
        """Return the lower sequence of each replica: the dots in both vectors."""
        return VersionVector(
            (replica, min(sequence, other[replica]))
            for replica, sequence in self.items()
            if other.get(replica, 0) > 0
        )

    def beyond(self, other: Mapping[int, int]) -> dict[int, tuple[int, int]]:
        """Return, per replica, the range ``(first, last)`` that ``other`` lacks."""
        get = other.get
        return {
            replica: (get(replica, 0) + 1, sequence)
            for replica, sequence in self.items()
            if sequence > get(replica, 0)
        }

    def copy(self) -> VersionVector:
        """Return an independent copy."""
        return VersionVector(self)

    def flat(self) -> list[int]:
        """Return ``[replica, sequence, …]`` sorted by replica: the canonical form."""
        if len(self) <= _FEW_REPLICAS:
            return list(chain.from_iterable(sorted(self.items())))
        # Sorting pairs would take three times as long.
        numbers = [0, 0] * len(self)
        numbers[::2] = replicas = sorted(self)
        numbers[1::2] = itemgetter(*replicas)(self)
        return numbers

    @classmethod
    def from_flat(cls, numbers: Sequence[int]) -> VersionVector:
        """Return the vector of a ``flat`` list; raises ``ValueError`` for any other list."""
        vector, items = cls(), iter(numbers)
        if len(numbers) > 2 * _FEW_REPLICAS and _are_flat_entries(numbers):
            # This uses up the items, in less time than the loop.
            vector.update(zip(items, items, strict=False))
        for replica, sequence in zip(items, items):  # noqa: B905 - an odd number fails below
            if not (
                type(replica) is type(sequence) is int
                and 0 <= replica <= SEQUENCE_MASK
                and 0 < sequence <= SEQUENCE_MASK
            ):
                raise ValueError("a flat vector holds replicas and sequences below 2^64")
            vector[replica] = sequence
        if len(vector) * 2 != len(numbers):
            raise ValueError("a flat vector is pairs of replica and sequence, one per replica")
        return vector


def _are_flat_entries(numbers: Sequence[int]) -> bool:
    try:
        array("Q", numbers)
    except TypeError, OverflowError:
        return False
    return bool not in {*map(type, numbers)} and all(numbers[1::2])


class _PartialVector(VersionVector):
    """A vector with the mark of an unknown fold: a replica that it lacks may be in that fold."""

    __slots__ = ()

    def get(self, replica: int, default: Any = None) -> Any:
        if replica not in self and shard_of_replica(replica) in _folded_shards(self):
            raise _unknown_fold()
        return super().get(replica, default)


def _folded_shards(vector: Mapping[int, int]) -> set[int]:
    return set(map(shard_of_replica, marks_in(vector)))


def _unknown_fold() -> NotCovered:
    return NotCovered(
        "the answer depends on former members that this process does not know",
        hint="call memory.wait_for(context) first, at a memory of the context's cluster",
    )


def _encode(prefix: str, body: object) -> str:
    return prefix + base64url.encode(_PACKER.pack(body))


def _decode(prefix: str, token: object, what: str, limit_bytes: int = _TOKEN_LIMIT_BYTES) -> Any:
    hint = f"pass the text of a {what} as it was printed"
    if not isinstance(token, str) or not token.startswith(prefix):
        raise InvalidToken(f"this is not a {what} token", hint=hint)
    if len(token) > limit_bytes:
        raise InvalidToken(f"a {what} token of over {limit_bytes} characters", hint=hint)
    try:
        return msgpack.unpackb(base64url.decode(token[len(prefix) :], strict=False))
    except (ValueError, msgpack.UnpackException) as error:
        raise InvalidToken(f"a {what} token that does not decode: {error}", hint=hint) from error


class _Token(str):
    """A text that stands for a set of dots."""

    __slots__ = ()

    @classmethod
    def __get_pydantic_core_schema__(cls, kind: type[Context | Observed], _handler: Any) -> Any:
        """Let pydantic, and so FastAPI, describe and read a token as a text."""
        from pydantic_core import core_schema

        def parsed(text: str) -> _Token:
            try:
                return kind.parse(text)
            except InvalidToken as error:
                raise ValueError(error.message) from error

        return core_schema.no_info_after_validator_function(parsed, core_schema.str_schema())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self)!r})"


class _Folded(NamedTuple):
    """The entries in the text of a folded context, and the marks among them.

    ``is_minimal`` says that no entry is within a fold, which a merge without knowing the folds
    cannot promise. Such a text lists its replicas in falling order, and any other in rising order.
    """

    entries: VersionVector
    marks: Mapping[int, int]
    is_minimal: bool


class Context(_Token):
    """A causally closed set of dots as a token: comparable, mergeable, printable.

    ``a <= b`` means that ``b`` includes all of ``a``. Two contexts may be concurrent: then neither
    ``a <= b`` nor ``b <= a``. A context is also its own text, such as ``c1.ks8A…``, so it can be
    stored, or sent as JSON, as it is.

    In the text, one entry stands for nearly all former members. A process learns their list when it
    opens a memory of the cluster, or connects to one. Until then it can merge contexts and pass
    them on, but a comparison or ``vector.covers`` that depends on the list raises ``NotCovered``.
    """

    __slots__ = ("_folded", "vector")
    _PREFIX = "c1."

    vector: VersionVector

    def __new__(cls, vector: Mapping[int, int] | None = None) -> Self:
        """Return the context that includes each replica's writes up to its sequence."""
        own = VersionVector(vector or ())
        if len(own) > FIRST_CUTS or marks_in(own):
            whole = KNOWN_FOLDS.unfold(own)
            if marks := marks_in(short := KNOWN_FOLDS.fold(whole, whole) or whole):
                is_minimal = whole.keys().isdisjoint(marks)
                return cls._of_folded(VersionVector(short), is_minimal=is_minimal)
            own = VersionVector(whole)
        context = str.__new__(cls, _encode(cls._PREFIX, own.flat()))
        context.vector, context._folded = own, None
        return context

    @classmethod
    def _of_folded(cls, entries: VersionVector, *, is_minimal: bool) -> Self:
        flat = [*chain.from_iterable(sorted(entries.items(), reverse=is_minimal))]
        context = str.__new__(cls, _encode(cls._PREFIX, flat))
        context._folded = _Folded(entries, marks_in(entries), is_minimal)
        return context

    if TYPE_CHECKING:
        _folded: _Folded | None
    else:

        def __getattr__(self, name: str) -> VersionVector:
            """Unfold ``vector`` at its first use."""
            if name != "vector":
                return object.__getattribute__(self, name)
            whole = KNOWN_FOLDS.unfold(self._folded.entries)
            if not whole.keys().isdisjoint(self._folded.marks):
                return _PartialVector(whole)
            self.vector = VersionVector(whole)
            return self.vector

    @classmethod
    def parse(cls, token: AnyContext) -> Context:
        """Return the context of a printed token; a ``Context`` is returned unchanged.

        Raises ``InvalidToken``.
        """
        if isinstance(token, cls):
            return token
        body = _decode(cls._PREFIX, token, "Context")
        if not isinstance(body, list):
            raise InvalidToken("a Context token with the wrong shape", hint="pass it unchanged")
        try:
            return context_of_flat(body, cls)
        except ValueError as error:
            raise InvalidToken(
                f"a Context token does not hold a version vector: {error}", hint="pass it unchanged"
            ) from error

    @classmethod
    def of(cls, given: object) -> Context:
        """Return the context of an argument: a ``Context``, its text, or the result of a call.

        Raises ``InvalidToken`` for anything else.
        """
        if isinstance(given, str):
            return cls.parse(given)
        found = given if isinstance(given, Context) else getattr(given, "context", None)
        if isinstance(found, Context):
            return found
        raise InvalidToken(
            f"expected a Context, got {given!r:.60}",
            hint="pass the context of a read or a write; memory.moment(at_us=…) gives a time's",
        )

    def merge(self, other: Context) -> Context:
        """Return the context that includes both."""
        if self._folded or other._folded:
            return _merge_folded(self, other)
        if other.vector.dominates(self.vector):
            return other
        if self.vector.dominates(other.vector):
            return self
        vector = self.vector.copy()
        vector.join(other.vector)
        return Context(vector)

    def _packed(self) -> bytes:
        """Return the flat vector as MessagePack, from the text that the context was made with."""
        return base64url.decode(self[len(self._PREFIX) :], strict=False)

    def concurrent_with(self, other: Context) -> bool:
        """Return whether each context includes a dot that the other lacks."""
        return not self <= other and not other <= self

    def __str__(self) -> str:
        if self._folded:
            return str.__str__(self)
        # From the vector, which a program may have changed.
        return _encode(self._PREFIX, self.vector.flat())

    def __reduce__(self) -> tuple[Any, ...]:
        if isinstance(self.vector, _PartialVector):
            return type(self).parse, (str(self),)
        return type(self), (dict(self.vector),)

    def __le__(self, other: Context) -> bool:  # type: ignore[override]
        if self._folded or other._folded:
            return _decided(_includes(other, self))
        return other.vector.dominates(self.vector)

    def __lt__(self, other: Context) -> bool:  # type: ignore[override]
        return self <= other and self != other

    def __ge__(self, other: Context) -> bool:  # type: ignore[override]
        return Context.__le__(other, self)

    def __gt__(self, other: Context) -> bool:  # type: ignore[override]
        return self >= other and self != other

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Context):
            return str(self) == other or (bool(self._folded) and complete_text(self) == other)
        if self._folded or other._folded:
            return _decided(_includes(self, other), _includes(other, self))
        return self.vector == other.vector

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(str(self))


def context_of_flat(numbers: Sequence[int], kind: type[Context] = Context) -> Context:
    """Return the context of a flat vector; raises ``ValueError`` for any other list."""
    vector = VersionVector.from_flat(numbers)
    if marks := marks_in(vector):
        context = str.__new__(kind, _encode(kind._PREFIX, numbers))
        context._folded = _Folded(vector, marks, numbers[0] > numbers[-2])
    elif len(vector) > FIRST_CUTS:
        context = kind(vector)
    else:
        context = str.__new__(kind, _encode(kind._PREFIX, vector.flat()))
        context.vector, context._folded = vector, None
    return context


def complete_text(context: AnyContext) -> str:
    """Return a token that names each former member, for a reader that may never learn the folds."""
    return _encode(Context._PREFIX, Context.parse(context).vector.flat())


def is_folded(context: Context) -> bool:
    """Return whether the text of a context has a mark."""
    return context._folded is not None


def token_entries(context: Context) -> VersionVector:
    """Return the entries in the text of a context, which must not be modified."""
    return context._folded.entries if context._folded else context.vector


def passed_marks(context: Context) -> dict[int, int]:
    """Return the marks of a context whose sender has passed them on without knowing their folds."""
    folded = context._folded
    if folded is None or folded.is_minimal:
        return {}
    return {name: folded.entries[name] for name in folded.marks}


def _are_aligned(one: Context, other: Context) -> bool:
    """Return whether the entries of two texts can be compared and joined without unfolding them.

    They can if both have the same mark in each shard that both name.
    """
    for folded, entries in (one._folded, token_entries(other)), (other._folded, token_entries(one)):
        if folded and not folded.is_minimal:
            return False
        if folded and any(
            entries.get(name) != folded.entries[name]
            and shard_of_replica(name) in map(shard_of_replica, entries)
            for name in folded.marks
        ):
            return False
    return True


def _merge_folded(one: Context, other: Context) -> Context:
    folded, entries = other._folded, token_entries(one)
    if folded and folded.is_minimal and folded.entries.dominates(entries):
        return other
    if _are_aligned(one, other):
        entries = entries.copy()
        entries.join(token_entries(other))
        return Context._of_folded(entries, is_minimal=True)
    vector = one.vector.copy()
    vector.join(other.vector)
    return Context(vector)


def _includes(one: Context, other: Context) -> bool | None:
    """Return whether a context includes another; ``None`` if that depends on an unknown fold."""
    if token_entries(one).dominates(token_entries(other)):
        return True
    if _are_aligned(one, other):
        return False
    held, wanted = one.vector.copy(), other.vector
    lacking, marks = wanted.beyond(held), marks_in(held)
    if not lacking:
        return True
    # An entry is exact unless an unknown fold may raise it. A fold never lists its own writer.
    unsure = _folded_shards(held)
    exact = {dot >> SEQUENCE_BITS for dot in marks.values() if len(marks) == len(unsure)}
    if one._folded and one._folded.is_minimal:
        exact.update(held)
    replicas = lacking.keys() - marks_in(wanted)
    is_sure = any(name in exact or shard_of_replica(name) not in unsure for name in replicas)
    return False if is_sure else None


def _decided(*answers: bool | None) -> bool:
    """Return whether all answers are true; raises ``NotCovered`` if that is open."""
    if None in answers and False not in answers:
        raise _unknown_fold()
    return all(answers)


class Observed(_Token):
    """The dots that one read of one place returned, as a token.

    A later write of that place with this token supersedes exactly these dots; entries written
    concurrently stay beside it. Like a ``Context``, it is also its own text.
    """

    __slots__ = ("dots",)
    _PREFIX = "o1."

    dots: frozenset[int]

    def __new__(cls, dots: Iterable[int] = ()) -> Self:
        """Return the observation of these dots."""
        own = frozenset(dots)
        if len(own) > 1:
            text = finish(cls.text_in_slices(sorted(own)))
        else:
            text = cls.text_of(*own) if own else _encode(cls._PREFIX, ())
        observed = str.__new__(cls, text)
        observed.dots = own
        return observed

    @classmethod
    def parse(cls, token: AnyObserved) -> Observed:
        """Return the observation of a printed token; an ``Observed`` is returned unchanged.

        Raises ``InvalidToken``.
        """
        return token if isinstance(token, cls) else cls(dots_of_token(token))

    @classmethod
    def of(cls, given: object) -> Observed:
        """Return the observation of an argument: an ``Observed``, its text, or a reading or a fact.

        Raises ``InvalidToken`` for anything else.
        """
        if isinstance(given, str):
            return cls.parse(given)
        found = given if isinstance(given, Observed) else getattr(given, "observed", None)
        if isinstance(found, Observed):
            return found
        raise InvalidToken(
            f"expected an Observed token, got {given!r:.60}", hint="pass the observed of a reading"
        )

    def merge(self, other: Observed) -> Observed:
        """Return the observation of both reads."""
        return Observed(self.dots | other.dots)

    @classmethod
    def text_of(cls, dot: int) -> str:
        """Return the text of the token for one dot."""
        return _encode(cls._PREFIX, (dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK))

    @classmethod
    def text_in_slices(cls, dots: list[int]) -> Generator[None, None, str]:
        """Return the text of the token for sorted dots, in slices."""
        packer = msgpack.Packer()
        packed: list[bytes] = [packer.pack_array_header(2 * len(dots))]
        for part in sliced(dots):
            numbers = [n for dot in part for n in (dot >> SEQUENCE_BITS, dot & SEQUENCE_MASK)]
            packed.append(b"".join(map(packer.pack, numbers)))
            yield
        body, texts = b"".join(packed), [cls._PREFIX]
        for start in range(0, len(body), _TEXT_SLICE_BYTES):
            texts.append(base64url.encode(body[start : start + _TEXT_SLICE_BYTES]))
            yield
        return "".join(texts)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.dots,)

    def __bool__(self) -> bool:
        return bool(self.dots)


def dots_of_token(token: str) -> frozenset[int]:
    """Return the dots in the text of an ``Observed``. Raises ``InvalidToken``."""
    body = _decode(Observed._PREFIX, token, "Observed", _OBSERVED_LIMIT_BYTES)
    numbers: list[Any] = body if isinstance(body, list) else [None]
    if len(numbers) % 2 or not all(type(n) is int and 0 <= n < 1 << 64 for n in numbers):
        raise InvalidToken("an Observed token with the wrong shape", hint="pass it unchanged")
    return dots_of_pairs(numbers)


type AnyContext = Context | str
"""A context, or its text: ``str(context)``."""

type AnyObserved = Observed | str
"""An observation, or its text."""


def context_of_observed(observed: str) -> Context:
    """Return a context that covers the entries which a condition found.

    These may not be durable yet, and so invisible: without waiting for them, the next attempt would
    read the old entries and fail again.
    """
    vector = VersionVector()
    for dot in dots_of_token(observed):
        vector.join({dot >> SEQUENCE_BITS: dot & SEQUENCE_MASK})
    return Context(vector)


class Beginning(NamedTuple):
    """The beginning of a cut history: deltas up to ``vector`` are no longer held one by one.

    ``vector`` was joined here at ``at_us``; ``order`` is the highest order of its transactions.
    """

    vector: VersionVector
    order: int
    at_us: int
