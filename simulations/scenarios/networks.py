"""Links between regions are slow, lossy, one-way or cut."""

from simulations.stage import Stage, scenario

_WEST = ("us-east", "us-west")
_EAST = ("ap-south", "ap-southeast")


@scenario("A link that comes and goes", real_pace=0.2)
def flapping_link(stage: Stage) -> None:
    """A link fails and recovers every other second, for a minute.

    What must hold: no node waits for ever on a stream that is half dead; each short period in which
    the link works brings both sides closer together; and the third region, whose links are fine, is
    not slowed down.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast")
    stage.load("mixed", rate_per_s=8, for_s=60)
    stage.run(5)
    stage.say("the link between eu-west and us-east begins to flap")
    for number in range(10):
        receipt = stage.write("eu-west", "turn", number)
        stage.flap("eu-west", "us-east", every_s=1.5, for_s=3)
        stage.run(0.5)
        stage.expect(receipt.ok, f"eu-west has acknowledged turn {number}")
    stage.say("the link is steady again")
    stage.agree(within_s=60)
    stage.expect_value(stage.machines, "turn", 9, "the last turn is known")


@scenario("A wide-area route that works one way only")
def one_way_wan(stage: Stage) -> None:
    """One region receives from all others, but nothing that it sends arrives.

    A route works in one direction only. What must hold: no node mistakes silence for agreement; the
    region's writes are kept there and arrive when the route works again; the others are not delayed
    by missing acknowledgements; and no unseen write is deleted.
    """
    stage.start_regions("eu-west", "us-east", "ap-southeast")
    stage.do("eu-west", "set", "topics", "add", "weather")
    stage.load("mixed", rate_per_s=8, for_s=50)
    stage.run(8)
    stage.say(
        "the others receive nothing from ap-southeast any more, which still receives from them"
    )
    stage.one_way(["eu-west", "us-east"], "ap-southeast")
    stage.run(5)
    isolated_write = stage.do("ap-southeast", "set", "topics", "add", "monsoon")
    cleared = stage.do("eu-west", "set", "topics", "remove", "weather")
    stage.run(30)
    stage.expect(isolated_write.ok and cleared.ok, "both sides keep writing")
    known = stage.read("eu-west", "topics", "set") or []
    stage.expect("monsoon" not in known, "eu-west has not received the monsoon")

    stage.say("the route works again")
    stage.heal()
    stage.agree(within_s=90)
    stage.expect_value(
        stage.machines, "topics", ["monsoon"], "only the monsoon is listed", datatype="set"
    )


@scenario("A region on a slow link", real_pace=0.2)
def slow_peer(stage: Stage) -> None:
    """One region is connected by a slow, lossy link.

    The link has 64 KiB per second, a loss of one packet in ten, and half a second of latency. What
    must hold: no other region is slowed down; the data that waits for the region stays within its
    limit; and the region catches up soon after the link has recovered.
    """
    stage.start_regions("eu-west", "us-east", "af-nairobi")
    stage.links("af-nairobi", loss=0.1, latency_ms=500, kib_per_s=64)
    stage.load("mixed", rate_per_s=20, for_s=40)
    stage.run(20)
    stage.expect_write(
        "eu-west", "news", "hot off the press", "eu-west is not slowed down", after_s=1
    )
    received = stage.read("us-east", "news")
    stage.expect(received == "hot off the press", "us-east receives the news within a second")
    stage.run(20)
    stage.say("the link is good again")
    stage.heal()
    stage.agree(within_s=60)


@scenario("One machine between two halves", real_pace=0.2)
def bridge_node(stage: Stage) -> None:
    """Two halves of the cluster can reach each other through one machine only.

    What must hold: writes of one half reach the other through the bridge, which forwards them
    without any configuration. A removal and an addition on different sides, made concurrently, both
    take effect. When the bridge fails, both halves keep working, and they converge after its
    return.
    """
    stage.start_regions("eu-west", *_WEST, *_EAST)
    stage.say("west and east reach each other through eu-west only")
    stage.cut(_WEST, _EAST)
    stage.load("mixed", rate_per_s=10, for_s=40)
    stage.run(10)
    stage.write("us-west", "telegram", "from west to east")
    stage.run(10)
    stage.expect_value(
        "ap-southeast", "telegram", "from west to east", "the telegram crosses the bridge"
    )

    stage.say("the bridge fails")
    stage.crash("eu-west")
    stage.do("us-east", "set", "guests", "add", "west")
    stage.do("ap-south", "set", "guests", "add", "east")
    stage.write("us-west", "side", "west")
    stage.write("ap-south", "side", "east")
    stage.run(15)
    stage.expect(stage.read("us-west", "side") == "west", "the west keeps working alone")
    stage.expect(stage.read("ap-southeast", "side") == "east", "the east keeps working alone")

    stage.say("the bridge is back")
    stage.restart("eu-west")
    took_s = stage.converge(within_s=90)
    stage.say(f"all agree after {took_s:.1f} s, across the bridge alone")
    stage.expect_value(
        stage.machines, "guests", ["east", "west"], "both guests are expected", datatype="set"
    )
    for machine in stage.machines:
        side = stage.reading(machine, "side")
        stage.expect(len(side.siblings) == 2, f"{machine} keeps both sides' values")


@scenario(
    "A snapshot over a bad link",
    simulator_only="real nodes keep at least a mebibyte of log, which a short load does not fill",
)
def late_snapshot(stage: Stage) -> None:
    """A machine that was away receives a snapshot over a bad link, while all others keep writing.

    The link loses packets, and the sender crashes in the middle of the transfer. What must hold:
    the snapshot is joined as a whole or not at all; the receiver's own writes survive it; and
    writes continue everywhere all the time.
    """
    stage.settings(sync_log_bytes=10_000, checkpoint_bytes=5_000)
    stage.start_regions("eu-west", "us-east", "ap-southeast")
    stage.load("mixed", rate_per_s=12, for_s=60)
    stage.run(10)
    stage.say("ap-southeast is switched off, and the others cut their logs")
    stage.stop("ap-southeast")
    stage.run(25)
    stage.say("it is back, on a bad link")
    stage.links("ap-southeast", loss=0.2, latency_ms=300, kib_per_s=24)
    stage.restart("ap-southeast")
    stage.run(1)
    own = stage.write("ap-southeast", "meanwhile", "written during the transfer")
    stage.run(1)
    stage.crash("eu-west")
    stage.run(2)
    stage.restart("eu-west")
    stage.run(25)
    stage.expect(own.ok, "ap-southeast writes while it is behind")
    stage.heal()
    stage.agree(within_s=90)
    stage.expect_value(
        stage.machines,
        "meanwhile",
        "written during the transfer",
        "what was written meanwhile is kept",
    )
