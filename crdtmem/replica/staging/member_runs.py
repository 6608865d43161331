"""Gathers plain writes of registers, maps, sets, logs and streams, to be staged in bulk.

While a large transaction is staged, every write behind it waits, and a datatype's machinery takes
10 to 20 µs per operation. Most operations of such transactions are plain: they write a scalar into
a register or under one name of a map, add a text to a set, append to a log or publish an event,
without a condition. ``GatheredSteps`` turns them into ``MemberRun``s, for which one loop replaces
the datatype.

The deltas, and the results of each operation, are those of the single operations; a test compares
them. Any other operation stays as it is. So do all operations on tables with conflicts, where the
limit on siblings applies, writes to maps with nested or typed members, which they may have to
replace, texts of several lines in maps, events to which a rule applies, and operations in spaces
whose policy does not allow this path: see ``fast_paths``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from dataclasses import replace
from itertools import repeat
from operator import attrgetter
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import INT_ONLY, SCALARS, STR_ONLY, freeze, pack
from crdtmem.crdt.datatypes.base import OWN_DOT
from crdtmem.crdt.datatypes.codes import COUNTER, LOG, MAP, MULTI_VALUE, REGISTER, SET
from crdtmem.crdt.datatypes.member import lone_name
from crdtmem.crdt.edits import has_parts
from crdtmem.crdt.entries import Field, Slot
from crdtmem.crdt.policy import DEFAULT_POLICY, SYSTEM_SPACE, Policy
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.streams.event import UNDO
from crdtmem.crdt.streams.fields import EVENT, STREAM
from crdtmem.crdt.streams.publication import event_parts, rule_fields
from crdtmem.crdt.table import State, Table
from crdtmem.errors import LocalError
from crdtmem.replica.staging.fast_paths import MEMBER_RUN
from crdtmem.replica.transaction import Operation, Options, PutRun, Transaction

_EXPIRING: Final = frozenset({REGISTER, MULTI_VALUE, MAP, SET, LOG})
_LONGEST_NAME: Final = 1_000
_MEMBERS_PER_RUN: Final = 64
_MEMBERS_OF_UPDATE: Final = 500
"""Members of a run. Each run costs as much as ten members; a slice of staging ends between runs."""

_RUNS_PER_SLICE: Final = 8
_WORTHWHILE: Final = 32
FEW_EVENTS: Final = 7
"""More events are worth gathering. A batch of Kafka's producer has 15 of 1 KiB by default."""

_LOWEST: Final = -(1 << 63)
_HIGHEST: Final = (1 << 63) - 1
_SIMPLE: Final = frozenset({bool, type(None), bytes})
"""Types whose values are all stored unchanged."""


class MemberRun(PutRun):
    """Consecutive plain writes of one datatype in one space.

    ``results`` are the results of the operations; ``None`` stands for the dot of each member.
    ``extended_by`` is the number of entries of a ``log.extend`` that ends with the run, and returns
    the dots of all of them. ``before`` counts the operations before the run that are not gathered.
    All members expire as ``options`` say, if these are given.
    """

    __slots__ = ("before", "extended_by", "fields", "options", "results")

    def __init__(
        self, space: SpaceName, datatype: int, before: int, options: Options | None = None
    ) -> None:
        super().__init__(space, datatype)
        self.before = before
        self.options = options
        self.fields: list[Field | None] = []
        self.results: list[int] | None = None
        self.extended_by = 0

    @property
    def appends(self) -> bool:
        """Whether the run appends to logs."""
        return self.datatype == LOG

    def singly(self) -> Iterator[Operation]:
        """Yield an operation for each write, if the run adds to sets or updates a map."""
        for key, field, value in zip(self.keys, self.fields, self.values, strict=True):
            given = [field] if self.datatype == SET else {lone_name(field or b""): value}
            yield Operation(self.space, self.datatype, key, "update", (given,), self.options)

    def takes(self, step: Operation) -> bool:
        """Return whether the write of an operation fits the run, and there is room for it."""
        return (
            len(self.keys) < _MEMBERS_PER_RUN
            and self.datatype == step.datatype
            and self.space == step.space
            and (
                self.options is step.options or _expiry_of(self.options) == _expiry_of(step.options)
            )
        )


def _is_storable(value: Any) -> bool:
    """Return whether a value needs no check or copy before it is stored."""
    kind = type(value)
    if kind is int:
        return bool(_LOWEST <= value <= _HIGHEST)
    if kind is str:
        return bool(value.isascii())
    return kind in _SIMPLE


