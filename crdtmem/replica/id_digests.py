"""Tells a repeated transaction from another one with the same id, if a user chose that id.

A digest leaves out values: an honest repetition reads the clock, asks a model, or has seen its
first attempt. It does not depend on the order or the form of the steps. The elements of a set are
values too. The four parts of a digest are:

* A hash of the *kind* of write: its datatypes and operations. It covers no name, and always stays.
* A hash of the keys, the paths in maps and the settings of policies, of whether each is written or
  removed, and of the amounts counted.
* A Bloom filter of the documents, the spaces of facts and tasks, the users of facts, and the
  settings of a policy that was read and changed. crdtmem chooses these from what it has read, so
  one attempt may have fewer of them than another.
* A hash of the first label of the spaces, or zeros if they have several, for ``history_days``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any, Final
from unicodedata import normalize

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.codec import Frozen
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.codes import DOCUMENT, FACT, LOG, MAP, SET
from crdtmem.crdt.datatypes.fact import CLAIM, user_of
from crdtmem.crdt.datatypes.running_totals import RunningTotals
from crdtmem.crdt.entries import unpack_dot
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.id_records import IS_OWN, IS_POP, IS_UNBACKED, KIND_BYTES, IdKeeping, mark_in
from crdtmem.crdt.own_records import NOTES_KEY, own_records
from crdtmem.crdt.policy import SYSTEM_SPACE
from crdtmem.crdt.policy_choices import IS_DERIVED, NAMED
from crdtmem.crdt.table_index import TASKS_LABEL
from crdtmem.errors import InvalidValue
from crdtmem.replica.transaction import CountRun, Operation, PutRun, Transaction

_REMOVALS: Final = frozenset({"clear", "delete", "disable", "discard", "pop", "remove", "reset"})
_WITH_PATH: Final = frozenset({"apply", "delete", "set"})
_KEYS: Final = slice(1, 5)
_CHOSEN: Final = slice(5, 9)
_LABEL: Final = slice(9, 11)
SEVERAL_LABELS: Final = bytes(2)

_Step = PutRun | Operation


def digest_of(transaction: Transaction) -> bytes:
    """Return the digest by which a finalized transaction is compared; nothing if it is not."""
    steps = transaction.steps
    if transaction.digest or transaction.id_keeping is not IdKeeping.COMPARED or not steps:
        return transaction.digest
    return digest_of_steps(steps)


def digest_of_steps(steps: Sequence[_Step]) -> bytes:
    """Return the digest of finalized steps."""
    keys: defaultdict[tuple[SpaceName, int, bool], set[str]] = defaultdict(set)
    amounts: defaultdict[tuple[Any, ...], int] = defaultdict(int)
    chosen: set[tuple[Any, ...]] = set()
    for step in steps:
        place = main_space_of(step.space), step.datatype
        if type(step) is CountRun:
            for key, amount in zip(step.keys, step.values, strict=True):
                amounts[*place, key, (), "increment"] += amount
        elif isinstance(step, PutRun):
            keys[*place, False].update(step.keys)
        elif step.space == SYSTEM_SPACE and step.name == "set":
            settings, is_derived = _settings_in(step)
            keys[*place, False].add(_text((step.key, None if is_derived else settings)))
            chosen.update([(*place, step.key, name) for name in settings if is_derived])
        elif step.datatype == DOCUMENT:
            chosen.add((*place, step.key))
        elif step.datatype == SET and NOTES_KEY.fullmatch(step.key):
            continue
        elif step.datatype == FACT or _is_of_task(step):
            chosen.update([place, *[(*place, user) for user in _users_in(step)]])
        elif (counted := _counted(step)) is not None:
            amounts[*place, step.key, *counted[:2]] += counted[2]
        elif step.datatype == MAP:
            named = [_text((step.key, path)) for path in _paths_in(step)]
            keys[*place, step.name in _REMOVALS].update(named)
        else:
            keys[*place, step.name in _REMOVALS].add(step.key)
    parts = [_text((place, sorted(_composed(names)))) for place, names in keys.items()]
    parts += map(_text, amounts.items())
    labels = {label_tag(label) for label in {step.space[0] for step in steps}}
    label = labels.pop() if len(labels) == 1 else SEVERAL_LABELS
    kinds = {_text(place[1:]) for place in keys} | {_text((one[1], one[-1])) for one in amounts}
    kind = _hash("".join(sorted(kinds)), KIND_BYTES)
    return kind + _hash("".join(sorted(parts)), 4) + _filter_of(chosen) + label


def digest_of_call(kind: str, hashed: bytes, space: SpaceName | None) -> bytes:
    """Return the digest of a whole call, given its route and a hash of what it asks for."""
    label = label_tag(space[0]) if space else SEVERAL_LABELS
    return _hash(kind, KIND_BYTES) + hashed[_KEYS] + _filter_of(()) + label


def with_content(digest: bytes, hashed: bytes) -> bytes:
    """Return the digest of a call with a hash of 32 bytes of the content that it has sent.

    The hash chooses half of the filter's bits. So no two contents agree, but each agrees with the
    empty filter of an attempt whose content has yet to arrive.
    """
    bits = sum([1 << bit for bit in sorted(range(32), key=hashed.__getitem__)[:16]])
    return digest[: _CHOSEN.start] + bits.to_bytes(4) + digest[_CHOSEN.stop :]


def _users_in(step: Operation) -> tuple[str, ...]:
    """Return the user of the claim that a step writes, if any."""
    changes = step.arguments[0] if step.datatype == FACT and step.arguments else None
    return user_of(changes.get(CLAIM)) if type(changes) is dict else ()


def _settings_in(step: Operation) -> tuple[list[str], bool]:
    """Return the settings that the write of a policy names, and whether it ``IS_DERIVED``."""
    given = step.arguments[0] if step.arguments else None
    request = given.value if type(given) is Frozen else given
    if type(request) is not dict:
        return [], False
    named = request.get(NAMED)
    return sorted(map(str, named)) if type(named) is dict else [], IS_DERIVED in request


def _path_of(given: Any) -> tuple[str, ...]:
    return tuple(map(str, given)) if type(given) in (list, tuple) else (str(given),)


def _paths_in(step: Operation) -> list[tuple[str, ...]]:
    """Return the paths that a step of a map names; the empty one stands for the whole map."""
    arguments = step.arguments
    if step.name == "update" and arguments and type(arguments[0]) is dict:
        above = _path_of(arguments[1]) if len(arguments) > 1 else ()
        return [(*above, str(name)) for name in arguments[0]]
    return [_path_of(arguments[0]) if arguments and step.name in _WITH_PATH else ()]


def _is_of_task(step: Operation) -> bool:
    return step.space[-1] == TASKS_LABEL and own_records(step.space).may_lie_under(step.key)


def _counted(step: Operation) -> tuple[Any, str, int] | None:
    """Return path, operation and amount of a step of a counter or budget, also inside a map."""
    path: tuple[str, ...] = ()
    kind, name, arguments = DATATYPES_BY_CODE.get(step.datatype), step.name, step.arguments
    if step.datatype == MAP and name == "apply" and len(arguments) > 2:
        path = _path_of(arguments[0])
        kind, name, arguments = DATATYPES.get(str(arguments[1])), str(arguments[2]), arguments[3:]
    if not isinstance(kind, RunningTotals):
        return None
    numbers = [one for one in arguments if type(one) is int]
    amount = 0 if name in _REMOVALS else sum(numbers) if numbers else 1
    return path, name, amount


def _composed(names: set[str]) -> set[str]:
    """Return names in one Unicode form: a replica gives them the form that it holds."""
    return names if "".join(names).isascii() else {normalize("NFC", name) for name in names}


def _text(part: Any) -> str:
    """Return nested tuples and lists of names and numbers as a text that no other part has."""
    if type(part) in (tuple, list):
        return f"({''.join(map(_text, part))})"
    text = normalize("NFC", str(part))
    return f"{len(text)}:{text}"


def _hash(text: str, size_bytes: int) -> bytes:
    return blake2b(text.encode(errors="replace"), digest_size=size_bytes).digest()


def _filter_of(places: Iterable[tuple[Any, ...]]) -> bytes:
    bits = {byte % 32 for place in places for byte in _hash(_text(place), 4)}
    return sum([1 << bit for bit in bits]).to_bytes(4)


def label_tag(label: str) -> bytes:
    """Return the part of a digest that stands for the first label of its spaces."""
    return _hash(_text(label), 2)


def tag_in(digest: bytes) -> bytes:
    """Return the ``label_tag`` of a digest's spaces, or ``SEVERAL_LABELS``."""
    return digest[_LABEL]


