"""Alerts and dashboard: they name metrics that a node has, and fire when they should."""

from __future__ import annotations

import json
import re
import subprocess
import urllib.request
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from crdtmem.crdt.policy import Policy
from crdtmem.node.health.findings import FINDINGS
from crdtmem.node.health.metrics import Exposition
from crdtmem.node.task_counts import QUEUES_SHOWN, total_counts, worst_queues
from tests.support.capabilities import ROOT, needs
from tests.support.inside import run, settings_of, started
from tests.support.processes import NodeProcess, crdtmem

DEPLOY = ROOT / "deploy"
ALERTS = DEPLOY / "prometheus" / "alerts.yaml"
DASHBOARD = DEPLOY / "grafana" / "crdtmem.json"
METRIC = re.compile(r"\b(crdtmem_\w+|process_\w+)")


def alert_rules() -> list[dict[str, Any]]:
    groups = yaml.safe_load(ALERTS.read_text(encoding="utf-8"))["groups"]
    return [rule for group in groups for rule in group["rules"]]


def panels() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(DASHBOARD.read_text(encoding="utf-8"))["panels"]
    return found


@cache
def queries() -> dict[str, str]:
    """Return every query of an alert or a panel, by where it stands."""
    asked = {rule["alert"]: rule["expr"] for rule in alert_rules()}
    for panel in panels():
        for target in panel["targets"]:
            asked[f"{panel['title']} {target['refId']}"] = target["expr"]
    return asked


@pytest.fixture(scope="module")
def metrics(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    """Return the names of all metrics of a node that has a memory limit and made a backup."""
    folder = tmp_path_factory.mktemp("scraped")
    settings = ("--set=probes.listen=127.0.0.1:0", "--set=admission.memory_bytes=1 GiB")
    with NodeProcess(folder, *settings) as node:
        crdtmem("backup", str(folder / "copy"), "--node", node.url)
        with urllib.request.urlopen(f"{node.ready['probes']}/metrics") as answer:
            text = answer.read().decode()
    families = list(text_string_to_metric_families(text))
    samples = {sample.name for family in families for sample in family.samples}
    return samples | {
        f"{family.name}_total" if family.type == "counter" else family.name for family in families
    }


@pytest.mark.parametrize("place", queries())
def test_query_names_existing_metrics(place: str, metrics: set[str]) -> None:
    # Quoted text is the name of a job or an alarm.
    named = set(METRIC.findall(re.sub(r'"[^"]*"', "", queries()[place])))
    if any(name.startswith("process_") for name in named):
        needs("linux")
    assert named <= metrics
    assert named or "up{" in queries()[place]


def test_every_alarm_has_an_alert_rule() -> None:
    text = "\n".join(rule["expr"] for rule in alert_rules())
    named = {name for found in re.findall(r'name=~?"([^"]+)"', text) for name in found.split("|")}
    assert named == FINDINGS.keys()


def test_every_alert_leads_to_a_section_of_the_runbook() -> None:
    runbook = (DEPLOY / "runbook.md").read_text(encoding="utf-8")
    headings = re.findall(r"^##+ (.+)$", runbook, re.MULTILINE)
    sections = {heading.lower().replace(" ", "-") for heading in headings}
    for rule in alert_rules():
        page, _, section = rule["annotations"]["runbook_url"].partition("#")
        assert (page, section in sections) == ("deploy/runbook.md", True), rule["alert"]


def test_runbook_explains_every_alert() -> None:
    runbook = (DEPLOY / "runbook.md").read_text(encoding="utf-8")
    explained = re.findall(r"^\| `(Crdtmem\w+)` \| .+ \| .+ \|$", runbook, re.MULTILINE)
    assert explained == [rule["alert"] for rule in alert_rules()]


def test_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in panels():
        place = panel["gridPos"]
        columns = range(place["x"], place["x"] + place["w"])
        rows = range(place["y"], place["y"] + place["h"])
        cells = {(column, row) for column in columns for row in rows}
        assert max(columns) < 24
        assert not cells & taken, panel["title"]
        taken |= cells


def promtool(*arguments: str | Path) -> str:
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_prometheus_accepts_rules_and_scrape_example() -> None:
    needs("promtool")
    assert f"{len(alert_rules())} rules found" in promtool("check", "rules", ALERTS)
    promtool("check", "config", DEPLOY / "prometheus" / "scrape.yaml")


@pytest.mark.slow
def test_alerts_fire_for_their_causes() -> None:
    needs("promtool")
    promtool("test", "rules", *sorted(Path(__file__).parent.glob("*_test.yaml")))


def test_prometheus_accepts_the_queries_of_the_dashboard(tmp_path: Path) -> None:
    needs("promtool")
    rules = [
        {"record": f"panel:query:{number}", "expr": query.replace("$__rate_interval", "1m")}
        for number, query in enumerate(queries().values())
    ]
    file = tmp_path / "queries.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", file)


def test_metric_shows_the_quota_that_is_nearest_to_its_end(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            for name, quota in (("one", 4), ("two", 10), ("closed", 0)):
                await node.memory.space(name).put("city", "Rome")
                await node.memory.space(name).set_policy(Policy(quota_keys=quota))
            text = Exposition(node).text("")[0].decode()
            assert 'crdtmem_quota_used_ratio{quota="keys"} 0.25' in text
            assert 'quota="entries"' not in text

    run(play)


def test_metrics_count_the_tasks_of_all_spaces_and_name_none(tmp_path: Path) -> None:
    async def play() -> None:
        async with started(settings_of(tmp_path, "n0")) as node:
            await node.memory.space("garden").tasks.add("mow")
            await node.memory.space("kitchen").tasks.add("cook", delay_ms=3_600_000)
            exposition = Exposition(node)
            await exposition.count_tasks()
            text = exposition.text("")[0].decode()
            assert 'crdtmem_tasks{state="waiting"} 2.0' in text
            assert 'crdtmem_tasks{state="failed"} 0.0' in text
            assert "crdtmem_tasks_delayed 1.0" in text
            assert "garden" not in text

    run(play)


def test_status_lists_the_longest_waits_and_failures_of_many_queues() -> None:
    queues = {(f"q{n}",): {"oldest_ms": n, "failed": int(n == 0), "claimed": 0} for n in range(100)}
    shown = list(worst_queues(queues))
    assert (len(shown), shown[:2], shown[-1]) == (QUEUES_SHOWN, ["q99", "q98"], "q0")
    assert total_counts(queues) == {"oldest_ms": 99, "failed": 1, "claimed": 0}
