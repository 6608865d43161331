"""Refuses writes that would change or hide data of higher trust without superseding it.

Where trust orders a key (see ``crdt.protection``), a view supersedes no entry of higher trust. That
protects values which are replaced. But an update of a document, a cut of a stream and a member
below a value of a map all act by being *added*, and the removal of a trusted element or flag would
leave no trace of having failed. ``_AFFECTED`` names the entries on which each such operation acts.

Only the writer's replica checks, so members of every version read the same. The error is
``Forbidden``, because callers answer ``ConditionFailed`` by reading again and retrying.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.base import ChangeView, element_field, require_trust_for
from crdtmem.crdt.datatypes.bounded import totals_of_bound
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.datatypes.document import visible
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import MemberView, Path, check_path, member_field, prefixes_at
from crdtmem.crdt.entries import UNDOES, Entry, as_siblings
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.streams.event import UNDO, UNDONE
from crdtmem.crdt.streams.fields import ATTRIBUTE, EVENT, GROUP, PROGRESS, STREAM
from crdtmem.crdt.streams.topic import GONE
from crdtmem.crdt.table import Overlay
from crdtmem.replica.transaction import Operation, PutRun, Transaction

_Arguments = tuple[Any, ...]
_TOTAL_ITEMS: Final = 3


def require_trust(
    overlay: Overlay, transaction: Transaction, view: ChangeView, operation: Operation
) -> None:
    """Raise ``Forbidden`` if an operation on a key that trust orders needs a higher trust."""
    datatype = DATATYPES_BY_CODE[operation.datatype].name
    if (
        (datatype, operation.name) not in _AFFECTED
        and "//" not in operation.key
        and operation.datatype != STREAM
    ):
        return
    affected = [*_affected(view, datatype, operation.name, operation.arguments)]
    # An undo and an import write the parts of a file, and events, each with its original trust.
    if not view.restores and UNDOES not in transaction.metadata:
        affected += _record_of_file(overlay, operation.space, operation.key)
        affected += view.slot(EVENT) if _takes_event_back(operation) else ()
    require_trust_for(view.key, view.trust, affected)


def require_trust_of_run(overlay: Overlay, transaction: Transaction, run: PutRun) -> None:
    """Do the same for a run of plain writes."""
    if UNDOES not in transaction.metadata and "//" in " ".join(run.keys):
        for key in [key for key in run.keys if "//" in key]:
            require_trust_for(key, transaction.trust, _record_of_file(overlay, run.space, key))


def _affected(view: ChangeView, datatype: str, name: str, given: _Arguments) -> Iterable[Entry]:
    find = _AFFECTED.get((datatype, name))
    # The datatype refuses missing arguments.
    is_complete = given or name in ("disable", "reset")
    return find(view, given) if find is not None and is_complete else ()


def _record_of_file(overlay: Overlay, space: SpaceName, key: str) -> tuple[Entry, ...]:
    """Return the record of the file to which a key belongs: it has the file's trust."""
    file = file_of(key)
    table = overlay.state.find(space, REGISTER)
    return () if file is None or table is None else as_siblings(overlay.slot(table, file))


def _takes_event_back(operation: Operation) -> bool:
    if (operation.datatype, operation.name) != (STREAM, "publish") or len(operation.arguments) < 4:
        return False
    _, kind, _, headers, *_ = operation.arguments
    return kind == UNDO and isinstance(headers, dict) and UNDONE in headers


def _observed(view: ChangeView, entries: Iterable[Entry]) -> Iterable[Entry]:
    return [entry for entry in entries if view.observed is None or entry[0] in view.observed]


def _enablings(view: ChangeView, _: _Arguments) -> Iterable[Entry]:
    return _observed(view, view.live())


def _additions(view: ChangeView, given: _Arguments) -> Iterable[Entry]:
    return _observed(view, view.live(element_field(given[0])))


def _counted(view: ChangeView, _: _Arguments) -> Iterable[Entry]:
    """Return the totals of a counter that are not zero, without the baselines of resets."""
    return _observed(view, [e for e in view.slot() if len(e[1]) <= _TOTAL_ITEMS and any(e[1][1:])])


