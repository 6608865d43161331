"""Nodes become writers on both sides of a cut, and others crash, are restored and are evicted.

One clock is behind, and one node has no listener. What must hold: no node ever gives a writer
another number than any other did; a new writer gets none while a member is away, and gets one
once all have met or the absent one is evicted; a node keeps its numbers across a crash; and a node
that replaces an evicted one adds no partitions.
"""

from simulations.operators import evict
from simulations.simulated_stage import SimulatedStage
from tests.simulations.kafka.listeners import KafkaListeners

TITLE = "Every region gives a writer the same Kafka partitions"
SIMULATOR_ONLY = "it sets back whole disks, and drives the listeners without sockets"


def play(stage: SimulatedStage) -> None:
    stage.regions("eu-west", "us-east", "ap-southeast", by="swift")
    stage.start()
    stage.clock("us-east", jump_s=-20)
    stage.backup("us-east")
    without = ["ap-southeast", "eu-new", "us-new"]
    kafka = KafkaListeners(stage.world, without)

    def expect_numbers(count: int) -> None:
        listening = [one for one in stage.others("ap-southeast") if stage.is_up(one)]
        stage.wait_until(
            lambda: all(len(kafka.writers(one)) == count for one in listening),
            f"list of {count} writers at every node",
        )
        stage.say(f"every node has {count} writers")

    stage.do("ap-southeast", "stream", "orders", "publish", "from a node without a listener")
    expect_numbers(3)
    stage.say("two nodes join, us-east is cut off, and one on each side opens its listener")
    stage.add("eu-new", "eu-west")
    stage.add("us-new", "us-east")
    stage.run(5)
    for name in ("eu-new", "us-new"):
        stage.do(name, "register", name, "set", "a write that every member acknowledges")
    stage.run(5)
    stage.cut(["us-east", "us-new"])
    del without[1:]
    for name in ("eu-new", "us-new"):
        kafka.started(stage.world.machines[name])
    stage.run(15)
    stage.expect(len(kafka.writers("eu-west")) == 3, "the new writers wait for their numbers")
    stage.crash("eu-west")
    stage.restart("eu-west")
    stage.run(1)
    stage.expect(len(kafka.writers("eu-west")) == 3, "eu-west has its numbers after a crash")
    stage.heal()
    expect_numbers(5)

    stage.say("us-east is restored from a backup that has no numbers")
    former = stage.replica_id("us-east")
    stage.restore("us-east", hidden=stage.random.random() < 0.5)
    stage.wait_until(lambda: stage.replica_id("us-east") != former, "new id for us-east")
    stage.run(5)
    expect_numbers(5)
    evict(stage.world.machines["eu-west"], former)
    expect_numbers(6)
    stage.expect(len(kafka.lines("eu-west")) == 5, "us-east continues its former partitions")

    stage.say("us-new is cut off, a node joins, and us-new is evicted")
    stage.cut("us-new")
    stage.run(20)
    stage.add("us-west", "us-west")
    stage.cut("us-new")
    stage.run(5)
    expect_numbers(6)
    stage.evict("us-new", by="eu-west")
    stage.wait_until(lambda: len(kafka.writers("us-west")) == 7, "number for the new node")
    stage.heal()
    expect_numbers(8)
    stage.expect(len(kafka.lines("eu-west")) == 6, "six nodes have the partitions of six writers")
