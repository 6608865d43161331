"""The pods of the Helm chart run: by podman, not by a kubelet."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from crdtmem.version import __version__
from tests.deploy.chart import rendered
from tests.deploy.podman import Podman, podman
from tests.deploy.pods import Pods, make_secrets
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
