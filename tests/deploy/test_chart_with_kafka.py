"""The chart's listeners for Kafka's clients: settings, ports, services, and what it refuses."""

from __future__ import annotations

import json
from typing import Any

import pytest
import yaml

from tests.deploy.chart import CHART, VALUES, helm, node_environment, pod, rendered
from tests.deploy.settings_of import settings_of
from tests.support.capabilities import ROOT, needs

INSIDE: dict[str, Any] = {"port": 9092, "tlsSecret": "123"}
_EXAMPLES = (ROOT / "deploy" / "README.md").read_text(encoding="utf-8").split("```yaml")[1:]
_VALUES = [yaml.safe_load(one.partition("```")[0]) for one in _EXAMPLES]
(OUTSIDE,) = [one["kafka"] for one in _VALUES if "kafka" in one]


def changes(kafka: dict[str, Any], **others: Any) -> str:
    return json.dumps({"kafka": kafka, **others})


def kafka_rule(changed: str) -> dict[str, Any]:
    rules = rendered(changed)["NetworkPolicy memory"]["spec"]["ingress"]
    (rule,) = [one for one in rules if one["ports"][0]["port"] == 9092]
    return rule


@pytest.mark.slow
def test_nothing_is_rendered_without_a_port() -> None:
    assert rendered(changes(OUTSIDE | {"port": 0})) == rendered()
    assert "kafka" not in json.dumps(rendered()["StatefulSet memory"]).lower()


def test_clients_of_the_same_cluster_reach_each_pod_by_its_name() -> None:
    changed = changes(INSIDE)
    kafka, node = settings_of(node_environment(changed)).kafka, pod(changed)
    assert (kafka.listen, kafka.asks_for_keys) == ("0.0.0.0:9092", True)
    assert kafka.advertise == "memory-0.memory-mesh.default.svc:9092"
    assert (kafka.stand_ins, kafka.opens_stand_ins) == ((), False)
    mounts = {one["name"]: one["mountPath"] for one in node["containers"][0]["volumeMounts"]}
    assert kafka.tls.certificate == f"{mounts['kafka-tls']}/tls.crt"
    assert kafka.tls.key == f"{mounts['kafka-tls']}/tls.key"
    assert {"name": "kafka-tls", "secret": {"secretName": "123"}} in node["volumes"]
    assert rendered(changed).keys() - rendered().keys() == {"Service memory-kafka"}
    assert kafka_rule(changed)["from"] == [{"namespaceSelector": {}}]


def test_every_listener_is_open_in_pod_services_and_policy() -> None:
    stand_ins = OUTSIDE["standIns"] | {"ap": 19_094}
    changed = changes(OUTSIDE | {"standIns": stand_ins})
    kafka, ports = settings_of(node_environment(changed)).kafka, {9092, 9093, 19_094}
    assert kafka.advertise == "memory-0.kafka.eu.example.com:9092"
    assert kafka.stand_in_ports() == stand_ins
    assert {one["containerPort"] for one in pod(changed)["containers"][0]["ports"]} >= ports
    for name in ("memory", "memory-0", "memory-1"):
        spec = rendered(changed)[f"Service {name}-kafka"]["spec"]
        assert {one["port"] for one in spec["ports"]} == ports
        assert spec["selector"].get("statefulset.kubernetes.io/pod-name", "memory") == name
    assert {one["port"] for one in kafka_rule(changed)["ports"]} == ports
    assert "from" not in kafka_rule(changed)


def test_policy_admits_only_the_named_peers() -> None:
    peers = [{"ipBlock": {"cidr": "192.0.2.0/24"}}]
    assert kafka_rule(changes(OUTSIDE, networkPolicy={"kafkaFrom": peers}))["from"] == peers


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kafka", "others", "words"),
    [
        ({"tlsSecret": ""}, {}, "needs kafka.tlsSecret"),
        ({}, {"shards": {"file": "[place]"}}, "no Kafka listeners for shards"),
        ({"standIns": {"eu-west": 9093}}, {}, "for other regions"),
        ({"standIns": {"us-east": 9092}}, {}, "ports of their own"),
        ({"port": 7480}, {}, "ports of their own"),
        ({"serviceType": "LoadBalancer"}, {}, "needs kafka.advertise"),
        ({"advertise": "eu.example.com"}, {}, "needs $(POD_NAME)"),
        ({"advertise": "$(POD_NAME).example.com:9092"}, {}, "advertise"),
    ],
)
def test_helm_refuses_listeners_that_cannot_work(
    kafka: dict[str, Any], others: dict[str, Any], words: str
) -> None:
    done = helm("template", "memory", CHART, values=VALUES | others | {"kafka": INSIDE | kafka})
    assert done.returncode != 0
    assert words in done.stderr


@pytest.mark.slow
def test_rendered_objects_are_valid() -> None:
    needs("kubernetes_validate")
    import kubernetes_validate

    for found in rendered(changes(OUTSIDE)).values():
        if found["kind"] not in ("ServiceMonitor", "PrometheusRule"):
            kubernetes_validate.validate(found, "1.33", strict=True)
