"""Rules that reach into all features: the past, undo, erasure, export and import."""

from __future__ import annotations

import copy
import json
from typing import Any

from crdtmem import LastEvents
from crdtmem.api.shards.answers import is_complete_in_shard
from crdtmem.crdt.facts.user_groups import groups_of
from tests.product_model.answers import outline
from tests.product_model.calls import MEMORY, Refusal, items
from tests.product_model.doors.command import Command
from tests.product_model.doors.mcp import STREAM
from tests.product_model.model import TAG, Event, Space, tag_prefix
from tests.product_model.product import Moment
from tests.product_model.rules.archive import check_archived
from tests.product_model.rules.facts import (
    check_facts,
    check_prompt,
    check_whole_prompt,
    compare_facts,
    compare_verdicts,
)
from tests.product_model.rules.files import adopt_files, check_files
from tests.product_model.rules.following import check_followed
from tests.product_model.rules.groups import check_groups
from tests.product_model.rules.kafka import check_topic
from tests.product_model.rules.repeats import check_repeated
from tests.product_model.rules.streams import check_stream
from tests.product_model.rules.taking import check_taken
from tests.product_model.rules.values import REGISTERS, check_blob, check_key, compare_value, handle
from tests.product_model.rules.work import check_budget, check_tasks, undo_tasks
from tests.product_model.step import SPACES, Step, rule
from tests.product_model.stories import PERSONS, changes_of
from tests.support.waiting import wait_until

_KEYED = ("fact", "verdict", "blob")


def check_everything(step: Step) -> None:
    """Compare all that the model holds with the node of the step, through two of the doors."""
    model, doors, step.key = step.model, step.doors, None
    step.doors = doors[:2]
    for place in dict.fromkeys(one._replace(field=None) for one in model.places):
        if place.datatype == "blob":
            check_blob(step, place)
        elif place.datatype not in ("fact", "verdict"):
            check_key(step, place)
    users = [(one.space, one.field) for one in model.places if one.datatype == "fact"]
    for space, user in dict.fromkeys(users):
        check_facts(step, space, user)
    features = (
        (model.files, check_files), (model.streams, check_stream), (model.tasks, check_tasks),
        (model.streams, check_groups), (model.streams, check_topic), (model.budgets, check_budget),
    )  # fmt: skip
    for spaces, check in features:
        for space in list(spaces):
            # Kafka's door numbers the writers of one shard.
            if check is not check_topic or not step.cluster.is_spread:
                check(step, space)
    check_archived(step)
    check_repeated(step)
    check_taken(step)
    check_followed(step)
    step.doors = doors


@rule
def compare_everything(step: Step) -> None:
    check_everything(step)


@rule
def look_back(step: Step) -> None:
    """Remember this moment, and read an earlier one as the model of that time has it."""
    moments, place = step.product.moments, step.place("register", REGISTERS[0])
    moments.append(Moment(step.cluster.settle(), copy.deepcopy(step.model)))
    context, then = step.one_of(*moments)
    reading = step.read(handle(step.space, place).read(as_of=context), may=step.gaps)
    if not isinstance(reading, Refusal):
        compare_value(step, reading.value, then, place)
    facts = step.space.facts.of(user=step.user)
    if not isinstance(found := step.read(facts.as_of(context), may=step.gaps), Refusal):
        compare_facts(step, found, then, step.labels, step.user)
    question = step.one_of(*changes_of(step.user)).question
    if not isinstance(
        hits := step.read(facts.recall(question, as_of=context), may=step.gaps), Refusal
    ):
        assert {hit.fact.id for hit in hits} <= then.facts(step.labels, step.user).keys()
    history = step.read(handle(step.space, place).history())
    for version in history.versions[-1:]:
        step.read(MEMORY.moment(dot=version.dot), may=step.gaps)
    assert context <= step.read(MEMORY.wait_for(context))
    step.read(MEMORY.joined())


# ------------------------------------------------------------------ undo


@rule
def undo(step: Step) -> None:
    """Take back an author's writes since an earlier step, at a node that holds their history."""
    times, step.key = step.product.step_times_us, None
    since_us, space = step.one_of(times[0], *times[-8:]), step.one_of(None, None, step.labels)
    asked = {"author": step.author, "since": since_us, "space": space}
    operator = MEMORY.session(author="ops", trust=5)
    for region in dict.fromkeys([step.region, *step.cluster.nodes]):
        step.region = region
        planned = step.read(operator.undo(**asked, dry_run=True), may=step.gaps)
        if not isinstance(planned, Refusal):
            step.expect(len(step.write(operator.undo(**asked))), len(planned))
            _note_undo(step, since_us, space)
            break
    check_everything(step)
    for user in PERSONS:
        events = step.read(step.space.stream(STREAM).view(LastEvents(100)))
        facts = step.space.facts.of(user=user)
        check_prompt(step, facts.assemble("What?", budget_tokens=50_000, events=events), 50_000)
        check_whole_prompt(step, "What?", user)


