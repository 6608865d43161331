"""The chart's pool: pods without a lasting disk, whose nodes retire when they end."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.chart import CHART, VALUES, helm, rendered
from tests.deploy.settings_of import settings_of
from tests.support.capabilities import needs

_POOL = {"containers": [{"name": "agent", "image": "agent:1"}], "settings": {"log_level": "debug"}}
_PEERS = [{"ipBlock": {"cidr": "192.0.2.0/24"}}]
_CHANGES = json.dumps(
    {"pool": _POOL, "networkPolicy": {"meshFrom": _PEERS}, "serviceMonitor": {"enabled": True}}
)


def template() -> Any:
    return rendered(_CHANGES)["Deployment memory-pool"]["spec"]["template"]


def test_node_of_the_pool_retires_after_its_agents_and_within_the_grace_period() -> None:
    pod = template()["spec"]
    (node,), (agent,) = pod["initContainers"], pod["containers"]
    settings = settings_of({one["name"]: one["value"] for one in node["env"][1:]})
    assert (settings.short_lived, settings.retire_on_stop) == (True, True)
    assert (settings.history.retention_days, settings.log_level) == (7, "debug")
    assert settings.join == ("memory-mesh.default.svc:7420",)
    assert node["restartPolicy"] == "Always"
    assert 30 + settings.retire_timeout_ms / 1_000 < pod["terminationGracePeriodSeconds"]
    assert agent["volumeMounts"] == [{"name": "socket", "mountPath": "/run/crdtmem"}]


def test_pool_may_reach_the_lasting_nodes_and_is_not_selected_as_one() -> None:
    objects, labels = rendered(_CHANGES), template()["metadata"]["labels"]
    peers = objects["NetworkPolicy memory"]["spec"]["ingress"][0]["from"]
    assert peers == [*_PEERS, {"podSelector": {"matchLabels": labels}}]
    assert not objects["Service memory-mesh"]["spec"]["selector"].items() <= labels.items()


def test_policy_of_the_pool_admits_nodes_of_both_kinds_and_scrapes() -> None:
    objects, pool = rendered(_CHANGES), {"matchLabels": template()["metadata"]["labels"]}
    policy, lasting = (objects[f"NetworkPolicy memory{end}"]["spec"] for end in ("-pool", ""))
    mesh, metrics = policy["ingress"]
    assert policy["podSelector"] == pool
    assert mesh["ports"] == lasting["ingress"][0]["ports"]
    assert mesh["from"] == [*_PEERS, {"podSelector": lasting["podSelector"]}, {"podSelector": pool}]
    assert metrics == {
        "ports": [{"port": 7430, "protocol": "TCP"}],
        "from": [{"namespaceSelector": {}}],
    }


def test_service_monitor_scrapes_the_pool() -> None:
    objects = rendered(_CHANGES)
    monitor, service = objects["ServiceMonitor memory"]["spec"], objects["Service memory-pool"]
    (port,) = service["spec"]["ports"]
    assert monitor["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    assert service["spec"]["selector"] == template()["metadata"]["labels"]
    assert (port["name"], port["targetPort"]) == (monitor["endpoints"][0]["port"], 7430)


def test_node_of_the_pool_gets_the_ring_and_a_short_name(tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("ring")
    *shell, script = template()["spec"]["initContainers"][0]["command"]
    for mount in ("/etc/crdtmem/ring", "/var/lib/crdtmem"):
        script = script.replace(mount, str(tmp_path))
    environment = os.environ | {"POD_NAME": "memory-pool-7c9f8d6b54-x2k4q"}
    command = [*shell, script.replace("exec crdtmem", "exec echo")]
    printed = subprocess.check_output(command, env=environment, text=True)
    assert printed == "node --node-name pool-x2k4q\n"
    assert (tmp_path / "node.db.keys").read_text() == "ring"


@pytest.mark.slow
def test_autoscaled_pool_has_no_number_of_pods() -> None:
    objects = rendered(json.dumps({"pool": _POOL | {"autoscaled": True}}))
    assert "replicas" not in objects["Deployment memory-pool"]["spec"]


def test_pool_is_refused_with_shards() -> None:
    clients = {"httpPort": 7480, "tlsSecret": "tls", "adminKeySecret": "admin"}
    values = VALUES | {"pool": _POOL, "clients": clients, "shards": {"file": "version = 1"}}
    assert "pool does not work with shards" in helm("template", "m", CHART, values=values).stderr


@pytest.mark.slow
def test_objects_of_the_pool_are_valid() -> None:
    needs("kubernetes_validate")
    import kubernetes_validate

    for name in (
        "Deployment memory-pool",
        "NetworkPolicy memory",
        "NetworkPolicy memory-pool",
        "Service memory-pool",
    ):
        kubernetes_validate.validate(rendered(_CHANGES)[name], "1.33", strict=True)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("changes", "is_refused"),
    [
        ({"pool": _POOL, "replicas": 1}, True),
        ({"pool": _POOL, "replicas": 0}, True),
        ({"pool": _POOL, "replicas": 2}, False),
        ({"replicas": 1}, False),
    ],
)
def test_chart_refuses_a_pool_with_fewer_than_two_lasting_nodes(
    changes: dict[str, Any], is_refused: bool
) -> None:
    done = helm("template", "memory", CHART, values=VALUES | changes)
    assert bool(done.returncode) == is_refused, done.stderr
    assert ("set replicas to 2 or more" in done.stderr) == is_refused
