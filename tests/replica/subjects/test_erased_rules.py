"""Tests which writes an erasure concerns, at the boundary of each rule."""

from __future__ import annotations

from copy import copy
from types import SimpleNamespace

import pytest

from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.crdt.datatypes.codes import FACT, REGISTER, SET
from crdtmem.crdt.datatypes.member import member_field
from crdtmem.crdt.entries import ORIGIN, RESCUE, Siblings, pack_dot
from crdtmem.crdt.facts.findings import FINDER
from crdtmem.crdt.limits import DEFAULT_LIMITS
from crdtmem.crdt.policy import ERASURES_SPACE
from crdtmem.crdt.subjects import (
    ARCHIVED,
    CHANGED_AT_SOURCE,
    DONE,
    ERASURE,
    MANY_SUBJECTS,
    SEEN,
    place_hash,
    record_value,
)
from crdtmem.crdt.table import Overlay
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.replica.group_commit import Pending
from crdtmem.replica.subjects.derived_writes import DerivedWrite, check_sources, has_sources
from crdtmem.replica.subjects.erased import ErasedSubjects, chosen_entries, drop_operation_ids
from crdtmem.replica.subjects.eraser import LATE, SubjectEraser
from crdtmem.replica.tasks import new_request, new_task
from crdtmem.replica.transaction import Transaction
from tests.support.erasure_sketches import ANN, note
from tests.support.kernel_node import KernelNode, operation, puts, transaction_of
from tests.support.sketches import SPACE, batch, entry, segment

SECRET = b"secret"
PLACES = place_hash(SECRET, SPACE, REGISTER, "named"), place_hash(SECRET, SPACE, SET, "k", "x")


def record(name="ann", at_us=100, secret=SECRET):
    return record_value(secret, name, PLACES, "asked", "dpo", at_us, [name])


@pytest.fixture
def erased():
    """Return replica 1's view of an erasure at the dot 2:5, which replica 3 has seen at 3:5."""
    erased = ErasedSubjects(1, DEFAULT_LIMITS)
    note(erased, 2, 5, ERASURE + "e", record())
    for sequence in 5, 8:
        note(erased, 3, sequence, f"{SEEN}e {3:016x}")
    return erased


@pytest.mark.parametrize(
    ("replica", "sequence", "is_erased"), [(2, 5, 1), (2, 6, 0), (3, 5, 1), (3, 6, 0), (4, 99, 1)]
)
def test_erasure_concerns_what_was_written_before_it_was_seen(erased, replica, sequence, is_erased):
    dot, _, stamp = entry(replica, sequence, metadata=ANN)
    for view in erased, copy(erased):
        found = (
            view.erasure_by_subject(dot, stamp, ()),
            view.erasure_by_place(SPACE, REGISTER, "named", None, dot),
            view.erasure_by_place(SPACE, SET, "k", "x", dot),
            view.author_of("ann", dot) != "ann",
        )
        assert list(map(bool, found)) == [is_erased] * 4
        assert view.erasure_by_place(SPACE, SET, "k", "y", dot) is None
        assert (view.author_of("bo", dot), view.secrets) == ("bo", [SECRET])


@pytest.mark.parametrize(
    ("origin", "more", "is_erased"),
    [("3:4", {}, True), ("3:6", {}, False), ("9:1", {}, False), ("3:4", {RESCUE: "3:4"}, False)],
)
def test_import_is_judged_by_its_original_dot_in_this_cluster(erased, origin, more, is_erased):
    metadata = {ORIGIN: origin} | more
    dot, _, stamp = entry(2, 9, metadata=metadata | ANN)
    assert bool(erased.erasure_by_subject(dot, stamp, {3})) is is_erased
    for key, about in ("k", ANN), ("named", {}):
        steps = [operation("register", "a", "set", 1), operation("set", "a", "add", metadata=ANN)]
        steps.append(operation("register", key, "set", 1, metadata=metadata | about))
        assert bool(erased.erasure_of_reimport(steps, {3})) is is_erased
        steps[-1] = operation("register", key, "set", 1, metadata=metadata | {FINDER: "ann"})
        transaction = Transaction(author="ann")
        transaction.steps += steps
        erased.pseudonymise_reimport(transaction, {3})
        names = {transaction.author, transaction.steps[-1].options.metadata[FINDER]}
        assert names == {erased.pseudonym("ann") if is_erased else "ann"}


