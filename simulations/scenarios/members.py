"""Members are evicted, copied, set back and upgraded."""

from simulations.stage import Stage, scenario

_STAY = ("eu-west", "us-east")
_REJOIN = ("ap-southeast", "us-west")


@scenario("An evicted region returns", real_pace=0.3)
def evicted_returns(stage: Stage) -> None:
    """An unreachable region is evicted, and then returns.

    It keeps writing while it is cut off. What must hold: the survivors agree on one cut, although
    each has received a different part of the region's writes, and no longer wait for the region.
    When it returns, it detects its eviction, takes a new id, quarantines its deltas beyond the cut
    for rescue, and brings back nothing that was removed.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast", "us-west")
    stage.write("us-west", "shared", "known to all")
    stage.load("mixed", rate_per_s=8, for_s=30)
    stage.run(10)
    former = stage.replica_id("us-west")
    stage.say("us-west is cut off, and keeps writing")
    stage.cut("us-west")
    stage.run(2)
    stage.expect_write(
        "us-west",
        "in the dark",
        "nobody hears this",
        "us-west acknowledges writes while it is cut off",
        after_s=8,
    )

    stage.say("eu-west evicts us-west")
    stage.evict("us-west", by="eu-west")
    stage.do("eu-west", "register", "shared", "delete")
    stage.run(15)
    stage.converge(within_s=60, whom=["eu-west", "us-east", "ap-southeast"])

    stage.say("us-west is back")
    stage.heal()
    stage.wait_until(
        lambda: stage.is_up("us-west") and stage.replica_id("us-west") != former,
        "new replica id for us-west",
        within_s=60,
    )
    stage.agree(within_s=120)
    stage.expect_value(stage.machines, "shared", None, "what was deleted meanwhile stays deleted")
    stage.expect_value(
        stage.machines, "in the dark", None, "what lies beyond the cut is not replayed"
    )
    stage.expect_write(
        "us-west", "again", "a new id, the same region", "us-west writes again", after_s=5
    )


@scenario(
    "Both sides of a partition evict each other",
    simulator_only="it evicts members whose replica ids real nodes report too late",
)
def both_sides_forced(stage: Stage) -> None:
    """In a partition, an operator on each side evicts the other side by force.

    A forced eviction removes the absent members from every majority, so each side becomes a cluster
    of its own. When the partition heals, neither side accepts the other's eviction, or no member
    would be left. What must hold: both sides keep serving, and an alarm reports the conflict. As
    soon as an operator has decided for one side, the nodes of the other rejoin it under new ids. No
    acknowledged write is lost: it is there, or quarantined for rescue.
    """
    stage.start_regions(*_STAY, *_REJOIN)
    stage.write("us-west", "shared", "known to all")
    stage.run(5)
    stage.say("the cluster is partitioned, and each side evicts the other by force")
    stage.cut(_STAY, _REJOIN)
    stage.run(3)
    for victim in _REJOIN:
        stage.evict(victim, by=_STAY[0], forced=True)
    for victim in _STAY:
        stage.evict(victim, by=_REJOIN[0], forced=True)
    stage.run(10)
    written = {name: stage.write(name, f"alone in {name}", name) for name in stage.machines}
    stage.run(5)
    for name, receipt in written.items():
        stage.expect(receipt.ok, f"{name} keeps writing on its side")
    former = {name: stage.replica_id(name) for name in stage.machines}

    stage.say("the partition heals")
    stage.heal()
    stage.wait_until(
        lambda: stage.alarms("given up on both sides") >= len(stage.machines),
        "alarm everywhere",
        within_s=60,
    )
    for name in stage.machines:
        stage.expect(stage.replica_id(name) == former[name], f"{name} keeps its replica id")
        stage.expect_write(name, f"still in {name}", name, f"{name} still writes", after_s=2)

    stage.say("an operator decides: the west and the far east rejoin")
    stage.rejoin(_REJOIN)
    stage.wait_until(
        lambda: all(stage.is_up(n) and stage.replica_id(n) != former[n] for n in _REJOIN),
        "new replica ids",
        within_s=60,
    )
    stage.agree(within_s=120)
    stage.expect_value(stage.machines, "shared", "known to all", "the shared value is kept")
    for name in _STAY:
        stage.expect_value(
            stage.machines, f"alone in {name}", name, f"what {name} wrote alone is kept"
        )
    stage.expect_write(
        _REJOIN[0], "anew", "under a new id", f"{_REJOIN[0]} writes again", after_s=5
    )


@scenario(
    "An old backup is put in place of a live store", simulator_only="it sets back whole disks"
)
def restored_backup(stage: Stage) -> None:
    """A node is set back to an old backup, once detectably and once not.

    An operator restores a copied folder: the store detects that and takes a new id. A platform
    restores a whole disk with its mark: the store cannot detect that, but its first peer does. What
    must hold: no dot is used twice; the node gets back everything that it had shared; nothing that
    was deleted meanwhile returns; and the node continues under a new id by itself.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast")
    stage.write("us-east", "plan", "the first plan")
    stage.load("mixed", rate_per_s=8, for_s=15)
    stage.run(8)
    stage.backup("us-east")
    stage.say("a backup of us-east is made")
    stage.write("us-east", "plan", "the second plan")
    stage.write("us-east", "secret", "not for long")
    stage.run(10)
    stage.do("eu-west", "register", "secret", "delete")
    stage.converge(within_s=30)

    for hidden in (False, True):
        before = stage.replica_id("us-east")
        how = "a whole disk, which the store cannot detect" if hidden else "a copied folder"
        stage.say(f"us-east is restored from the backup: {how}")
        stage.restore("us-east", hidden=hidden)
        stage.load("mixed", rate_per_s=10, for_s=10)
        stage.run(15)
        stage.converge(within_s=60)
        after = stage.replica_id("us-east")
        stage.expect(before != after, "us-east writes under a new id")
        stage.expect_value(stage.machines, "plan", "the second plan", "the second plan holds")
        stage.expect_value(stage.machines, "secret", None, "the secret is still gone")


