"""Rules for bridges that take the rows of tables as values, facts and events of the step's space.

What they write is in the model like any other write, so other rules change, undo and erase it.
"""

from __future__ import annotations

from typing import Any

from crdtmem.integrations.bridge.comparing import VerificationReport
from crdtmem.integrations.bridge.rejected import BRIDGES, REJECTED
from crdtmem.integrations.bridge.sink import Sink
from crdtmem.integrations.bridge.taker import Taker
from tests.product_model.calls import MEMORY
from tests.product_model.doors.mcp import STREAM
from tests.product_model.model import REMOVED, Event, Place
from tests.product_model.rules.facts import check_facts
from tests.product_model.rules.following import follower_of
from tests.product_model.rules.streams import check_stream
from tests.product_model.rules.values import check_key
from tests.product_model.step import Step, rule
from tests.product_model.stories import PERSONS
from tests.product_model.tables import Table, query

_FIT = {"type": "object", "properties": {"confidence": {"maximum": 1}}}
_KEYS = {"row-1": PERSONS[0], "row-2": PERSONS[0], "row-3": PERSONS[1], "row-4": ""}
"""The person whom each row is about."""


def _table(step: Step, become: str) -> Table:
    """Return the table that is taken into the step's space, and let its author play the step."""
    product, step.key = step.product, None
    if (step.labels, become) not in product.tables:
        table = Table(product.record.server, product.bridge_schema, step.author)
        product.tables[step.labels, become] = table
        for kind in ("insert", "update") if become == "events" else ():
            step.write(
                step.space.stream(STREAM).rule(kind, version=1, schema=_FIT, masked=["card"])
            )
        _take(step, become)
    step.author = product.tables[step.labels, become].author
    return product.tables[step.labels, become]


def _taker(step: Step, become: str) -> Taker:
    table = step.product.tables[step.labels, become]
    session = step.cluster.nodes[step.region].memory.session(author=table.author)
    sink = Sink(step.labels, become, STREAM, "customer")
    # Named as by the command: another name counts as another table, whose keys get a prefix.
    return Taker(session, table.source(), sink, f"{become} {STREAM}")


def _take(step: Step, become: str, *, verify: bool = False) -> VerificationReport | None:
    taker = _taker(step, become)
    step.product.trace.append(f"  {'verify' if verify else 'take'} {become} in {step.labels}")
    step.cluster.run(lambda: taker.run(once=True, verify=verify, give_up_s=10))
    step.cluster.settle()
    return taker.progress.report


def _row(step: Step, become: str) -> dict[str, Any]:
    """Return a new version of a drawn row; a fact always has a user."""
    key = step.one_of(*[key for key, person in _KEYS.items() if person or become != "facts"])
    person, text = _KEYS[key] or None, f"has ordered {step.text(f'taken {become}', _KEYS[key])}"
    return {
        "id": key, "customer": person, "user": person, "text": text, "confidence": 0.5,
        "card": "4111",
    }  # fmt: skip


def _place(step: Step, become: str, key: str) -> Place:
    if become == "values":
        return step.place("register", key)
    fact = step.product.embedded(step.space.facts.of(user=_KEYS[key]).get(key=key))
    return Place(step.labels, "fact", "" if fact is None else fact.id, _KEYS[key])


def _note(step: Step, become: str, key: str, row: dict[str, Any], kind: str) -> None:
    """Note a row that was taken, and compare the memory with the model."""
    if become == "events":
        _note_event(step, key, {**row, "card": "***"}, kind, _KEYS[key])
        return
    place = _place(step, become, key)
    step.model.write(place, step.written(row if become == "values" else row["text"], _KEYS[key]))
    _check(step, place)


def _note_event(step: Step, key: str, value: Any, kind: str, person: str) -> None:
    (last,) = step.product.embedded(step.space.stream(STREAM).read(last=1)).events
    by = step.author, person, step.product.step_times_us[-1]
    step.model.streams[step.labels].events.append(Event(last.dot, value, kind, key, *by))
    check_stream(step, step.labels)