def _updates(view: ChangeView, _: _Arguments) -> Iterable[Entry]:
    held = [entry for _, entries in view.fields() for entry in entries]
    return visible(held) if any(entry[2].trust > view.trust for entry in held) else ()


def _bound(view: ChangeView, _: _Arguments) -> Iterable[Entry]:
    return totals_of_bound(view.slot())


def _latest_events(view: ChangeView, _: _Arguments) -> Iterable[Entry]:
    """Return the events in the state. The most trusted is among them, as no other supersedes it."""
    return view.slot(EVENT)


def _attribute(view: ChangeView, given: _Arguments) -> Iterable[Entry]:
    # Notes on deleted events are joined, so a write only adds to them.
    return () if given[0] == GONE else view.slot(f"{ATTRIBUTE}{given[0]}")


def _position(view: ChangeView, given: _Arguments) -> Iterable[Entry]:
    return view.slot(f"{GROUP}{given[0]}") + view.slot(f"{PROGRESS}{given[0]}")


def _hidden_by_set(view: ChangeView, given: _Arguments) -> Iterable[Entry]:
    return _hidden_by_member(view, check_path(given[0]), REGISTER)


def _hidden_by_update(view: ChangeView, given: _Arguments) -> Iterator[Entry]:
    for path in MapType.update_paths(*given[:2]):
        yield from _hidden_by_member(view, path, REGISTER)


def _of_typed_member(view: ChangeView, given: _Arguments) -> Iterator[Entry]:
    if len(given) < 3 or (kind := DATATYPES.get(str(given[1]))) is None or given[2] == "delete":
        return
    path = check_path(given[0])
    yield from _hidden_by_member(view, path, kind.code)
    yield from _affected(MemberView(view, path, kind.code), kind.name, str(given[2]), given[3:])


def _hidden_by_member(view: ChangeView, path: Path, datatype: int) -> Iterable[Entry]:
    """Return the more trusted entries that a new member of a map would displace.

    A name shows the members below it first, and then the datatype with the lowest code.
    """
    hidden = [
        entry
        for size in range(1, len(path) + 1)
        for code in _held_after(view, path[:size], 0 if size < len(path) else datatype)
        for entry in _shown(view, path[:size], code)
        if entry[2].trust > view.trust and (code, entry[1]) != (REGISTER, {})
    ]
    return () if hidden and any(_shown(view, path, datatype)) else hidden


def _held_after(view: ChangeView, path: Path, datatype: int) -> Iterable[int]:
    """Return the datatypes after one that a name of a map may have, without a look at each."""
    codes = [code for code in DATATYPES_BY_CODE if code > datatype]
    # The fields of the member that is written are left out, since it may have a million.
    prefixes = prefixes_at(path)
    if datatype > REGISTER:
        ends = [*map(pack, codes)]
        prefixes = tuple([prefix + end for prefix in prefixes for end in ends])
    if codes and any(view.fields(prefixes)):
        return codes
    return (REGISTER,) if datatype < REGISTER and view.slot(member_field(path, REGISTER)) else ()


def _shown(view: ChangeView, path: Path, datatype: int) -> Iterator[Entry]:
    """Yield the most trusted entries of a member of a map that readers notice."""
    kind, member = DATATYPES_BY_CODE[datatype], MemberView(view, path, datatype)
    for field, held in member.fields() if kind.nested else [(None, member.slot())]:
        if held:
            guards = kind.unnoticed(held)
            yield from (entry for entry in member.live(field) if entry[0] not in guards)


_AFFECTED: Final[dict[tuple[str, str], Callable[[ChangeView, _Arguments], Iterable[Entry]]]] = {
    ("flag", "disable"): _enablings,
    ("set", "remove"): _additions,
    ("set", "discard"): _additions,
    ("counter", "reset"): _counted,
    ("document", "update"): _updates,
    ("bounded_counter", "mint"): _bound,
    ("bounded_counter", "burn"): _bound,
    ("map", "set"): _hidden_by_set,
    ("map", "update"): _hidden_by_update,
    ("map", "apply"): _of_typed_member,
    ("stream", "cut"): _latest_events,
    ("stream", "set"): _attribute,
    ("stream", "commit"): _position,
    ("stream", "commit_from"): _position,
    ("stream", "share"): _position,
}
