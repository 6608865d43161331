"""Tests the demo: real nodes, cut links, and no process or file that remains.

By default it runs once, with few writes and within the test's process. The slow tests run it as
a user does, interrupt it, and kill its nodes.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
from rich.console import Console

from crdtmem import Memory
from crdtmem.cli.demo import story
from crdtmem.cli.demo.agents import QUESTIONS
from crdtmem.cli.demo.customer import Customer
from crdtmem.cli.demo.ledger import Ledger
from crdtmem.cli.demo.picture import NEXT_COMMANDS, print_report
from crdtmem.cli.demo.report import DemoReport, Part, Told
from tests.cli.conftest import Run
from tests.support.capabilities import needs
from tests.support.interrupts import interruptible
from tests.support.readme import run_page
from tests.support.small_disks import small_disk_at
from tests.support.waiting import PATIENCE_S, Scenario, wait_until

DEMO = [sys.executable, "-c", "from crdtmem.cli import main; main()", "demo"]
REGIONS = {"eu-west", "us-east", "ap-south"}


def demo(*arguments: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*DEMO, *arguments],
        env={**os.environ, "TMPDIR": str(folder), "COLUMNS": "120"},
        capture_output=True,
        text=True,
        timeout=Scenario.limit_s,
        check=False,
    )


@pytest.fixture
def data_folder(short_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the folder in which a demo that runs in this process keeps its data."""
    monkeypatch.setattr(tempfile, "tempdir", str(short_folder))
    return short_folder


def check(report: dict[str, Any]) -> None:
    """Assert that the regions agree, and that each of them settled every question."""
    assert report["converged"] is True
    assert report["lost"] == 0
    assert report["faults"] == []
    assert report["digests"].keys() == REGIONS
    assert len(set(report["digests"].values())) == 1
    assert report["conflicts"] == len(report["conflict_list"])
    everybody = {f"{region}/{region}-1": "alive" for region in REGIONS}
    assert report["members"] == dict.fromkeys(REGIONS, everybody)
    by_space = {tuple(conflict["space"]): conflict for conflict in report["conflict_list"]}
    for question in QUESTIONS:
        conflict = by_space[question.space]
        assert conflict["resolver"] == f"{question.resolver}@1"
        values = [sibling["value"] for sibling in conflict["siblings"]]
        assert len(values) >= 2
        assert all(sibling["author"] and sibling["region"] for sibling in conflict["siblings"])
        assert conflict["settled"][question.resolver] == conflict["value"]
    assert by_space["team", "manual"]["value"] is None


@pytest.fixture
def short_story(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(story, "_STEPS", (2, 3, 2))
    monkeypatch.setattr(story, "_PHASE_S", 0.0)
    monkeypatch.setattr(story, "_ALIVE_S", 50.0)


@pytest.mark.slow
@pytest.mark.usefixtures("short_story")
@pytest.mark.parametrize("used_mib", [850, 960], ids=["warning", "critical"])
def test_demo_passes_on_a_nearly_full_disk(run: Run, data_folder: Path, used_mib: int) -> None:
    with small_disk_at(data_folder, "1000m"):
        with (data_folder / "filler").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, used_mib << 20)
        done = run("demo", "--json", "--keep")
        assert done.code == 0, done.json.get("faults", done)
        check(done.json)
        assert "alarm disk" in Path(done.json["data"], "eu-west", "node.log").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("short_story", "data_folder")
