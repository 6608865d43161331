"""Streams: events that agents in every region publish, each kept once and read in order.

The state holds only the latest event of a stream, or one for each region that published at the same
time: an event supersedes those that its writer has seen. So a stream of any length takes no memory.
The events themselves are rows beside the log (``store.streams.table``), which a store writes in the
same commit as the batch that carries them.

A *group* of consumers is a position in the stream: a version vector. A commit supersedes those that
its writer has seen, so a group may be set back; positions that were committed concurrently are
joined. A group that several consumers share has two more fields: see ``streams.groups``.

A stream *begins* at a version vector: ``cut`` hides all events that it covers. Of concurrent cuts
the maximum counts, so a stream never begins earlier than it did. Stores delete the hidden events
later (``runtime.streams.retention``). Policies make cuts of two more forms: the cut "archive"
covers the events that were archived, and behind the cut "latest" each key keeps its latest event.

An *attribute* is a named value that belongs to the stream as a whole, such as the type of its
content. Of concurrent values the greatest one counts, by encoded bytes: for whole numbers, and for
lists of them, that is their maximum.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import freeze, thaw
from crdtmem.crdt.datatypes.base import Call, NestedType, Reader, WriteView
from crdtmem.crdt.entries import FieldSlots, as_siblings, parse_dot
from crdtmem.crdt.fold_index import marks_in
from crdtmem.crdt.streams.fields import (
    ATTRIBUTE,
    BEGIN,
    CUTS,
    EVENT,
    GROUP,
    LEASES,
    OFFSETS,
    PROGRESS,
    STREAM,
    fields_of,
    greatest_value,
    joined_position,
    read_position,
)
from crdtmem.crdt.streams.groups import GroupState, check_change, stored_group, with_positions
from crdtmem.crdt.streams.publication import event_parts, rule_fields, without_spelling
from crdtmem.crdt.streams.rules import RULE, check_and_mask, exported_rule, stored_rule
from crdtmem.crdt.streams.topic import GONE, GONE_FIELD, joined_notes
from crdtmem.crdt.table import State
from crdtmem.crdt.version_vector import Context, VersionVector, complete_text
from crdtmem.errors import ConditionFailed, Forbidden, InvalidValue

_OF_CUTS: Final = CUTS | {GONE_FIELD}
_PARTS: Final = ("value", "kind", "key", "headers", "answers")
"""The parts of an event in their stored order; empty parts at the end are left out."""


class StreamType(NestedType):
    """An append-only sequence of events, its attributes, and the positions of its groups."""

    name = "stream"
    code = STREAM
    expiring = False
    operations: ClassVar[Mapping[str, str]] = {
        "publish": "publish",
        "commit": "commit",
        "commit_from": "commit_from",
        "share": "share",
        "forget": "forget",
        "cut": "cut",
        "set": "set",
        "delete": "delete",
    }

    def publish(
        self,
        view: WriteView,
        value: Any,
        kind: Any = "",
        key: Any = "",
        headers: Any = None,
        answers: Any = None,
    ) -> int:
        """Publish one event; returns its dot.

        ``answers`` is the dot of the event that this event answers, as text. It defaults to the
        header ``undoes``, the dot of an event that is taken back.
        """
        _require_text(kind, "kind")
        own, general = rule_fields(kind)
        if rules := view.slot(own) or view.slot(general):
            value = check_and_mask([rule for _, rule, _ in rules], kind, view.author, value)
            headers = without_spelling(headers)
        parts = event_parts(value, kind, key, headers, answers)
        return view.put(parts, view.supersede_all(view.slot(EVENT)), EVENT)

    def commit(self, view: WriteView, group: Any, position: Any) -> int:
        """Set the position of a group, the text of a ``Context``; returns the dot.

        In a shared group this sets the position of every bucket.
        """
        _require_text(group, "group")
        dot = _replace(
            view, GROUP + group, tuple(view.folds.fold(_position(view, position)).flat())
        )
        view.remove(view.supersede_all(view.slot(PROGRESS + group)), PROGRESS + group)
        return dot

    def commit_from(self, view: WriteView, group: Any, position: Any, expected: Any) -> None:
        """Commit a position; raises ``ConditionFailed`` unless the group is at ``expected``."""
        _require_text(group, "group")
        stored, base = stored_group(view.slot, group), _position(view, expected)
        buckets = GroupState(*stored or (group, ())).buckets
        if any(bucket.position != base for bucket in buckets):
            raise ConditionFailed(
                f"the position of the group {group!r:.60} has moved",
                hint="take the next events: the subscription goes on from the new position",
            )
        self.commit(view, group, position)

    def share(
        self, view: WriteView, group: Any, change: Any, arguments: Any, start: Any = None
    ) -> None:
        """Carry out a change that a consumer of a shared group asks for: see ``streams.groups``.

        Only ``join`` creates a group: at the ``Context`` ``start``, else where the stream begins.
        """
        _require_text(group, "group")
        check_change(change, arguments)
        if change == "join" and not view.slot(GROUP + group):
            cuts = joined_position(view.slot(BEGIN))
            self.forget(view, group)
            self.commit(view, group, Context(cuts) if start is None else start)
        stored = stored_group(view.slot, group)
        if stored is None:
            raise ConditionFailed(f"the group {group!r:.60} was forgotten", hint="subscribe again")
        state = GroupState(*stored)
        getattr(state, change)(*arguments)
        if (floor := state.floor).flat() != stored[1]:
            _replace(view, GROUP + group, tuple(view.folds.fold(floor).flat()))
        if [progress := state.progress()] != stored[2]:
            short = with_positions(progress, lambda flat: view.folds.fold(read_position(flat)))
            _replace(view, PROGRESS + group, short)
        _write_leases(view, state)

    def forget(self, view: WriteView, group: Any) -> None:
        """Remove the observed position of a group, which then holds no events back."""
        _require_text(group, "group")
        for field in [one + group for one in (GROUP, PROGRESS, LEASES, ATTRIBUTE + OFFSETS)]:
            view.remove(view.supersede_all(view.slot(field)), field)

    def cut(self, view: WriteView, before: Any, *forms: Any) -> int:
        """Let the stream begin after a position, the text of a ``Context``; returns the dot.

        Only events that this replica has joined are cut, even if the position covers more.
        """
        field = BEGIN + "".join(map(str, forms))
        if field not in CUTS:
            raise InvalidValue(
                f"expected the form of a cut, got {forms!r:.60}", hint="leave it out"
            )
        held = view.slot(field)
        begin = _position(view, before).meet(view.joined)
        begin.join(joined_position(held))
        return view.put(tuple(begin.flat()), view.supersede_all(held), field)

    def set(self, view: WriteView, name: Any, value: Any) -> None:
        """Set an attribute; ``None`` removes it, unless it is a rule: see ``streams.rules``."""
        _require_text(name, "name")
        field = ATTRIBUTE + name
        held = view.slot(field)
        if name.startswith(RULE):
            value = stored_rule(value, greatest_value(held) if held else None)
        elif name == GONE and value is not None:
            value = joined_notes([freeze(value), *[rows for _, rows, _ in held]], view.joined)
        superseded = view.supersede_all(held)
        if value is None:
            view.remove(superseded, field)
        else:
            view.put(freeze(value), superseded, field)

    def delete(self, view: WriteView) -> None:
        """Remove the observed attributes, positions and latest events; events and rules stay."""
        kept = BEGIN, ATTRIBUTE + RULE
        view.remove_each([held for held in view.fields() if not str(held[0]).startswith(kept)])

    def restate(self, field: Any, value: Any) -> Call:
        """Return the commit of a group's position, or the write of an attribute."""
        if field.startswith(GROUP):
            return "commit", field[1:], complete_text(Context(read_position(value)))
        if value and field.startswith(ATTRIBUTE + RULE):
            value = exported_rule({"version": value[0], **value[1]})
        return "set", field[1:], value

    def exists(self, place: FieldSlots | None, reader: Reader) -> bool:
        """Return whether the stream has an event, group or attribute; cuts alone do not count."""
        return any(
            reader.live(slot) for field, slot in (place or {}).items() if field not in _OF_CUTS
        )

    def value(self, place: FieldSlots | None, reader: Reader) -> dict[str, Any]:
        """Return the latest events, the attributes, and each group's position as a ``Context``.

        A part without content is left out.
        """
        fields = place or {}
        latest = [
            dict(zip(_PARTS, map(thaw, value), strict=False))
            for _, value, _ in reader.live(fields.get(EVENT))
        ]
        positions: dict[str, str] = {}
        attributes: dict[str, Any] = {}
        for field, slot in fields.items():
            if type(field) is str and field.startswith(ATTRIBUTE):
                name, held = field[1:], greatest_value(reader.live(slot))
                is_rule = name.startswith(RULE)
                attributes[name] = {"version": held[0], **held[1]} if is_rule else held
            elif type(field) is str and field.startswith(GROUP):
                joined = joined_position(reader.live(slot))
                if joined or PROGRESS + field[1:] in fields:
                    positions[field[1:]] = complete_text(Context(joined))
        read = {
            "latest": latest,
            "groups": dict(sorted(positions.items())),
            "attributes": dict(sorted(attributes.items())),
        }
        return {name: part for name, part in read.items() if part}


