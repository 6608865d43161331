"""The Helm chart: what it renders is valid, and starts a node that works."""

from __future__ import annotations

import json
import os
import shutil
import stat
import subprocess
import time
from pathlib import Path
from typing import Any

import jsonschema_rs
import pytest
import yaml

from crdtmem.errors import NotCaughtUp, StoreError, Unreachable
from tests.deploy.api_server import ApiServer, Etcd
from tests.deploy.chart import CHART, SHARDED, VALUES, helm, node_environment, pod, rendered
from tests.deploy.settings_of import settings_of
from tests.support.capabilities import ROOT, needs

_IDENTITY: dict[str, Any] = {
    "imagePullSecrets": [{"name": "registry"}, {"name": "123"}],
    "serviceAccount": {"create": True, "annotations": {"example.com/role": "memory"}},
    "podAnnotations": {"example.com/port": "7430", "example.com/text": "one: 1\ntwo\n"},
    "podLabels": {"azure.workload.identity/use": "true"},
}
_POOLED: dict[str, Any] = {
    "pool": {"containers": [{"name": "agent", "image": "agent:1"}]},
    "kafka": {"port": 9092, "tlsSecret": "kafka-tls"},
}
# Shards exclude a pool and Kafka, so it takes two releases to have every kind of pod.
_LAYOUTS = pytest.mark.parametrize(
    ("layout", "names"),
    [
        pytest.param(_POOLED, {"memory", "memory-pool"}, id="pool"),
        pytest.param(SHARDED, {"memory", "memory-s1", "memory-s2", "memory-proxy"}, id="shards"),
    ],
)


def test_schema_accepts_the_values_of_an_installation_only() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text(encoding="utf-8"))
    defaults = yaml.safe_load((CHART / "values.yaml").read_text(encoding="utf-8"))
    validator = jsonschema_rs.validator_for(schema)
    assert validator.is_valid(defaults | VALUES)
    # Region, ring and nodes to join have no default.
    missing = {str(error.instance_path[0]) for error in validator.iter_errors(defaults)}
    assert missing == {"region", "existingSecret", "join"}
    assert schema["properties"].keys() - {"global"} == defaults.keys()


@pytest.mark.slow
def test_helm_accepts_the_chart() -> None:
    done = helm("lint", "--strict", CHART, values=VALUES)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_helm_refuses_an_unknown_value() -> None:
    done = helm("template", "memory", CHART, values=VALUES | {"replica": 3})
    assert done.returncode != 0
    assert "replica" in done.stderr


@pytest.mark.slow
def test_rendered_objects_are_valid() -> None:
    needs("kubernetes_validate")
    import kubernetes_validate

    checked = 0
    for found in rendered().values():
        if found["kind"] not in ("ServiceMonitor", "PrometheusRule"):
            kubernetes_validate.validate(found, "1.33", strict=True)
            checked += 1
    assert checked == 6


@pytest.mark.slow
def test_nodes_get_valid_settings() -> None:
    settings = settings_of(node_environment())
    assert (settings.region, settings.node_name) == ("eu-west", "memory-0")
    assert settings.advertise == "memory-0.eu.example.com:7420"
    assert settings.join == tuple(VALUES["join"])
    assert settings.history.retention_days == 7


@pytest.mark.slow
def test_large_integers_reach_the_node_whole() -> None:
    given = {
        "admission.memory_bytes": 8_589_934_592, "checkpoints.log_bytes": 1_000_000,
        "http.require_key": True,
    }  # fmt: skip
    changes = json.dumps({"settings": given, "memoryMiB": 2**20})
    settings = settings_of(node_environment(changes))
    assert settings.admission.memory_bytes == 8_589_934_592
    assert settings.checkpoints.log_bytes == 1_000_000
    assert settings.http.require_key
    resources = pod(changes)["containers"][0]["resources"]
    assert resources["limits"]["memory"] == resources["requests"]["memory"] == "1048576Mi"


