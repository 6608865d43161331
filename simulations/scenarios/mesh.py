"""Nodes find each other by the mesh while machines, keys and datagrams fail."""

from simulations.stage import Stage, scenario

_SECOND_US = 1_000_000
_HOUR_US = 3_600_000_000
_HALF_HOUR_S = 1_800
_DAY_S = 86_400


@scenario(
    "The whole mesh restarts at once",
    simulator_only="with real processes, joining by the mesh is an end-to-end test",
)
def mass_restart(stage: Stage) -> None:
    """Six machines in two regions lose power at once, and all start again in the same moment.

    What must hold: no member stays listed as dead, and no node is alone in a mesh of its own;
    within a minute, every node lists all others with their new generations; and everything that was
    acknowledged before is there.
    """
    machines = stage.start_regions("eu-west", "us-east", machines=3, by="mesh")
    stage.gather()
    notes = {machine: stage.write(machine, f"of {machine}", machine) for machine in machines}
    stage.run(5)
    for machine, note in notes.items():
        stage.expect(note.ok, f"{machine} has acknowledged a note")
    stage.say("all lose power")
    stage.crash(machines, silent=True)
    stage.run(30)
    stage.say("all are back")
    stage.restart(machines)
    took_s = stage.gather()
    stage.say(f"all nodes list each other after {took_s:.1f} s")
    stage.expect(took_s <= 60, "all nodes list each other within a minute")
    stage.converge(within_s=30)
    for machine in machines:
        stage.expect_value(machines[0], f"of {machine}", machine, f"the note of {machine} is there")


@scenario(
    "Datagrams are blocked",
    simulator_only="blocking datagrams alone takes a firewall; the namespace test has one",
)
def blocked_datagrams(stage: Stage) -> None:
    """A firewall blocks datagrams for half an hour, and then streams too.

    What must hold: while streams pass, no node is considered dead, and writes reach every node;
    when nothing passes any more, the node behind the firewall is detected as missing; once the
    firewall is open again, every node lists all others.
    """
    stage.start_regions("eu-west", machines=4, by="mesh")
    stage.gather()
    behind, *others = stage.machines
    stage.say(f"datagrams from and to {behind} are blocked")
    stage.fault("streams_only", pairs=stage.links_of(behind), for_us=2 * _HALF_HOUR_S * 1_000_000)
    for _ in range(30):
        stage.run(_HALF_HOUR_S / 30)
        shown = all(len(stage.shown(machine)) == 3 for machine in stage.machines)
        stage.expect(shown, "every node lists all others")
    stage.write(behind, "note", "through the firewall")
    stage.converge(within_s=30)
    stage.expect_value(others[0], "note", "through the firewall", "the note passed the firewall")
    stage.say("streams are blocked too")
    stage.cut(behind)
    stage.wait_until(
        lambda: all(behind not in stage.shown(other) for other in others),
        "mesh without it",
        within_s=180,
    )
    stage.say("the firewall is open again")
    stage.heal()
    took_s = stage.gather()
    stage.expect(took_s <= 120, "all nodes list each other within two minutes")


@scenario(
    "A key rotation without one machine",
    simulator_only="with real processes, rotation is an end-to-end test",
)
def rotating_keys(stage: Stage) -> None:
    """Keys are rotated twice; one machine is down the first time, another cut off the second time.

    What must hold: the rotation completes without the absent machine; when that returns, its
    removed key still opens streams, through which it fetches the new ring; at the end all machines
    have one ring, list each other, and hold the same data.
    """
    stage.start_regions("eu-west", "us-east", machines=3, by="swift sealed")
    stage.gather()
    for absent, down in (("eu-west-3", True), ("us-east-2", False)):
        stage.say(f"{absent} is away, and the keys are rotated")
        # Long enough for the other machines to declare it dead, and to rotate without it.
        stage.fault(
            "rotate_keys",
            absent=absent,
            down=down,
            every_us=40 * _SECOND_US,
            for_us=240 * _SECOND_US,
        )
        stage.run(230)
        stage.expect(absent not in stage.shown("eu-west-1"), f"{absent} is listed as dead")
        stage.run(15)
        took_s = stage.gather()
        stage.say(f"all nodes list each other after {took_s:.1f} s, with one ring")
    for step in ("install", "use", "remove"):
        times = stage.reached(f"a key rotated: {step}")
        stage.expect(times == 2, f"a key was rotated twice: {step}")
    stage.write("eu-west-3", "note", "after all")
    stage.converge(within_s=60)
    stage.expect_value("us-east-2", "note", "after all", "the note has arrived")


