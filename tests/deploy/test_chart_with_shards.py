"""A real API server accepts the chart with shards, and HAProxy its configuration."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.deploy.api_server import ApiServer, Etcd, certificate
from tests.deploy.chart import (
    CHART,
    FILE,
    MORE,
    SHARDED,
    VALUES,
    helm,
    node_environment,
    pod,
    rendered,
)
from tests.support.servers import program


@pytest.mark.slow
def test_each_shard_has_a_stateful_set_with_its_own_number_ring_and_pods() -> None:
    objects, selectors = rendered(json.dumps(SHARDED)), []
    expected = {"memory": (2, "ring"), "memory-s1": (3, "ring-1"), "memory-s2": (2, "ring-2")}
    for number, (name, (replicas, ring)) in enumerate(expected.items()):
        spec = objects[f"StatefulSet {name}"]["spec"]
        node = spec["template"]["spec"]["containers"][0]
        variables = {one["name"]: one.get("value") for one in node["env"]}
        volumes = {one["name"]: one for one in spec["template"]["spec"]["volumes"]}
        assert (spec["replicas"], volumes["ring"]["secret"]["secretName"]) == (replicas, ring)
        assert variables["CRDTMEM_SHARDS__NUMBER"] == str(number)
        assert volumes["shards"]["configMap"]["name"] == "memory-shards"
        assert ("command" in node) == (number == 2)
        # Only the node that begins a shard may have to copy a store first.
        probe = node["startupProbe"]
        assert probe["periodSeconds"] * probe["failureThreshold"] == (300, 300, 86_400)[number]
        assert variables["CRDTMEM_CLIENT__CA"] == "/etc/crdtmem/tls/ca.crt"
        assert objects[f"Service {name}"]["spec"]["sessionAffinity"] == "ClientIP"
        assert objects[f"Service {name}"]["spec"]["selector"] == spec["selector"]["matchLabels"]
        selectors.append(str(spec["selector"]))
    assert len(set(selectors)) == 3
    assert objects["ConfigMap memory-shards"]["data"]["shards.toml"] == FILE
    # A release that gets shards keeps the fields that Kubernetes never lets change.
    plain = rendered()["StatefulSet memory"]["spec"]
    for field in ("selector", "serviceName", "volumeClaimTemplates"):
        assert objects["StatefulSet memory"]["spec"][field] == plain[field]


def test_sidecar_gets_the_authority_and_not_the_private_key() -> None:
    spec = pod(json.dumps(SHARDED))
    agent, volumes = spec["containers"][1], {one["name"]: one for one in spec["volumes"]}
    mounted = {one["mountPath"]: volumes[one["name"]] for one in agent["volumeMounts"]}
    (variable,) = agent["env"]
    assert variable["name"] == "CRDTMEM_CLIENT__CA"
    folder, _, name = variable["value"].rpartition("/")
    assert mounted.pop(folder)["secret"]["items"] == [{"key": "ca.crt", "path": name}]
    assert not any("secret" in volume for volume in mounted.values())
    public = SHARDED | {"proxy": {"ca": ""}}
    assert "CRDTMEM_CLIENT__CA" not in node_environment(json.dumps(public))


def test_named_clients_reach_the_proxy_and_it_and_the_shards_reach_the_nodes() -> None:
    agents = [{"podSelector": {"matchLabels": {"app": "agent"}}}]
    objects = rendered(json.dumps(SHARDED | {"networkPolicy": {"clientsFrom": agents}}))

    def peers(name: str) -> Any:
        rules = objects[f"NetworkPolicy {name}"]["spec"]["ingress"]
        return next(rule["from"] for rule in rules if rule["ports"][0]["port"] == 7480)

    def labels(workload: str) -> dict[str, str]:
        return objects[workload]["spec"]["template"]["metadata"]["labels"]

    assert peers("memory-proxy") == agents
    selector = objects["NetworkPolicy memory-proxy"]["spec"]["podSelector"]
    assert selector["matchLabels"] == labels("Deployment memory-proxy")
    for name in ("memory", "memory-s1"):
        *named, own = peers(name)
        (allowed,) = own["podSelector"]["matchExpressions"]
        assert named == agents
        for workload in ("Deployment memory-proxy", "StatefulSet memory-s2"):
            assert labels(workload)[allowed["key"]] in allowed["values"]


def test_further_shard_does_not_advertise_the_address_of_the_first() -> None:
    more = [MORE[0], MORE[1] | {"mesh": {"advertise": "eu.example.com:7422"}}]
    given = {"mesh": {"advertise": "eu.example.com:7420"}, "shards": {"file": FILE, "more": more}}
    advertised = [
        variable["value"]
        for one in rendered(json.dumps(given)).values()
        if one["kind"] == "StatefulSet"
        for variable in one["spec"]["template"]["spec"]["containers"][0]["env"]
        if variable["name"] == "CRDTMEM_ADVERTISE"
    ]
    inner = "$(POD_NAME).memory-s1-mesh.default.svc:7420"
    assert advertised == ["eu.example.com:7420", inner, "eu.example.com:7422"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("udp", "expected"),
    [("same", {"": ["TCP", "UDP"]}), ("separate", {"": ["TCP"], "-udp": ["UDP"]}),
     ("none", {"": ["TCP"]})],
)  # fmt: skip
def test_load_balancers_of_a_pod_carry_the_chosen_protocols(udp: str, expected: Any) -> None:
    mesh = {"udpService": udp, "serviceAnnotations": {"address": "of-$(POD_NAME)"}}
    objects, found = rendered(json.dumps({"mesh": VALUES["mesh"] | mesh})), {}
    for name, one in objects.items():
        if name.startswith("Service memory-1"):
            assert one["metadata"]["annotations"] == {"address": "of-memory-1"}
            protocols = [port["protocol"] for port in one["spec"]["ports"]]
            found[name.removeprefix("Service memory-1")] = protocols
    assert found == expected


@pytest.mark.slow
def test_chart_renders_without_the_defaults_that_reused_values_lack(tmp_path: Path) -> None:
    chart = shutil.copytree(CHART, tmp_path / "chart")
    # With --reuse-values, the values of the former chart take the place of this file.
    (chart / "values.yaml").write_text("cluster: crdtmem")
    for changes in ({}, SHARDED):
        done = helm("template", "memory", chart, values=VALUES | changes)
        assert done.returncode == 0, done.stderr
        objects = [one for one in yaml.load_all(done.stdout, yaml.CSafeLoader) if one]
        assert objects == list(rendered(json.dumps(changes) if changes else "{}").values())


@pytest.mark.slow
def test_haproxy_accepts_what_the_pod_of_the_proxy_writes(tmp_path: Path) -> None:
    proxy = rendered(json.dumps(SHARDED))["Deployment memory-proxy"]["spec"]["template"]["spec"]
    script = proxy["initContainers"][0]["command"][-1].replace("ca.crt", "tls.crt")
    for mounted in ("/etc/crdtmem/shards", "/etc/crdtmem/tls", "/run/haproxy"):
        script = script.replace(mounted, str(tmp_path))
    (tmp_path / "shards.toml").write_text(FILE)
    certificate(tmp_path)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(["sh", "-ec", script], env=os.environ | {"PATH": path}, check=True)
    config = tmp_path / "haproxy.cfg"
    # The check would ask a name server for each host.
    config.write_text(config.read_text().replace("init-addr libc,none", "init-addr none"))
    done = subprocess.run(
        [program("haproxy"), "-c", "-f", config], capture_output=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.deep
def test_api_server_accepts_a_release_and_its_upgrade_to_shards(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    for name in ("etcd", "api"):
        (tmp_path / name).mkdir()
    # The objects of the Prometheus operator need its definitions.
    plain = VALUES | {"serviceMonitor": {"enabled": False}, "alerts": {"enabled": False}}
    with Etcd(tmp_path / "etcd") as etcd, ApiServer(tmp_path / "api", etcd) as api:
        release = "upgrade", "--install", "memory", CHART, "--namespace=default", *api.options
        for values in (plain, plain | SHARDED):
            done = helm(*release, values=values)
            assert done.returncode == 0, done.stderr
        # A Secret without the authority's key leaves the nodes with the authorities of the image.
        for key, is_trusted in (("ca.crt", True), ("other", False)):
            api.create_secret(key, key)
            clients = SHARDED["clients"] | {"tlsSecret": key}
            done = helm(*release, "--debug", values=plain | SHARDED | {"clients": clients})
            assert done.returncode == 0, done.stderr
            assert ("/etc/crdtmem/tls/ca.crt" in done.stdout) == is_trusted
        refused = helm(*release, values=plain | SHARDED | {"cpu": "plenty"})
        assert refused.returncode != 0
