"""Refuses writes that would change or hide data of higher trust without superseding it.

In a ``trust_ordered`` space, a view never supersedes an entry of higher trust. That protects values
which are replaced. But an update of a document, a cut of a stream and a member below a value of a
map all act by being *added*. ``_AFFECTED`` names the entries on which each such operation acts.
Where only values are protected (see ``crdt.protection``), only a member below one is refused.

Only the writer's replica checks, so members of every version read the same. The error is
``Forbidden``, because callers answer ``ConditionFailed`` by reading again and retrying.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes import DATATYPES, DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.base import ChangeView
from crdtmem.crdt.datatypes.bounded import totals_of_bound
from crdtmem.crdt.datatypes.codes import MAP, REGISTER
from crdtmem.crdt.datatypes.document import visible
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import MemberView, Path, check_path, member_field
from crdtmem.crdt.entries import UNDOES, Entry, as_siblings
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.streams.event import UNDO, UNDONE
from crdtmem.crdt.streams.fields import ATTRIBUTE, EVENT, GROUP, PROGRESS, STREAM
from crdtmem.crdt.streams.topic import GONE
from crdtmem.crdt.table import Overlay
from crdtmem.errors import Forbidden
from crdtmem.replica.transaction import Operation, PutRun, Transaction

_Arguments = tuple[Any, ...]


def require_trust(
    overlay: Overlay, transaction: Transaction, view: ChangeView, operation: Operation
) -> None:
    """Raise ``Forbidden`` if an operation in a ``trust_ordered`` space needs a higher trust."""
    datatype = DATATYPES_BY_CODE[operation.datatype].name
    affected = [*_affected(view, datatype, operation.name, operation.arguments)]
    # An undo and an import write the parts of a file, and events, each with its original trust.
    if not view.restores and UNDOES not in transaction.metadata:
        affected += _record_of_file(overlay, operation.space, operation.key)
        affected += view.slot(EVENT) if _takes_event_back(operation) else ()
    _require(view.key, view.trust, affected)


def require_trust_of_run(overlay: Overlay, transaction: Transaction, run: PutRun) -> None:
    """Do the same for a run of plain writes."""
    if UNDOES not in transaction.metadata:
        for key in [key for key in run.keys if "//" in key]:
            _require(key, transaction.trust, _record_of_file(overlay, run.space, key))


def require_trust_over_values(view: ChangeView, operation: Operation) -> None:
    """Raise ``Forbidden`` if a member of a map would hide a value of higher trust above it."""
    name, given = operation.name, operation.arguments
    if operation.datatype != MAP or not given:
        return
    if name == "update" and len(given) > 1 and given[0] and given[1]:
        above = check_path(given[1])
    elif name == "set" or (name == "apply" and given[2:3] != ("delete",)):
        above = check_path(given[0])[:-1]
    else:
        return
    for size in range(1, len(above) + 1):
        if view.slot(field := member_field(above[:size], REGISTER)):
            _require(view.key, view.trust, [one for one in view.live(field) if one[1] != {}])


def _require(key: str, trust: int, affected: Iterable[Entry]) -> None:
    needed = max([entry[2].trust for entry in affected], default=trust)
    if needed > trust:
        raise Forbidden(
            f"{key!r:.80} holds data of trust {needed}, which a write of trust {trust} "
            "may not change or hide",
            hint=f"write with a trust of at least {needed}, or under another name",
            trust=needed,
        )


def _affected(view: ChangeView, datatype: str, name: str, given: _Arguments) -> Iterable[Entry]:
    find = _AFFECTED.get((datatype, name))
    # The datatype refuses missing arguments.
    return find(view, given) if find is not None and given else ()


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


def _hidden_by_member(view: ChangeView, path: Path, datatype: int) -> Iterator[Entry]:
    """Yield the entries that a new member of a map would displace from their name.

    A name shows the members below it first, and then the datatype with the lowest code.
    """
    if any(_shown(view, path, datatype)):
        return
    for size in range(1, len(path) + 1):
        for code in DATATYPES_BY_CODE:
            if size < len(path) or code > datatype:
                shown = _shown(view, path[:size], code)
                yield from (entry for entry in shown if (code, entry[1]) != (REGISTER, {}))


def _shown(view: ChangeView, path: Path, datatype: int) -> Iterator[Entry]:
    """Yield the most trusted entries of a member of a map that readers notice."""
    kind, member = DATATYPES_BY_CODE[datatype], MemberView(view, path, datatype)
    for field, held in member.fields() if kind.nested else [(None, member.slot())]:
        if held:
            guards = kind.unnoticed(held)
            yield from (entry for entry in member.live(field) if entry[0] not in guards)


_AFFECTED: Final[dict[tuple[str, str], Callable[[ChangeView, _Arguments], Iterable[Entry]]]] = {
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
