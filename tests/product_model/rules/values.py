"""Rules for the datatypes of a space, for lists of keys, and for policies."""

from __future__ import annotations

from typing import Any

from pycrdt import Doc, Map, Text

from crdtmem import Context, Observed, Policy
from crdtmem.crdt.entries import parse_dot, unpack_dot
from crdtmem.crdt.version_vector import VersionVector
from tests.product_model.calls import IT, MEMORY, items, plain, within
from tests.product_model.model import REMOVED, Model, Place
from tests.product_model.step import Step, rule

REGISTERS = ("plan", "städte/ü ñ")
DAY_MS = 86_400_000
_VARIANTS = {
    "flag_disable_wins": ("flag", {"disable_wins": True}),
    "g_counter": ("counter", {"grow_only": True}),
    "set_remove_wins": ("set", {"remove_wins": True}),
}


def handle(space: Any, place: Place) -> Any:
    """Return the call that gets the handle of a place."""
    name, options = _VARIANTS.get(place.datatype, (place.datatype, {}))
    return getattr(space, name)(place.key, **options)


def value_of(model: Model, place: Place) -> Any:
    """Return what a reader of a key must get."""
    live, fields = model.live(place._replace(field=None)), model.fields(place)
    resolver = model.policy(place.space)["resolver"]
    match place.datatype:
        case "register":
            return _resolved(live, resolver) if live else None
        case "multi_value":
            return live
        case "flag" | "flag_disable_wins":
            return bool(live)
        case "counter" | "g_counter":
            return sum(live)
        case "set" | "set_remove_wins":
            return sorted(fields)
        case "map":
            return {name: _resolved(values, resolver) for name, values in fields.items()}
        case "log":
            return [values[-1] for values in fields.values()]
        case "document":
            return {"notes": "".join(values[-1] for values in fields.values())} if fields else {}
    raise AssertionError(place)


def _resolved(values: list[Any], resolver: str) -> Any:
    return values if resolver == "keep_all" else values[-1]


def check_key(step: Step, place: Place) -> Any:
    """Read a key through all doors, and compare it with the model; return the reading."""
    reading = step.read(handle(MEMORY.space(*place.space), place).read())
    compare_value(step, reading.value, step.model, place)
    return reading


def compare_value(step: Step, found: Any, model: Model, place: Place) -> None:
    """Compare the value of a key with a model."""
    expected = value_of(model, place)
    if place.datatype == "document":
        found = {name: text for name, text in found.items() if text}
    elif place.datatype in ("register", "multi_value") and type(found) is type(expected) is list:
        # Siblings are listed by the ids of their replicas, which the model does not know.
        found, expected = sorted(found, key=repr), sorted(expected, key=repr)
    step.expect(found, expected)


def _rich(step: Step) -> Any:
    """Return a value with a text and one of the types that a door might change."""
    odd = step.one_of(1, 1.0, True, None, -(2**63), b"\x00\xff", "Zoé ✓", [], {"a": [0.5]})
    return step.one_of(step.text("value"), {"a": step.text("value"), "b": odd})


def _remove_fields(step: Step, place: Place, *names: Any) -> None:
    for name in names or step.model.fields(place):
        step.model.write(place._replace(field=name), step.written(REMOVED, ""))


@rule
def put_register(step: Step) -> None:
    place, value = step.place("register", step.one_of(*REGISTERS)), _rich(step)
    step.write(
        step.one_of(
            step.marked.put(place.key, value),
            step.marked.put_many({place.key: value}),
            step.marked.register(place.key).set(value),
            step.marked.register(place.key).set(value, ttl_ms=DAY_MS),
            step.marked.register(place.key).set(value, metadata={"x": True}),
        )
    )
    step.model.write(place, step.written(value))
    reading = check_key(step, place)
    compare_value(step, step.read(step.space.get(place.key)), step.model, place)
    # Nodes move rights of budgets by themselves, so the feed begins just before this write.
    replica, sequence = unpack_dot(parse_dot(reading.siblings[0].dot))
    before = Context(VersionVector({**reading.context.vector, replica: sequence - 1}))
    feed = MEMORY.changes(step.labels, after=before)
    ((change,),) = step.read(within(feed, items(IT, 1)))
    step.expect((change.key, change.author), (place.key, step.author))


@rule
def write_beside(step: Step) -> None:
    """Write as an author who has seen nothing of the key, which makes a conflict."""
    datatype = step.one_of("register", "multi_value")
    place, value = step.place(datatype, step.one_of(*REGISTERS)), step.text("value")
    step.write(handle(step.marked, place).set(value, observed=Observed(())))
    step.model.write(place, step.written(value), beside=True)
    reading = check_key(step, place)
    step.expect([one.value for one in reading.siblings if one.value == value], [value])
    listed = [one.key for one in step.read(step.space.conflicts()) if one.datatype == datatype]
    assert (place.key in listed) == reading.contested, listed


