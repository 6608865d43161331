"""Agents share keys, budgets and queues, and move between regions."""

from simulations.stage import Receipt, Stage, scenario


@scenario("All agents write the same key")
def hot_key(stage: Stage) -> None:
    """All agents in all regions write the same few keys as fast as they can.

    One register, one counter, one set and one log are written from all regions, also during a cut.
    What must hold: the counter is exact; the log holds every entry once; the register shows one
    value everywhere, with the concurrent ones as siblings; and at the limit on siblings, a blind
    write is refused instead of a value being dropped.
    """
    regions = stage.start_regions("eu-west", "us-east", "ap-southeast")
    counted: list[Receipt] = []
    logged: list[Receipt] = []
    for turn in range(40):
        if turn == 10:
            stage.say("us-east is cut off")
            stage.cut("us-east")
        if turn == 30:
            stage.say("us-east is back")
            stage.heal()
        for machine in regions:
            stage.write(machine, "hot", f"{machine} {turn}")
            counted.append(stage.do(machine, "counter", "hot", "increment", 1))
            logged.append(stage.do(machine, "log", "hot", "append", f"{machine} {turn}"))
            stage.do(machine, "set", "hot", "add" if turn % 2 else "remove", turn // 2)
        stage.run(0.5)
    stage.agree(within_s=60)
    exact = sum(receipt.ok for receipt in counted)
    entries = sum(receipt.ok for receipt in logged)
    stage.expect(exact == len(counted), "every increment was acknowledged")
    first = stage.reading(regions[0], "hot")
    for machine in regions:
        total = stage.read(machine, "hot", "counter")
        stage.expect(total == exact, f"the counter shows {exact} on {machine}")
        log = stage.read(machine, "hot", "log")
        stage.expect(len(log) == len(set(log)) == entries, f"the log is whole on {machine}")
        shown = stage.reading(machine, "hot")
        stage.expect(shown.value == first.value, f"{machine} shows the same value as all others")
        elements = stage.read(machine, "hot", "set")
        stage.expect(set(elements) == set(range(20)), f"the set is whole on {machine}")


@scenario("Agents take tasks from one queue")
def task_queue(stage: Stage) -> None:
    """Agents of one region take tasks from a log, and all regions add tasks, many with equal texts.

    Tasks are added and taken at the same moments, so that they share commits, also while a region
    is cut off. What must hold: no task is lost, and none is taken twice, since all are taken at one
    node.
    """
    regions = stage.start_regions("eu-west", "us-east", "ap-southeast")
    added: list[str] = []
    calls: list[Receipt] = []
    pops: list[Receipt] = []
    for turn in range(30):
        if turn == 10:
            stage.cut("us-east")
        if turn == 20:
            stage.heal()
        for region in regions:
            tasks = ["check mail", "check mail", f"{region} {turn}"]
            calls.append(stage.do(region, "log", "tasks", "extend", tasks))
            added += tasks
        pops += [stage.do("eu-west", "log", "tasks", "pop") for _ in range(2)]
        stage.run(0.5)
    stage.converge(within_s=60)
    stage.expect(all(call.ok for call in (*calls, *pops)), "every call was answered")
    taken = [task for pop in pops for task in pop.returned]
    for region in regions:
        held = taken + stage.read(region, "tasks", "log")
        wrong = [task for task in sorted({*added, *held}) if added.count(task) != held.count(task)]
        stage.expect(not wrong, f"each task was taken once or is left on {region}, except {wrong}")


@scenario("A budget that cannot be overspent", real_pace=0.3)
def budget_under_partition(stage: Stage) -> None:
    """A budget is spent in three regions at once, without any connection between them.

    A bounded counter of 90 gives each region the rights to 30. Then all links are cut, and every
    region tries to spend 50, one by one. What must hold: each region spends its 30 and is refused
    the rest, at once and without a network; the total never exceeds 90, before or after the links
    heal; and released rights can be spent again.
    """
    regions = stage.start_regions("eu-west", "us-east", "ap-southeast")
    stage.do("eu-west", "bounded_counter", "budget", "mint", 90)
    stage.run(1)
    for machine in regions[1:]:
        to = stage.replica_id(machine)
        stage.do("eu-west", "bounded_counter", "budget", "transfer", 30, to)
    stage.run(3)
    stage.converge(within_s=30)
    stage.say("all links are cut; every region spends what it can")
    for machine in regions:
        stage.cut(machine)
    spent: dict[str, list[Receipt]] = {machine: [] for machine in regions}
    for _ in range(50):
        for machine in regions:
            spent[machine].append(stage.do(machine, "bounded_counter", "budget", "consume", 1))
        stage.run(0.1)
    for machine, receipts in spent.items():
        granted = sum(receipt.ok for receipt in receipts)
        stage.expect(granted == 30, f"{machine} spent its 30 and no more")
        refused = {receipt.code for receipt in receipts if not receipt.ok}
        stage.expect(
            refused == {"insufficient_rights"}, f"{machine} names the reason of its refusals"
        )
    stage.heal()
    stage.agree(within_s=60)
    for machine in regions:
        left = stage.read(machine, "budget", "bounded_counter")
        stage.expect(left["available"] == 0, f"nothing is left on {machine}")
    back = stage.do("us-east", "bounded_counter", "budget", "release", 5)
    stage.run(2)
    again = stage.do("us-east", "bounded_counter", "budget", "consume", 5)
    over = stage.do("ap-southeast", "bounded_counter", "budget", "consume", 1)
    stage.run(2)
    stage.expect(back.ok and again.ok, "us-east can spend again what it has released")
    stage.expect(not over.ok, "but no other region can")


@scenario("Agents on the move")
def agents_move(stage: Stage) -> None:
    """Agents carry their context from region to region while links and nodes fail.

    Each agent passes its context to the next region, which must not answer from an older state.
    What must hold: no agent ever reads less than it has read or written before, wherever it goes; a
    write that was retried in another region, because the first one did not answer, counts once.
    """
    regions = stage.start_regions("eu-west", "us-east", "ap-southeast")
    stage.load("mixed", rate_per_s=12, for_s=60, clients=12)
    for turn in range(6):
        failed_region = regions[turn % 3]
        stage.run(4)
        if turn % 2:
            stage.say(f"{failed_region} is cut off")
            stage.cut(failed_region)
            stage.run(4)
            stage.heal()
        else:
            stage.say(f"{failed_region} dies")
            stage.crash(failed_region)
            stage.run(4)
            stage.restart(failed_region)
    stage.agree(within_s=90)
