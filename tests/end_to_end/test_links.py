"""Real nodes behind routers and on thin or broken links: alarms and ``doctor`` tell the truth."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from crdtmem.cli.members import is_alive
from tests.end_to_end.linked_machines import Machine, machines
from tests.support.capabilities import needs
from tests.support.networks import Internet, Link
from tests.support.processes import crdtmem
from tests.support.waiting import wait_until

needs("namespaces", "nft")

pytestmark = pytest.mark.slow

HOME = Link(delay_ms=10, translated=True)


@pytest.fixture(autouse=True)
def without_depth(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide a variable of the tests, which a node would refuse as an unknown setting."""
    monkeypatch.delenv("CRDTMEM_DEEP", raising=False)


def throughout(seconds: float, condition: Callable[[], object]) -> None:
    """Assert that a condition holds again and again for some time."""
    ends_s = time.monotonic() + seconds

    def is_over() -> bool:
        assert condition()
        return time.monotonic() > ends_s

    wait_until(is_over, "end", timeout_s=2 * seconds)


def block(protocol: str, first: int = 0, second: int = 1) -> Callable[[Internet], None]:
    def apply(network: Internet) -> None:
        one, other = network.places[first], network.places[second]
        network.deafen(one, [other], protocol=protocol)
        network.deafen(other, [one], protocol=protocol)

    return apply


@pytest.mark.deep
def test_doctor_names_each_fault_of_a_link(short_folder: Path) -> None:
    with machines(short_folder, eu=Link(), us=Link()) as (network, eu, us):
        assert us.doctor() == (0, {eu.name: []})
        block("udp")(network)
        assert us.doctor() == (6, {eu.name: ["udp_blocked"]})
        network.heal()
        block("tcp")(network)
        assert us.doctor() == (6, {eu.name: ["tcp_blocked"]})


@pytest.mark.deep
@pytest.mark.parametrize("region", ["", "eu_"], ids=["three_regions", "one_region"])
def test_idle_laptops_are_alive_until_one_dies(short_folder: Path, region: str) -> None:
    links = {f"{region}desk": Link(), f"{region}anna": HOME, f"{region}bert": HOME}
    with machines(short_folder, **links) as (_, desk, anna, bert):
        pairs = [(anna, bert), (bert, anna), (desk, anna), (desk, bert)]
        throughout(100, lambda: all(is_alive(one.row(other)) for one, other in pairs))
        assert anna.doctor() == (0, {desk.name: [], bert.name: ["relay_only"]})
        assert desk.doctor() == (0, {anna.name: ["dials_out"], bert.name: ["dials_out"]})
        assert [one.raised() for one in (desk, anna, bert)] == [[], [], []]
        assert not any(" is dead" in one.log.read_text() for one in (desk, anna, bert))
        bert.process.send_signal(signal.SIGSTOP)
        for one in (desk, anna):
            wait_until(one.alarms, "alarm", timeout_s=120)
            assert list(one.alarms()) == [f"member_dead:{bert.name}"]
            assert one.row(bert)["state"] == "dead"


@pytest.mark.deep
def test_idle_members_several_hops_apart_are_alive(short_folder: Path) -> None:
    links = {"eu_one": Link(), "eu_two": Link(), "home_one": HOME, "home_two": HOME, "far": HOME}
    with machines(short_folder, **links) as (_, *nodes):
        pairs = [(one, other) for one in nodes for other in nodes]
        wait_until(lambda: all(is_alive(one.row(other)) for one, other in pairs), "signs of life")
        throughout(100, lambda: not any(one.alarms() for one in nodes))


@pytest.mark.deep
def test_both_ends_of_a_narrow_path_raise_an_alarm(short_folder: Path) -> None:
    with machines(short_folder, eu=Link(), ap=Link()) as (network, eu, ap):
        network.narrow(ap.place, 1_280)
        eu.memory.space("team").put("notes", os.urandom(5_000))
        assert ap.doctor()[1] == {eu.name: ["large_packets_dropped"]}
        assert eu.doctor()[1] == {ap.name: ["large_packets_dropped"]}
        # Without large packets no size helps, so this holds also for a node that tries a smaller.
        network.narrow(ap.place, 540)
        eu.memory.space("team").put("more", os.urandom(5_000))
        wait_until(lambda: "writes_missing" in ap.alarms(), "alarm at ap", timeout_s=75)
        wait_until(lambda: f"member_lagging:{ap.name}" in eu.alarms(), "alarm at eu")
        throughout(30, lambda: ap.alarms() and eu.alarms())
        network.heal()
        wait_until(lambda: ap.holds("more") and not ap.alarms() and not eu.alarms(), "recovery")


