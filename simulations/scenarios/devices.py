"""Clocks are wrong, disks fail, and memory is short."""

from simulations.stage import Stage, scenario

_YEAR_S = 365 * 86_400
_NOTES = 160
_SMALL_BYTES = 50_000
"""About half of what the spaces of the workload ``tenants`` take unpacked."""


@scenario("Every clock is wrong", simulator_only="processes of one machine share its clock")
def clock_storm(stage: Stage) -> None:
    """Every clock is wrong in several ways, all the time.

    Clocks jump by a year in both directions, run a tenth too fast or too slow, and are set back
    during writes. What must hold: causality does not depend on clocks, so nothing is lost and all
    nodes converge; a write that was made after another was seen supersedes it, whatever the clocks
    show; and an alarm names each clock that is far from the others.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast", "us-west")
    stage.load("mixed", rate_per_s=8, for_s=40)
    stage.run(5)
    stage.say("the storm begins")
    stage.clock("us-east", jump_s=_YEAR_S)
    stage.clock("ap-southeast", jump_s=-_YEAR_S, drift_ppm=-100_000)
    stage.clock("us-west", drift_ppm=100_000)
    stage.run(10)

    stage.say("us-east, a year ahead, writes; then ap-southeast, a year behind, which has seen it")
    stage.write("us-east", "word", "from the future")
    stage.run(5)
    stage.expect_value("ap-southeast", "word", "from the future", "the word has arrived")
    stage.write("ap-southeast", "word", "from the past")
    stage.run(5)
    stage.expect_value(stage.machines, "word", "from the past", "the later value is shown")

    for _ in range(8):
        stage.clock(stage.random.choice(stage.machines), jump_s=stage.random.uniform(-3600, 3600))
        stage.run(2)
    took_s = stage.converge(within_s=60)
    stage.say(f"all agree after {took_s:.1f} s, and no two clocks do")
    stage.expect(stage.alarms("clock skew") > 0, "an alarm has named a wrong clock")


@scenario("Four disks, each broken in its own way", simulator_only="it needs disks with faults")
def disk_misery(stage: Stage) -> None:
    """One disk is slow, one is full, one fails every third fsync, and one is damaged.

    What must hold: writes that cannot be made durable are not acknowledged, and acknowledged writes
    are durable. A full disk refuses writes and serves reads. After a commit with an unknown result,
    a node determines the result before it continues. Damage is detected, reported, and repaired
    from other replicas.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast", "us-west")
    stage.write("us-east", "before", "the disk was full")
    stage.load("mixed", rate_per_s=8, for_s=50)
    stage.run(5)
    stage.say("eu-west's disk is slow, us-east's full, ap-southeast's fails now and then")
    stage.disk("eu-west", slow=100)
    stage.disk("us-east", full=True)
    stage.disk("ap-southeast", fails=0.3)
    stage.run(5)
    refused = stage.write("us-east", "while", "the disk is full")
    stage.run(15)
    stage.expect(not refused.ok, "us-east acknowledges nothing that it cannot keep")
    before = stage.read("us-east", "before")
    stage.expect(before == "the disk was full", "us-east still answers reads")

    stage.say("the last ten records on us-west's disk are damaged")
    stage.fault("rot", machine="us-west", records=10, for_us=2_000_000)
    stage.run(10)
    stage.say("all disks work again")
    stage.mend_disks()
    stage.run(10)
    stage.expect_write(
        "us-east", "after", "there is space again", "us-east writes again by itself", after_s=5
    )
    stage.agree(within_s=90)
    stage.expect(stage.alarms("store") > 0, "alarms have named the disks")


@scenario(
    "A region with a quarter of the others' memory",
    simulator_only="it needs a machine with little memory",
)
def small_region(stage: Stage) -> None:
    """One region has memory for a quarter of what the others write.

    What must hold: the small region takes in what fits, and lags with the rest, also after a crash.
    It refuses new writes and serves reads. After deletes in another region, it catches up by
    itself.
    """
    small = "ap-southeast"
    stage.start_regions("eu-west", "us-east", small)
    stage.fault("little_memory", machine=small, bytes=4_000, for_us=1_000_000_000)
    for number in range(_NOTES):
        stage.write("eu-west" if number % 2 else "us-east", f"note {number}", number)
        stage.run(0.1)
    stage.run(5)
    last = f"note {_NOTES - 1}"
    stage.expect(stage.read(small, "note 0") == 0, f"{small} serves what it has")
    stage.expect(stage.read(small, last) is None, f"{small} lags instead of running out of memory")

    stage.say(f"{small} crashes and starts again")
    stage.crash(small)
    stage.run(1)
    stage.restart(small)
    stage.run(20)
    refused = stage.write(small, "mine", 1)
    stage.run(2)
    stage.expect(stage.read(small, last) is None, f"{small} still lags after its start")
    stage.expect(not refused.ok, f"{small} refuses new writes")

    stage.say("most notes are deleted in another region")
    for number in range(_NOTES - 10):
        stage.do("us-east", "register", f"note {number}", "delete")
        stage.run(0.05)
    stage.run(300)
    stage.expect(stage.read(small, last) == _NOTES - 1, f"{small} has caught up by itself")
    stage.converge(within_s=60)


@scenario(
    "A newcomer with little memory follows by packing",
    simulator_only="it limits a node's memory to some kilobytes, and breaks its shelf",
)
def small_newcomer(stage: Stage) -> None:
    """A node joins a cluster whose many spaces take twice its memory.

    It gets them as a snapshot while they change, and later loses its shelf and crashes. What must
    hold: it packs the tables that are not in use, so it catches up and accepts writes without more
    memory; and neither a full nor a failing shelf loses anything.
    """
    stage.settings(unpacked_bytes=1 << 30, checkpoint_bytes=8_000, sync_log_bytes=0)
    stage.settings(sync__chunk_entries=5, sync__turn_bytes=500)
    stage.start_regions("eu-west", "us-east")
    stage.load("tenants", rate_per_s=30, for_s=8)
    stage.run(7)
    stage.say("a node with little memory joins")
    stage.add("small", "ap-southeast")
    stage.fault("little_memory", machine="small", bytes=_SMALL_BYTES, for_us=600_000_000)
    stage.run(2)
    stage.agree(within_s=30)

    stage.say("its shelf is full, and then fails")
    stage.load("tenants", rate_per_s=15, for_s=8)
    stage.fault("full_shelf", machine="small", for_us=2_000_000)
    stage.run(3)
    stage.fault("failing_shelf", machine="small", fails=0.2, for_us=2_000_000)
    stage.run(6)
    stage.expect(stage.reached("a node ended by its shelf") > 0, "a failed read has ended it")
    stage.agree(within_s=30)
    stage.expect_write(
        "small", "note", "from the small node", "the newcomer accepts writes", after_s=2
    )
    stage.expect(not stage.reached("a node short of memory"), "it has never paused replication")
