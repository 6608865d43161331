"""Consumers in several regions share one group."""

from simulations.stage import Stage, scenario

_LOAD_S = 50


def _expect_progress(stage: Stage, region: str) -> None:
    """Publish an event in a region, and wait until all buckets there have passed it."""
    marker = stage.do(region, "stream", "orders", "publish", "marker")
    took_s = stage.wait_until(
        lambda: stage.has_committed(region, "orders", "billing", marker),
        f"the group's progress in {region}",
    )
    stage.say(f"all buckets in {region} have passed a new event after {took_s:.1f} s")


@scenario(
    "A consumer group outlives a partition and the death of a region",
    simulator_only="it sets a clock, and drives its consumers step by step",
)
def shared_group(stage: Stage) -> None:
    """Consumers in three regions share a group, while they fail, close, die and move.

    One region has a clock that is ahead, one is cut off for a while, and then one dies. What must
    hold: no event is skipped, the events of a key are handled in their order, and all buckets go on
    on both sides of the partition and without the dead region.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast")
    stage.clock("ap-southeast", jump_s=20)
    for region in stage.machines:
        stage.load("groups", rate_per_s=8, for_s=_LOAD_S, clients=1, on=region)
    ends_s = stage.now_s + _LOAD_S
    stage.run(3)
    _expect_progress(stage, "eu-west")
    stage.say("us-east is cut off")
    stage.cut("us-east")
    _expect_progress(stage, "us-east")
    _expect_progress(stage, "ap-southeast")
    stage.say("us-east is back, and eu-west dies")
    stage.heal()
    stage.crash("eu-west", silent=True)
    _expect_progress(stage, "us-east")
    stage.restart("eu-west")
    stage.run(max(0, ends_s - stage.now_s))
    stage.agree(within_s=120)
