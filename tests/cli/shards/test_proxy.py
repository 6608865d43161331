"""The configuration of HAProxy: its bounds, its names, and the routes of mem0."""

from __future__ import annotations

import re
from pathlib import Path

from crdtmem.cli.shards.proxy import MEM0_WITHOUT_SPACE, Proxy, cluster_domain, proxy_config
from crdtmem.crdt.placement import Placement
from crdtmem.crdt.shard_map import ShardMap, Site
from crdtmem.node.http.routes.mem0 import MEM0_ROUTES


def config_for(*hosts: str, **options: object) -> str:
    site = Site({"eu": tuple(f"https://{host}:7480" for host in hosts)})
    known = ShardMap(1, Placement.from_value({"": [0]}), {0: site})
    return proxy_config(known, Proxy("eu", "127.0.0.1:7400", **options))


def test_only_routes_without_a_space_stand_for_the_space_mem0() -> None:
    for route in [one for one in MEM0_ROUTES if one.path.startswith("/mem0/")]:
        for space in ("team", "v1", "api"):
            found = re.match(MEM0_WITHOUT_SPACE, route.path.replace("{space}", space))
            assert bool(found) == ("{space}" not in route.path), (route.path, space)


def test_connections_are_bounded() -> None:
    assert "maxconn 4000\n" in config_for("10.0.0.1")
    assert "maxconn 50\n" in config_for("10.0.0.1", connections=50)


def test_names_are_followed_and_keep_their_first_address_as_a_backup() -> None:
    config = config_for("memory.agents.svc", "us.example", "10.0.0.1", domain="cluster.local")
    servers = [line.split() for line in config.splitlines() if line.startswith("    server ")]
    assert [(one[2], "resolvers" in one, "backup" in one) for one in servers] == [
        ("memory.agents.svc.cluster.local:7480", True, False),
        ("memory.agents.svc:7480", False, True),
        ("us.example:7480", True, True),
        ("us.example:7480", False, True),
        ("10.0.0.1:7480", False, True),
    ]
    assert "verifyhost memory.agents.svc " in " ".join(servers[0])
    assert "resolvers" not in config_for("10.0.0.1", "localhost", "[::1]")


def test_domain_of_kubernetes_comes_from_the_search_list(tmp_path: Path) -> None:
    file = tmp_path / "resolv.conf"
    assert cluster_domain(file) == ""
    file.write_text("nameserver 10.96.0.10\nsearch agents.svc.k8s.eu svc.k8s.eu k8s.eu\n")
    assert cluster_domain(file) == "k8s.eu"