def differ(first: bytes, second: bytes) -> bool:
    """Return whether two digests are of different writes; a missing one agrees with all.

    So does a repetition that has found nothing left to do. An erasure may have left only a kind.
    """
    if not (first and second) or second == NO_STEPS:
        return False
    if first[:KIND_BYTES] != second[:KIND_BYTES]:
        return True
    if KIND_BYTES in (len(first), len(second)):
        return False
    one, other = int.from_bytes(first[_CHOSEN]), int.from_bytes(second[_CHOSEN])
    return first[_KEYS] != second[_KEYS] or one & other not in (one, other)


def mark_of(transaction: Transaction, segments: Sequence[Segment]) -> bytes | None:
    """Return the mark for the record of a staged transaction; ``None`` if it needs no record."""
    keeping = transaction.id_keeping
    if keeping is IdKeeping.ALWAYS:
        return None if segments else bytes([IS_UNBACKED])
    if keeping is IdKeeping.IF_CHANGED or (keeping is IdKeeping.COMPARED and not transaction.steps):
        return None
    digest = digest_of(transaction)
    is_backed = segments and (not digest or _has_all_keys(segments, transaction.steps))
    flags = IS_OWN if is_backed else IS_OWN | IS_UNBACKED
    return bytes([flags | IS_POP if any(map(_is_pop, transaction.steps)) else flags]) + digest