def test_demo_fails_on_any_alarm_but_that_of_the_disk(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    look = story.Story._look

    async def look_with_alarms(self: story.Story) -> dict[str, dict[str, Any]]:
        statuses = await look(self)
        alarms = [{"name": name, "message": f"about the {name}"} for name in ("disk", "store")]
        return statuses | {"us-east": {**statuses["us-east"], "alarms": alarms}}

    monkeypatch.setattr(story.Story, "_look", look_with_alarms)
    done = run("demo", "--json")
    assert (done.code, done.json["faults"]) == (6, ["us-east: alarm: about the store"])


@pytest.mark.deep
@pytest.mark.usefixtures("short_story")
def test_short_demo_converges_and_settles_every_question(run: Run, data_folder: Path) -> None:
    done = run("demo", "--json", "--seed", "3")
    assert done.code == 0, done.json.get("faults", done)
    check(done.json)
    assert done.json["acknowledged"] > 100
    assert list(data_folder.iterdir()) == [], "the demo left its data"


@pytest.mark.deep
def test_demo_converges_and_settles_every_question(short_folder: Path) -> None:
    done = demo("--json", "--seed", "3", folder=short_folder)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    report = json.loads(done.stdout)
    check(report)
    assert report["acknowledged"] > 1_000
    assert list(short_folder.iterdir()) == [], "the demo left its data"


@pytest.mark.deep
def test_demo_tells_its_story_on_one_screen(short_folder: Path) -> None:
    done = demo(folder=short_folder)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    lines = done.stdout.splitlines()
    assert len(lines) < 24
    assert max(map(len, lines)) <= 80
    assert "contradicted by: Dana wants" in " ".join(done.stdout.split())
    assert "80 of 100 euros" in done.stdout
    assert "Last-write-wins would have lost" in done.stdout
    assert tuple(line.strip() for line in lines[-3:]) == NEXT_COMMANDS


def printed(report: DemoReport, *, resolvers: bool = False) -> str:
    console = Console(width=80)
    with console.capture() as captured:
        print_report(console, report, resolvers=resolvers)
    return captured.get()


def test_report_counts_kept_rivals_and_lists_resolvers_only_on_request() -> None:
    siblings = [{"value": city, "author": "ada", "region": "eu-west"} for city in "ABC"]
    conflict = {
        "space": ["team"], "key": "city", "path": [], "datatype": "register", "value": "C",
        "siblings": siblings, "resolver": "latest@1", "settled": {"latest": "C", "minimum": "A"},
    }  # fmt: skip
    report = DemoReport(0, "us-east", converged=True, conflict_list=[conflict])
    assert "would have lost 2 writes" in printed(report)
    assert "minimum: A" not in printed(report)
    assert "minimum: A" in printed(report, resolvers=True)


def test_failed_report_claims_no_agreement() -> None:
    told = Told(100, [Part("eu-west", "ada", "Dana wants a refund.", 30, 30)], "- a prompt")
    report = DemoReport(0, "us-east", converged=True, faults=["a prompt differs"], customer=told)
    assert "fault: a prompt differs" in printed(report)
    assert "Every region" not in printed(report)


def test_customer_check_reports_missing_claim_and_wrong_count() -> None:
    async def scenario() -> list[str]:
        async with await Memory.open("memory:", tune_gc=False) as memory:
            customer = Customer(dict.fromkeys(("eu-west", "us-east"), memory), "us-east", Ledger())
            await memory.space("support").bounded_counter("vouchers").mint(200)
            # At one node the second claim replaces the first, and all rights are at hand.
            await customer.serve()
            await memory.space("support").bounded_counter("vouchers").consume(5)
            return await customer.check()

    faults = asyncio.run(scenario())
    assert "us-east: the prompt lacks the claim of ada" in faults
    assert "eu-west counts 115 as spent, not 110" in faults
    assert "the agents spent 110 of a budget of 100" in faults


@pytest.mark.slow
def test_suggested_commands_remember_and_recall_in_an_empty_folder(short_folder: Path) -> None:
    needs("crdtmem")
    node, add, recall = NEXT_COMMANDS
    page = f"```bash background\n{node}\n```\n```console\n$ {add}\n$ {recall}\n...eat nuts...\n```"
    assert run_page(page, short_folder) == 3


@pytest.mark.deep
def test_demo_spreads_input_over_regions_and_names_kept_folder(
    short_folder: Path,
) -> None:
    path = short_folder / "talk.jsonl"
    turns = [
        {"id": f"D1:{number}", "session": 1, "speaker": ("Ada", "Bob")[number % 2], "text": "…"}
        for number in range(60)
    ]
    path.write_text("".join(json.dumps(turn) + "\n" for turn in turns), encoding="utf-8")
    done = demo("--input", str(path), "--keep", folder=short_folder)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    assert "converged: 327 writes acknowledged, 0 lost" in done.stdout
    assert "is cut off" in done.stdout
    kept = [folder for folder in short_folder.iterdir() if folder.is_dir()]
    assert f"stores and logs are in {kept[0]}" in done.stdout
    assert {entry.name for entry in kept[0].iterdir()} == REGIONS | {"keys"}


@pytest.mark.parametrize(
    ("content", "reason"),
    [("", "holds no events"), ('{"a": 1}\n{oh\n', "talk.jsonl:2 is not JSON")],
)
def test_demo_refuses_invalid_input_before_start(
    run: Run, data_folder: Path, content: str, reason: str
) -> None:
    path = data_folder / "talk.jsonl"
    path.write_text(content, encoding="utf-8")
    done = run("demo", "--json", "--input", str(path))
    assert done.code == 4
    assert reason in done.json["error"]["message"]
    assert list(data_folder.iterdir()) == [path]


@contextmanager
def running(folder: Path) -> Iterator[tuple[subprocess.Popen[bytes], list[psutil.Process]]]:
    """Start the demo; yield its process and those of its three nodes."""
    environment = {**os.environ, "TMPDIR": str(folder)}
    with interruptible():
        started = subprocess.Popen([*DEMO, "--json"], env=environment, stdout=subprocess.PIPE)
    with started as process:
        try:
            wait_until(lambda: len(list(folder.glob("*/*/sock"))) == 3, "three nodes")
            yield process, psutil.Process(process.pid).children()
        finally:
            process.kill()


@pytest.mark.deep
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_no_node_outlives_a_terminated_demo(short_folder: Path, number: int) -> None:
    with running(short_folder) as (process, nodes):
        assert len(nodes) == 3
        process.send_signal(number)
        status = process.wait(timeout=PATIENCE_S)
        gone, alive = psutil.wait_procs(nodes, timeout=PATIENCE_S)
        assert (len(gone), alive) == (3, [])
        if number != signal.SIGKILL:
            assert status == 130
            assert list(short_folder.iterdir()) == [], "the demo left its data"


@pytest.mark.deep
def test_demo_names_a_node_that_died(short_folder: Path) -> None:
    with running(short_folder) as (process, nodes):
        nodes[0].kill()
        assert process.stdout is not None
        answer = json.loads(process.stdout.read())
        assert process.wait(timeout=PATIENCE_S) == 3
        assert "ended with status -9" in answer["error"]["message"]
        _, alive = psutil.wait_procs(nodes, timeout=PATIENCE_S)
        assert alive == []