def test_names_that_look_like_numbers_stay_text() -> None:
    names = json.dumps({"region": "1e3", "existingSecret": "123"})
    assert node_environment(names)["CRDTMEM_REGION"] == "1e3"
    assert pod(names)["volumes"][0]["secret"]["secretName"] == "123"
    (endpoint,) = rendered(names)["ServiceMonitor memory"]["spec"]["endpoints"]
    assert endpoint["relabelings"][1]["replacement"] == "1e3"


@pytest.mark.slow
def test_clients_of_other_pods_come_over_tls() -> None:
    clients = {**VALUES["clients"], "tlsSecret": "tls", "adminKeySecret": "admin"}
    changes = json.dumps({"clients": clients})
    objects, node = rendered(changes), pod(changes)
    http = settings_of(node_environment(changes)).http
    assert (http.listen, http.asks_for_keys) == ("0.0.0.0:7480", True)
    mounts = {mount["name"]: mount["mountPath"] for mount in node["containers"][0]["volumeMounts"]}
    assert http.tls.certificate == f"{mounts['tls']}/tls.crt"
    assert http.admin_key_file == f"{mounts['admin-key']}/key"
    secrets = {volume["name"]: volume.get("secret") for volume in node["volumes"]}
    assert "tls" in secrets
    assert secrets["admin-key"]["defaultMode"] == 0o440
    (port,) = objects["Service memory"]["spec"]["ports"]
    assert port["port"] == 7480
    assert "Service memory" not in rendered()


def test_node_refuses_writes_before_the_kernel_ends_it() -> None:
    limit = pod()["containers"][0]["resources"]["limits"]["memory"]
    assert limit == "2048Mi"
    ceiling = settings_of(node_environment()).admission.memory_bytes
    assert 0.85 * 2048 * 2**20 < ceiling < 0.95 * 2048 * 2**20


def test_store_lies_on_a_volume_of_its_own() -> None:
    claims = rendered()["StatefulSet memory"]["spec"]["volumeClaimTemplates"]
    assert [claim["metadata"]["name"] for claim in claims] == ["store"]
    mounts = {mount["mountPath"]: mount["name"] for mount in pod()["containers"][0]["volumeMounts"]}
    assert (
        mounts[str(Path(node_environment()["CRDTMEM_STORE"].removeprefix("sqlite:///")).parent)]
        == "store"
    )


def test_sidecar_shares_socket_and_user_of_the_node() -> None:
    node, agent = pod()["containers"]
    folder = str(Path(node_environment()["CRDTMEM_CONTROL_SOCKET"]).parent)
    for container in (node, agent):
        assert {"name": "socket", "mountPath": folder} in container["volumeMounts"]
        assert "runAsUser" not in container.get("securityContext", {})
    assert pod()["securityContext"]["runAsUser"] == 10001
    volumes = {volume["name"] for volume in pod()["volumes"]}
    assert {mount["name"] for mount in agent["volumeMounts"]} == {"socket", "prompts"} <= volumes


def test_sidecar_shares_the_owners_token_of_a_port_on_loopback() -> None:
    changes = json.dumps({"clients": {"httpPort": 7480, "tlsSecret": ""}, "kafka": {"port": 0}})
    for container in pod(changes)["containers"]:
        assert {"name": "XDG_STATE_HOME", "value": "/run/crdtmem"} in container["env"]


def test_ports_of_probes_are_those_of_the_node() -> None:
    node = pod()["containers"][0]
    ports = {port["name"]: port["containerPort"] for port in node["ports"]}
    settings = settings_of(node_environment())
    assert settings.probes.listen.endswith(f":{ports['probes']}")
    assert settings.listen.endswith(f":{ports['mesh']}")
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert node[probe]["httpGet"]["port"] == "probes"
    assert node["startupProbe"]["periodSeconds"] * node["startupProbe"]["failureThreshold"] == 300