def _are_storable(values: Collection[Any], *, whole: bool = False) -> bool:
    """Return whether no value needs a check or copy before it is stored.

    With ``whole``, none may have parts that merge.
    """
    kinds = set(map(type, values))
    if kinds == INT_ONLY:
        return bool(min(values) >= _LOWEST and max(values) <= _HIGHEST)
    if kinds == STR_ONLY:
        return (text := "".join(values)).isascii() and not (whole and has_parts(text))
    return all(map(_is_storable, values)) and not (whole and any(map(has_parts, values)))


def _is_plain(step: Operation) -> bool:
    """Return whether an operation has no options but an expiry."""
    options = step.options
    return options is None or (
        step.datatype in _EXPIRING
        and options.observed is None
        and options.vector is None
        and not (options.conditional or options.metadata or options.keeps_expiry)
    )


def _expiry_of(options: Options | None) -> tuple[int | None, int | None]:
    return (None, None) if options is None else (options.expires_at_us, options.ttl_ms)


_Write = tuple["Field | None", Any]
"""The field and the value that an operation writes; registers have no fields."""


def _of_put(arguments: tuple[Any, ...]) -> _Write | None:
    """Return the write of ``register.set``, ``None`` unless it is plain."""
    is_plain = len(arguments) == 1 and _is_storable(arguments[0]) and not has_parts(arguments[0])
    return (None, arguments[0]) if is_plain else None


def _of_set(arguments: tuple[Any, ...]) -> _Write | None:
    """Return the write of ``map.set``, ``None`` unless name and value are plain."""
    if len(arguments) != 2:
        return None
    name, value = arguments
    if type(name) is not str and type(name) in (tuple, list) and len(name) == 1:
        (name,) = name
    if (
        type(name) is str
        and name.isascii()
        and 0 < len(name) <= _LONGEST_NAME
        and _is_storable(value)
        and not has_parts(value)
    ):
        return pack((name,)), value
    return None


def _of_add(arguments: tuple[Any, ...]) -> _Write | None:
    """Return the write of ``set.add``, ``None`` unless it adds plain text."""
    element = arguments[0] if len(arguments) == 1 else None
    return (element, True) if type(element) is str and element and element.isascii() else None


def _of_decrement(arguments: tuple[Any, ...]) -> _Write | None:
    """Return the amount by which ``counter.decrement`` changes the counter, which is negative."""
    amount = arguments[0] if arguments else 1
    if len(arguments) > 1 or type(amount) is not int or not 0 <= amount <= _HIGHEST:
        return None
    return None, -amount


def _of_append(arguments: tuple[Any, ...]) -> _Write | None:
    """Return the write of ``log.append``, ``None`` for a value that cannot be stored."""
    values = _stored(arguments) if len(arguments) == 1 else None
    return None if values is None else (OWN_DOT, values[0])


def _of_publish(arguments: tuple[Any, ...]) -> _Write | None:
    """Return the write of ``stream.publish``, ``None`` for an event that cannot be stored."""
    try:
        return EVENT, event_parts(*arguments)
    except LocalError, TypeError:
        # Staged singly, the operation is refused for the same reason.
        return None


def _stored(values: Sequence[Any]) -> Sequence[Any] | None:
    """Return values as they are stored, ``None`` if one cannot be."""
    if _are_storable(values):
        return values
    try:
        return [freeze(value) for value in values]
    except LocalError:
        # Staged singly, the operation raises the same error.
        return None


_ONE: Final[dict[tuple[int, str], Callable[[tuple[Any, ...]], _Write | None]]] = {
    (REGISTER, "set"): _of_put,
    (MULTI_VALUE, "set"): _of_put,
    (MAP, "set"): _of_set,
    (SET, "add"): _of_add,
    (COUNTER, "decrement"): _of_decrement,
    (LOG, "append"): _of_append,
    (STREAM, "publish"): _of_publish,
}

_Place = tuple[Any, ...]
"""Space and datatype of a table; for events also the stream and their kind."""

_SlotOf = Callable[[Table, str, Field], "Slot | None"]
_HoldsPaths = Callable[[Table, str], bool]


def _place_of(step: Operation) -> _Place:
    """Return the place whose state decides whether an operation may be gathered."""
    if step.datatype != STREAM:
        return step.space, step.datatype
    kind = step.arguments[1] if len(step.arguments) > 1 else ""
    # ``event_parts`` refuses a kind that is no text.
    return step.space, STREAM, step.key, kind if type(kind) is str else ""


def _may_add_paths(step: Operation) -> bool:
    """Return whether an operation of a map may write a nested or a typed member."""
    if step.name == "update":
        return len(step.arguments) > 1
    return step.name != "set" or not step.arguments or type(step.arguments[0]) is not str