@scenario("One store, two machines", simulator_only="it copies disks with their identity")
def cloned_node(stage: Stage) -> None:
    """A running node is copied, and both copies run.

    The first copy is a folder, which differs from the original. The second one is an image of the
    whole disk, which does not, so two machines have one replica id. What must hold: one of them, or
    both, take a new id before two writes get the same dot; or the fork is detected at the first
    contact and reported by an alarm, and every acknowledged write survives where it was made.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast")
    stage.load("mixed", rate_per_s=8, for_s=20)
    stage.run(10)
    stage.say("us-east is copied as a folder, and the copy started beside it")
    stage.clone("us-east", "us-east-copy")
    stage.run(10)
    stage.wait_until(
        lambda: stage.replica_id("us-east") != stage.replica_id("us-east-copy"),
        "replica id of its own for the copy",
    )
    stage.converge(within_s=60)
    stage.expect_write(
        "us-east-copy",
        "hello",
        "from the copy",
        "the copy writes under its own replica id",
        after_s=5,
    )

    stage.say("eu-west is copied as a whole disk: nothing on it distinguishes the two")
    stage.clone("eu-west", "eu-west-twin", hidden=True)
    stage.load("mixed", rate_per_s=10, for_s=10)
    stage.run(15)
    stage.wait_until(
        lambda: len({stage.replica_id(machine) for machine in stage.machines}) == 5,
        "replica id of its own for each of the five",
    )
    took_s = stage.converge(within_s=120)
    stage.say(f"all five agree after {took_s:.1f} s")
    stage.expect_value(stage.machines, "hello", "from the copy", "the copy's write has arrived")


@scenario(
    "Two versions in one cluster", simulator_only="there is no next version of the program yet"
)
def rolling_upgrade(stage: Stage) -> None:
    """A cluster is upgraded machine by machine, and two versions run side by side for a while.

    The new program has frames that the old one cannot parse. What must hold: two machines use the
    newest version that both support; no machine is excluded; work continues during the upgrade,
    however long it is half done; and a machine that returns to the old program still takes part.
    """
    machines = stage.start_regions("eu-west", "us-east", "ap-southeast", machines=2)
    stage.load("mixed", rate_per_s=10, for_s=60)
    for number, machine in enumerate(machines):
        stage.run(5)
        stage.say(f"{machine} gets the new program")
        stage.upgrade(machine)
        stage.run(3)
        stage.expect_write(
            machine, "upgraded", number, f"{machine} writes with the new program", after_s=2
        )
        stage.expect_value(machines, "upgraded", number, f"the write of {machine} has arrived")
    stage.say("eu-west-1 is set back to the old program")
    stage.upgrade("eu-west-1", 1)
    stage.run(3)
    stage.expect_write("eu-west-1", "set back", True, "eu-west-1 still writes", after_s=2)
    stage.agree(within_s=60)