@rule
def delete_or_prolong_register(step: Step) -> None:
    place = step.place("register", step.one_of(*REGISTERS))
    if step.one_of(True, False):
        step.write(step.authored.register(place.key).prolong(ttl_ms=2 * DAY_MS))
    else:
        own = step.authored
        step.write(step.one_of(own.delete(place.key), own.handle("register", place.key).delete()))
        step.model.write(place, step.written(REMOVED, ""))
    check_key(step, place)


@rule
def switch_flag(step: Step) -> None:
    place = step.place(step.one_of("flag", "flag_disable_wins"), "open")
    is_on = step.one_of(True, False)
    flag = handle(step.authored, place)
    step.write(flag.enable() if is_on else flag.disable())
    step.model.write(place, step.written(True if is_on else REMOVED, ""))
    step.expect(step.read(flag.get()), is_on)


@rule
def count(step: Step) -> None:
    place, amount = step.place(step.one_of("counter", "g_counter"), "visits"), step.one_of(1, 7)
    if step.person:
        step.refused(handle(step.marked, place).increment(amount), "invalid_value")
    counter = handle(step.authored, place)
    match "up" if place.datatype == "g_counter" else step.one_of("up", "down", "reset"):
        case "up":
            step.write(counter.increment(amount))
            step.model.write(place, step.written(amount, ""), beside=True)
        case "down":
            step.write(counter.decrement(amount))
            step.model.write(place, step.written(-amount, ""), beside=True)
        case "reset":
            step.write(counter.reset())
            step.model.write(place, step.written(REMOVED, ""))
    check_key(step, place)


@rule
def change_set(step: Step) -> None:
    place = step.place(step.one_of("set", "set_remove_wins"), "tags")
    element, held = step.text(f"element of {place.datatype}"), list(step.model.fields(place))
    adding = handle(step.marked, place)
    step.write(step.one_of(adding.add(element), adding.update([element])))
    step.model.write(place._replace(field=element), step.written(True))
    removing = handle(step.authored, place)
    if held and (how := step.one_of("remove", "discard", "clear", "")):
        step.write(removing.clear() if how == "clear" else getattr(removing, how)(held[0]))
        _remove_fields(step, place, *([] if how == "clear" else held[:1]))
    step.expect(step.read(removing.contains(element)), element in step.model.fields(place))
    check_key(step, place)


@rule
def change_map(step: Step) -> None:
    name, value = step.one_of("city", "seat"), step.text("member")
    place = step.place("map", "profile", name)
    members = step.marked.map(place.key)
    if step.one_of(True, True, False):
        changes = members.set(name, value), members.update({name: value})
        step.write(step.one_of(*changes, members.apply([name], "register", "set", value)))
        step.model.write(place, step.written(value))
    else:
        step.write(step.authored.map(place.key).remove(name))
        _remove_fields(step, place, name)
    step.expect(step.read(members.get(name)), value_of(step.model, place).get(name))
    check_key(step, place)


@rule
def change_log(step: Step) -> None:
    place, entry = step.place("log", "journal"), step.text("entry")
    log = step.marked.log(place.key)
    step.write(step.one_of(log.append(entry), log.extend([entry])))
    step.model.write(place._replace(field=entry), step.written(entry))
    page = step.read(log.read(last=1))
    step.expect((page.value, step.read(log.get(last=1))), ([entry], [entry]))
    removing = step.authored.log(place.key)
    if how := step.one_of("pop", "remove", "", ""):
        popped = step.write(
            removing.pop() if how == "pop" else removing.remove(page.siblings[0].dot)
        )
        assert how == "remove" or popped == entry, popped
        _remove_fields(step, place, entry)
    check_key(step, place)


@rule
def edit_document(step: Step) -> None:
    place = step.place("document", "minutes")
    step.read(step.marked.document(place.key).load())
    copy = Doc()
    copy.apply_update(bytes.fromhex(step.cluster.run(lambda: _update_of(step, place))))
    notes, state = copy.get("notes", type=Text), copy.get_state()
    if state != Doc().get_state():
        refused = MEMORY.session(about="a stranger").space(*step.labels).document(place.key)
        step.refused(refused.append_text("notes", "x"), "invalid_value")
        step.person = ""
    # Each edit has its own line, since replacing a word also replaces the blank before it.
    document, words = step.marked.document(place.key), f"{step.text('document')} ü🚆\n"
    end = len(str(notes))
    match step.one_of("edit", "update", "characters"):
        case "edit":
            edit = IT.get("notes", type=Text).insert(len(notes), words)
            step.write(within(document.edit(), edit))
        case "update":
            notes += words
            step.write(document.update(copy.get_update(state)))
        case "characters":
            step.write(document.append_text("notes", f"é¿{words}"))
            step.write(document.splice_text("notes", end + 1, end + 2))
            step.write(document.replace_text("notes", f"é{words}", words))
    step.model.write(place._replace(field=words), step.written(words))
    check_key(step, place)


