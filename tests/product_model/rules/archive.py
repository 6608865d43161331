"""A rule for a stream whose policy moves all but its last event into the archive."""

from __future__ import annotations

from crdtmem import Policy, count_events
from crdtmem.crdt.entries import parse_dot
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.store.streams.archive import extent_of
from tests.product_model.calls import MEMORY
from tests.product_model.step import Step, rule
from tests.product_model.stories import PERSONS

VAULT = ("vault",)
_STREAM = "letters"
_ORIGIN = "archived event"


def check_archived(step: Step) -> None:
    """Read the stream from both ends: it has each event that was not erased, once and in order."""
    tags = step.model.tags.items()
    expected = [word for word, tag in tags if tag.origin == _ORIGIN and not tag.is_erased]
    stream = MEMORY.space(*VAULT).stream(_STREAM)
    step.expect([event.value for event in step.read(stream.read(last=1_000)).events], expected)
    step.expect(step.read(stream.view(count_events)), len(expected))


@rule
def archive_events(step: Step) -> None:
    """Publish about each person, by an author whom no undo takes back, and let retention run."""
    step.key, dots, persons = None, [], (*PERSONS, "")
    texts = [step.text(_ORIGIN, person) for person in persons]
    for person, text in zip(persons, texts, strict=True):
        session = MEMORY.session(author="clerk", **({"about": person} if person else {}))
        stream = session.space(*VAULT).stream(_STREAM)
        dots.append(step.write(stream.publish(text))["dot"])
    step.write(MEMORY.space(*VAULT).set_policy(Policy(events_count=1)))
    # Events stay in the stores while a member lacks them.
    if not step.product.away:
        _await_archiving(step, dots[-2])
        files = step.cluster.files().items()
        slices = [content for path, content in files if step.cluster.archive in path.parents]
        assert step.model.tags_in(slices).keys() >= {*texts[:-1]}, "the search misses the archive"
    check_archived(step)


def _archived(step: Step) -> list[VersionVector]:
    """Return, for each node, where the archived events end."""
    states = [node.memory.engine.state for node in step.cluster.nodes.values()]
    return [extent_of(state, VAULT, _STREAM).end for state in states]


def _await_archiving(step: Step, dot: str) -> None:
    def has_moved() -> bool:
        for node in step.cluster.nodes.values():
            # A node looks by itself only once an hour.
            node.runtime.checkpointer._retention._schedule_run(0)
        return all(end.covers(parse_dot(dot)) for end in _archived(step))

    step.cluster.wait(has_moved, "events in the archive")
    step.cluster.settle()
