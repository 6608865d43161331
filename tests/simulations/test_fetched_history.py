"""A member with a gap fetches the history, and then reads the past as one that was always there."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.errors import HistoryGap
from crdtmem.runtime import checkpoints, history_fetch, history_source, hole_filler
from crdtmem.runtime.history_cuts import HistoryCuts, read_beginning
from crdtmem.runtime.holes import read_holes
from crdtmem.sync.messages import HistoryAnswer, HistoryPart
from simulations import operators
from simulations.environment import WorldConfig
from simulations.node_services import finish
from simulations.random_plans import draw_plan
from simulations.runner import run
from simulations.workloads.base import operation, write
from simulations.year.cluster import DAY_US, HOUR_US, AgingCluster
from simulations.year.past import Past, require_gone, text
from simulations.year.run import Year
from tests.history.past_worlds import small_index

KEYS = [(("s",), REGISTER, f"k{number}") for number in range(3)]


class Scene(AgingCluster):
    """Three nodes, with a recorded moment after each write."""

    def __init__(self, seed=1, **config):
        super().__init__(seed, WorldConfig(**config))
        self.a, self.b, self.c = self.machines
        self.past = Past(Random(seed))

    def put(self, machine, key, number, space="s", **more):
        self.do(machine, *write(operation(space, "register", key, "set", text(number)), **more))
        self.past.record(machine, [((space,), REGISTER, key), *KEYS])

    def write_and_cut(self, count=6):
        """Overwrite some keys, and cut the sync logs, so that a returning node gets a snapshot."""
        running = [*self.world.up()]
        for number in range(count):
            self.put(running[number % len(running)], f"k{number % 3}", number)
        self.settle(fills=False)
        for _ in range(2):
            for machine in running:
                operators.cut_log(machine)
            self.world.run(0.5)

    def gaps(self, machine):
        return finish(self.past.reader(machine).gaps())

    def check(self, gone=()):
        self.settle()
        self.world.run(0.1)
        for machine in self.machines:
            self.past.require_readable(machine, len(KEYS) + 1)
            require_gone(machine, {text(number) for number in gone})


@pytest.fixture
def tiny_pages(monkeypatch):
    """Send one batch a page, and rest a tenth of a second after each."""
    monkeypatch.setattr(history_source, "_PAGE_BYTES", 1)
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

    def lack(_source, _engine, request):
        asked.append(request)
        return HistoryPart(request.serial, HistoryAnswer.BATCHES)
        yield

    monkeypatch.setattr(history_source.HistorySource, "_answer", lack)
    scene.write_and_cut()
    scene.replace(scene.c)
    scene.world.run(70)
    assert scene.gaps(scene.c)
    assert 2 <= len(asked) <= 2 * 7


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
