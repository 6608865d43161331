"""Fifty regions, and five hundred nodes."""

from simulations.region_latency import REGIONS
from simulations.stage import Stage, scenario

_ASIA = tuple(name for name in REGIONS if name.startswith("ap-"))


@scenario("Fifty regions", simulator_only="fifty processes are too many for one machine", slow=True)
def internet_scale(stage: Stage) -> None:
    """Fifty regions with one node each have the latencies of the real globe.

    Clients write in all of them, and two continents are cut off from each other for a while. What
    must hold: everything that holds for three regions; a write reaches the other side of the earth
    within a second or two; and the fifty nodes converge within a minute after the cut.
    """
    stage.regions(*REGIONS)
    stage.start(topology="hubs")
    stage.load("registers", rate_per_s=4, for_s=8)
    stage.run(2)
    stage.write("ap-auckland", "antipodes", "good morning")
    stage.run(3)
    greeting = stage.read("eu-madrid", "antipodes")
    stage.expect(
        greeting == "good morning", "Auckland's write has reached Madrid within three seconds"
    )
    stage.say("Asia and the Pacific are cut off from the rest of the world")
    stage.cut(_ASIA)
    stage.run(5)
    stage.say("the cables are repaired")
    stage.heal()
    took_s = stage.converge(within_s=60)
    stage.say(f"all fifty agree after {took_s:.1f} s")


@scenario(
    "Five hundred nodes",
    simulator_only="five hundred processes are too many for one machine",
    slow=True,
)
def five_hundred_nodes(stage: Stage) -> None:
    """Five hundred nodes run in fifty regions, ten in each.

    Only the first machine is configured as a peer; all nodes learn of the others through it. What
    must hold: all of them become members of one cluster; each write reaches all nodes, forwarded by
    a node without any configuration for that; and the cost of membership grows slowly enough for
    the run to end within minutes.
    """
    stage.regions(*REGIONS, machines=10)
    stage.start(topology="star")
    stage.say("five hundred machines are one cluster")
    for number, region in enumerate(REGIONS):
        if number % 10 == 0:
            stage.write(f"{region}-7", f"from {region}", number)
    took_s = stage.converge(within_s=120)
    stage.say(f"all five hundred agree after {took_s:.1f} s")
    stage.expect_value(stage.machines[::37], "from eu-west", 0, "the write of eu-west has arrived")
