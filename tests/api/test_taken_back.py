"""Events that an undo has taken back are in no view, summary or prompt."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from crdtmem import LastEvents, SyncMemory
from tests.support.memories import fresh_url


def listed(former: list[str] | None, events: list[Any]) -> list[str]:
    return [*(former or []), *[event.value for event in events]]


def shown(memory: SyncMemory, runs: Any) -> list[list[str]]:
    """Return the values of the events in a view, a summary, and a prompt of all events."""
    facts = memory.space("team").facts.of(user="ada")
    prompt = facts.assemble("What?", budget_tokens=9_000, events=runs.read().events)
    return [
        [event.value for event in runs.view(LastEvents(100))],
        runs.summary(listed).value or [],
        [event.value for event in prompt.events],
    ]


def test_undone_event_leaves_and_returns_when_its_undo_is_undone() -> None:
    with SyncMemory.open(fresh_url(), tune_gc=False) as memory:
        runs = memory.space("team").stream("runs")
        for author in ("ada", "wild", "bob"):
            memory.session(author=author).space("team").stream("runs").publish(author)
        assert shown(memory, runs) == [["ada", "wild", "bob"]] * 3
        memory.session(author="ops").undo(author="wild", since=0)
        assert runs.summary(listed, every=50).value == ["ada", "bob"]
        assert shown(memory, runs) == [["ada", "bob"]] * 3
        undo = runs.read(last=1).events[0]
        runs.publish(None, kind="undo", undoes=undo)
        assert shown(memory, runs) == [["ada", "wild", "bob"]] * 3


def test_compensation_of_another_kind_leaves_both_events_in_views() -> None:
    with SyncMemory.open(fresh_url(), tune_gc=False) as memory:
        runs = memory.space("team").stream("runs")
        runs.publish("refund", kind="call", undoes=runs.publish("pay", kind="call").dot)
        assert shown(memory, runs) == [["pay", "refund"]] * 3


@given(st.lists(st.one_of(st.just("publish"), st.just("view"), st.integers(0, 30)), max_size=30))
def test_view_between_undos_equals_a_replay(steps: list[Any]) -> None:
    with SyncMemory.open(fresh_url(), tune_gc=False) as memory:
        runs = memory.space("team").stream("runs")
        targets: dict[str, str] = {}

        def counts(dot: str) -> bool:
            return not any(counts(undo) for undo, target in targets.items() if target == dot)

        for step in [*steps, "view"]:
            if step == "view":
                expected = [dot for dot, target in targets.items() if not target and counts(dot)]
                assert [event.dot for event in runs.view(LastEvents(100))] == expected
            elif step == "publish" or not targets:
                targets[runs.publish("said").dot] = ""
            else:
                target = [*targets][step % len(targets)]
                targets[runs.publish(None, kind="undo", undoes=target).dot] = target
