"""An erasure takes a person's parts of a fact from the log, which still replays to the state."""

from __future__ import annotations

from random import Random

import pytest

from crdtmem.crdt.datatypes.codes import FACT
from simulations.workloads.base import operation, write
from simulations.year.past import text
from tests.simulations.history_scene import Scene

PLACE = ("s",), FACT, "f"


class FactScene(Scene):
    def change(self, machine, about=None, **parts):
        step = operation("s", "fact", "f", "write", parts)
        self.do(machine, *write(step, about=about and [about]))

    def claim(self, machine, number, about=None, **parts):
        self.change(machine, about, claim={"text": text(number)}, **parts)

    def erase(self, machine, subject, seconds=5):
        self.do(machine, "erase", {"subject": subject})
        self.world.run(seconds)

    def run_only(self, *machines):
        running = [*self.world.up()]
        for machine in self.machines:
            if (machine in machines) != (machine in running):
                (machine.start if machine in machines else machine.stop)()
        self.world.run(4)

    def fact(self):
        return self.a.replica.read(*PLACE, self.a.clock.now_us()).value

    def check_log(self, gone):
        """Require that reads of the past, and a replay without checkpoints, give the state."""
        self.past.record(self.a, [PLACE])
        self.check(gone)
        before = self.fact()
        self.run_only()
        self.a.device.disk.checkpoints.clear()
        self.run_only(self.a)
        assert self.fact() == before


@pytest.mark.smoke
@pytest.mark.parametrize("about", ["bob", None])
def test_claim_that_replaced_an_erased_claim_stays_with_its_labels(about):
    scene = FactScene()
    scene.claim(scene.a, 1, "ann")
    scene.change(scene.a, tags={"open": True})
    scene.claim(scene.a, 2, about)
    scene.erase(scene.a, "ann")
    scene.check_log(gone=[1])
    assert (scene.fact()["text"], [*scene.fact()["tags"]]) == (text(2), ["open"])


def test_overwritten_claim_about_another_person_stays_in_the_history():
    scene = FactScene()
    scene.claim(scene.a, 1, "ann")
    scene.claim(scene.a, 2, "bob")
    scene.past.record(scene.a, [PLACE])
    scene.claim(scene.a, 3, "ann")
    scene.change(scene.a, metadata={"note": text(4)})
    scene.change(scene.a, metadata={"note": text(5)})
    scene.erase(scene.a, "ann")
    scene.check_log(gone=[1, 3, 4, 5])


def test_deleted_claim_of_the_erased_user_goes_although_it_is_about_another_person():
    scene = FactScene()
    for number, about in enumerate(["ann", "bob"]):
        scene.change(scene.a, about, claim={"text": text(number), "user": "ann"})
    scene.do(scene.a, *write(operation("s", "fact", "f", "delete")))
    scene.erase(scene.a, "ann")
    scene.check_log(gone=[0, 1])


def test_overwritten_label_does_not_return_after_its_fact_is_erased():
    scene = FactScene()
    scene.claim(scene.a, 1, metadata={"note": text(100)})
    scene.change(scene.a, metadata={"note": text(101)})
    scene.claim(scene.a, 2, "ann")
    scene.erase(scene.a, "ann")
    scene.claim(scene.a, 3)
    scene.check_log(gone=[2, 101])


def test_name_of_a_label_goes_once_late_members_have_erased_all_its_values():
    scene = FactScene()
    scene.claim(scene.a, 1, metadata={text(50): text(100)})
    scene.settle()
    scene.c.stop()
    scene.change(scene.a, "ann", metadata={text(50): text(101)})
    scene.settle()
    scene.b.stop()
    scene.erase(scene.a, "ann")
    scene.run_only(scene.c)
    scene.claim(scene.c, 2, "bob")
    scene.erase(scene.c, "bob", 0.05)
    scene.run_only(scene.b)
    scene.erase(scene.b, "ann", 0)
    scene.run_only(*scene.machines)
    scene.world.run(30)
    scene.check_log(gone=[2, 50, 100, 101])


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(1, 31))
def test_log_equals_the_state_after_concurrent_writes_and_an_erasure(seed):
    scene, chance, gone = FactScene(seed), Random(seed), [0]
    scene.claim(scene.a, 0, "ann")
    scene.settle()
    for number in range(1, 8):
        if chance.random() < 0.4:
            scene.run_only(*chance.sample(scene.machines, chance.randint(1, 3)))
        machine, about = chance.choice([*scene.world.up()]), chance.choice([None, "ann", "bob"])
        if chance.random() < 0.5:
            scene.claim(machine, number, about)
        else:
            scene.change(machine, about, metadata={chance.choice("xy"): text(number)})
        gone += [number] * (about == "ann")
    scene.erase(chance.choice([*scene.world.up()]), "ann")
    scene.run_only(*scene.machines)
    scene.world.run(30)
    scene.settle()
    scene.replace(scene.c)
    scene.check_log(gone)