def test_later_record_of_an_id_does_not_widen_the_erasure(erased):
    digest = erased.digest
    note(erased, 4, 1, ERASURE + "e", record("bo"))
    assert not erased.names_erased_person({"s": ("bo",), "a": "bo"})
    note(erased, 5, 1, ERASURE + "e", record("bo", 99))
    assert erased.names_erased_person({"s": ("bo",)})
    assert erased.digest == digest != 0


def test_author_gets_the_pseudonym_of_the_earliest_erasure(erased):
    first = erased.pseudonym("ann")
    note(erased, 4, 1, ERASURE + "later", record(at_us=101, secret=b"b"))
    assert erased.pseudonym("ann") == first
    note(erased, 4, 2, ERASURE + "earlier", record(at_us=99, secret=b"c"))
    assert erased.author_of(first, pack_dot(2, 9)) == erased.pseudonym("ann") != first
    assert all(erased.names_erased_person({"a": name}) for name in (first, "ann"))


def test_report_counts_once_and_only_from_its_own_replica(erased):
    note(erased, 2, 6, ERASURE + "f", record())
    for replica, identity in (3, "e"), (3, "e"), (4, "f"):
        note(erased, replica, 9, f"{DONE}{identity} {3:016x}")
    assert (erased.done, erased.has_unreported(3)) == ({"e": {3: True}}, True)
    for kind in DONE, ARCHIVED:
        note(erased, 3, 9, f"{kind}f {3:016x}")
    assert (erased.has_unreported(3), erased.archived) == (False, {"f"})


def test_write_about_a_subject_waits_until_the_seen_record_is_queued(erased):
    writes = puts({"k": 1}, metadata=ANN), puts({"k": 1})
    assert list(map(erased.hits_unrecorded_erasure, writes)) == [True, False]
    assert erased.has_unrecorded_erasure()
    (seen,) = erased.take_seen_records()
    assert [step.key for step in seen.steps] == [f"{SEEN}e {1:016x}"]
    assert not erased.hits_unrecorded_erasure(writes[0])
    assert (erased.has_unrecorded_erasure(), erased.take_seen_records()) == (False, [])


def test_waiting_write_is_erased_unless_it_knew_of_the_erasure(erased):
    write = transaction_of(operation("register", "k", "set", 1, metadata=ANN))
    waits = [Pending(1, write, after={2: last}) for last in (4, 5)]
    waits += [Pending(1, write, erasures=1), Pending(1, puts({"k": 1}, metadata={"s": ("bo",)}))]
    assert list(map(erased.is_erased_while_waiting, waits)) == [True, False, False, False]


def test_copy_is_refused_if_it_changed_before_the_erasure(erased):
    copies = [puts({"k": 1}, metadata=ANN | {CHANGED_AT_SOURCE: at}) for at in (99, 100, None)]
    assert list(map(erased.is_older_than_erasure, copies)) == [True, False, False]


def test_context_lacks_an_erasure_until_its_removals(erased):
    writes = puts({"named": 1}), puts({"k": 1}, metadata={"s": (MANY_SUBJECTS,)}), puts({"k": 1})
    one = erased.erasures["e"]
    assert [list(erased.concerning(write)) for write in writes] == [[one], [one], []]
    assert [erased.lacks(VersionVector({2: last}), one) for last in (4, 5)] == [True, False]
    erased.note_shown(["e"], VersionVector({2: 6}))
    assert [erased.lacks(VersionVector({2: last}), one) for last in (6, 7)] == [True, False]