def _fields_of_update(step: Operation) -> Iterator[_Write] | None:
    """Return the writes of an update, ``None`` unless all of them are plain."""
    if step.name != "update" or len(step.arguments) != 1:
        return None
    (members,) = step.arguments
    is_map = step.datatype == MAP and type(members) is dict
    if not members or not (is_map or (step.datatype == SET and type(members) in (list, tuple))):
        return None
    if not STR_ONLY.issuperset(map(type, members)) or not "".join(members).isascii():
        return None
    if not is_map:
        # An element that is given twice is added once.
        return None if "" in members else zip(dict.fromkeys(members), repeat(True), strict=False)
    if "" in members or len(max(members, key=len)) > _LONGEST_NAME:
        return None
    if not _are_storable(members.values(), whole=True):
        return None
    return zip(map(pack, zip(members, strict=True)), members.values(), strict=True)


class GatheredSteps:
    """The steps of a transaction, with plain writes gathered while the steps are iterated.

    Without a state, every plain write is gathered, and ``allows`` is asked later, at staging: see
    ``gather_in_slices``.
    """

    def __init__(
        self,
        steps: list[PutRun | Operation],
        state: State | None,
        contested: Callable[[Table], Collection[Any]] = attrgetter("contested"),
        policy_of: Callable[[SpaceName], Policy] = lambda _: DEFAULT_POLICY,
        slot_of: _SlotOf = Table.slot,
        holds_paths: _HoldsPaths = Table.holds_paths,
    ) -> None:
        self._holds_paths = holds_paths
        self._slot_of = slot_of
        self._steps = steps
        self._contested = contested
        self._state = state
        self._policy_of = policy_of
        # Whether operations may be gathered, by their place.
        self._gathers: dict[_Place, bool] = {}
        # Whether a map holds only plain values at its top, by space and key.
        self._flat: dict[SpaceName, dict[str, bool]] = {}

    def allows(self, places: Collection[_Place]) -> bool:
        """Return whether the state allows to gather operations at all of these places."""
        return all(
            self._may_gather(place[:2]) and self._are_flat(place[0], place[2:])
            if place[1] == MAP
            else self._may_gather(place)
            for place in places
        )

    @property
    def places(self) -> frozenset[_Place]:
        """The places whose operations were gathered so far; those of maps end in their keys."""
        maps = [(space, MAP, *keys) for space, keys in self._flat.items()]
        return frozenset([*self._gathers, *maps])

    def __len__(self) -> int:
        return len(self._steps)

    def __iter__(self) -> Iterator[PutRun | Operation]:
        run: MemberRun | None = None
        before, may_have_set_rule = 0, False
        for step in self._steps:
            members: Iterator[_Write] | None = None
            extends = False
            if type(step) is Operation and step.datatype == STREAM and step.name == "set":
                # The state does not show this attribute yet, and it may be a rule for later events.
                may_have_set_rule = True
            if (
                type(step) is Operation
                and _is_plain(step)
                and not (may_have_set_rule and step.datatype == STREAM)
                and self._may_gather(_place_of(step))
                and (step.datatype != MAP or self._is_flat(step.space, step.key))
            ):
                write = _ONE.get((step.datatype, step.name))
                written = None if write is None else write(step.arguments)
                if written is not None:
                    if run is None or not run.takes(step):
                        if run is not None:
                            yield run
                        run = MemberRun(step.space, step.datatype, before, step.options)
                    run.keys.append(step.key)
                    run.fields.append(written[0])
                    run.values.append(written[1])
                    continue
                if step.options is None:
                    members, extends = _fields_of_update(step), _extends(step)
            if run is not None:
                yield run
                run = None
            if type(step) is Operation and members is not None:
                yield from _runs_of_update(step, members, before)
            elif type(step) is Operation and extends:
                yield from _runs_of_extend(step, before)
            else:
                before += type(step) is Operation
                if type(step) is Operation and step.datatype == MAP and _may_add_paths(step):
                    # The state does not show these paths yet.
                    self._flat.setdefault(step.space, {})[step.key] = False
                yield step
        if run is not None:
            yield run

    def _is_flat(self, space: SpaceName, key: str) -> bool:
        """Return whether a map holds no member that a write of one name would have to replace."""
        flat = self._flat.get(space) or self._flat.setdefault(space, {})
        known = flat.get(key)
        if known is None:
            known = flat[key] = self._are_flat(space, (key,))
        return known

    def _are_flat(self, space: SpaceName, keys: Collection[str]) -> bool:
        table = None if self._state is None else self._state.tables.get((space, MAP))
        return table is None or not any(map(self._holds_paths, repeat(table), keys))

    def _may_gather(self, place: _Place) -> bool:
        """Return whether the state allows to gather operations at a place."""
        known = self._gathers.get(place)
        if known is None:
            if self._state is None:
                self._gathers[place] = True
                return True
            space, datatype, *event = place
            table = self._state.find(space, datatype)
            known = MEMBER_RUN.is_allowed(self._policy_of(space)) and space != SYSTEM_SPACE
            if table is not None and event:
                stream, kind = event
                known &= kind != UNDO  # It needs the trust of the stream's events.
                known &= not any(self._slot_of(table, stream, one) for one in rule_fields(kind))
            elif table is not None:
                known &= not self._contested(table)
            self._gathers[place] = known
        return known