def begin_of(
    state: State, space: SpaceName, name: str, *forms: str, stable: VersionVector | None = None
) -> VersionVector:
    """Return the start of a stream, as a version vector that covers all events that were cut.

    ``forms`` selects the kinds of cuts to combine: ``""`` (a plain cut, the default), ``"archive"``
    or ``"latest"``. With ``stable``, only cuts whose own dot that vector covers are counted.
    """
    fields = fields_of(state, (space, name))
    cuts = [cut for form in forms or ("",) for cut in as_siblings(fields.get(BEGIN + form))]
    return joined_position([cut for cut in cuts if stable is None or stable.covers(cut[0])])


def positions_of(state: State, space: SpaceName, name: str) -> dict[str, VersionVector]:
    """Return the committed position of each group of a stream."""
    fields = fields_of(state, (space, name))
    return {
        field[1:]: joined_position(as_siblings(slot))
        for field, slot in fields.items()
        if type(field) is str and field.startswith(GROUP)
    }


def rules_of(state: State, space: SpaceName, name: str) -> dict[str, list[Any]]:
    """Return the stored rules of a stream, by the kind of event that they apply to."""
    fields, prefix = fields_of(state, (space, name)), ATTRIBUTE + RULE
    return {
        field.removeprefix(prefix): [rule for _, rule, _ in as_siblings(slot)]
        for field, slot in fields.items()
        if type(field) is str and field.startswith(prefix)
    }


