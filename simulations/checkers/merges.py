"""Checks what clients read of values that several of them have edited.

The checker knows what each client read and wrote (see ``edit_steps``), and what its node had
joined. It uses neither marks nor the code that merges. A *part* is a field, an item or a line.

* A part shows what an edit made of it that no other edit of that part has followed. So an edit that
  no other has touched is in every reading whose context covers it.
* A value has no part that nobody wrote. An item occurs at most as often as it was written: each
  copy of a retried edit writes it, and so does a put that brings it back.
* Every such last value of a field is shown or among the siblings, until a write has left as many
  stubs as a key keeps.
* A key is contested only if two edits were *rivals*: neither writer had read the other's, and they
  set one field, both wrote one item, both shifted the list, or one removed a line where the other
  added one.
* Of two rivals that have shifted a list, only the later may be read, since the merge of two windows
  could be too long. The items of the other are then among the siblings, until the next write.

A put replaces the value. So it may also take back the edits that its node joined after the client's
read. A write with a base takes back none. If a retry has created a key twice, the copies' values
compete as wholes, and only the second rule applies.

Keys that the fault ``lost_entry`` has harmed are not checked, nor worlds with a forked replica id.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any, Final, NamedTuple

from crdtmem.crdt.batch import KeyPlace
from crdtmem.crdt.codec import thaw
from crdtmem.replica.read_results import Reading
from simulations.checkers.base import CallChecker, lost_entries
from simulations.checkers.operations import Applied, Operations, Places, place_of
from simulations.edit_steps import FIELDS, Parts, Revision, parts_of, shown_by
from simulations.ground_truth import Call, History
from simulations.world import World

_MOST_STUBS: Final = 8


@dataclass(eq=False, slots=True)
class _Write:
    """One copy of an edit. ``forms`` are its transaction and the rescues of that.

    ``own`` are the parts that its client changed, ``touched`` all that the write may have changed.
    ``read`` are the writes that its client had read, ``seen`` those that its node had joined.
    """

    forms: list[Applied]
    revision: Revision
    own: set[str]
    touched: set[str]
    read: set[_Write] = field(default_factory=set)
    seen: set[_Write] = field(default_factory=set)
    is_repeat: bool = False
    is_crowded: bool = False

    def is_in(self, vector: Mapping[int, int]) -> bool:
        return any(form.is_in(vector) for form in self.forms)

    def wrote(self, part: str) -> str | bool:
        return _state(self.revision.after, part)

    @property
    def may_shift(self) -> bool:
        """Whether the write may have removed one item and added another."""
        return len({self.wrote(part) for part in self.touched - {*FIELDS}}) > 1

    def is_copy_of(self, other: _Write) -> bool:
        return self.forms[0].operation_id == other.forms[0].operation_id


class _Known(NamedTuple):
    """The writes that a context covers, and ``all`` with the lost ones that these had seen."""

    covered: list[_Write]
    all: list[_Write]


class Merges(CallChecker):
    """See the module."""

    name = "merges"
    about = "concurrent edits of a value are all read or listed, and nothing else is"

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history)
        self._operations = history.index(Operations)
        self._places = history.index(Places)
        self._steps: dict[KeyPlace, Mapping[str, Any]] = {}
        self._writes: dict[KeyPlace, dict[Applied, _Write]] = {}

    def check(self, call: Call) -> None:
        """Check the reading of a step that reads or edits such a value."""
        arguments = call.step.arguments
        if call.step.kind not in ("read", "revise") or "shape" not in arguments:
            return
        self._steps[place_of(arguments)] = arguments
        if call.revision is not None:
            self._check(call.revision.reading, arguments, call.machine)
        elif call.step.kind == "read" and call.outcome == "ok":
            self._check(call.result, arguments, call.machine)

    def finished(self) -> None:
        """Check the remaining readings, and every key on one node."""
        super().finished()
        if (machine := next(self.world.up(), None)) is not None:
            for place, arguments in self._steps.items():
                reading = machine.replica.read(*place, self.world.kernel.now_us)
                self._check(reading, arguments, machine.name)

    def _check(self, reading: Reading, arguments: Mapping[str, Any], where: str) -> None:
        place = place_of(arguments)
        lost = {dot for harms in self.history.harms.values() for dot in lost_entries(harms)}
        if self.history.forked or any(one.dot in lost for one in self._places.deltas(*place)):
            return
        writes = self._writes_of(place)
        covered = [one for one in writes if one.is_in(reading.context.vector)]
        seen = set(covered).union(*[one.seen for one in covered])
        known = _Known(covered, [one for one in writes if one in seen])
        if (covered or reading.exists) and (fault := next(_faults(reading, arguments, known), "")):
            raise self.fail(f"{place} {fault}", where)

    def _writes_of(self, place: KeyPlace) -> list[_Write]:
        """Return the writes of a key, each after those that it had seen."""
        self._operations.update()
        by_form = self._writes.setdefault(place, {})
        new = [one for one in self._operations.at(place) if one not in by_form]
        for applied in sorted(new, key=lambda one: one.rank):
            if applied.original in by_form:
                write = by_form[applied.original]
                write.forms.append(applied)
            else:
                write = self._write(applied, list(dict.fromkeys(by_form.values())))
            after = applied.basis
            after[applied.replica] = applied.last_sequence
            write.is_crowded |= len(self._places.live(*place, after)) > _MOST_STUBS
            by_form[applied] = write
        return list(dict.fromkeys(by_form.values()))

    def _write(self, applied: Applied, earlier: list[_Write]) -> _Write:
        revision = next(one.revision for one in self._operations.attempts(applied) if one.revision)
        own = _changed(revision.before, revision.after)
        write = _Write([applied], revision, own, set(own))
        read, basis = revision.reading.context.vector, applied.basis
        for other in earlier:
            if other.is_in(read):
                write.read |= {other, *other.seen}
            if other.is_in(basis):
                write.seen |= {other, *other.seen}
        write.is_repeat = any(map(write.is_copy_of, write.seen))
        if not applied.call.step.arguments.get("base"):
            write.touched.update(*[other.touched for other in write.seen - write.read])
        return write


def _state(parts: Parts, part: str) -> str | bool:
    """Return the value of a field, or whether an item is there."""
    return parts.fields[part] if part in FIELDS else part in parts.items


def _changed(before: Parts | None, after: Parts) -> set[str]:
    if before is None:
        return {*FIELDS, *after.items}
    fields = {name for name in FIELDS if before.fields[name] != after.fields[name]}
    return fields | ({*before.items} ^ {*after.items})


def _faults(reading: Reading, arguments: Mapping[str, Any], known: _Known) -> Iterator[str]:
    """Yield what is wrong with a reading."""
    shape, value = arguments["shape"], shown_by(reading, arguments)
    shown = parts_of(value, shape)
    if shown is None:
        yield f"shows {value!r:.600}, which no edits make"
        return
    yield from _inventions(shown, known.all)
    if sum(one.revision.before is None for one in known.all) > 1:
        return
    siblings = [parts_of(thaw(entry[1]), shape) for entry in reading.entries]
    is_crowded = any(one.is_crowded for one in known.all)
    shifts = [write for write in known.all if shape == "record" and write.may_shift]
    rivals = [(a, b) for a, b in combinations(shifts, 2) if a not in b.seen]
    for part in sorted({part for one in known.all for part in one.touched}):
        windows = _windows_over(part, rivals, known.all)
        possible, certain = _last_states(part, known)
        state, states = _state(shown, part), {_state(shown, part)}
        if part not in FIELDS and windows:
            if any({*pair} <= write.seen for pair in windows for write in known.all):
                continue
            states |= {_state(one, part) for one in siblings if one and reading.contested}
        if states.isdisjoint(possible):
            yield f"shows {part} as {state!r}, and its last edits made {sorted(possible)}"
        hidden = certain - {state}
        if part in FIELDS and hidden and not is_crowded:
            listed = {one.fields[part] for one in siblings if one and reading.contested}
            if unlisted := hidden - listed:
                yield f"shows {part} as {state!r}, and lists no conflict with {sorted(unlisted)}"
    if reading.contested and not any(
        _are_rivals(*two, shape) for two in combinations(known.all, 2)
    ):
        yield "is contested, although no edits clash"


def _windows_over(
    part: str, shifts: list[tuple[_Write, _Write]], writes: list[_Write]
) -> list[tuple[_Write, _Write]]:
    """Return the pairs of concurrent shifts that may hide an edit of an item.

    They hide none that both have seen, and none that has seen both.
    """
    edits = [write for write in writes if part in write.touched]
    return [
        (a, b)
        for a, b in shifts
        if any(edit not in a.seen & b.seen and not {a, b} <= edit.seen for edit in edits)
    ]


def _inventions(shown: Parts, writes: list[_Write]) -> Iterator[str]:
    for name, word in shown.fields.items():
        if not any(name in one.own and one.wrote(name) == word for one in writes):
            yield f"shows {name} as {word!r}, which nobody wrote"
    for item, count in Counter(shown.items).items():
        written = sum(one.revision.after.items.count(item) for one in writes if item in one.touched)
        if count > written:
            yield f"shows {item} {count} times, which was written {written} times"


def _last_states(part: str, known: _Known) -> tuple[set[str | bool], set[str | bool]]:
    """Return the states of a part that no write has replaced: possibly, and certainly."""
    touching = [one for one in known.all if part in one.touched]
    editing = [one for one in known.covered if part in one.own and not one.is_repeat]
    # A removal takes only the copies of an item that its client has read.
    replaced = {old for one in editing for old in (one.seen if part in FIELDS else one.read)}
    followed = {old.forms[0].operation_id for one in touching for old in one.seen}
    return (
        {one.wrote(part) for one in touching if one not in replaced},
        {one.wrote(part) for one in editing if one.forms[0].operation_id not in followed},
    )


def _are_rivals(one: _Write, later: _Write, shape: str) -> bool:
    """Return whether two writes may have clashed."""
    if one in later.read:
        return False
    if any(one.wrote(part) != later.wrote(part) for part in one.touched & later.touched):
        return True
    if any(one.wrote(part) is True for part in one.touched & later.touched):
        return True
    if one.may_shift and later.may_shift:
        return True
    first, second = ({w.wrote(part) for part in w.touched - {*FIELDS}} for w in (one, later))
    if not (False in first and True in second) and not (True in first and False in second):
        return False
    # A write that has missed a removal and an addition takes them for a change of one item.
    return shape == "text" or any(w.seen != w.read for w in (one, later))
