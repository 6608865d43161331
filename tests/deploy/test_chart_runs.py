"""The pods of the Helm chart run: by podman, not by a kubelet."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from crdtmem.version import __version__
from tests.deploy.chart import rendered
from tests.deploy.podman import START_S, Podman, podman
from tests.deploy.pods import Pods, make_certificate, make_secrets
from tests.support.waiting import wait_until

pytestmark = pytest.mark.containers

NAMES = ("memory-0", "memory-1")
HOST = "memory.default.svc"
VALUES: dict[str, Any] = {
    "replicas": 2,
    "join": [f"{name}.memory-mesh:7420" for name in NAMES],
    "mesh": {},
    "backup": {"everyHours": 24},
    "clients": {"httpPort": 7480, "tlsSecret": "tls", "adminKeySecret": "admin"},
}


def client(engine: Podman, secrets: dict[str, Path], key: str, *arguments: str) -> Any:
    """Run a command of crdtmem in another pod, which reaches the nodes by their Service."""
    said = engine.run(
        "--rm", "--network=pods", f"--env=CRDTMEM_KEY={key}",
        f"--volume={secrets['tls']}/ca.crt:/ca.crt:ro", f"crdtmem:{__version__}",
        *arguments, f"--node=https://{HOST}:7480", "--ca=/ca.crt", "--json",
    )  # fmt: skip
    return json.loads(said)


def wait_for_cluster(engine: Podman, pods: Pods) -> None:
    expected = {f"eu-west/{name}": "alive" for name in NAMES}
    for name in NAMES:
        pods.wait_until_ready(name)
        wait_until(lambda name=name: engine.members(f"{name}-node") == expected, "cluster of two")


def backups(pods: Pods, name: str) -> list[Path]:
    return list(pods.folder(name, "store").glob("backups/*.backup"))


def test_pods_join_serve_a_key_back_up_and_outlive_an_upgrade(images: Path) -> None:
    with podman(images) as engine:
        secrets = make_secrets(engine.folder / "secrets", rings=["ring"], hosts=[HOST])
        pods = Pods(engine, rendered(json.dumps(VALUES | {"found": True})).values(), secrets)
        # The pods of a release start in any order; this one has to wait for the founder.
        for name in reversed(NAMES):
            pods.start(name)
        wait_for_cluster(engine, pods)

        admin = (secrets["admin"] / "key").read_text().strip()
        key = client(engine, secrets, admin, "keys", "create", "agent", "--role=write")["key"]
        # The Service may lead to either node, so each has to know the key first.
        engine.crdtmem("memory-0-node", "set", "notes", "a", "1", "--durability=all")
        engine.crdtmem("memory-1-node", "set", "notes", "b", "1", "--durability=all")
        client(engine, secrets, key, "set", "notes", "city", "Rome", "--durability=all")
        for name in NAMES:
            assert engine.crdtmem(f"{name}-node", "get", "notes", "city")["value"] == "Rome"
            url, trust = f"https://{HOST}:7480/v1/spaces", secrets["tls"] / "ca.crt"
            route = "--resolve", f"{HOST}:7480:{pods.address(name)}"
            assert engine.curl(url, "--cacert", trust, *route)[0] == 401

        for name in NAMES:
            said = wait_until(lambda name=name: engine.log(f"{name}-backup"), "word of a backup")
            (backup,) = backups(pods, name)
            assert Path(json.loads(said)["path"]).name == backup.name
            copy = f"backups/{backup.name}", "/tmp/restored.db"
            assert engine.crdtmem(f"{name}-node", "restore", *copy)["records"] > 0
            assert engine.complaints(f"{name}-node") == []

        # The runbook's second step: `found` is false again, and the pods are replaced in turn.
        pods.apply(rendered(json.dumps(VALUES)).values())
        for name in reversed(NAMES):
            assert pods.delete(name) == {"node": 0, "backup": 0}
            pods.start(name)
            wait_for_cluster(engine, pods)
        assert client(engine, secrets, key, "get", "notes", "city")["value"] == "Rome"
        client(engine, secrets, key, "set", "notes", "city", "Oslo", "--durability=all")
        assert [len(backups(pods, name)) for name in NAMES] == [1, 1]


SHARD_HOSTS = [f"{name}.default.svc" for name in ("memory", "memory-s1", "memory-proxy")]
SIDECAR = {
    "name": "agent",
    "image": f"crdtmem:{__version__}",
    "command": ["sh", "-c", "trap exit TERM; sleep infinity & wait"],
    "env": [
        {"name": "CRDTMEM_KEY", "valueFrom": {"secretKeyRef": {"name": "admin", "key": "key"}}}
    ],
}


def with_shards(file: Path, *more: dict[str, Any], found: bool = False) -> Any:
    """Return the objects of a release with a file of shards, the proxy and a sidecar."""
    values = {
        "replicas": 1, "join": ["memory-0.memory-mesh:7420"], "mesh": {}, "found": found,
        "clients": VALUES["clients"] | {"sidecars": [SIDECAR]},
        "shards": {"file": file.read_text(), "more": more},
        "proxy": {"enabled": True, "replicas": 1},
    }  # fmt: skip
    return rendered(json.dumps(values)).values()


def split_in_pods(engine: Podman, pods: Pods, secrets: dict[str, Path], file: Path) -> None:
    """Give the tenant ``moved`` to shard 1 by the steps of the runbook."""
    engine.run(
        "--detach", "--name=split", "--network=pods", "--user=0",
        f"--volume={file.parent}:/operator",
        f"--volume={secrets['tls']}:/tls:ro", f"--volume={secrets['admin']}:/admin:ro",
        "--dns-option=timeout:1", "--dns-option=attempts:1",
        "--env=CRDTMEM_CLIENT__CA=/tls/ca.crt", f"crdtmem:{__version__}",
        "shards", "split", "0", "1", "--file=/operator/shards.toml", "--prefix=moved", "--whole",
        f"--at=eu-west=https://{SHARD_HOSTS[1]}:7480", "--key-file=/admin/key",
    )  # fmt: skip
    wait_until(lambda: "[split]" in file.read_text(), "note of the split", timeout_s=START_S)
    new = {"number": 1, "existingSecret": "ring-1", "join": ["memory-s1-0.memory-s1-mesh:7420"]}
    pods.apply(with_shards(file, new | {"found": True}))
    pods.refresh("memory-0")
    pods.start("memory-s1-0")
    pods.wait_until_ready("memory-s1-0")
    assert engine.box.run("podman", "wait", "split", timeout_s=START_S).strip() == "0"
    pods.apply(with_shards(file, new))
    pods.refresh("memory-0")


def test_shards_split_and_serve_behind_the_proxy_with_a_private_authority(images: Path) -> None:
    with podman(images) as engine:
        secrets = make_secrets(engine.folder / "secrets", ["ring", "ring-1"], SHARD_HOSTS)
        file = engine.folder / "operator" / "shards.toml"
        file.parent.mkdir()
        file.write_text(f'[place]\n"" = [0]\n[shard.0.nodes]\neu-west = "https://{HOST}:7480"\n')
        pods = Pods(engine, with_shards(file, found=True), secrets)
        pods.start("memory-0")
        pods.wait_until_ready("memory-0")
        for tenant in ("stays", "moved"):
            engine.crdtmem("memory-0-node", "set", tenant, "city", f"home of {tenant}")
        split_in_pods(engine, pods, secrets, file)

        # The upgrade without `found` replaces the new pod. The proxy starts while its name is gone.
        pods.delete("memory-s1-0")
        for name in ("memory-proxy-0", "memory-s1-0"):
            pods.start(name)
            pods.wait_until_ready(name)
        key = (secrets["admin"] / "key").read_text().strip()

        def through_proxy(path: str) -> Any:
            status, body = engine.curl(
                f"https://{SHARD_HOSTS[2]}:7480{path}", "--cacert", secrets["tls"] / "ca.crt",
                "--resolve", f"{SHARD_HOSTS[2]}:7480:{pods.address('memory-proxy-0')}",
                "--header", f"Authorization: Bearer {key}",
            )  # fmt: skip
            return json.loads(body) if status == 200 else None

        def check_both_shards() -> None:
            for number, tenant in enumerate(("stays", "moved")):
                status, read = [
                    wait_until(lambda path=path: through_proxy(path), path, timeout_s=START_S)
                    for path in (f"/shard/{number}/v1/status", f"/v1/spaces/{tenant}/register/city")
                ]
                assert (status["shard"]["number"], read["value"]) == (number, f"home of {tenant}")

        check_both_shards()
        # A sidecar and `kubectl exec` begin at the socket of shard 0, and reach shard 1.
        engine.crdtmem("memory-0-agent", "set", "moved", "k", "v", "--node=/run/crdtmem/node.sock")
        read = "get", "moved", "k", "--key-file=/etc/crdtmem/admin/key"
        assert engine.crdtmem("memory-0-node", *read)["value"] == "v"
        assert engine("exec", "memory-0-agent", "ls", "/etc/crdtmem/shards-ca").split() == [
            "ca.crt"
        ]

        # Only the new authority is trusted from here on, so an answer shows that all have reloaded.
        make_certificate(secrets["tls"], SHARD_HOSTS)
        for name in pods.pods:
            pods.refresh(name)
        check_both_shards()
        assert pods.delete("memory-proxy-0")["haproxy"] != 137, "the proxy had to be killed"