def test_late_arrivals_are_removed_by_subject_and_place_but_totals_stay(erased):
    late = batch(4, 1)
    late.segments += [
        segment("register", entry(4, 1, metadata=ANN), space=ERASURES_SPACE),
        segment("counter", entry(4, 2, (0, 1), metadata=ANN, author="ann")),
        segment("register", entry(4, 3, metadata=ANN)),
        segment("set", entry(4, 4), field="x"),
        segment("set", entry(4, 5), field="y"),
    ]
    (removals,) = erased.removals_for_arrivals([late], KernelNode().replica.state)
    found = [step.arguments for step in removals.steps]
    assert found == [(None, (pack_dot(4, 3),)), ("x", (pack_dot(4, 4),))]
    assert (erased.late_arrivals, late.segments[1].stamp.author) == (3, erased.pseudonym("ann"))


MARKED, PLAIN = entry(1, 1, metadata=ANN), entry(1, 2)
IN_SET = member_field(("s",), SET, "x")


@pytest.mark.parametrize(
    ("datatype", "slot", "fields"),
    [
        ("counter", MARKED, []),
        ("map", {member_field(("n",), 6): MARKED, IN_SET: MARKED}, [IN_SET]),
        ("document", {1: MARKED, 2: PLAIN}, [None, 1, 2]),
        ("document", {2: PLAIN}, []),
        ("fact", {"claim": MARKED, "tag:t": PLAIN}, ["claim", "tag:t"]),
        ("fact", {"claim": Siblings((MARKED, PLAIN)), "tag:t": PLAIN}, ["claim"]),
    ],
)
def test_entry_takes_along_what_has_no_meaning_without_it(datatype, slot, fields):
    table = KernelNode().replica.state.table(SPACE, DATATYPES[datatype].code)
    assert list(chosen_entries(table, slot, lambda *_: True)) == fields


def test_only_logs_keep_their_operation_ids():
    node = KernelNode()
    steps = (
        ("log", "a", "append"),
        ("map", "b", "apply", "l", "log", "append"),
        ("map", "c", "set", "m"),
    )
    for step in *steps, ("register", "d", "set"):
        node.commit(operation(*step, 1), operation_id=step[1].encode(), metadata=ANN)
    list(drop_operation_ids(node.replica.state, [bytes(16)]))
    left = {key: "".join(held[2].metadata) for _, key, _, held in node.replica.state.entries()}
    assert left == {"a": "is", "b": "is", "c": "s", "d": "s"}


def test_multi_value_register_shows_a_retried_write_once_after_an_erasure():
    one, other = KernelNode(1), KernelNode(2)
    for node in one, other:
        for identity in b"random", b"for ann":
            node.commit(
                operation("multi_value", identity.decode(), "set", 1), operation_id=identity
            )
    one.join(other)
    list(drop_operation_ids(one.replica.state, [bytes(16)], b"random".__eq__))
    assert [one.read(key, "multi_value").value for key in ("random", "for ann")] == [[1], [1]]
    assert "ann" not in str(
        [entry[2].metadata for entry in one.read("for ann", "multi_value").entries]
    )


def test_retried_write_of_a_register_is_no_conflict_after_an_erasure():
    one, other = KernelNode(1), KernelNode(2)
    for node in one, other:
        for identity in b"random", b"for ann":
            node.commit(operation("register", identity.decode(), "set", 1), operation_id=identity)
        node.commit(operation("register", "apart", "set", 1), operation_id=b"ann %d" % id(node))
    one.join(other)
    list(drop_operation_ids(one.replica.state, [bytes(16)], b"random".__eq__))
    read = [one.read(key, "register") for key in ("random", "for ann", "apart")]
    assert [reading.contested for reading in read] == [False, False, True]
    assert "ann" not in str([entry[2].metadata for reading in read for entry in reading.entries])


