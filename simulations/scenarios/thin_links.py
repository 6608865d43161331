"""Large values and backlogs cross thin links. The checker ``traffic`` counts their bytes."""

from simulations.stage import Stage, scenario

_COUNTS_BYTES = "it counts bytes, and shares one line among links"
_REGIONS = ("eu-west", "us-east", "ap-south")


def _thin(stage: Stage, machine: str, kib_per_s: int) -> None:
    pairs = stage.links_of(machine)
    stage.fault("thin", pairs=pairs, bytes_per_s=kib_per_s << 10, for_us=3_600_000_000)


def _write_pages(stage: Stage, machine: str, count: int) -> None:
    for number in range(count):
        stage.write_noise(machine, f"page {number}", 100_000)


@scenario("A large value on a line of 128 kbit/s", simulator_only=_COUNTS_BYTES)
def large_value_on_thin_line(stage: Stage) -> None:
    """A value of a megabyte takes a minute, three times as long as a connection may be silent.

    What must hold: the connection stays; the value and the write after it arrive; and when the
    connection breaks, the value goes on where it was.
    """
    stage.allow_large_values()
    stage.start_regions("eu-west", "ap-south")
    _thin(stage, "ap-south", 16)
    stage.write_noise("eu-west", "scan", 1_000_000)
    stage.write("eu-west", "city", "Rome")
    stage.run(40)
    stage.say("the connection breaks")
    stage.fault("reset", pairs=stage.links_of("ap-south"))
    stage.agree(within_s=35)
    stage.expect(stage.read("ap-south", "city") == "Rome", "the later write has arrived")


@scenario("A backlog for a region on a thin line", simulator_only=_COUNTS_BYTES)
def backlog_on_thin_line(stage: Stage) -> None:
    """One region writes 3 MB at once; another has them at once, and the third has 1 Mbit/s.

    What must hold: the third region does not ask the second for what the first is sending, and its
    own writes are acknowledged within two seconds meanwhile, also over the full connection.
    """
    stage.allow_large_values()
    stage.start_regions(*_REGIONS)
    _thin(stage, "ap-south", 125)
    _write_pages(stage, "eu-west", 30)
    stage.run(5)
    stage.write("ap-south", "city", "Rome")
    stage.wait_until(lambda: stage.is_acknowledged("ap-south"), "acknowledgements", within_s=2)
    stage.agree(within_s=22)


@scenario("A region returns to a backlog, and another joins", simulator_only=_COUNTS_BYTES)
def return_and_join_on_thin_lines(stage: Stage) -> None:
    """A region that was away, and then a new one, fetch 3 MB that two peers hold, at 1 Mbit/s.

    What must hold: each gets the data once.
    """
    stage.allow_large_values()
    stage.start_regions(*_REGIONS)
    stage.stop("ap-south")
    _write_pages(stage, "eu-west", 30)
    stage.run(5)
    _thin(stage, "ap-south", 125)
    stage.restart("ap-south")
    stage.agree(within_s=30)
    stage.add("laptop", "us-west")
    _thin(stage, "laptop", 125)
    stage.agree(within_s=30)


@scenario("A snapshot over a line that keeps breaking", simulator_only=_COUNTS_BYTES)
def snapshot_over_breaking_line(stage: Stage) -> None:
    """A new machine fetches a state of 3 MB at 256 kbit/s, and loses its connections every 15 s.

    What must hold: the transfer goes on where it was, although no connection lasts for a fifth of
    it.
    """
    stage.allow_large_values(checkpoint_bytes=1 << 16, sync_log_bytes=0, fetches_history=False)
    stage.start_regions("eu-west", "us-east")
    _write_pages(stage, "eu-west", 30)
    stage.run(10)
    stage.add("laptop", "ap-south")
    _thin(stage, "laptop", 32)
    for _ in range(5):
        stage.run(15)
        stage.fault("reset", pairs=stage.links_of("laptop"))
    stage.agree(within_s=35)
    stage.expect(stage.reached("a snapshot resumed") >= 4, "the snapshot was resumed each time")


@scenario("Two laptops behind routers", simulator_only=_COUNTS_BYTES)
def laptops_behind_routers(stage: Stage) -> None:
    """Two machines can only dial out, and one of them has a thin line.

    What must hold: a reachable machine forwards the large values of each to the other, once.
    """
    stage.allow_large_values()
    stage.start_regions(*_REGIONS)
    hidden = [[one, laptop] for one in _REGIONS for laptop in _REGIONS[1:] if one != laptop]
    stage.fault("routers", pairs=hidden, for_us=3_600_000_000)
    stage.fault("reset", pairs=stage.links_of("ap-south"))
    _thin(stage, "ap-south", 125)
    stage.run(5)
    _write_pages(stage, "us-east", 20)
    stage.write_noise("ap-south", "scan", 1_000_000)
    stage.agree(within_s=25)