@pytest.mark.deep
def test_node_without_tcp_says_that_it_is_cut_off(short_folder: Path) -> None:
    with machines(short_folder, eu=Link(), us=Link(), ap=Link()) as (network, eu, us, ap):
        block("tcp", 0, 2)(network)
        wait_until(lambda: not ap.row(eu)["stream"], "end of the connection")
        throughout(40, lambda: not ap.alarms() and not eu.alarms())
        assert ap.doctor() == (6, {eu.name: ["tcp_blocked"], us.name: []})
        block("tcp", 1, 2)(network)
        wait_until(lambda: list(ap.alarms()) == ["cut_off"], "alarm at ap", timeout_s=70)
        wait_until(lambda: list(eu.alarms()) == [f"cut_off:{ap.name}"], "alarm at eu")
        network.heal()
        wait_until(lambda: not any(one.alarms() for one in (eu, us, ap)), "recovery")


@pytest.mark.deep
@pytest.mark.parametrize("queue_ms", [200, 4_000])
def test_blob_from_a_laptop_raises_no_alarm(short_folder: Path, queue_ms: int) -> None:
    thin = HOME._replace(up_bits=1_000_000, queue_ms=queue_ms, translated=queue_ms < 1_000)
    with machines(short_folder, eu=Link(), us=Link(delay_ms=40), home=thin) as (_, eu, us, home):
        for name in ("first", "second"):
            home.memory.space("team").blob(name).write(os.urandom(4_000_000))
        home.memory.space("team").put("city", "Rome")

        def has_arrived() -> bool:
            assert "dead" not in [eu.row(home)["state"], home.row(eu)["state"]]
            return eu.holds("city") and us.holds("city")

        assert home.doctor()[0] == 0
        wait_until(has_arrived, "fact in both regions", timeout_s=300)
        assert [one.raised() for one in (eu, us, home)] == [[], [], []]


@pytest.mark.deep
def test_writes_beyond_the_bandwidth_are_named_at_both_ends(short_folder: Path) -> None:
    with machines(short_folder, eu=Link(), home=Link(up_bits=400_000)) as (_, eu, home):
        began_s, written = time.monotonic(), []

        def write_and_ask() -> bool:
            while len(written) < 20 * (time.monotonic() - began_s):
                written.append(home.memory.space("team").put(str(len(written)), os.urandom(8_000)))
            return all("too little bandwidth" in str(one.alarms()) for one in (eu, home))

        wait_until(write_and_ask, "alarm at both ends", timeout_s=180)
        assert (eu.raised(), home.raised()) == (["writes_missing"], [f"member_lagging:{eu.name}"])


@pytest.mark.deep
def test_slow_join_shows_progress_and_outlasts_its_timeout(short_folder: Path) -> None:
    thin = HOME._replace(down_bits=500_000, delay_ms=100)
    with Internet(Link(), thin) as network, ExitStack() as stack:
        desk = Machine(stack, network.places[0], short_folder, "desk")
        for number in range(500):
            desk.memory.space("team").put(str(number), os.urandom(10_000))
        line = crdtmem("invite", "--node", desk.socket).stdout.strip()
        command = [*network.places[1].prefix, sys.executable, "-m", "crdtmem", "join", line]
        command += ["--no-service", "--timeout-ms=45s", f"--config={short_folder}/crdtmem.toml"]
        with (short_folder / "join.log").open("w") as log:
            joining = subprocess.Popen(command, stdout=log, stderr=log)
        stack.callback(joining.wait)
        stack.callback(joining.terminate)
        said = (short_folder / "join.log").read_text
        wait_until(lambda: "joining: " in said() or joining.poll(), "progress", timeout_s=120)
        assert joining.poll() is None, said()
        assert "catching up" in crdtmem("status", f"--node={short_folder}/memory.sock").stdout
        wait_until(lambda: "has joined" in said() or joining.poll(), "join", timeout_s=300)
        assert "has joined desk/node-1" in said()
        assert re.search(r"catching up: \d\.\d MiB received at [\d.]+ KiB/s", said())
        assert "alarm" not in said()
        assert desk.raised() == []
