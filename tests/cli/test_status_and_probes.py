"""The listener for probes and Prometheus, and ``crdtmem status --check``."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from crdtmem import SyncMemory
from tests.cli.conftest import Run
from tests.support.host_disk import host_alarms
from tests.support.owner import open_as_owner
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

LISTEN = ("--set", "probes.listen=127.0.0.1:0")


def ask(node: NodeProcess, path: str, method: str = "GET") -> tuple[int, str]:
    request = urllib.request.Request(f"{node.ready['probes']}{path}", method=method)
    try:
        with open_as_owner(request) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def figures(node: NodeProcess) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    status, text = ask(node, "/metrics")
    assert status == 200
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with NodeProcess(tmp_path_factory.mktemp("probed"), *LISTEN) as started:
        yield started


def test_node_that_serves_is_live_and_ready(node: NodeProcess) -> None:
    assert ask(node, "/livez") == (200, '{"live": true}\n')
    wait_until(lambda: ask(node, "/readyz")[0] == 200, "readiness")
    health = json.loads(ask(node, "/readyz")[1])
    assert {alarm["name"] for alarm in health.pop("alarms")} <= host_alarms(node.folder)
    assert health == {"ready": True, "reasons": []}


@pytest.mark.parametrize(("path", "method", "status"), [("/", "GET", 404), ("/livez", "POST", 405)])
def test_probe_listener_answers_nothing_else(
    node: NodeProcess, path: str, method: str, status: int
) -> None:
    assert ask(node, path, method)[0] == status


def test_metrics_count_what_clients_do(node: NodeProcess) -> None:
    before = figures(node)
    with SyncMemory.connect(node.url) as memory:
        for number in range(3):
            memory.space("team").put(f"key {number}", number)
        memory.space("team").get("key 1")
    after = figures(node)

    def grown(name: str, **labels: str) -> float:
        key = (name, frozenset(labels.items()))
        return after[key] - before.get(key, 0)

    commits = {"face": "socket", "operation": "commit"}
    assert grown("crdtmem_requests_total", **commits) == 3
    assert grown("crdtmem_commit_duration_seconds_count") >= 1
    assert grown("crdtmem_keys") == 3
    assert after["crdtmem_ready", frozenset()] == 1
    assert grown("crdtmem_checkpoint_log_bytes") > 0


@pytest.mark.slow
def test_metrics_count_errors_of_http_by_code(tmp_path: Path) -> None:
    with NodeProcess(tmp_path, *LISTEN, "--http=127.0.0.1:0") as node:
        for path in ("/nowhere", "/v1/spaces/a/register/%ff"):
            with pytest.raises(urllib.error.HTTPError) as refused:
                open_as_owner(f"{node.ready['http']}{path}")
            refused.value.close()
        counted = {
            dict(labels)["code"]: count
            for (name, labels), count in figures(node).items()
            if name == "crdtmem_request_errors_total" and ("face", "http") in labels
        }
    assert counted == {"unknown_path": 1, "malformed_path": 1}


@pytest.mark.slow
def test_metrics_show_indexes_and_kept_answers(node: NodeProcess) -> None:
    questions = "crdtmem_recall_questions_total"
    before = figures(node)
    with SyncMemory.connect(node.url) as memory:
        space = memory.space("figures")
        space.facts.add("green tea is brewed at 70 degrees")
        for _ in range(3):
            assert space.facts.recall("green tea", everybody=True).hits
    after = figures(node)
    hit, miss = (frozenset({"cache": kind}.items()) for kind in ("hit", "miss"))
    assert after[questions, miss] - before.get((questions, miss), 0) >= 1
    assert after[questions, hit] - before.get((questions, hit), 0) >= 1
    assert after["crdtmem_index_backlog", frozenset({"index": "recall"}.items())] == 0
    assert after["crdtmem_recall_cache_bytes", frozenset()] > 0
    assert after["crdtmem_recall_index_bytes", frozenset()] > 0


@pytest.mark.slow
def test_node_that_no_member_admitted_is_live_but_not_ready(tmp_path: Path, run: Run) -> None:
    with NodeProcess(tmp_path, *LISTEN, "--join", "127.0.0.1:1") as waiting:
        assert ask(waiting, "/livez")[0] == 200
        status, text = ask(waiting, "/readyz")
        assert status == 503
        assert json.loads(text)["reasons"] == ["no member has admitted the node yet"]
        checked: Any = run("status", "--check", "--json", "--node", waiting.url)
        assert checked.code == 6
        assert figures(waiting)["crdtmem_ready", frozenset()] == 0


def test_check_of_a_ready_node_ends_with_zero(node: NodeProcess, run: Run) -> None:
    wait_until(lambda: run("status", "--check", "--node", node.url).code == 0, "readiness")
