"""Machines and regions fail, stay away, and return."""

from simulations.stage import Stage, scenario

_HOUR_US = 3_600_000_000
_DAY_S = 86_400
_LOST = ("us-west", "sa-east", "ap-south")


@scenario("A region goes dark, and comes back")
def region_loss(stage: Stage) -> None:
    """A whole region loses power while agents work, and returns.

    There are three regions with two machines each. One region goes dark without notifying its
    peers. What must hold: the other two keep working, also for writes that wait for a majority of
    the regions; everything that the lost region had acknowledged is there when it returns; and all
    six machines converge soon afterwards.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast", machines=2)
    stage.load("mixed", rate_per_s=10, for_s=50)
    stage.run(10)
    stage.expect_write(
        "us-east-1",
        "last words",
        "we saw it coming",
        "us-east has acknowledged its last words",
        after_s=2,
    )

    stage.say("us-east loses power")
    stage.crash("us-east", silent=True)
    stage.run(3)
    stage.expect_write(
        "eu-west-1", "headline", "us-east is dark", "eu-west keeps writing", after_s=25
    )
    stage.expect_value("ap-southeast-2", "headline", "us-east is dark", "the headline has arrived")

    stage.say("the power is back")
    stage.restart("us-east")
    stage.run(10)
    stage.agree(within_s=60)
    stage.expect_value(
        stage.machines, "last words", "we saw it coming", "the last words of us-east are known"
    )


@scenario("All machines restart at once", real_pace=0.2)
def thundering_rejoin(stage: Stage) -> None:
    """Twelve machines lose power at once, and all return in the same second.

    What must hold: the machine that starts first does not found a second cluster; no node is
    fenced, evicted or forgotten; crossing connections end with one stream per pair; and everything
    that was acknowledged before is there, although no node kept running.
    """
    machines = stage.start_regions(
        "eu-west", "us-east", "ap-southeast", machines=1 if stage.real else 4
    )
    stage.load("mixed", rate_per_s=10, for_s=10)
    stage.run(8)
    notes = {machine: stage.write(machine, f"of {machine}", machine) for machine in machines}
    stage.run(1)
    for machine, note in notes.items():
        stage.expect(note.ok, f"{machine} has acknowledged a note")
    stage.say("all lose power")
    ids = {stage.replica_id(machine) for machine in machines}
    stage.crash(machines, silent=True)
    stage.run(20)
    stage.say("all are back")
    stage.restart(machines)
    stage.load("mixed", rate_per_s=10, for_s=10)
    stage.run(10)
    stage.agree(within_s=60)
    stage.expect(
        {stage.replica_id(m) for m in machines} == ids, "all machines keep their replica ids"
    )
    for machine in machines:
        stage.expect_value(machines[0], f"of {machine}", machine, f"the note of {machine} is there")


@scenario("Back after a month", simulator_only="it takes a month")
def month_offline(stage: Stage) -> None:
    """A machine is away for a month, much longer than any log is kept, and returns.

    What must hold: its peers cut their logs, but keep everything that it will need; it catches up
    with a snapshot, not with the log; it does not bring back entries that were deleted meanwhile;
    its own last writes reach all nodes; and an element that it removed in its last minute stays
    removed.
    """
    # Idle streams are checked once an hour, so that the month passes quickly.
    stage.settings(
        sync_log_bytes=20_000,
        checkpoint_bytes=10_000,
        sync__ping_us=_HOUR_US,
        sync__digest_us=_HOUR_US,
        sync__silence_us=3 * _HOUR_US,
    )
    stage.regions("eu-west", "us-east", "ap-southeast")
    stage.start(topology="star")
    stage.do("eu-west", "set", "crew", "add", "Ada")
    stage.do("eu-west", "set", "crew", "add", "Bob")
    stage.write("eu-west", "to be deleted", "an old plan")
    stage.load("mixed", rate_per_s=8, for_s=10)
    stage.run(15)
    stage.converge(within_s=30)

    stage.say("ap-southeast is cut off, makes two more writes, and is switched off for a month")
    stage.cut("ap-southeast")
    stage.do("ap-southeast", "set", "crew", "remove", "Bob")
    stage.expect_write(
        "ap-southeast",
        "note",
        "written in the dark",
        "ap-southeast has acknowledged its note",
        after_s=1,
    )
    stage.stop("ap-southeast")
    stage.heal()

    stage.do("us-east", "register", "to be deleted", "delete")
    for _ in range(30):
        stage.load("mixed", rate_per_s=10, for_s=6, on=["eu-west", "us-east"])
        stage.run(_DAY_S)
    stage.say("a month has passed")

    stage.restart("ap-southeast")
    stage.agree(within_s=300)
    stage.expect_value(stage.machines, "to be deleted", None, "the old plan is gone")
    stage.expect_value(stage.machines, "note", "written in the dark", "the note has arrived")
    stage.expect_value(stage.machines, "crew", ["Ada"], "only Ada is on the crew", datatype="set")


@scenario("Half of the cluster dies, and is replaced", real_pace=0.3)
def half_the_cluster_dies(stage: Stage) -> None:
    """Three of six machines are lost for good with their disks, and three new ones replace them.

    What must hold: every acknowledged write that had reached a survivor is kept; the survivors keep
    working without intervention; the dead are evicted by an operator's decision, not by a timer;
    and the new machines join and receive everything.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast", *_LOST)
    stage.write("sa-east", "will", "keep this")
    stage.load("mixed", rate_per_s=10, for_s=15)
    stage.run(20)
    stage.converge(within_s=30)
    stage.say("us-west, sa-east and ap-south are destroyed")
    stage.crash(_LOST, silent=True)
    stage.run(5)
    for machine in _LOST:
        stage.evict(machine, by="eu-west", forced=True)
        stage.run(10)
    stage.load("mixed", rate_per_s=8, for_s=20, on=["eu-west", "us-east", "ap-southeast"])
    stage.run(10)
    stage.say("new machines replace them")
    for machine in _LOST:
        stage.add(f"new-{machine}", machine)
    stage.run(15)
    stage.agree(within_s=120)
    stage.expect_value(
        filter(stage.is_up, stage.machines), "will", "keep this", "the write of sa-east is kept"
    )