def _check(step: Step, place: Place) -> None:
    if place.datatype == "fact":
        check_facts(step, place.space, place.field)
    else:
        check_key(step, place)


@rule
def take_row(step: Step) -> None:
    become = step.one_of("values", "facts", "events")
    table, row = _table(step, become), _row(step, become)
    kind = table.put(row)
    _take(step, become)
    _note(step, become, row["id"], row, kind)


@rule
def migrate_taken_table(step: Step) -> None:
    """Write a row within a migration: it arrives once, and no erased or undone row returns."""
    become = step.one_of("values", "facts", "events")
    table, row = _table(step, become), _row(step, become)
    # A comparison cannot date a row, so it keeps out those of a person who was erased.
    is_erased = row["customer"] in step.model.erased
    kind = table.put(row) if is_erased else table.migrate(row)
    _take(step, become)
    _note(step, become, row["id"], row, kind)
    _verify(step, become)


@rule
def take_deletion(step: Step) -> None:
    become = step.one_of("values", "facts", "events")
    table = _table(step, become)
    if not table.rows:
        row = _row(step, become)
        table.put(row)
        _take(step, become)
        _note(step, become, row["id"], row, "insert")
    key = step.one_of(*table.rows)
    place = None if become == "events" else _place(step, become, key)
    table.delete(key)
    _take(step, become)
    if place is None:
        _note_event(step, key, None, "delete", "")
        return
    if step.model.live(place):
        step.model.write(place, step.written(REMOVED, ""))
    _check(step, place)


@rule
def take_unfit_row(step: Step) -> None:
    """Take a row that is no fact, or breaks the stream's rule; then take it as it is corrected."""
    become = step.one_of("facts", "events")
    table, row = _table(step, become), _row(step, become)
    table.put({**row, "confidence": 7.5})
    report = _take(step, become, verify=True)
    left = [(one.kind, one.name) for one in report.differences if one.outcome != "kept"]
    step.expect(left, [("rejected", row["id"])])
    rejected = MEMORY.space(*step.labels, BRIDGES).stream(REJECTED)
    (event,) = step.read(rejected.read(last=1)).events
    step.expect((event.value["key"], "".join(event.about)), (row["id"], _KEYS[row["id"]]))
    step.expect(step.read(MEMORY.mentions(row["text"].split()[-1])), [])
    table.put(row)
    _take(step, become)
    _note(step, become, row["id"], row, "update")
    _verify(step, become)


def _verify(step: Step, become: str) -> None:
    """A verification writes nothing, and names the rows that the memory has otherwise by now."""
    table, kept = _table(step, become), []
    places = {key: _place(step, become, key) for key in table.rows if become != "events"}
    for key, place in places.items():
        row = table.rows[key]
        if step.model.live(place)[-1:] != [row if become == "values" else row["text"]]:
            kept.append((key, "kept"))
    report = _take(step, become, verify=True)
    step.expect(sorted((one.name, one.outcome) for one in report.differences), sorted(kept))
    for place in places.values():
        _check(step, place)
    if become == "events":
        check_stream(step, step.labels)


def check_taken(step: Step) -> None:
    """Verify each table that is taken: what was erased or undone since must not come back."""
    labels, author, tables = step.labels, step.author, step.product.tables
    for step.labels, become in tables:
        _verify(step, become)
    step.labels, step.author = labels, author


@rule
def remove_bridges(step: Step) -> None:
    """Remove all bridges: the server has nothing of them, and the memory keeps what was taken."""
    product, server = step.product, step.product.record.server
    for step.labels, become in product.tables:
        step.cluster.run(_taker(step, become).remove)
    if product.is_followed:
        step.cluster.run(follower_of(step).remove)
    product.tables, product.is_followed = {}, False
    step.cluster.settle()
    if server is not None:
        step.expect(query(server, "SELECT to_regnamespace(%s)", product.bridge_schema), [(None,)])
