"""Renders the Helm chart, and reads the pod of a node from it."""

from __future__ import annotations

import json
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from tests.support.capabilities import ROOT
from tests.support.servers import program

CHART = ROOT / "deploy" / "helm" / "crdtmem"
VALUES: dict[str, Any] = {
    "region": "eu-west",
    "existingSecret": "ring",
    "replicas": 2,
    "join": ["eu.example.com:7420", "us.example.com:7420"],
    "settings": {"history.retention_days": 7},
    "clients": {
        "httpPort": 7480,
        "sidecars": [
            {
                "name": "agent",
                "image": "agent:1",
                "volumeMounts": [{"name": "prompts", "mountPath": "/prompts"}],
            }
        ],
        "volumes": [{"name": "prompts", "configMap": {"name": "prompts"}}],
    },
    "mesh": {"serviceType": "LoadBalancer", "advertise": "$(POD_NAME).eu.example.com:7420"},
    "serviceMonitor": {"enabled": True},
    "alerts": {"enabled": True, "runbook": "https://git.example.com/runbook.md"},
}
FILE = """
[place]
"" = [0, 1]
"europe" = [2]
[shard.0]
nodes = { eu-west = "https://memory.agents.svc:7480", us-east = "https://us.example.com:7480" }
[shard.1]
nodes = { eu-west = "https://memory-s1.agents.svc:7480", us-east = "https://us.example.com:7481" }
[shard.2]
nodes = { eu-west = "https://memory-s2.agents.svc:7480" }
"""
MORE = [
    {"number": 1, "existingSecret": "ring-1", "join": ["one:7420"], "replicas": 3},
    {"number": 2, "existingSecret": "ring-2", "join": ["two:7420"], "found": True},
]
SHARDED: dict[str, Any] = {
    "shards": {"file": FILE, "more": MORE},
    "proxy": {"enabled": True},
    "clients": VALUES["clients"] | {"tlsSecret": "tls", "adminKeySecret": "admin"},
}


def helm(*arguments: str | Path, values: dict[str, Any]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [program("helm"), *arguments, "--values", "-"],
        input=json.dumps(values), capture_output=True, text=True, check=False,
    )  # fmt: skip


@cache
def rendered(changes: str = "{}") -> dict[str, dict[str, Any]]:
    """Return what the chart renders, by kind and name; ``changes`` are values as JSON."""
    done = helm("template", "memory", CHART, values=VALUES | json.loads(changes))
    assert done.returncode == 0, done.stderr
    objects = [found for found in yaml.load_all(done.stdout, yaml.CSafeLoader) if found]
    return {f"{found['kind']} {found['metadata']['name']}": found for found in objects}


def pod(changes: str = "{}") -> dict[str, Any]:
    found: dict[str, Any] = rendered(changes)["StatefulSet memory"]["spec"]["template"]["spec"]
    return found


def node_environment(changes: str = "{}") -> dict[str, str]:
    entries = pod(changes)["containers"][0]["env"]
    variables = {entry["name"]: entry.get("value", "") for entry in entries}
    # Kubernetes refuses a name given twice, and replaces $(POD_NAME) only behind its definition.
    assert len(variables) == len(entries)
    assert entries[0]["name"] == "POD_NAME"
    del variables["POD_NAME"]
    return {name: text.replace("$(POD_NAME)", "memory-0") for name, text in variables.items()}
