"""The image builds, and has what a node and a bridge need for other systems."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from crdtmem.version import __version__
from tests.deploy.images import IMAGE
from tests.deploy.podman import InSandbox, Podman, podman
from tests.support.postgres_server import Postgres, rows
from tests.support.servers import S3, Kafka, Redis, program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.containers

NO_SHARED_FILES = "dynamic_shared_memory_type=mmap"
"""Otherwise a killed PostgreSQL leaves files in /dev/shm."""


def start_node(engine: Podman, *options: str) -> None:
    """Start the container ``node``, which shares the loopback address of the test's servers."""
    engine.run("--detach", "--name=node", "--network=host", *options, IMAGE)
    engine.wait_until_healthy("node")


def test_image_recalls_without_settings_or_network_and_after_a_restart(images: Path) -> None:
    with podman(images) as engine:
        start_node(engine)
        assert __version__ in engine("exec", "node", "crdtmem", "--version")
        for fact in ("Alice cannot eat nuts.", "Alice prefers the night train."):
            engine.crdtmem("node", "facts", "add", "travel", fact, "--user=alice")
        engine("stop", "node")
        assert engine.inspect("node")["State"]["ExitCode"] == 0
        engine("start", "node")
        engine.wait_until_healthy("node")
        recall = "crdtmem", "recall", "travel", "Any allergies?", "--user=alice", "--limit=1"
        assert "nuts" in engine("exec", "node", *recall)
        assert engine.complaints("node") == []
        # The libraries of the extras that no other test here uses.
        libraries = "import huggingface_hub, mcp.server, onnxruntime, watchfiles"
        engine("exec", "node", "python", "-c", libraries)


def test_image_keeps_its_store_in_postgresql_and_old_events_in_a_bucket(
    images: Path, tmp_path: Path
) -> None:
    bucket = S3(tmp_path)
    with (
        podman(images) as engine,
        Postgres(NO_SHARED_FILES) as server,
        InSandbox(engine.box, bucket, bucket.port),
    ):
        variables = bucket.environment | {
            "CRDTMEM_STORE": f"{server.url}&schema=eu",
            "CRDTMEM_ARCHIVE": "s3://bucket/events",
        }
        options = [f"--env={name}={value}" for name, value in variables.items()]
        options.append(f"--volume={server.folder}:{server.folder}")
        start_node(engine, *options)
        engine.crdtmem("node", "policy", "team", "--events-count=1")
        for number in range(3):
            engine.crdtmem("node", "stream", "publish", "team", "runs", str(number))
        # The next container has an empty volume, and applies the policy when it starts.
        engine("rm", "--force", "--volumes", "node")
        start_node(engine, *options)
        wait_until(lambda: any(path.is_file() for path in bucket.files.rglob("*")), "slice")
        replay = engine("exec", "node", "crdtmem", "stream", "replay", "team", "runs", "--json")
        pages = map(json.loads, replay.splitlines())
        assert [event["value"] for page in pages for event in page["events"]] == [0, 1, 2]


def test_image_bridges_to_postgresql_redis_and_kafka(images: Path, tmp_path: Path) -> None:
    import psycopg

    for name in ("kafka", "redis"):
        (tmp_path / name).mkdir()
    kafka = Kafka(tmp_path / "kafka")
    with (
        podman(images) as engine,
        Postgres(NO_SHARED_FILES) as server,
        Redis(tmp_path / "redis", "--unixsocketperm", "777") as redis,
        InSandbox(engine.box, kafka, kafka.port),
    ):
        sockets = f"{server.folder}:{server.folder}", f"{redis.socket}:/run/redis.sock"
        start_node(engine, *[f"--volume={one}" for one in sockets])
        engine.crdtmem("node", "set", "team", "city", "Oslo")
        for url in (server.url, "unix:///run/redis.sock", kafka.url):
            options = "--space=team", "--once", "--timeout-ms=60s"
            engine("exec", "node", "crdtmem", "bridge", url, *options)
        with psycopg.connect(server.url) as session:
            assert rows(session, "SELECT value FROM crdtmem.crdtmem_values") == ["Oslo"]
        get = "redis-cli", "-s", redis.socket, "GET", "crdtmem:team:city"
        assert engine.box.run(*get) == "Oslo"
        consume = program("kcat"), "-C", "-e", "-b", kafka.address, "-t", "crdtmem-values.team"
        assert "Oslo" in engine.box.run(*consume)