@pytest.mark.parametrize("mode", [0o440, 0o660])
def test_init_container_copies_the_key_ring_once(tmp_path: Path, mode: int) -> None:
    secret, store = tmp_path / "secret", tmp_path / "store"
    secret.mkdir()
    store.mkdir()
    (secret / "keys").write_text("first")
    (secret / "keys").chmod(mode)
    [init] = pod()["initContainers"]
    script = init["command"][2]
    for mount, folder in (("/etc/crdtmem/ring", secret), ("/var/lib/crdtmem", store)):
        assert mount in {volume["mountPath"] for volume in init["volumeMounts"]}
        script = script.replace(mount, str(folder))
    ring = store / "node.db.keys"
    for content in ("rotated", "rotated again"):
        subprocess.run([*init["command"][:2], script], check=True, env=os.environ)
        assert stat.S_IMODE(ring.stat().st_mode) == 0o600
        assert ring.read_text() in {"first", "rotated"}
        ring.write_text(content)
        ring.chmod(0o660)
    assert [path.name for path in store.iterdir()] == ["node.db.keys"]


def test_only_the_first_pod_founds_a_cluster() -> None:
    founding = rendered(json.dumps({"found": True}))["StatefulSet memory"]
    command = founding["spec"]["template"]["spec"]["containers"][0]["command"]
    script = command[2].replace("exec crdtmem", "exec echo")
    said = [
        subprocess.run(
            [*command[:2], script], env={**os.environ, "CRDTMEM_NODE_NAME": name},
            capture_output=True, text=True, check=True,
        ).stdout.strip()
        for name in ("memory-0", "memory-1", "memory-10")
    ]  # fmt: skip
    assert said == ["node --found", "node", "node"]
    assert "command" not in pod()["containers"][0]


def test_alert_rules_of_the_chart_link_to_the_given_runbook() -> None:
    rules = (ROOT / "deploy" / "prometheus" / "alerts.yaml").read_text(encoding="utf-8")
    linked = rules.replace("deploy/runbook.md", VALUES["alerts"]["runbook"])
    assert rendered()["PrometheusRule memory"]["spec"] == yaml.safe_load(linked)


def test_backup_container_copies_a_node_when_a_backup_is_due(tmp_path: Path) -> None:
    changes = json.dumps({"backup": {"everyHours": 24, "keepDays": 7}})
    node, backup, _ = pod(changes)["containers"]
    assert {mount["name"] for mount in backup["volumeMounts"]} == {"store", "socket"}
    assert all(mount in node["volumeMounts"] for mount in backup["volumeMounts"])
    store, programs = tmp_path / "store", tmp_path / "programs"
    for folder in (store / "backups", programs):
        folder.mkdir(parents=True)
    (programs / "crdtmem").write_text('#!/bin/sh\necho "$1" >"$2"\n')
    # The pause ends the script.
    (programs / "sleep").write_text("#!/bin/sh\nkill $PPID\n")
    for path in programs.iterdir():
        path.chmod(0o700)
    shell, option, script = backup["command"]
    script = script.replace("/var/lib/crdtmem", str(store))
    days_ago = time.time() - 8 * 86_400
    (store / "backups" / "old.backup").touch()
    os.utime(store / "backups" / "old.backup", (days_ago, days_ago))
    made = []
    for _ in range(2):
        environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
        subprocess.run([shell, option, script], env=environment, check=True, timeout=60)
        made.append([path.name for path in (store / "backups").iterdir()])
    assert len(made[0]) == 1
    assert made[0] == made[1] != ["old.backup"]


