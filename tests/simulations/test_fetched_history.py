"""A member with a gap fetches the history, and then reads the past as one that was always there."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from random import Random

import pytest

from crdtmem.crdt.datatypes.codes import DOCUMENT, REGISTER
from crdtmem.crdt.redaction import is_redacted
from crdtmem.crdt.units import DAY_US, HOUR_US
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import HistoryGap
from crdtmem.replication.messages import HistoryAnswer, HistoryPart
from crdtmem.runtime import checkpoints, history_fetch, history_source, hole_filler
from crdtmem.runtime.history_cuts import HistoryCuts, read_beginning
from crdtmem.runtime.holes import read_holes
from simulations.node_services import finish
from simulations.random_plans import draw_plan
from simulations.runner import run
from simulations.workloads.base import operation, write
from simulations.workloads.bulky import noise
from simulations.year.past import require_gone, text, texts_in
from simulations.year.run import Year
from tests.history.past_worlds import small_index
from tests.simulations.history_scene import KEYS, Scene


@pytest.fixture
def edits_add_persons(monkeypatch):
    """Lets an edit add a person to a document, as one of 0.8.0 did."""
    monkeypatch.setattr("crdtmem.crdt.datatypes.document.require_same_persons", lambda *_: None)


@pytest.fixture
def tiny_pages(monkeypatch):
    """Send one batch a page, and rest a tenth of a second after each."""
    monkeypatch.setattr(history_source, "PAGE_BYTES", 1)
    monkeypatch.setattr(history_fetch.HistoryFetch.__init__, "__defaults__", (1_500,))
    with small_index():
        yield


def _until_fetching(scene, machine):
    def is_fetching():
        return any(hole.is_begun for hole in read_holes(machine.store))

    scene.world.run_until(is_fetching, "first page", within_s=120, step_s=0.02)


@pytest.mark.smoke
def test_history_outlives_the_replacement_of_every_node():
    scene = Scene()
    for machine in scene.machines:
        scene.write_and_cut()
        scene.replace(machine)
        assert any(not record.replica for record in machine.device.disk.records), "no snapshot"
        scene.check()


def test_fetching_goes_on_after_crashes_of_either_side(tiny_pages):
    scene = Scene()
    scene.c.stop()
    scene.write_and_cut(24)
    scene.c.start()
    _until_fetching(scene, scene.c)
    for victim in (scene.c, scene.a, scene.b):
        assert scene.gaps(scene.c)
        victim.crash()
        victim.start()
        scene.world.run(0.3)
    scene.check()


@pytest.mark.smoke
def test_moment_is_refused_while_its_history_is_being_fetched(tiny_pages):
    scene = Scene()
    scene.write_and_cut(12)
    at_us, known = scene.a.clock.now_us(), scene.a.engine.state.vector.copy()
    scene.world.run(1)
    scene.replace(scene.c)
    _until_fetching(scene, scene.c)
    with pytest.raises(HistoryGap):
        finish(scene.past.reader(scene.c).moment(at_us=at_us))
    scene.check()
    assert finish(scene.past.reader(scene.c).moment(at_us=at_us)).vector == known


@pytest.mark.smoke
def test_page_that_was_read_before_an_erasure_is_not_stored(monkeypatch):
    scene, held = Scene(), []
    scene.c.stop()
    scene.put(scene.a, "ticket", 100, about=["ann"])
    scene.put(scene.a, "ticket", 101)
    scene.write_and_cut()
    receive = history_fetch.HistoryFetch._received

    def delay(fetch, effect):
        if effect.part.batches and not held:
            held.append(lambda: receive(fetch, effect))
        else:
            receive(fetch, effect)

    monkeypatch.setattr(history_fetch.HistoryFetch, "_received", delay)
    scene.c.start()
    scene.world.run_until(lambda: bool(held), "page", within_s=60, step_s=0.02)
    scene.do(scene.c, "erase", {"subject": "ann"})
    scene.settle(fills=False)
    assert read_holes(scene.c.store), "the page has to be awaited still"
    scene.c.enter(held[0])
    scene.past.forget(scene.c.clock.now_us(), [(("s",), REGISTER, "ticket")])
    scene.check(gone=[100])


@pytest.mark.smoke
def test_value_whose_removal_has_expired_at_the_source_is_not_shown_again():
    scene, place = Scene(), (("brief",), REGISTER, "mood")
    scene.put(scene.a, "mood", 100, "brief")
    scene.settle()
    scene.c.stop()
    scene.do(scene.a, "policy", {"space": ["brief"], "history_days": 1})
    scene.do(scene.a, *write(operation("brief", "register", "mood", "delete")))
    for _ in range(3):
        scene.pass_time(DAY_US)
    # Without the policy, no expiry of its own would remove the value at the returning node.
    scene.do(scene.a, "policy", {"space": ["brief"]})
    scene.past.forget(scene.a.clock.now_us())
    scene.past.record(scene.a, [place])
    scene.write_and_cut()
    scene.c.start()
    scene.check(gone=[100])


@pytest.mark.smoke
def test_new_member_begins_where_the_others_do_with_the_values_of_that_time(tiny_pages):
    scene = Scene(retention_us=2 * DAY_US, is_deadline=True)
    for number, key in enumerate(("k0", "k0", "k1", "k2"), 100):
        scene.put(scene.a, key, number)
    for _ in range(4):
        scene.pass_time(DAY_US)
    scene.past.forget(scene.a.clock.now_us())
    scene.write_and_cut()
    scene.replace(scene.c)
    _until_fetching(scene, scene.c)
    scene.c.crash()
    scene.c.start()
    scene.check(gone=[100])
    assert read_beginning(scene.c.store).vector == read_beginning(scene.a.store).vector != {}


@pytest.mark.smoke
def test_fetched_history_expires_when_it_does_at_its_source():
    scene = Scene(retention_us=3 * DAY_US, is_deadline=True)
    scene.put(scene.a, "k0", 100)
    scene.put(scene.a, "k0", 101)
    scene.pass_time(3 * HOUR_US)
    for _ in range(2):
        scene.pass_time(DAY_US)
        scene.write_and_cut(1)
    scene.replace(scene.c)
    scene.check()
    scene.pass_time(DAY_US + 3 * HOUR_US)
    scene.past.forget(scene.a.clock.now_us())
    scene.check(gone=[100])


def test_gap_that_no_member_can_fill_stays_and_is_asked_for_ever_more_rarely(monkeypatch):
    scene, asked = Scene(), []

    def lack(source, engine, request):
        asked.extend([] if request.skips else [request])
        return _refuse(source, engine, request)

    monkeypatch.setattr(history_source.HistorySource, "_answer", lack)
    scene.write_and_cut()
    scene.replace(scene.c)
    scene.world.run(70)
    assert scene.gaps(scene.c)
    assert 2 <= len(asked) <= 2 * 7


def _refuse(_source, _engine, request):
    return HistoryPart(request.serial, HistoryAnswer.BATCHES)
    yield


@pytest.mark.parametrize("how", [pytest.param("new", marks=pytest.mark.smoke), "away"])
def test_history_after_a_lost_part_outlives_its_nodes(monkeypatch, tiny_pages, how):
    scene = Scene()
    scene.write_and_cut()
    with monkeypatch.context() as patched:
        patched.setattr(history_source.HistorySource, "_answer", _refuse)
        if how == "away":
            scene.b.stop()
            scene.c.stop()
            scene.write_and_cut()
        for machine in (scene.b, scene.c):
            machine.start() if how == "away" else scene.replace(machine)
        scene.world.run(5)
        scene.settle(fills=False)
        scene.past.forget(scene.a.clock.now_us())
        scene.write_and_cut()
        scene.replace(scene.a)
    for machine in scene.machines:
        if machine is not scene.a:
            scene.replace(machine)
        scene.world.run(45)
        machine.crash()
        machine.start()
        scene.world.run(30)
        scene.past.require_readable(machine, len(KEYS), gaps=1)
        require_gone(machine, set())


def test_absent_member_with_the_longer_history_is_waited_for():
    scene = Scene()
    scene.write_and_cut()
    scene.pass_time(3 * DAY_US)
    for _ in range(3):
        brief = checkpoints.Checkpointer(scene.a.executor, sync_log_bytes=0, retention_us=1)
        scene.a.enter(lambda brief=brief: scene.a.executor.start(brief.checkpoint()))
        scene.world.run(1)
    scene.put(scene.a, "later", 7)
    scene.replace(scene.c)
    scene.b.stop()
    scene.world.run(100)
    assert scene.gaps(scene.c)
    scene.b.start()
    scene.settle()
    scene.past.require_readable(scene.c, len(KEYS) + 1)


def test_pages_are_small_on_a_thin_link(monkeypatch):
    scene, limits = Scene(), []
    for number in range(60):
        scene.do(
            scene.a, *write(operation("s", "register", "k", "set", noise(Random(number), 3_000)))
        )
    scene.write_and_cut()
    scene.replace(scene.c)
    answer = history_source.HistorySource._answer

    def note(source, engine, request):
        limits.append(request.limit_bytes)
        return answer(source, engine, request)

    monkeypatch.setattr(history_source.HistorySource, "_answer", note)
    for machine in (scene.a, scene.b):
        scene.world.network.link(machine.name, scene.c.name).bytes_per_s = 20_000
    scene.settle()
    assert len(limits) > 10
    assert max(limits) <= 16 << 10


@pytest.mark.smoke
@pytest.mark.usefixtures("edits_add_persons")
def test_erased_document_leaves_the_snapshot_of_a_replaced_node():
    scene, edit = Scene(), {"space": ["s"], "key": "notes", "position": 0, "delete": 0}
    scene.do(scene.a, "edit", {**edit, "insert": text(100)})
    scene.write_and_cut()
    scene.replace(scene.c)
    scene.settle()
    scene.c.stop()
    scene.b.stop()
    scene.do(scene.a, "edit", {**edit, "insert": text(101), "about": ["ann"]})
    scene.a.stop()
    scene.b.start()
    scene.world.run(2)
    scene.do(scene.b, "erase", {"subject": "ann"})
    scene.a.start()
    scene.world.run(15)
    scene.settle()
    scene.c.start()
    scene.check(gone=[100, 101])


def test_batches_out_of_order_are_not_stored(monkeypatch):
    scene, add = Scene(), hole_filler.HoleFiller.add_history
    scene.write_and_cut()
    with monkeypatch.context() as patched:
        patched.setattr(
            hole_filler.HoleFiller,
            "add_history",
            lambda filler, hole, page, redactions: add(filler, hole, page[::-1], redactions),
        )
        scene.replace(scene.c)
        scene.world.run(5)
        assert [hole.filled for hole in read_holes(scene.c.store)] == [{}]
    scene.check()


@pytest.mark.smoke
@pytest.mark.usefixtures("edits_add_persons")
def test_document_that_an_erasure_has_removed_within_the_gap_is_erased_before_it_too():
    scene, edit = Scene(), {"space": ["s"], "key": "notes", "position": 0, "delete": 0}
    scene.do(scene.a, "edit", {**edit, "insert": text(100)})
    scene.settle()
    scene.c.stop()
    scene.b.stop()
    scene.do(scene.a, "edit", {**edit, "insert": text(101), "about": ["ann"]})
    scene.a.stop()
    scene.b.start()
    scene.world.run(2)
    # This node has not seen the second edit, so its erasure does not name the document.
    scene.do(scene.b, "erase", {"subject": "ann"})
    scene.a.start()
    scene.world.run(15)
    scene.past.record(scene.a, [(("s",), DOCUMENT, "notes")])
    scene.c.start()
    scene.check(gone=[100, 101])


@pytest.mark.smoke
def test_history_is_fetched_after_a_late_member_has_removed_an_erased_overwrite_again():
    scene = Scene()
    scene.put(scene.a, "k0", 100)
    scene.do(scene.a, *write(operation("s", "register", "k0", "set", text(101)), about=["ann"]))
    scene.settle()
    scene.b.stop()
    scene.do(scene.a, "erase", {"subject": "ann"})
    scene.world.run(15)
    scene.a.stop()
    scene.c.stop()
    # This node removes the entry too, after the other nodes have redacted it in their logs.
    scene.b.start()
    scene.world.run(2)
    scene.do(scene.b, "erase", {"subject": "ann"})
    scene.a.start()
    scene.c.start()
    scene.world.run(15)
    scene.put(scene.a, "k1", 1)
    scene.check(gone=[101])
    scene.replace(scene.c)
    scene.check(gone=[101])


def test_gap_stays_if_its_batches_would_show_an_overwritten_value_for_ever():
    scene = Scene()
    scene.put(scene.a, "k0", 100)
    scene.settle()
    scene.c.stop()
    for machine in (scene.a, scene.b):
        cut = checkpoints.Checkpointer(machine.executor, sync_log_bytes=0, retention_us=1)
        for _ in range(3):
            machine.enter(partial(machine.executor.start, cut.checkpoint()))
            scene.world.run(1)
        # A log that was cut without any kept batch.
        for replica in machine.store.heads():
            machine.store.cut_history(replica, 0)
    scene.put(scene.a, "k0", 101, about=["ann"])
    scene.do(scene.a, "erase", {"subject": "ann"})
    scene.world.run(5)
    scene.c.start()
    scene.settle(fills=False)
    scene.world.run(10)
    assert scene.gaps(scene.c)
    read = scene.past.reader(scene.c).read(*KEYS[0], scene.c.engine.state.vector)
    assert not finish(read).entries


@pytest.mark.smoke
def test_gap_with_an_erased_event_is_filled_and_keeps_the_event_before():
    scene = Scene()
    scene.do(scene.a, *write(operation("s", "stream", "calls", "publish", text(100))))
    scene.settle()
    scene.c.stop()
    scene.do(scene.a, *write(operation("s", "stream", "calls", "publish", text(101)), about=["a"]))
    scene.do(scene.a, "erase", {"subject": "a"})
    scene.world.run(5)
    scene.c.start()
    scene.check(gone=[101])
    assert text(100) in texts_in([one.data for one in scene.c.device.disk.records])


def test_sync_log_serves_no_batch_that_fetching_has_redacted():
    scene = Scene()
    scene.put(scene.c, "mood", 100, "brief")
    scene.settle()
    scene.c.stop()
    scene.do(scene.a, "policy", {"space": ["brief"], "history_days": 1})
    scene.do(scene.a, *write(operation("brief", "register", "mood", "delete")))
    for _ in range(3):
        scene.pass_time(DAY_US)
    scene.do(scene.a, "policy", {"space": ["brief"]})
    scene.past.forget(scene.a.clock.now_us())
    scene.write_and_cut()
    scene.c.start()
    scene.check(gone=[100])
    floors = scene.c.store.floors()
    batches = [one for one in scene.c.device.disk.records if one.replica]
    served = [one for one in batches if one.last_sequence >= floors[one.replica]]
    assert not [one for one in served if is_redacted(one.data)]


def test_gap_is_filled_although_the_node_has_expired_a_space_further_than_its_source(monkeypatch):
    scene = Scene()
    scene.do(scene.a, "policy", {"space": ["brief"], "history_days": 1})
    scene.put(scene.a, "mood", 100, "brief")
    scene.settle()
    scene.c.stop()
    scene.put(scene.a, "mood", 101, "brief")
    for _ in range(3):
        scene.pass_time(DAY_US)
    scene.past.forget(scene.a.clock.now_us())
    scene.write_and_cut()
    with monkeypatch.context() as patched:
        patched.setattr(history_fetch.HistoryFetch, "start", lambda _: None)
        scene.c.start()
        for _ in range(4):
            scene.pass_time(DAY_US)
    scene.c.stop()
    scene.c.start()
    scene.past.record(scene.a, [(("brief",), REGISTER, "mood")])
    scene.check(gone=[100])


@pytest.mark.parametrize("page_bytes", [1, 1 << 20])
def test_fetched_values_whose_removal_has_expired_here_are_not_stored(monkeypatch, page_bytes):
    monkeypatch.setattr(history_source, "PAGE_BYTES", page_bytes)
    scene = Scene()
    scene.c.stop()
    for number in (100, 101):
        scene.put(scene.a, "mood", number, "brief")
    scene.write_and_cut()
    with monkeypatch.context() as patched:
        patched.setattr(history_fetch.HistoryFetch, "start", lambda _: None)
        scene.c.start()
        scene.settle(fills=False)
        scene.do(scene.a, *write(operation("brief", "register", "mood", "delete")))
        scene.settle(fills=False)
        # The policy lasts only while the sources are down, so they expire nothing.
        scene.a.stop()
        scene.b.stop()
        scene.do(scene.c, "policy", {"space": ["brief"], "history_days": 1})
        for _ in range(3):
            scene.pass_time(DAY_US)
        scene.do(scene.c, "policy", {"space": ["brief"]})
    scene.c.stop()
    for machine in scene.machines:
        machine.start()
    scene.past.forget(scene.c.clock.now_us())
    scene.past.record(scene.c, [(("brief",), REGISTER, "mood")])
    scene.check()
    assert text(100) in texts_in([one.data for one in scene.a.device.disk.records])
    require_gone(scene.c, {text(100), text(101)})


def test_part_of_a_gap_expires_in_time_although_the_rest_never_comes(monkeypatch):
    scene, take = Scene(), history_source._take_next
    scene.do(scene.a, "policy", {"space": ["brief"], "history_days": 5})
    for number in (100, 101):
        scene.put(scene.a, "mood", number, "brief")
    for _ in range(4):
        scene.pass_time(DAY_US)
    scene.write_and_cut()

    def take_older(reached, through, record):
        return text(5).encode() not in record.data and take(reached, through, record)

    monkeypatch.setattr(history_source, "_take_next", take_older)
    with monkeypatch.context() as patched:
        patched.setattr(history_fetch.HistoryFetch, "start", lambda _: None)
        scene.replace(scene.c)
        scene.world.run(10)
    scene.c.stop()
    scene.c.start()
    scene.world.run(10)
    assert text(100) in texts_in([one.data for one in scene.c.device.disk.records])
    scene.a.stop()
    scene.b.stop()
    for _ in range(3):
        scene.pass_time(DAY_US)
    assert scene.gaps(scene.c)
    require_gone(scene.c, {text(100)})


@pytest.mark.parametrize("fault", ["no batch", "repeated batch", "beginning"])
def test_history_comes_from_another_member_if_the_first_sends_malformed_pages(monkeypatch, fault):
    scene = Scene(retention_us=DAY_US, is_deadline=True)
    answer, sources = history_source.HistorySource._answer, []

    def answer_wrongly(source, engine, request):
        part = yield from answer(source, engine, request)
        if part.batches:
            sources.append(source)
        if not part.batches or source is not sources[0]:
            return part
        if fault == "beginning":
            beyond = VersionVector(dict.fromkeys(request.through, 1 << 40))
            return replace(part, begins=(beyond, 0, 0))
        return replace(part, batches=((1, b"junk"),) if fault == "no batch" else part.batches * 2)

    scene.put(scene.a, "k0", 100)
    for _ in range(3):
        scene.pass_time(DAY_US)
    scene.past.forget(scene.a.clock.now_us())
    scene.write_and_cut()
    monkeypatch.setattr(history_source.HistorySource, "_answer", answer_wrongly)
    scene.replace(scene.c)
    scene.check()


def test_fetching_goes_on_after_all_checkpoints_were_dropped(tiny_pages):
    scene = Scene()
    scene.c.stop()
    scene.write_and_cut(24)
    scene.c.start()
    _until_fetching(scene, scene.c)
    scene.c.stop()
    scene.c.device.disk.checkpoints.clear()
    scene.c.start()
    scene.check()


def test_source_raises_an_alarm_if_the_beginnings_of_its_spaces_fit_no_message(monkeypatch):
    scene = Scene()
    many = {("x" * (1 << 20), f"{number}"): VersionVector() for number in range(5)}
    monkeypatch.setattr(history_source, "read_space_beginnings", lambda _: many)
    scene.write_and_cut()
    scene.replace(scene.c)
    scene.world.run(2)
    assert scene.world.alarms["history"]


def test_history_is_fetched_no_faster_than_its_rate(tiny_pages):
    scene = Scene()
    scene.write_and_cut(30)
    size = sum(len(record.data) for record in scene.a.device.disk.records)
    scene.replace(scene.c)
    _until_fetching(scene, scene.c)
    began_s = scene.world.elapsed_s
    scene.settle()
    assert scene.world.elapsed_s - began_s >= 0.8 * size / 1_500


@pytest.mark.parametrize("seed", range(1, 31))
def test_hostile_world_with_a_retention_of_seconds(seed, monkeypatch):
    """Compaction and fetching meet every fault, under the checkers of a random world."""
    begin = HistoryCuts.__init__
    monkeypatch.setattr(
        HistoryCuts, "__init__", lambda cuts, *given: begin(cuts, *given[:2], 3_000_000, True)
    )
    for name in ("_FIRST_LOOK_US", "_LOOK_EVERY_US"):
        monkeypatch.setattr(checkpoints, name, 1_500_000)
    # A peer that lags for longer than the retention gets a snapshot, and so a second copy.
    plan = draw_plan(seed)
    outcome = run(replace(plan, config={**plan.config, "traffic_percent": 0}))
    assert outcome.passed, f"{outcome.verdict}, {outcome.checker}: {outcome.message}"


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_three_weeks_with_a_short_retention(seed):
    with small_index():
        Year(seed, days=21, retention_days=4).play()


@pytest.mark.timeout(1_800)
def test_year_levels_off_and_keeps_its_past():
    year = Year(1)
    year.play()
    assert year.accidents["replace"] >= 3 * 5