@pytest.mark.parametrize(
    ("key", "sequence", "about", "is_refused"),
    [("k", 5, ANN, True), ("named", 5, {}, True), ("named", 6, ANN, False), ("k", 5, {}, False)],
)
def test_derived_write_is_refused_once_a_source_is_erased(erased, key, sequence, about, is_refused):
    write = DerivedWrite([(SPACE, key, entry(3, sequence, metadata=about))])
    assert has_sources(write)
    refusal = check_sources(write, erased, Overlay(KernelNode().replica.state))
    assert (refusal and refusal.details) == ({"erased": True} if is_refused else None)


@pytest.mark.parametrize("has_failed", [False, True])
def test_late_arrival_is_flagged_until_a_flight_has_stored_the_flag(erased, has_failed):
    eraser = SubjectEraser(1, erased, KernelNode().replica.subjects, DEFAULT_LIMITS)
    flights = [SimpleNamespace(installation=None, metadata={}) for _ in range(3)]
    for flight in flights:
        eraser.flag_late_arrivals(flight)
        erased.late_arrivals = 1
        if has_failed:
            eraser.failed(flight)
    assert [LATE in flight.metadata for flight in flights] == [False, True, has_failed]


@pytest.mark.parametrize("person", ["ann", "bo"])
def test_result_gets_the_persons_of_its_task_unless_that_is_erased(erased, person):
    node, space = KernelNode(), ("team", "tasks")
    node.commit(puts({"task/t": new_task(1, 1)}, space=space, metadata={"s": (person,)}))
    request = new_request("done", 1, task="task/t")
    write = transaction_of(
        operation("register", "request/r", "set", request, space=space), metadata={"s": ("cy",)}
    )
    assert has_sources(write)
    refusal = check_sources(write, erased, Overlay(node.replica.state))
    assert bool(refusal) is (person == "ann")
    assert refusal or write.steps[0].options.metadata == {"s": ("bo", "cy")}


@pytest.mark.parametrize(
    ("datatype", "key", "is_renamed"),
    [(FACT, "f", True), (REGISTER, "request/r", True), (REGISTER, "task/t", False)],
)
def test_decision_and_moved_fact_get_the_pseudonym_of_their_author(
    erased, datatype, key, is_renamed
):
    write = DerivedWrite([(SPACE, key, entry(3, 5, metadata={"s": ("bo",)}))], datatype)
    write.author = "ann"
    write.add_with_subjects(operation("register", "k", "set", 1))
    assert check_sources(write, erased, Overlay(KernelNode().replica.state)) is None
    assert write.author == (erased.pseudonym("ann") if is_renamed else "ann")
    assert write.steps[0].options.metadata == {"s": ("bo",)}


@pytest.mark.parametrize(
    ("key", "number", "is_refused"),
    [("k", 99, True), ("k", 100, False), ("k", 50, False), ("k", None, False), ("", 99, False)],
)
def test_claim_from_before_an_erasure_cannot_finish_a_new_task_of_its_key(
    erased, key, number, is_refused
):
    node, space = KernelNode(), ("team", "tasks")
    node.put("task/t", new_task(1, 1, key=key, added=key) | {"number": 50}, space=space)
    request = new_request("done", 1, task="task/t", number=number)
    write = transaction_of(
        operation("register", "request/r", "set", request, space=space), metadata=ANN
    )
    assert bool(check_sources(write, erased, Overlay(node.replica.state))) is is_refused


def test_claims_imports_and_other_writes_have_no_sources():
    def write(do="done", datatype="register", key="request/r", space=("a", "b", "tasks"), **more):
        return transaction_of(
            operation(datatype, key, "set", new_request(do, 1, task="task/t"), space=space, **more)
        )

    assert has_sources(write())
    others = (
        write("claim"),
        write(datatype="multi_value"),
        write(key="k"),
        write(space=SPACE),
        write(metadata={ORIGIN: "1:1"}),
        transaction_of(*write().steps * 2),
    )
    assert not any(map(has_sources, others))