def backup_attempts(folder: Path, answers: list[str]) -> tuple[list[int], str]:
    """Run the backup's script while a node gives these answers; return its pauses and errors."""
    _, backup, _ = pod(json.dumps({"backup": {"everyHours": 24, "keepDays": 7}}))["containers"]
    shell, option, script = backup["command"]
    lines = [
        "done" if code == "done" else json.dumps({"error": {"code": code}}) for code in answers
    ]
    (folder / "answers").write_text("\n".join([*lines, ""]))
    stand_ins = f"""exec 3<{folder}/answers
        crdtmem() {{ read -r said <&3; echo "$said"; test "$said" = done && touch "$2"; }}
        sleep() {{ echo "$1" >>pauses; test "$(wc -l <pauses)" -lt {len(answers)} || kill $$; }}
    """
    done = subprocess.run(
        [shell, option, stand_ins + script.replace("/var/lib/crdtmem", str(folder))],
        capture_output=True, text=True, check=True, timeout=60,
    )  # fmt: skip
    return [*map(int, (folder / "pauses").read_text().split())][: len(answers)], done.stderr


def test_backup_container_waits_for_a_node_that_starts_and_joins(tmp_path: Path) -> None:
    answers = [Unreachable.code, NotCaughtUp.code, "done"]
    assert backup_attempts(tmp_path, answers) == ([5, 5, 300], "")
    assert len(list((tmp_path / "backups").iterdir())) == 1


def test_backup_container_logs_any_other_failure_at_once(tmp_path: Path) -> None:
    pauses, errors = backup_attempts(tmp_path, [StoreError.code])
    assert pauses == [300]
    assert StoreError.code in errors


@pytest.mark.slow
def test_backup_container_logs_a_node_that_stays_away(tmp_path: Path) -> None:
    pauses, errors = backup_attempts(tmp_path, [Unreachable.code] * 61)
    assert pauses == [5] * 60 + [300]
    assert Unreachable.code in errors


def pod_templates(changes: dict[str, Any]) -> dict[str, Any]:
    """Return the template of each object that makes pods, by that object's name."""
    return {
        found["metadata"]["name"]: found["spec"]["template"]
        for found in rendered(json.dumps(changes)).values()
        if "template" in found.get("spec", {})
    }


def accounts(changes: dict[str, Any]) -> dict[str, Any]:
    objects = rendered(json.dumps(changes)).values()
    return {one["metadata"]["name"]: one for one in objects if one["kind"] == "ServiceAccount"}


@pytest.mark.sampled
@_LAYOUTS
def test_chart_gives_pods_no_account_or_token_by_default(
    layout: dict[str, Any], names: set[str]
) -> None:
    templates = pod_templates(layout)
    assert templates.keys() == names
    assert not accounts(layout)
    for name, template in templates.items():
        assert template["spec"]["automountServiceAccountToken"] is False
        assert not template["spec"].keys() & {"serviceAccountName", "imagePullSecrets"}
        assert ("annotations" in template["metadata"]) == (name == "memory-proxy")


