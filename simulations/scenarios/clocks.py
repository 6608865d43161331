"""Clocks are wrong and are corrected, and lifetimes end while regions are apart."""

from simulations.stage import SPACE, Stage, scenario

_REGIONS = "eu-west", "us-east", "ap-southeast"
_HOUR_S = 3_600
_DAY_S = 24 * _HOUR_S
_SHARED_CLOCK = "processes of one machine share its clock"


def _write_for(stage: Stage, machine: str, key: str, lifetime_s: int) -> None:
    row = [list(SPACE), "register", key, "set", ["alive"], {"ttl_ms": lifetime_s * 1_000}]
    stage.ask(machine, "write", operations=[row])


def _publish(stage: Stage, machine: str) -> None:
    stage.do(machine, "stream", "orders", "publish", machine, "note", "", {}, "")


def _keep_events_for_a_week(stage: Stage) -> None:
    stage.ask(stage.machines[0], "policy", space=list(SPACE), events_days=7)


@scenario("Each clock in turn is a month ahead", simulator_only=_SHARED_CLOCK)
def clock_ahead_and_corrected(stage: Stage) -> None:
    """One clock after the other is a month ahead for a minute, also across a restart.

    What must hold: no value and no event of the last week is deleted. A value that is written under
    the wrong clock or after its correction lives as long as was asked, and no longer.
    """
    stage.start_regions(*_REGIONS)
    _keep_events_for_a_week(stage)
    for region in _REGIONS:
        _write_for(stage, region, f"cart of {region}", 7 * _DAY_S)
        _publish(stage, region)
    stage.run(20)
    for region in _REGIONS:
        stage.say(f"the clock of {region} is a month ahead")
        stage.clock(region, jump_s=30 * _DAY_S)
        stage.run(1)
        _write_for(stage, region, "lock", 20)
        stage.run(29)
        stage.expect(not stage.stores(region, "lock"), "a lock of 20 s is removed after 29 s")
        stage.stop(region)
        stage.restart(region)
        stage.run(40)
        stage.correct_clock(region)
        _write_for(stage, region, "lock", 20)
        stage.run(19)
        stage.expect_value(
            _REGIONS, "lock", "alive", "after the correction, a lock of 20 s lasts for 19 s"
        )
        stage.run(30)
    for region in _REGIONS:
        stage.expect_value(_REGIONS, f"cart of {region}", "alive", "the cart is kept")


@scenario("A node starts a month in the past", simulator_only=_SHARED_CLOCK)
def clock_behind_after_restart(stage: Stage) -> None:
    """A node restarts with its clock a month behind, takes writes, and is corrected.

    What must hold: its values and events are dated by the time of the others, so they are not
    deleted as if they were a month old.
    """
    stage.start_regions(*_REGIONS)
    _keep_events_for_a_week(stage)
    stage.run(5)
    stage.stop("ap-southeast")
    stage.run(_HOUR_S)
    stage.clock("ap-southeast", jump_s=-30 * _DAY_S)
    stage.restart("ap-southeast")
    stage.run(25)
    _write_for(stage, "ap-southeast", "session", 600)
    _publish(stage, "ap-southeast")
    stage.run(5)
    stage.correct_clock("ap-southeast")
    stage.run(590)
    stage.expect_value(
        _REGIONS, "session", "alive", "a session of ten minutes lasts for ten minutes"
    )
    stage.run(15)
    stage.expect(not stage.stores("eu-west", "session"), "the session is removed after them")


@scenario("A clock jumps while its region is cut off", simulator_only=_SHARED_CLOCK)
def clock_ahead_without_a_witness(stage: Stage) -> None:
    """A region is cut off, and its clock jumps a month ahead for five minutes.

    What must hold: the region deletes nothing for the jump, although no peer contradicts it.
    """
    stage.start_regions(*_REGIONS)
    stage.load("leases", rate_per_s=2, for_s=60)
    stage.run(20)
    stage.cut("eu-west")
    stage.run(45)
    _write_for(stage, "eu-west", "draft", _HOUR_S)
    stage.run(1)
    stage.clock("eu-west", jump_s=30 * _DAY_S)
    stage.run(300)
    stage.correct_clock("eu-west")
    stage.heal()
    stage.agree()
    stage.expect(stage.read("us-east", "draft") == "alive", "the draft of an hour is there")


@scenario("A cart is prolonged beyond a partition", simulator_only="it looks into a node's state")
def prolonged_in_a_partition(stage: Stage) -> None:
    """Two values end while their writer is cut off; another region prolongs one of them in time.

    What must hold: the prolonged value survives the partition and a restart of its writer. The
    other is removed when the regions meet, and one that no other region can hold before that.
    """
    stage.start_regions(*_REGIONS)
    _write_for(stage, "eu-west", "cart", 60)
    _write_for(stage, "eu-west", "forgotten", 60)
    stage.run(5)
    stage.cut("eu-west")
    stage.run(25)
    prolonged = stage.do("us-east", "register", "cart", "prolong", _DAY_S * 1_000)
    stage.run(90)
    stage.expect(prolonged.ok, "us-east has acknowledged the prolongation")
    _write_for(stage, "eu-west", "local", 10)
    stage.run(50)
    stage.expect(not stage.stores("eu-west", "local"), "what only eu-west has held is removed")
    stage.crash("eu-west")
    stage.restart("eu-west")
    stage.run(90)
    stage.heal()
    stage.agree()
    stage.run(25)
    stage.expect_value(_REGIONS, "cart", "alive", "the prolonged cart is kept")
    stage.expect(not stage.stores("us-east", "forgotten"), "the other value is removed")
