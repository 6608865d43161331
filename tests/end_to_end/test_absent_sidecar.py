"""Real nodes: agents work on through absences of their sidecar, and a freeze of another node."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest

from crdtmem import connect_sync
from tests.end_to_end.linked_machines import Machine, machines
from tests.support.capabilities import needs
from tests.support.networks import Link
from tests.support.waiting import wait_until

needs("namespaces", "nft")

pytestmark = pytest.mark.deep


class Agent:
    """Books entries, each in one transaction, and reads its ledger back after each."""

    def __init__(self, memory: Any, name: str) -> None:
        self.memory, self.name, self.entries = memory, name, 0

    def book(self) -> None:
        self.entries += 1
        with self.memory.transaction() as batch:
            ledger = batch.space("ledger", self.name)
            ledger.counter("total").increment(self.entries)
            ledger.log("entries").append(self.entries)
            ledger.stream("events").publish(self.entries)
            ledger.put("latest", self.entries)
            ledger.set("open").add(self.entries)
            ledger.set("open").discard(self.entries - 1)
        assert self.memory.space("ledger", self.name).get("latest") == self.entries

    def work_until(self, condition: Any, what: str) -> None:
        wait_until(lambda: self.book() or condition(), what, timeout_s=120)

    def is_exact_at(self, machine: Machine) -> bool:
        ledger, numbers = machine.memory.space("ledger", self.name), [*range(1, self.entries + 1)]
        page = ledger.stream("events").read()
        events = [*page.events]
        while not page.ended:
            page = ledger.stream("events").read(after=page.cursor)
            events += page.events
        held = ledger.counter("total").get(), ledger.get("latest"), [*ledger.set("open").get()]
        return held == (sum(numbers), self.entries, [self.entries]) and (
            ledger.log("entries").get() == [event.value for event in events] == numbers
        )


def flags(name: str) -> list[str]:
    short_lived = str(name == "eu_pod").lower()
    patience = "evict_after_ms=2000", "reconnect.maximum_ms=1000", "recall.model="
    return [f"--set={one}" for one in (f"short_lived={short_lived}", *patience)]


@pytest.mark.timeout(600)
def test_ledgers_are_exact_after_three_absences_and_a_freeze(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CRDTMEM_DEEP", raising=False)
    links = {name: Link(delay_ms=5) for name in ("eu", "us", "eu_pod")}
    with (
        machines(tmp_path, flags=flags, **links) as (network, eu, us, pod),
        connect_sync(pod.socket) as beside,
        connect_sync(us.socket, eu.socket) as roaming,
    ):
        agent, other = Agent(beside, "sidecar"), Agent(roaming, "roaming")
        replica = eu.row(pod)["replica"]
        for _ in range(3):
            network.split([pod.place], [eu.place, us.place])
            agent.work_until(lambda: eu.row(pod)["away"], "the absence")
            network.heal()
            agent.work_until(lambda: not eu.row(pod)["away"], "the return")

        other.book()
        wait_until(lambda: other.is_exact_at(eu), "the first entry at the second node")
        us.process.send_signal(signal.SIGSTOP)
        network.split([us.place], [eu.place, pod.place])
        for _ in range(3):
            other.book()
            agent.book()
        us.process.send_signal(signal.SIGCONT)
        late = us.memory.space("ledger", "roaming")
        wait_until(lambda: late.get("latest") == 2, "the abandoned request at the woken node")
        network.heal()
        for machine in (eu, us, pod):
            for one in (agent, other):
                wait_until(lambda m=machine, one=one: one.is_exact_at(m), "exact ledger")
        assert eu.row(pod)["replica"] == replica
        assert "quarantined" not in pod.raised()