@rule
def contest_document(step: Step) -> None:
    """Write one name of a map from two copies, settle the conflict, and delete the document."""
    document = step.authored.document("card")
    for seat in ("aisle", "window"):
        copy = Doc()
        copy["card"] = Map({"seat": seat})
        step.write(document.update(copy.get_update()))
    reading, (conflict,) = step.read(document.read()), step.read(document.conflicts())
    step.expect((reading.contested, reading.value), (True, {"card": {"seat": conflict.value}}))
    step.expect(sorted([conflict.value, *conflict.displaced]), ["aisle", "window"])
    step.write(document.settle(conflict))
    settled = step.read(document.read())
    step.expect((settled.contested, settled.value), (False, reading.value))
    step.write(document.delete())


async def _update_of(step: Step, place: Place) -> str:
    """Return a document as one update; pycrdt's objects must stay on the thread that made them."""
    space = step.cluster.nodes[step.region].memory.space(*place.space)
    return (await space.document(place.key).load()).get_update().hex()


@rule
def write_blob(step: Step) -> None:
    place = step.place("blob", "scan")
    if step.one_of(True, True, False):
        data = step.text("blob").encode() + b" \x00\xff" * step.one_of(1, 100)
        step.write(step.marked.blob(place.key).write(data))
        step.model.write(place, step.written(data))
    else:
        step.write(step.authored.blob(place.key).delete())
        step.model.write(place, step.written(REMOVED, ""))
    check_blob(step, place)


def check_blob(step: Step, place: Place) -> None:
    blob, (data, *_) = MEMORY.space(*place.space).blob(place.key), [*step.model.live(place), None]
    step.expect(step.read(blob.read()), data)
    step.expect(step.read(blob.size()), None if data is None else len(data))


@rule
def commit_transaction(step: Step) -> None:
    """Commit two writes together, twice with one operation id: they count once."""
    value, space = step.text("value"), IT.space(*step.labels)
    marked = IT.space(*step.labels, about=step.person) if step.person else space
    steps = marked.put(REGISTERS[0], value), space.counter("visits").increment(3)
    session = MEMORY.session(author=step.author)
    transaction = session.transaction(operation_id=f"order-{len(step.model.tags)}")
    step.write(within(transaction, *steps))
    step.write(within(transaction, *steps), is_retry=True)
    register, counter = step.place("register", REGISTERS[0]), step.place("counter", "visits")
    step.model.write(register, step.written(value))
    step.model.write(counter, step.written(3, ""), beside=True)
    check_key(step, register)
    check_key(step, counter)


def _without_contexts(found: Any) -> Any:
    """Return a page without its contexts. Over HTTP, one stands for the items of all shards."""
    if type(found := plain(found)) is dict:
        return {name: _without_contexts(one) for name, one in found.items() if name != "context"}
    return [*map(_without_contexts, found)] if type(found) is list else found


@rule
def list_keys(step: Step) -> None:
    places = [step.place("register", key) for key in REGISTERS]
    held = sorted(place.key for place in places if step.model.live(place))
    step.expect([key for key in step.read(step.space.keys()) if key in REGISTERS], held)
    datatypes = step.read(step.space.all_keys())
    step.expect([key for key in REGISTERS if "register" in datatypes.get(key, ())], held)
    for place, value in zip(places, step.read(step.space.get_many(list(REGISTERS))), strict=True):
        compare_value(step, value, step.model, place)
    view = {"view": _without_contexts} if step.cluster.is_spread else {}
    selected = step.read(MEMORY.select(step.labels), **view)
    own = [one.key for one in selected if one.space == step.labels and one.key in REGISTERS]
    step.expect(own, held)
    # Requests for tasks and rights lie in spaces below, and end by themselves.
    assert step.read(MEMORY.count(step.labels)) >= len(own)
    assert step.labels in step.read(MEMORY.spaces()) or not datatypes
    usage = step.read(MEMORY.usage(step.labels))
    assert usage["keys"] >= len(datatypes), usage
    step.expect(usage["quota_keys"], step.model.policy(step.labels).get("quota_keys"))


@rule
def set_policy(step: Step) -> None:
    fields = {
        "resolver": step.one_of("latest", "edits", "keep_all"),
        "below": step.one_of(True, False),
        "quota_keys": step.one_of(None, 10_000),
        "history_days": step.one_of(None, 30),
        "half_life_days": step.one_of(None, 90),
        "events_count": step.one_of(None, 10_000),
        "facts_per_user": step.one_of(True, True, False),
        "task_handover": step.one_of(False, False, True),
        "tasks_hours": step.one_of(None, 24),
        # It describes no value, so it must change no read.
        "schema": step.one_of({"const": "a value that no rule writes"}, None),
    }
    step.write(step.space.set_policy(Policy(**fields)), role="admin")
    step.model.choose(step.labels, fields)
    step.product.has_new_policy = True
    step.expect(step.read(step.space.policy()), Policy(**fields))
    check_key(step, step.place("register", REGISTERS[0]))
