"""Tests clusters whose clients repeat every publication at once through another node."""

from __future__ import annotations

from typing import Any

import pytest

from crdtmem.crdt.version_vector import VersionVector
from crdtmem.runtime import executor
from crdtmem.store.streams.archive import Archive
from crdtmem.store.streams.table import EventTable
from simulations import client
from simulations.checkers.event_copies import copies_of
from simulations.checkers.operations import Places
from simulations.runner import Run
from tests.simulations.object_storage import Objects
from tests.simulations.planted.datatypes import keep_events_for_a_second
from tests.simulations.planted.vocabulary import Patches
from tests.simulations.worlds import WORLDS


def _repeat_publications(patches: Patches) -> None:
    may_succeed_later, attempt = client._may_succeed_later, client.Client._attempt

    def is_repeated(call: Any) -> bool:
        names = [row[3] for row in call.step.arguments.get("operations", ())]
        return may_succeed_later(call) or (call.attempt == 0 and "publish" in names)

    def attempt_without_context(self: Any, step: Any, number: int, operation_id: bytes) -> None:
        if number == 1 and step.kind == "write":
            # Otherwise the second node would wait for the first attempt, and recognise it.
            self.context = VersionVector()
        attempt(self, step, number, operation_id)

    patches.replace(client, "_may_succeed_later", is_repeated)
    patches.replace(client, "_PAUSE_US", 10)
    patches.replace(client.Client, "_attempt", attempt_without_context)


@pytest.mark.slow
@pytest.mark.parametrize("is_archived", [False, True])
def test_copies_count_once_while_nodes_crash_and_a_policy_cuts(is_archived: bool) -> None:
    objects = Objects()
    with Patches().undoing() as patches:
        _repeat_publications(patches)
        keep_events_for_a_second(patches)
        if is_archived:
            patches.replace(executor, "Archive", lambda: Archive(objects, OSError))
        played = Run(WORLDS["events"](5 if is_archived else 10))
        outcome = played.play()
    assert outcome.passed, f"{outcome.verdict}, {outcome.checker}: {outcome.message}"
    deltas = played.history.index(Places).deltas(("streams",), 14, "s0")
    assert len(copies_of([one for one in deltas if one.field == "e"])) > 20


def test_checker_catches_a_view_that_folds_both_copies() -> None:
    with Patches().undoing() as patches:
        _repeat_publications(patches)
        patches.replace(EventTable, "has_copies", lambda *_: False)
        outcome = Run(WORLDS["events"](10)).play()
    assert outcome.checker == "streams"
    assert "a view" in outcome.message
