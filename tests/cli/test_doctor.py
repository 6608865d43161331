"""``crdtmem doctor`` names the cause and the remedy of planted problems."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from crdtmem import SyncMemory
from crdtmem.cli.doctor import CHECKS, _deaths, checks_of
from crdtmem.node.health.findings import FINDINGS
from crdtmem.node.peers.keyring import create_ring
from crdtmem.version import PREVIOUS_RELEASE
from tests.cli.conftest import Run
from tests.compatibility.released_node import ReleasedNode
from tests.support.capabilities import needs
from tests.support.cluster import free_ports, make_cluster
from tests.support.host_disk import host_alarms
from tests.support.processes import NodeProcess
from tests.support.small_disks import small_disk_at
from tests.support.waiting import wait_until


def problems(run: Run, *arguments: str) -> dict[str, tuple[str, str]]:
    """Return the problem and the remedy of each check that found one."""
    ended = run("doctor", "--json", *arguments)
    found = {
        check["name"]: (check["problem"], check["remedy"])
        for check in ended.json["checks"]
        if not check["ok"]
    }
    assert ended.code == (6 if found else 0)
    assert ended.json["ok"] is (not found)
    assert all(remedy for _, remedy in found.values()), found
    return found


@pytest.fixture
def settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """Return a function that sets settings in the environment, without a node."""
    monkeypatch.setenv("CRDTMEM_STORE", f"sqlite:///{tmp_path}/store.db")
    monkeypatch.setenv("CRDTMEM_LISTEN", "127.0.0.1:0")

    def give(**given: object) -> None:
        for name, value in given.items():
            monkeypatch.setenv(f"CRDTMEM_{name}", str(value))

    return give


# ------------------------------------------------------------------ a node that answers


def test_each_alarm_of_a_node_answers_one_check() -> None:
    answered = [alarm for alarms in CHECKS.values() for alarm in alarms]
    assert sorted(answered) == sorted(FINDINGS)
    alarm = {"name": "clock_skew", "message": "3 s off", "remedy": "run chrony"}
    shown = checks_of([alarm, alarm | {"name": "of a newer node"}])
    assert [check.name for check in shown if check.problem] == ["clocks", "of a newer node"]
    assert len(shown) == len(CHECKS) + 1


def test_healthy_node_has_no_problem(run: Run, node: NodeProcess) -> None:
    wait_until(lambda: run("status", "--check", "--node", node.url).code == 0, "readiness")
    examined = run("doctor", "--node", node.url)
    crowded = "problem  disk:" in examined.out and "disk" in host_alarms(node.folder)
    assert examined.code == (6 if crowded else 0), examined
    lines = examined.out.splitlines()
    checks = [name for name in CHECKS if name != "shards"]  # The node has no file of shards.
    assert [line.partition(":")[0].split(maxsplit=1) for line in lines] == [
        ["problem" if crowded and name == "disk" else "ok", name] for name in checks
    ]


@pytest.mark.slow
def test_node_that_is_not_ready_has_a_problem_before_its_alarm(run: Run, tmp_path: Path) -> None:
    with NodeProcess(tmp_path, "--join=127.0.0.1:1") as waiting:
        found = problems(run, "--node", waiting.url)
        refused = run("set", "team", "city", "1", "--timeout-ms=900", "--node", waiting.url)
    assert "no member has admitted the node yet" in found["readiness"][0]
    assert "--join HOST:PORT" in refused.err
    assert "crdtmem node --found" in refused.err


def test_dead_member_is_a_problem_before_its_alarm(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    health: dict[str, Any] = {"ready": True, "reasons": [], "alarms": []}
    dead = {"replica": f"{2:016x}", "node": "us/ada", "member": True, "state": "dead"}
    rows = [
        dead | {"since_us": 3_000_000},
        dead | {"replica": f"{3:016x}", "node": "us/bob", "state": "left"},
        dead | {"replica": f"{4:016x}", "node": "us/eve", "member": False},
    ]
    monkeypatch.setattr("crdtmem.cli.doctor.ask", lambda *_, **__: (health, rows))
    problem, remedy = problems(run)["members"]
    assert problem == "us/ada has not answered for 3 s"
    assert "crdtmem evict us/ada" in remedy
    health["alarms"] = [
        {"name": "member_dead", "subject": "us/ada", "message": "of the node", "remedy": "start it"}
    ]
    assert problems(run) == {"members": ("of the node", "start it")}


@pytest.mark.slow
def test_full_memory_and_lost_ring_are_named(run: Run, tmp_path: Path) -> None:
    (tmp_path / "rings").mkdir()
    create_ring(tmp_path / "rings" / "ring")
    small = ("--set=admission.memory_bytes=1MiB", "--set=admission.in_flight_bytes=128KiB")
    sizes = {"frame": "128KiB", "batch": "32KiB", "value": "4KiB", "key": "512"}
    limits = [f"--set=limits.{name}_bytes={size}" for name, size in sizes.items()]
    ring = f"--keyring={tmp_path / 'rings' / 'ring'}"
    with NodeProcess(tmp_path, ring, *small, *limits, sealed=True) as node:
        shutil.rmtree(tmp_path / "rings")
        assert "cannot be written" in run("keyring", "install", "--node", node.url).err
        found = wait_until(
            lambda: (
                (said := problems(run, "--node", node.url)).keys() >= {"key ring", "memory"}
                and said
            ),
            "both alarms",
        )
    assert "cannot be written" in found["key ring"][0]
    assert "new writes are refused" in found["memory"][0]


@pytest.mark.deep
def test_cause_of_a_missing_admission_is_named(run: Run, tmp_path: Path) -> None:
    port, waiting = free_ports(2)
    member = f"--join=127.0.0.1:{port}"
    for name in ("member", "ring", "cluster", "seeds", "behind"):
        (tmp_path / name).mkdir()
    create_ring(tmp_path / "common")
    create_ring(tmp_path / "other")
    common, other = (f"--keyring={tmp_path / name}" for name in ("common", "other"))
    given = {
        "ring": (other, member),
        "cluster": (common, member, "--cluster=other"),
        "seeds": (common, "--join=127.0.0.1:1"),
        "behind": (common, f"--join=127.0.0.1:{waiting}"),
    }
    causes = {
        "ring": "has another key ring or cluster name",
        "cluster": "has another key ring or cluster name",
        "seeds": "no node answers at 127.0.0.1:1",
        "behind": f"a node answers at 127.0.0.1:{waiting}, with the right key ring",
    }
    with ExitStack() as stack:
        listen = f"127.0.0.1:{port}"
        first = NodeProcess(tmp_path / "member", common, listen=listen, sealed=True)
        stack.enter_context(first)
        for name, arguments in given.items():
            listen = f"127.0.0.1:{waiting if name == 'seeds' else 0}"
            node = NodeProcess(tmp_path / name, *arguments, listen=listen, sealed=True)
            stack.enter_context(node)
            where = f"--node={node.url}"
            (problem, _) = wait_until(
                lambda where=where: problems(run, where).get("admission"), f"alarm of {name}"
            )
            assert causes[name] in problem


@pytest.mark.slow
def test_copy_without_seeds_waits_for_a_member_that_it_cannot_know(
    run: Run, tmp_path: Path
) -> None:
    nodes = make_cluster(tmp_path, ["eu", "us"])
    with nodes[0], nodes[1]:
        wait_until(lambda: not problems(run, f"--node={nodes[1].url}"), "admission")
        assert nodes[1].stop() == 0
    copy = NodeProcess(tmp_path / "copy")
    shutil.copytree(nodes[1].folder, copy.folder)
    with copy:
        where = f"--node={copy.url}"
        problem, remedy = wait_until(lambda: problems(run, where).get("admission"), "alarm")
    assert "the settings of this node name no member" in problem
    assert "--join HOST:PORT" in remedy
    assert "crdtmem node --found" in remedy


@pytest.mark.slow
def test_node_of_previous_release_is_checked_from_both_sides(run: Run, tmp_path: Path) -> None:
    needs("releases")
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    with (
        ReleasedNode(tmp_path / "old", "--region=old", version=PREVIOUS_RELEASE) as old,
        NodeProcess(tmp_path / "new", "--region=new", f"--join={old.ready['listen']}") as new,
    ):
        for url in (new.url, old.url):
            links = wait_until(
                lambda url=url: run("doctor", "--json", f"--node={url}").json["links"], "link"
            )
            assert [
                (one["udp"], one["tcp"], one["large_packets"], one["causes"]) for one in links
            ] == [(True, True, True, [])]
            assert "replica" in run("status", f"--node={url}").out


@pytest.mark.slow
def test_store_without_a_node_gets_a_note_on_its_language(run: Run) -> None:
    with SyncMemory.open("sqlite:///agents.db") as memory:
        for text in ("Isst kein Brot", "Fährt mit dem Zug", "Hat eine Katze"):
            memory.space("team").facts.of(user="ada").add(text)
    (note,) = run("doctor", "--json", "--node=agents.db").json["notes"]
    assert 'model="multilingual"' in note


# ------------------------------------------------------------------ no node answers


def test_missing_node_is_named_and_its_files_are_checked(run: Run, settings: Any) -> None:
    settings(JOIN="127.0.0.1:1")
    found = problems(run)
    assert found["node"][0].startswith("there is no node at")
    assert "no key ring at" in found["key ring"][0]
    assert "no node listens at 127.0.0.1:1" in found["seeds"][0]
    assert set(found) == {"node", "key ring", "seeds"}


def test_settings_that_contradict_each_other_are_named(run: Run, settings: Any) -> None:
    settings(RECONNECT__MINIMUM_MS=50, RECONNECT__MAXIMUM_MS=5)
    assert "reconnect.maximum_ms is 5" in problems(run)["settings"][0]


def test_doctor_ignores_settings_of_another_node(run: Run, settings: Any) -> None:
    settings(JOIN="127.0.0.1:1")
    assert set(problems(run, "--node=elsewhere.sock")) == {"node", "settings"}


def test_store_and_port_of_another_process_are_named(
    run: Run, settings: Any, node: NodeProcess
) -> None:
    settings(STORE=node.store, CONTROL_SOCKET="other", LISTEN=node.ready["listen"])
    found = problems(run)
    assert set(found) == {"node", "store content", "port"}
    assert "another process holds the store" in found["store content"][0]
    assert str(node.pid) in found["store content"][1]


@pytest.mark.slow
def test_broken_store_is_named(run: Run, settings: Any, tmp_path: Path) -> None:
    with NodeProcess(tmp_path) as node:
        assert run("set", "a", "key", '"precious-value"', "--node", node.url).code == 0
        node.stop()
    assert set(problems(run)) == {"node"}
    file = tmp_path / "store.db"
    file.write_bytes(file.read_bytes().replace(b"precious", b"worthies"))
    assert "restore a backup" in problems(run)["store content"][1]


def test_full_disk_is_named(run: Run, settings: Any, tmp_path: Path) -> None:
    with small_disk_at(tmp_path / "disk", "64k") as disk:
        settings(STORE=f"sqlite:///{disk}/store.db")
        assert "64 KiB left" in problems(run)["disk"][0]


@contextmanager
def another_user() -> Iterator[None]:
    if os.geteuid():
        pytest.skip("only root can act as another user")
    os.seteuid(65_534)
    try:
        yield
    finally:
        os.seteuid(0)


def test_socket_of_another_user_is_named(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "sock"
    assert set(problems(run, f"--node={path}")) == {"node", "settings"}
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(path))
        path.chmod(0o600)
        listening.listen()
        with another_user():
            found = problems(run, f"--node={path}")
    assert set(found) == {"node"}
    assert "another user's" in found["node"][0]


@pytest.mark.parametrize(("other", "evicted"), [("alive", "us/a"), ("dead", "--region us")])
def test_remedy_names_the_region_once_all_its_members_are_dead(other: str, evicted: str) -> None:
    rows = [
        {"node": name, "replica": name, "region": "us", "member": True, "state": state}
        for name, state in (("us/a", "dead"), ("us/b", other))
    ]
    assert next(_deaths({"alarms": []}, rows))["remedy"].endswith(f"crdtmem evict {evicted}")
