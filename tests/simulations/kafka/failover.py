"""Members of a Kafka group start in three regions at once. Then regions part, meet and die.

What must hold: while all regions meet, the group never works at two nodes at a time; it works
on each side of a cut, and once again after it; it goes on in a live region when its own dies,
or its members there do; and the clients of a dead region work at a stand-in until it is back.
"""

from simulations.simulated_stage import SimulatedStage
from simulations.stage import Stage, Whom
from tests.simulations.kafka.listeners import KafkaListeners

TITLE = "A Kafka group works in one region, and in another when that dies"
SIMULATOR_ONLY = "it drives the listeners without sockets"


def _expect_work(
    stage: Stage, kafka: KafkaListeners, group: str, *sides: Whom, within_s: int = 10
) -> None:
    """Wait until a group works at one machine of each side, and see that it stays there."""

    def has_settled() -> bool:
        at = set(kafka.working(group))
        return len(at) == len(sides) and all(at.intersection(stage.named(one)) for one in sides)

    took_s = stage.wait_until(
        has_settled, f"group that works once in each of {sides}", within_s=within_s
    )
    at = kafka.working(group)
    stage.run(3)
    stage.expect(kafka.working(group) == at, f"after {took_s:.1f} s {group} stays at {at}")


def play(stage: SimulatedStage) -> None:
    stage.regions("eu-west", machines=2, by="swift")
    stage.regions("us-east", "ap-southeast", by="swift")
    stage.start()
    stage.load("streams", rate_per_s=1, for_s=30)
    kafka, regions = KafkaListeners(stage.world), ("eu-west", "us-east", "ap-southeast")
    stage.run(5)
    # The claims take longer to meet than members take to join.
    stage.links(stage.machines, stage.machines, clog_s=2.5)
    members = {region: kafka.consume("billing", region) for region in regions}
    most = 0
    for _ in range(160):
        stage.run(0.05)
        most = max(most, len(kafka.working("billing")))
    stage.expect(most == 1, "of three concurrent claims, only one ever works")

    away = stage.random.choice(regions)
    stage.say(f"{away} is cut off")
    stage.cut(away)
    _expect_work(stage, kafka, "billing", away, stage.others(away))
    stage.heal()
    _expect_work(stage, kafka, "billing", regions)

    (home,) = [region for region in regions if kafka.working("billing")[0] in stage.named(region)]
    stage.say(f"{home} dies with its member of billing; its member of audit runs elsewhere")
    kafka.consume("audit", home)
    _expect_work(stage, kafka, "audit", home)
    kafka.consumers.remove(members.pop(home))
    stage.crash(home, silent=True)
    # A claim may have to wait for an acknowledgement that another node of its region relays.
    _expect_work(stage, kafka, "billing", stage.others(home), within_s=15)
    _expect_work(stage, kafka, "audit", min(members))
    stage.restart(home)
    _expect_work(stage, kafka, "audit", home)

    (home,) = [region for region in members if kafka.working("billing")[0] in stage.named(region)]
    stage.say(f"the member in {home} dies")
    kafka.consumers.remove(members.pop(home))
    _expect_work(stage, kafka, "billing", list(members), within_s=30)
