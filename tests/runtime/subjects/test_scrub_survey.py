"""Tests which dots of a log a pass redacts, and when a pass is due."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from crdtmem.crdt.datatypes.codes import REGISTER, SET
from crdtmem.crdt.entries import ERASES, pack_dot
from crdtmem.crdt.policy import (
    API_KEY_PREFIX,
    AUDIT_SPACE,
    ERASURES_SPACE,
    SYSTEM_SPACE,
    policy_key,
)
from crdtmem.crdt.subjects import DONE, ERASURE, SEEN
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.staging import views
from crdtmem.replica.subjects.erased import erase_operations, erasure_transactions
from crdtmem.runtime.subjects import log_survey, scrub
from crdtmem.runtime.subjects.dropped_names import is_dropped
from crdtmem.runtime.subjects.log_survey import LogSurvey
from crdtmem.store import LogRecord
from tests.support.erasure_sketches import (
    ANN,
    DROP,
    FORMS,
    erased_ann,
    executor_of,
    marker,
    note,
    record,
    records_of,
    store_with,
)
from tests.support.kernel_node import SPACE, KernelNode, operation


def surveyed(erased, records, searched=0):
    survey = LogSurvey(erased, VersionVector({1: 99}), searched)
    assert survey.step(store_with(*records), len(records))
    return survey


@pytest.fixture
def marked_resets(monkeypatch):
    """Lets the deletion of a map mark the resets of its counters, as that of 0.8.0 did."""
    monkeypatch.setattr(views, "is_of_counter", lambda *_: False)


def gone(survey):
    return [sequence for sequence in range(20) if 1 << 64 | sequence in survey.gone]


@pytest.mark.parametrize("form", FORMS)
def test_marked_entries_and_labels_go_but_totals_and_later_writes_stay(form):
    node = KernelNode()
    node.put("plain", 1)
    node.put("marked", 2, metadata=ANN)
    node.commit(operation("counter", "n", "increment", 3))
    node.commit(operation("fact", "f", "write", {"claim": {"text": "tea"}}, metadata=ANN))
    for tag in "before", "after":
        node.commit(operation("fact", "f", "write", {"tags": {tag: True}}))
    node.put("returned", 7, metadata=ANN)
    node.put("imported", 8, metadata=ANN | {"o": "1:2"})
    survey = surveyed(erased_ann(seen_at=5), [marker("dropped", ()), *records_of(node, form)])
    assert (gone(survey), set(survey.found), survey.spaces) == ([2, 4, 5, 8], {"e"}, {SPACE})


@pytest.mark.parametrize("form", FORMS)
def test_places_are_sought_only_behind_the_last_pass(form):
    node, erased = KernelNode(), erased_ann((REGISTER, "k"), (SET, "s", "x"))
    node.put("k", 1)
    node.put("other", 2)
    node.commit(*[operation("set", "s", "add", one) for one in "yx"])
    records = records_of(node, form)
    surveys = [surveyed(erased, records, searched) for searched in (0, 1, len(records))]
    assert [(gone(one), set(one.found)) for one in surveys] == [
        ([1, 4], {"e"}),
        ([4], {"e"}),
        ([], set()),
    ]


def test_removal_goes_if_an_erasure_wrote_it_or_its_entries_are_erased():
    node = KernelNode()
    for key, about, by in ("a", ANN, {}), ("b", {}, {ERASES: True}), ("c", {}, {}):
        node.put(key, 1, metadata=about)
        node.commit(operation("register", key, "delete"), metadata=by)
    survey = surveyed(erased_ann(), records_of(node))
    assert (gone(survey), survey.removals, survey.spaces) == (
        [1, 2, 3, 4],
        {SPACE: {1: 4}},
        {SPACE},
    )
    assert surveyed(erased_ann(keeps=DROP), records_of(node)).removals == {}


@pytest.mark.parametrize("form", ["batches", "chunks", None])
def test_erased_entry_still_supersedes_a_value_that_stays_in_the_log(form):
    node = KernelNode()
    node.put("city", "kept")
    records = records_of(node, form) if form else []
    for _ in range(2):
        node.put("city", "gone", metadata=ANN)
    records += records_of(node)[1:]
    changed = surveyed(erased_ann(), records).redacted(
        store_with(*records), range(1, len(records) + 1)
    )
    assert [(b"city" in data, b"gone" in data) for data in changed.values()] == [
        (bool(form), False),
        (False, False),
    ]


def test_removal_at_an_erased_place_goes_although_its_entry_has_left_the_log():
    node = KernelNode()
    for step in ("set", 1), ("delete",):
        node.commit(*[operation("register", key, *step) for key in ("erased-key", "kept-key")])
    records = records_of(node)[1:]
    survey = surveyed(erased_ann((REGISTER, "erased-key")), records)
    (data,) = survey.redacted(store_with(*records), [1]).values()
    assert (b"erased-key" in data, b"kept-key" in data) == (False, True)


@pytest.mark.usefixtures("marked_resets")
def test_marked_reset_of_a_counter_in_a_map_stays():
    node = KernelNode()
    node.commit(operation("map", "m", "apply", "c", "counter", "increment", 2))
    node.commit(operation("map", "m", "delete"), metadata=ANN)
    node.commit(operation("map", "m", "set", "city", "Rome"), metadata=ANN)
    assert gone(surveyed(erased_ann(), records_of(node))) == [3]


def test_counters_do_not_store_the_subjects_of_restored_operations():
    node, restored = KernelNode(), ANN | {"o": "9:2"}
    node.commit(operation("map", "m", "apply", "c", "counter", "increment", 2, metadata=restored))
    node.commit(operation("counter", "n", "increment", 2, metadata=restored))
    node.commit(operation("map", "m", "set", "city", "Rome", metadata=ANN))
    assert [b"ann" in one.data for one in records_of(node)] == [False, False, True]


def test_marked_removal_of_an_unmarked_entry_keeps_its_place_and_loses_the_name():
    node = KernelNode()
    node.put("city", "Rome")
    node.commit(operation("register", "city", "delete"), metadata=ANN)
    records = records_of(node)
    assert b"ann" in records[1].data
    changed = surveyed(erased_ann(), records).redacted(store_with(*records), [1, 2])
    assert [(at, b"city" in data, b"ann" in data) for at, data in changed.items()] == [
        (2, True, False)
    ]


@pytest.mark.parametrize("is_entry_erased", [False, True])
def test_marked_removal_in_the_quarantine_keeps_its_key_unless_the_entry_is_erased(is_entry_erased):
    node, survey = KernelNode(), LogSurvey(erased_ann(), VersionVector())
    node.put("city", "Rome")
    node.commit(operation("register", "city", "delete"), metadata=ANN)
    removal = records_of(node)[1]
    store = SimpleNamespace(quarantined=lambda: [removal])
    survey.feed_quarantine(store, [node.dot(1)] * is_entry_erased)
    data = survey.redact_quarantined_record(removal)
    assert (b"city" in data, b"ann" in data) == (not is_entry_erased, False)


@pytest.mark.usefixtures("marked_resets")
def test_marked_removal_beside_a_reset_is_not_reported_by_each_pass():
    node = KernelNode()
    node.commit(operation("map", "m", "apply", "c", "counter", "increment", 2))
    node.commit(operation("map", "m", "set", "city", "Rome"))
    node.commit(operation("map", "m", "delete"), metadata=ANN)
    assert surveyed(erased_ann(), records_of(node)).found == {}


def test_later_removal_and_chunk_of_a_redacted_entry_go_too():
    node = KernelNode()
    node.put("k", 1, metadata=ANN)
    records, chunks = records_of(node), records_of(node, "chunks")
    redacted = LogRecord.of(
        1, 1, 1, surveyed(erased_ann(), records).redacted(store_with(*records), [1])[1]
    )
    node.commit(operation("register", "k", "delete"))
    for later, expected in (records_of(node)[1:], [1, 2]), (chunks, [1]):
        survey = surveyed(erased_ann(subject=b"other"), [redacted, *later])
        assert (gone(survey), survey.spaces) == (expected, {SPACE})


def test_batch_of_an_erased_author_keeps_its_value_under_the_pseudonym():
    node, erased = KernelNode(), erased_ann(authors=["ann"], seen_at=2)
    for author in "bo", "ann", "ann":
        node.put("k", "kept", author=author)
    survey, store = surveyed(erased, records_of(node)), store_with(*records_of(node))
    assert (survey.ordinals_to_redact(store, *survey.stretches), *survey.found) == ([2], "e")
    (data,) = survey.redacted(store, [1, 2, 3]).values()
    assert all(word.encode() in data for word in ("kept", erased.pseudonym("ann")))


@pytest.mark.parametrize("limit", ["_SLICE_RECORDS", "_SLICE_BYTES"])
def test_log_is_read_in_bounded_stretches_up_to_an_ordinal(monkeypatch, limit):
    node = KernelNode()
    for key in "abcd":
        node.put(key, 1, metadata=ANN)
    records = [marker("dropped", ()), *records_of(node)]
    monkeypatch.setattr(
        log_survey, limit, sum(len(one.data) for one in records[:3]) if "BYTES" in limit else 3
    )
    survey, store, dot = (
        LogSurvey(erased_ann(), VersionVector()),
        store_with(*records),
        node.dot,
    )
    assert [survey.step(store, 4) for _ in range(2)] == [False, True]
    assert survey.stretches == [
        (0, 3, {1: range(dot(1), dot(3))}, [1]),
        (3, 4, {1: range(dot(3), dot(4))}, []),
    ]
    assert [survey.ordinals_to_redact(store, one) for one in survey.stretches] == [[2, 3], [4]]


def test_seen_record_in_the_quarantine_spares_the_writes_after_it():
    node, survey = KernelNode(), LogSurvey(erased_ann(), VersionVector())
    node.put("a", 1, metadata=ANN)
    node.put(f"{SEEN}e {1:016x}", True, space=ERASURES_SPACE)
    node.put("b", 1, metadata=ANN)
    survey.feed_quarantine(SimpleNamespace(quarantined=lambda: records_of(node)))
    assert gone(survey) == [1]


@pytest.mark.parametrize(
    ("space", "key", "seen_at", "expected"),
    [
        (AUDIT_SPACE, "k", 0, [1, 2]),
        (AUDIT_SPACE, "k", 2, [1]),
        (SYSTEM_SPACE, API_KEY_PREFIX + "k", 0, [1, 2]),
        (SYSTEM_SPACE, policy_key(SPACE), 0, [1, 2, 3]),
        (SYSTEM_SPACE, policy_key(("stays",)), 0, []),
        (SYSTEM_SPACE, "k", 0, []),
    ],
)
def test_drop_takes_superseded_records_that_may_name_a_tenant(space, key, seen_at, expected):
    node = KernelNode()
    for step in ("set", {}), ("set", {}), ("delete",):
        node.commit(operation("register", key, *step, space=space))
    survey = surveyed(erased_ann(keeps=DROP, seen_at=seen_at), records_of(node))
    assert (gone(survey), survey.spaces) == (expected, {space} if expected else set())


def test_prefix_is_dropped_only_with_all_spaces_below_it():
    prefixes = [SPACE, (*ERASURES_SPACE, *SPACE), (), ("stays",), ERASURES_SPACE, SYSTEM_SPACE]
    assert [one for one in prefixes if is_dropped(erased_ann(keeps=DROP), one)] == prefixes[:2]


@pytest.mark.parametrize(
    ("new", "owner", "through"),
    [
        (record(), (1, 0), 5),
        (record(), (2, 0), 0),
        (record(), (1, 3), 0),
        (record((REGISTER, "k")), (1, 0), 0),
        (record(keeps=DROP), (1, 0), 0),
    ],
)
def test_search_for_places_starts_anew_after_new_places_an_id_or_a_failover(new, owner, through):
    passes, erased = scrub.SubjectScrub(None, None), erased_ann((REGISTER, "k"))
    assert passes._searched_through(erased, (1, 0)) == 0
    passes._last_pass = frozenset({erased.erasures["e"].dot}), 5, (1, 0)
    note(erased, 9, 2, ERASURE + "f", new)
    assert passes._searched_through(erased, owner) == through


@pytest.mark.parametrize(("now_us", "rests"), [(9, True), (10, False)])
def test_only_a_replica_with_new_writes_rests_between_passes(now_us, rests):
    executor = executor_of(node := KernelNode(), 1)
    passes = scrub.SubjectScrub(executor, None)
    passes._rests_until_us, executor.elapsed_us = 10, lambda: now_us
    assert not passes.is_resting()
    node.put("k", 1)
    assert [passes.is_resting(), passes.is_resting()] == [rests, False]


def test_pass_is_wanted_until_the_own_report_and_after_a_late_arrival():
    node = KernelNode()
    passes, erased = scrub.SubjectScrub(executor_of(node, 1), None), node.replica.erased
    note(erased, 9, 1, ERASURE + "e", record())
    assert passes.is_wanted
    note(erased, 1, 1, f"{DONE}e {1:016x}")
    assert not passes.is_wanted
    erased.late_arrivals += 1
    assert passes.is_wanted


def test_erasures_by_subject_and_by_author_are_both_found():
    node, erased = KernelNode(), erased_ann()
    note(erased, 9, 2, ERASURE + "f", record(authors=["bo"], subject=b"bo"))
    node.put("a", 1, metadata=ANN)
    node.put("b", 1, author="bo")
    assert surveyed(erased, records_of(node)).found.keys() == {"e", "f"}


def test_pass_holds_commits_only_while_it_notes_the_end_of_the_log():
    executor = Mock(engine=executor_of(KernelNode(), 1).engine)
    executor.engine.eraser, executor.engine.replica.erased.late_arrivals = Mock(has_work=False), 1
    steps = scrub.SubjectScrub(executor, None).run()
    assert isinstance(next(steps), scrub.Quiet)
    assert steps.send("hold").work is executor.store.last_ordinal
    executor.release.assert_not_called()
    steps.send(5)
    executor.release.assert_called_once_with("hold")


def test_pass_does_not_begin_while_removals_of_erased_entries_are_queued():
    executor = Mock(engine=executor_of(node := KernelNode(), 1).engine)
    executor.engine.eraser, node.replica.erased.late_arrivals = Mock(has_work=False), 1
    steps = scrub.SubjectScrub(executor, None).run()
    assert isinstance(next(steps), scrub.Quiet)
    removal = erase_operations(SPACE, REGISTER, "key", {None: [pack_dot(1, 1)]})
    node.replica.submit(None, *erasure_transactions(removal, node.replica.limits), 7)
    with pytest.raises(StopIteration):
        steps.send("hold")
    executor.release.assert_called_once_with("hold")
