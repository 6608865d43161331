"""Short-lived members come and go around three lasting regions."""

from simulations.stage import Receipt, Stage, scenario

_REGIONS = ("eu-west", "us-east", "ap-southeast")
_WORKLOADS = ("tasks", "budgets", "streams", "erasure")
_QUEUE = ["stage", "tasks"]
_SILENCE_S = 20
_ABSENCE_S = 10
_PATIENCE_S = 6 * _SILENCE_S
_WAVE = 5
_RIGHTS = 2
_TOKEN_CHARACTERS = 300


@scenario("Members come and go", simulator_only="it removes machines within a virtual moment")
def members_come_and_go(stage: Stage) -> None:
    """Twenty short-lived members join in waves, work, and go. No operator gives a command.

    Members retire, are killed or lose power, every second wave during a partition. Some return
    after their eviction. What must hold: no write that reached a lasting member is lost, and a
    member that retires or returns loses none at all; every erasure completes; the tasks of former
    members are handed out; no budget is overspent; the lasting members keep their ids, are the only
    members at the end, and give short contexts.
    """
    come_and_go(stage, 20, by="swift")


@scenario("A thousand members come and go", simulator_only="it takes hours", slow=True)
def thousand_members_come_and_go(stage: Stage) -> None:
    """A thousand short-lived members come and go, with configured peers and a lighter load.

    What must hold: all that holds in ``members_come_and_go``.
    """
    # Newcomers get a snapshot and no history, and nodes group their commits and acknowledgements.
    stage.settings(fetches_history=False, sync_log_bytes=16_000)
    stage.settings(linger_us=200_000, sync__acknowledge_us=300_000)
    come_and_go(stage, 1_000, rate_per_s=0.25)


@scenario("Members die all the time", simulator_only="it removes machines within a virtual moment")
def members_keep_dying(stage: Stage) -> None:
    """A short-lived member is killed every few seconds, more often than the silence lasts.

    Two members may be away. An eviction needs the promise of every other one, and at any moment one
    of those is dead. What must hold: evictions become final all the same, while the deaths go on.
    """
    stage.settings(evict_after_us=_SILENCE_S * 1_000_000, most_away=2)
    stage.start_regions(*_REGIONS)
    killed = []
    for _ in range(16):
        (pod,) = _join(stage, 1)
        stage.write(pod, "latest", pod)
        stage.run(_SILENCE_S / 3)
        killed.append(stage.replica_id(pod))
        stage.remove(pod)
    stay = stage.members(_REGIONS[0]).intersection(killed[:4])
    stage.expect(not stay, "the members that died four silences ago are evicted")


@scenario("A sidecar is away three times", simulator_only="its clients keep their sessions")
def sidecar_is_away(stage: Stage) -> None:
    """A short-lived member is cut off three times for longer than the silence, and returns.

    Meanwhile another one has died, and stays away. A third joins and retires during each absence.
    What must hold: the member keeps its id and its rights, and nothing is rescued; its task moves
    on; erasures and retirements wait for neither absent member; no client loses its session.
    """
    stage.settings(evict_after_us=_SILENCE_S * 1_000_000, remove_after_us=240_000_000)
    stage.start_regions(*_REGIONS)
    pod, dead = _join(stage, 2)
    replica, gone = stage.replica_id(pod), stage.replica_id(dead)
    stage.do(_REGIONS[0], "bounded_counter", "budget", "mint", 2 * _RIGHTS)
    _hand_out_work(stage, [pod, dead])
    stage.crash(dead)
    stage.remove(dead)
    for absence in range(3):
        stage.cut(pod)
        stage.load("failover", rate_per_s=2, for_s=2 * _SILENCE_S, clients=2, on=[pod])
        stage.load("erasure", rate_per_s=1, for_s=_SILENCE_S, clients=2, on=_REGIONS)
        stage.do(pod, "counter", "ledger", "increment", 1)
        stage.run(1.5 * _SILENCE_S)
        (guest,) = _join(stage, 1)
        _await_retirement(stage, guest)
        if not absence:
            _check_tasks(stage, 2)
        stage.heal()
        stage.run(_SILENCE_S)
    spent = stage.do(pod, "bounded_counter", "budget", "consume", _RIGHTS)
    stage.run(1)
    stage.expect(spent.ok and stage.replica_id(pod) == replica, "it has kept its id and rights")
    stage.expect(stage.read(_REGIONS[2], "ledger", "counter") == 3, "its ledger is exact")
    stage.expect(gone in stage.members(_REGIONS[0]), "the dead member is still only away")
    stage.wait_until(lambda: gone not in stage.members(_REGIONS[0]), "its eviction", within_s=400)