def _position(view: WriteView, token: Any) -> VersionVector:
    """Return the vector of a cursor without marks."""
    vector = Context.of(token).vector
    return view.folds.unfold(vector, view.joined) if marks_in(vector) else vector


def _replace(view: WriteView, field: str, value: Any) -> int:
    return view.put(value, view.supersede_all(view.slot(field)), field)


def _write_leases(view: WriteView, state: GroupState) -> None:
    """Remove the entries of leases that have ended or changed, and write the changed one."""
    field, kept = LEASES + state.name, {parse_dot(lease.dot) for lease in state.leases.values()}
    ended = [entry for entry in view.slot(field) if entry[0] not in kept]
    superseded = view.supersede_all(ended)
    if len(superseded) < len(ended):
        raise Forbidden(
            f"a consumer of the group {state.name!r:.60} has more trust than this one",
            hint="in a space that orders trust, give all consumers of a group the same",
        )
    changed = next((lease for lease in state.leases.values() if not lease.dot), None)
    if changed is None:
        view.remove(superseded, field)
    else:
        view.put(freeze(changed.as_value()), superseded, field)


def _require_text(item: Any, what: str) -> None:
    if type(item) is not str:
        raise InvalidValue(
            f"the {what} must be a text, not a {type(item).__name__}", hint="pass text"
        )