@pytest.mark.sampled
@_LAYOUTS
def test_chart_extends_every_pod_when_given_secrets_account_and_metadata(
    layout: dict[str, Any], names: set[str]
) -> None:
    before, after = pod_templates(layout), pod_templates(layout | _IDENTITY)
    assert after.keys() == names
    added = {
        "serviceAccountName": "memory",
        "serviceAccount": "memory",
        "imagePullSecrets": _IDENTITY["imagePullSecrets"],
    }
    for name, template in after.items():
        own = before[name]["metadata"]
        assert template["spec"] == before[name]["spec"] | added
        assert template["metadata"] == {
            "labels": own["labels"] | _IDENTITY["podLabels"],
            "annotations": own.get("annotations", {}) | _IDENTITY["podAnnotations"],
        }
    (account,) = accounts(layout | _IDENTITY).values()
    assert account["metadata"]["annotations"] == _IDENTITY["serviceAccount"]["annotations"]
    # Kubernetes refuses an upgrade that changes the selector of a workload.
    extended = rendered(json.dumps(layout | _IDENTITY))
    for name, found in rendered(json.dumps(layout)).items():
        assert extended[name].get("spec", {}).get("selector") == found.get("spec", {}).get(
            "selector"
        )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("account", "name"),
    [
        ({"create": True}, "memory"),
        ({"create": True, "name": "123", "automount": True}, "123"),
        ({"name": "ours"}, "ours"),
        ({"automount": True}, None),
    ],
)
def test_chart_gives_all_shards_one_account_whether_created_or_named(
    account: dict[str, Any], name: str | None
) -> None:
    changes = SHARDED | {"serviceAccount": account}
    assert list(accounts(changes)) == ([name] if account.get("create") else [])
    for template in pod_templates(changes).values():
        assert template["spec"].get("serviceAccountName") == name
        assert template["spec"]["automountServiceAccountToken"] is account.get("automount", False)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"podAnnotations": {"checksum/shards": ""}}, "podAnnotations cannot set checksum/shards"),
        ({"podLabels": {"app.kubernetes.io/name": "x"}}, "cannot set app.kubernetes.io/name"),
        ({"podLabels": {"helm.sh/chart": "x"}}, "podLabels cannot set helm.sh/chart"),
        ({"podLabels": {"azure.workload.identity/use": True}}, "podLabels"),
        ({"podAnnotations": {"example.com/port": 7430}}, "podAnnotations"),
        ({"imagePullSecrets": ["registry"]}, "imagePullSecrets"),
        ({"serviceAccount": {"name": "Our Account"}}, "serviceAccount"),
    ],
)
def test_chart_refuses_values_of_pods_when_they_collide_or_are_invalid(
    changes: dict[str, Any], reason: str
) -> None:
    done = helm("template", "memory", CHART, values=VALUES | SHARDED | changes)
    assert done.returncode != 0
    assert reason in done.stderr


@pytest.mark.parametrize("create", [False, True])
def test_chart_warns_of_annotations_when_it_creates_no_account(create: bool) -> None:
    account = _IDENTITY["serviceAccount"] | {"create": create}
    values = VALUES | {"serviceAccount": account}
    done = helm("install", "memory", CHART, "--dry-run=client", values=values)
    assert done.returncode == 0, done.stderr
    assert ("serviceAccount.annotations has no effect" in done.stdout) != create


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("changes", [{}, {"serviceAccount": {"create": True}}, _IDENTITY])
def test_chart_renders_the_same_pods_when_reused_values_lack_their_defaults(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    chart = shutil.copytree(CHART, tmp_path / "chart")
    # With --reuse-values, the values of the former chart take the place of this file.
    defaults = yaml.safe_load((chart / "values.yaml").read_text(encoding="utf-8"))
    former = {name: value for name, value in defaults.items() if name not in _IDENTITY}
    (chart / "values.yaml").write_text(json.dumps(former))
    values = VALUES | SHARDED | changes
    reused, fresh = (helm("template", "memory", one, values=values) for one in (chart, CHART))
    assert reused.returncode == 0, reused.stderr
    assert reused.stdout == fresh.stdout


@pytest.mark.deep
def test_api_server_adds_and_removes_the_account_of_pods_when_a_release_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    for name in ("etcd", "api"):
        (tmp_path / name).mkdir()
    # The objects of the Prometheus operator need its definitions.
    plain = VALUES | SHARDED | {"serviceMonitor": {"enabled": False}, "alerts": {"enabled": False}}
    with Etcd(tmp_path / "etcd") as etcd, ApiServer(tmp_path / "api", etcd) as api:
        release = "upgrade", "--install", "memory", CHART, "--namespace=default", *api.options
        for options, values, account in (
            ((), plain, None),
            (("--reuse-values",), _IDENTITY, "memory"),
            (("--reuse-values",), {"serviceAccount": {"create": False}}, None),
        ):
            done = helm(*release, *options, values=values)
            assert done.returncode == 0, done.stderr
            stored = api.workloads("statefulsets") + api.workloads("deployments")
            specs = [one["spec"]["template"]["spec"] for one in stored]
            assert [spec.get("serviceAccountName") for spec in specs] == [account] * 4