def _runs_of_update(step: Operation, members: Iterator[_Write], before: int) -> Iterator[MemberRun]:
    """Yield the runs that write the members of one update; the last one has its result."""
    run = MemberRun(step.space, step.datatype, before)
    for part in sliced(members, _MEMBERS_OF_UPDATE):
        if run.keys:
            yield run
            run = MemberRun(step.space, step.datatype, before)
        run.keys = [step.key] * len(part)
        run.fields, run.values = map(list, zip(*part, strict=True))
        run.results = []
    run.results = [len(step.arguments[0])]
    yield run


def _extends(step: Operation) -> bool:
    """Return whether an operation appends values to a log."""
    if step.datatype != LOG or step.name != "extend" or len(step.arguments) != 1:
        return False
    (values,) = step.arguments
    return type(values) in (list, tuple) and len(values) > 0


def _runs_of_extend(step: Operation, before: int) -> Iterator[MemberRun | Operation]:
    """Yield the runs that append the values of ``log.extend``; the last one has its result."""
    (values,) = step.arguments
    # Lists and dicts are checked and copied one by one.
    size = _MEMBERS_OF_UPDATE if SCALARS.issuperset(map(type, values)) else _MEMBERS_PER_RUN
    run = MemberRun(step.space, step.datatype, before)
    for part in sliced(values, size):
        if run.keys:
            yield run
            run = MemberRun(step.space, step.datatype, before)
        stored = _stored(part)
        if stored is None:
            yield replace(step, arguments=(part,))
            return
        run.keys = [step.key] * len(part)
        run.fields, run.values, run.results = [OWN_DOT] * len(part), [*stored], []
    run.extended_by = len(values)
    yield run


def is_worth_gathering(transaction: Transaction) -> bool:
    """Return whether a transaction may hold so many plain writes that gathering them saves time."""
    if transaction.weight > _WORTHWHILE:
        return True
    steps = transaction.steps
    if len(steps) != 1:
        return len(steps) > FEW_EVENTS and steps[0].datatype == STREAM
    step = steps[0]
    return type(step) is Operation and step.name in ("update", "extend")


def gather_in_slices(transaction: Transaction) -> Generator[None]:
    """Gather the plain writes of a finalized transaction before it is queued.

    Staging then takes half the time, in which all later writes have to wait. It uses the runs if
    the state allows them by then, and else gathers anew.
    """
    steps = GatheredSteps(transaction.steps, None)
    runs: list[PutRun | Operation] = []
    for part in sliced(steps, _RUNS_PER_SLICE):
        runs += part
        yield
    transaction.gathered = steps.places, runs


def gathered(
    transaction: Transaction,
    state: State,
    contested: Callable[[Table], Collection[Any]] = attrgetter("contested"),
    *,
    policy_of: Callable[[SpaceName], Policy],
    slot_of: _SlotOf = Table.slot,
    holds_paths: _HoldsPaths = Table.holds_paths,
) -> Transaction:
    """Return a transaction that writes the same, with plain writes in runs.

    ``contested`` returns the places of a table that may have siblings, ``slot_of`` the slot of a
    field, and ``holds_paths`` whether a map may have nested or typed members.
    """
    other = Transaction(
        author=transaction.author,
        trust=transaction.trust,
        operation_id=transaction.operation_id,
        metadata=transaction.metadata,
    )
    steps = GatheredSteps(transaction.steps, state, contested, policy_of, slot_of, holds_paths)
    places, runs = transaction.gathered or ((), None)
    if runs is not None and steps.allows(places):
        other.steps = runs
    else:
        # Iterated only, as staging does with all steps.
        other.steps = steps  # type: ignore[assignment]
    other.weight, other.size = transaction.weight, transaction.size
    return other


def merged_results(results: list[Any], of_runs: list[tuple[int, list[Any]]]) -> list[Any]:
    """Return the results of all operations in their order.

    ``results`` are those of operations that were not gathered. ``of_runs`` has those of each run,
    after the number of such operations before it.
    """
    merged: list[Any] = []
    taken = 0
    for before, own in of_runs:
        merged += results[taken:before]
        merged += own
        taken = before
    return merged + results[taken:]