def _note_undo(step: Step, since_us: int, space: Space | None) -> None:
    model = step.model

    def is_meant(where: Space, written: Any) -> bool:
        return (
            space in (None, where) and written.author == step.author and written.at_us >= since_us
        )

    model.undo(step.author, since_us, space)
    adopt_files(step, is_meant)
    if space is None:
        undo_tasks(step, since_us)
    for where, stream in model.streams.items():
        published = [*stream.cut, *stream.events]
        undone = [one for one in published if is_meant(where, one) and not one.is_undone]
        found = step.product.embedded(MEMORY.space(*where).stream(STREAM).read()).events
        added = {one.headers.get("undoes"): one for one in found[len(stream.events) :]}
        step.expect(sorted(added, key=str), sorted(one.dot for one in undone))
        for event in undone:
            event.is_undone = True
            for tag in model.tags_in(event.value).values():
                tag.is_undone = True
        for one in added.values():
            person = "".join(one.about)
            stream.events.append(
                Event(one.dot, None, "undo", one.key, "ops", person, 0, one.answers)
            )


# ------------------------------------------------------------------ erasure


@rule
def erase(step: Step) -> None:
    """Erase a person; perhaps also a tool's result that has the name in JSON, and no mark."""
    person, product, found = step.user, step.product, {}
    if step.key is None and step.one_of(True, False):
        result = json.dumps({"customer": f"Zoë\n{person}", "said": step.text("unmarked", person)})
        step.write(MEMORY.space("tools").stream("results").publish(result))
        step.write(MEMORY.space("tools").put("latest", result))
        found["places"] = step.read(MEMORY.mentions(f"zoë {person}"))
        step.expect(len(found["places"]), 2)
    step.cluster.analyze()
    identity = step.write(MEMORY.erase(person, reason="asked by mail", **found), role="operator")
    for model in (step.model, *(moment.model for moment in product.moments)):
        model.erase(person)
    adopt_files(step, lambda _, write: write.person == person)
    step.expect(step.read(MEMORY.mentions(about=person)), [])
    step.read(MEMORY.mentions(tag_prefix(person)))
    step.read(items(MEMORY.export()), view=len)
    check_everything(step)
    assert identity in [one["id"] for one in step.read(MEMORY.erasures(), view=outline)]
    step.read(MEMORY.receipt(identity), view=outline)
    if not product.away:
        check_disks(step)


def check_disks(step: Step) -> None:
    """Wait until all erasures are said to be complete; then no file may hold an erased text."""

    def are_complete() -> bool:
        return all(map(is_complete_in_shard, step.product.embedded(MEMORY.erasures())))

    wait_until(are_complete, "complete erasure")
    on_disk, on_server = set(), set()
    for path, content in step.cluster.files().items():
        words = sorted(set(TAG.findall(content.decode("latin-1"))))
        step.product.check_not_erased(words, str(path))
        on_disk.update(words)
        on_server.update(words if path.parts[0] == "postgresql" else ())
    # The search proves something only if it finds what the files do hold.
    held = step.model.tags_in([one.value for one in step.model.streams[SPACES[0]].events])
    assert on_disk >= held.keys(), "the search of the files misses events that they hold"
    assert on_server >= held.keys() or not step.cluster.schemas, "the search misses the server"


@rule
def find_person(step: Step) -> None:
    """List and export what is held about a person: all of it, and nothing about another one."""
    step.read(MEMORY.mentions(about=step.user))
    exported = step.model.tags_in(step.read(items(MEMORY.export(about=step.user)), view=len))
    for place in step.model.places:
        if place.datatype not in ("document", "blob"):
            held = step.model.tags_in([step.model.live(place), step.model.live(place) and place])
            own = {word for word, tag in held.items() if tag.person == step.user}
            assert own <= exported.keys(), f"the export lacks {own} of {place}"
    # A text that several persons share is exported as a whole.
    shared = ("document", "file", "restored file", "summary")
    foreign = [tag for tag in exported.values() if tag.person not in (step.user, "")]
    assert all(tag.origin in shared for tag in foreign), foreign


# ------------------------------------------------------------------ export and import


@rule
def export_and_import(step: Step) -> None:
    """Copy a space by an export, twice: the copy holds the same values, facts and files once."""
    step.key, number = None, len(step.product.step_times_us)
    step.read(items(MEMORY.export(step.labels)))
    file, target = step.product.folder / f"export-{number}.jsonl.gz", (f"copy-{number}",)
    command = step.product.door(Command, step.region)
    if not command.run("export", file, space="/".join(step.labels))["records"]:
        return
    step.region = step.one_of(*sorted(step.cluster.nodes))
    for _ in range(2):
        step.product.door(Command, step.region).run("import", file, space=target[0])
        step.cluster.settle()
    copied = copy.deepcopy(step.model)
    if step.labels in copied.policies:
        copied.policies[target] = copied.policies[step.labels]
    copied.places = {
        place._replace(space=target + place.space[len(step.labels) :]): writes
        for place, writes in copied.places.items()
        if place.space in (step.labels, *groups_of(step.labels))
    }
    there = MEMORY.space(*target)
    for place in dict.fromkeys(one._replace(field=None) for one in copied.places):
        if place.datatype not in _KEYED:
            compare_value(step, step.product.embedded(handle(there, place).get()), copied, place)
    for user in PERSONS:
        found = step.read(there.facts.of(user=user).get_all())
        compare_facts(step, found, copied, target, user)
        compare_verdicts(found, step.model, step.labels, user)
    for path, content in step.model.files[step.labels].items():
        step.expect(step.read(there.files.read(path)), content)