def come_and_go(stage: Stage, members: int, *, by: str = "peers", rate_per_s: float = 4) -> None:
    """Play ``members_come_and_go`` with any number of members; the rate is that of a workload."""
    stage.settings(evict_after_us=_SILENCE_S * 1_000_000, remove_after_us=_ABSENCE_S * 1_000_000)
    stage.start_regions(*_REGIONS, by=by)
    lasting = {stage.replica_id(region) for region in _REGIONS}
    stage.do(_REGIONS[0], "bounded_counter", "budget", "mint", _RIGHTS * members)
    spent: list[Receipt] = []
    for wave, first in enumerate(range(0, members, _WAVE)):
        pods = _join(stage, min(_WAVE, members - first))
        for workload in _WORKLOADS:
            stage.load(workload, rate_per_s=rate_per_s, for_s=4, clients=3, on=[*pods, *_REGIONS])
        _hand_out_work(stage, list(pods))
        if wave % 2:
            region = stage.random.choice(_REGIONS)
            stage.say(f"{region} is cut off, with its short-lived members")
            stage.cut([region, *(pod for pod in pods if pods[pod] == region)])
        spent += [stage.do(pod, "bounded_counter", "budget", "consume", 1) for pod in pods]
        staying = list(pods)[:1] if wave % 4 == 2 else []
        for pod in list(pods)[len(staying) :]:
            stage.run(stage.random.random() / 2)
            _end(stage, pod)
        stage.run(stage.random.choice((1, 5, 1.5 * _SILENCE_S)))
        stage.heal()
        for pod in staying:
            _return_after_eviction(stage, pod)
        # Now and then, the next wave joins in the middle of these evictions.
        if wave % 10:
            _await_members(stage, lasting)
    _await_members(stage, lasting)
    stage.agree()
    _check_tasks(stage, members)
    _check_budget(stage, _RIGHTS * members - sum(receipt.ok for receipt in spent))
    length = len(stage.token(_REGIONS[0]))
    stage.expect(length <= _TOKEN_CHARACTERS, f"a context is short, with {length} characters")


def _await_retirement(stage: Stage, pod: str) -> None:
    former = stage.replica_id(pod)
    stage.retire(pod)
    stage.wait_until(lambda: former not in stage.members(_REGIONS[0]), f"retirement of {pod}")


def _await_members(stage: Stage, lasting: set[int]) -> None:
    stage.wait_until(
        lambda: all(stage.members(region) == lasting for region in _REGIONS),
        "cluster of only the lasting members",
        within_s=_PATIENCE_S,
    )


def _join(stage: Stage, count: int) -> dict[str, str]:
    """Add short-lived members, and return their regions by name once all of them accept writes."""
    regions = stage.random.choices(_REGIONS, k=count)
    pods = {stage.add_short_lived(region): region for region in regions}
    stage.wait_until(lambda: all(map(stage.is_writable, pods)), "admission of a wave")
    return pods


def _hand_out_work(stage: Stage, pods: list[str]) -> None:
    """Make each member the home of a task and a holder of rights."""
    waits = {"durability": "majority", "timeout_ms": _PATIENCE_S * 1_000}
    added = [
        stage.ask(pod, "task", do="add", space=_QUEUE, key=f"task/{pod}", **waits) for pod in pods
    ]
    stage.wait_until(
        lambda: all(one.ok for one in added),
        "durable task of each new member",
        within_s=_PATIENCE_S,
    )
    for pod in pods:
        to = stage.replica_id(pod)
        stage.do(_REGIONS[0], "bounded_counter", "budget", "transfer", _RIGHTS, to)
    stage.run(1)


def _end(stage: Stage, pod: str) -> None:
    if stage.random.random() < 0.5:
        stage.retire(pod)
    else:
        stage.crash(pod, silent=stage.random.random() < 0.5)
        stage.remove(pod)


def _return_after_eviction(stage: Stage, pod: str) -> None:
    """Cut a member off until it is evicted; its write of that time has to arrive all the same."""
    former = stage.replica_id(pod)
    stage.cut(pod)
    stage.write(pod, "alone", pod)
    stage.wait_until(
        lambda: former not in stage.members(_REGIONS[0]),
        f"eviction of {pod}",
        within_s=_PATIENCE_S,
    )
    stage.heal()
    stage.wait_until(
        lambda: pod in [entry[1] for entry in stage.reading(_REGIONS[0], "alone").entries],
        f"rescue of the write of {pod}",
        within_s=_PATIENCE_S,
    )
    stage.say(f"{pod} has returned, and its write is rescued")
    stage.retire(pod)


def _check_tasks(stage: Stage, count: int) -> None:
    """Claim the task that each former member has left."""
    keys = [f"request/{number}" for number in range(count)]
    for key in keys:
        given = {"worker": key, "for_ms": 3_600_000}
        stage.ask(_REGIONS[1], "task", do="claim", space=_QUEUE, key=key, given=given)
    stage.run(20)
    reads = [stage.ask(_REGIONS[1], "read", space=_QUEUE, datatype="register", key=k) for k in keys]
    stage.run(1)
    tasks = {one.result.value.get("answer", {}).get("task") for one in reads} - {None}
    stage.expect(len(tasks) == count, f"all tasks are handed out ({len(tasks)} of {count})")


def _check_budget(stage: Stage, left: int) -> None:
    """Try to spend more than is left; the spending of a killed member may be known nowhere."""
    tries = [
        (1 << bit, stage.do(region, "bounded_counter", "budget", "consume", 1 << bit))
        for region in _REGIONS
        for bit in range(left.bit_length(), -1, -1)
    ]
    stage.run(20)
    granted = sum(amount for amount, receipt in tries if receipt.ok)
    stage.expect(granted <= left, f"the budget is not overspent ({granted} of {left} are usable)")