@scenario(
    "A region loses its gateways",
    simulator_only="with real processes, joining by the mesh is an end-to-end test",
)
def gateway_lost(stage: Stage) -> None:
    """Both gateways of a region die, one after the other, and other machines replace them.

    What must hold: the other region keeps listing the live members there, and lists the dead ones
    as dead; writes of a remaining machine reach every node in the other region; when the two
    return, the gateways are settled again and no member is listed twice.
    """
    stage.start_regions("eu-west", "us-east", machines=4, by="mesh")
    stage.gather()
    ids = sorted((stage.replica_id(machine), machine) for machine in stage.named("us-east"))
    gateways, others = [machine for _, machine in ids[:2]], [machine for _, machine in ids[2:]]
    for gateway in gateways:
        stage.say(f"{gateway} loses power")
        stage.crash(gateway, silent=True)
        stage.run(20)
    note = stage.write(others[-1], "note", "without gateways")
    stage.wait_until(
        lambda: all(
            stage.read(machine, "note") == "without gateways"
            for machine in stage.machines
            if stage.is_up(machine)
        ),
        "note everywhere",
        within_s=240,
    )
    stage.expect(note.ok, f"{others[-1]} has acknowledged its note")
    took_s = stage.gather()
    stage.say(f"all nodes list exactly the running ones after {took_s:.1f} s")
    for machine in stage.named("eu-west"):
        shown = [name for name in stage.shown(machine) if name.startswith("us-east")]
        stage.expect(shown == sorted(others), f"{machine} lists the live members of us-east")
    stage.restart(gateways)
    took_s = stage.gather()
    stage.say(f"all nodes list each other after {took_s:.1f} s")
    stage.converge(within_s=60)


@scenario("Back in the mesh after a month", simulator_only="it takes a month", slow=True)
def mesh_month_offline(stage: Stage) -> None:
    """A machine is off for a month. The other one removes it from its mesh, and is stopped as well.

    What must hold: a member that has been dead for a day is no longer listed, but still sought;
    after a month, each node finds the other by its stored peers; within a minute both list each
    other, and each receives what the other had written alone.
    """
    # Idle streams are checked once an hour, so that the month passes quickly.
    stage.settings(sync__ping_us=_HOUR_US, sync__digest_us=_HOUR_US, sync__silence_us=3 * _HOUR_US)
    stage.start_regions("eu-west", "ap-southeast", by="mesh")
    stage.gather()
    stage.run(40)
    stage.say("ap-southeast is cut off, notes something, and is switched off")
    stage.cut("ap-southeast")
    stage.expect_write(
        "ap-southeast",
        "note",
        "written in the dark",
        "ap-southeast has acknowledged its note",
        after_s=1,
    )
    stage.crash("ap-southeast")
    stage.heal()
    stage.run(1.1 * _DAY_S)
    stage.expect(stage.shown("eu-west") == [], "eu-west lists no other node")
    stage.write("eu-west", "note of the other", "written alone")
    stage.run(1)
    stage.stop("eu-west")
    stage.run(29 * _DAY_S)
    stage.restart("eu-west")
    stage.run(300)
    stage.say("a month has passed")
    stage.restart("ap-southeast")
    took_s = stage.gather()
    stage.say(f"all nodes list each other after {took_s:.1f} s")
    stage.expect(took_s <= 60, "both nodes list each other within a minute")
    stage.converge(within_s=60)
    stage.expect_value(stage.machines, "note", "written in the dark", "the note is kept")
    stage.expect_value(
        stage.machines, "note of the other", "written alone", "the other note is kept"
    )