def _is_pop(step: _Step) -> bool:
    if type(step) is not Operation:
        return False
    if step.datatype == MAP:
        return step.name == "apply" and step.arguments[1:3] == ("log", "pop")
    return step.datatype == LOG and step.name == "pop"


def is_other_write(first: bytes, segments: Sequence[Segment]) -> bool:
    """Return whether a transaction is no copy of the one with its id and the digest ``first``."""
    return differ(first, mark_in(segments[-1])[1:])


def _has_all_keys(segments: Sequence[Segment], steps: Sequence[_Step]) -> bool:
    """Return whether each step has left a delta under its key, as a run always does."""
    single = [step for step in steps if type(step) is Operation]
    missing = Counter([(step.space, step.key) for step in single])
    for step in single:
        # The delta of another step would not show whether this one has found its path.
        if step.datatype == MAP and step.name in ("apply", "delete"):
            if missing[step.space, step.key] > 1 and _counted(step) is None:
                return False
    for segment in segments if missing else ():
        space = main_space_of(segment.space)
        for key in segment.written_keys:
            missing.pop((space, key), None)
    return not missing


NO_STEPS: Final = digest_of_steps(())
"""The digest of a transaction whose calls have found nothing to change."""


def used_id_error(first: int) -> InvalidValue:
    """Return the refusal of a transaction whose id the write at a dot has used."""
    dot = str(unpack_dot(first))
    return InvalidValue(
        f"the write {dot} has used this operation id for other keys or amounts",
        hint="give each write an id of its own, and repeat an id only with its write",
        first_write=dot,
    )
