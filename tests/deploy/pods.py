"""Runs the pods of a rendered chart by podman, in place of a kubelet.

Each replica of a StatefulSet or Deployment becomes containers that share a network: the init
containers in turn, then the others, with the rendered commands, variables, mounts, user,
restrictions and memory limits. A Service becomes a name of the pods that it selects, ready or not.
A kind of volume, variable or restriction that is not known here fails the test.

Left out are the scheduler, storage classes, network policies, the timing of probes, rolling updates
and restarts after a crash.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from crdtmem.node.peers.keyring import create_ring
from tests.deploy.podman import START_S, Podman
from tests.support.certificates import documented_certificates
from tests.support.processes import crdtmem
from tests.support.waiting import wait_until

Object = dict[str, Any]

NAMESPACE: Final = "default"
_DOMAIN: Final = "cluster.local"
_NETWORK: Final = "pods"
_RESTRICTIONS: Final = {
    "allowPrivilegeEscalation": (False, ["--security-opt=no-new-privileges"]),
    "readOnlyRootFilesystem": (True, ["--read-only", "--read-only-tmpfs=false"]),
    "capabilities": ({"drop": ["ALL"]}, ["--cap-drop=ALL"]),
}


class Pod(NamedTuple):
    """A replica of a workload, with the names under which other pods find it."""

    name: str
    spec: Object
    claims: list[str]
    hosts: list[str]


class Pods:
    """The pods of a release. The container ``node`` of ``memory-0`` is ``memory-0-node``."""

    def __init__(
        self, podman: Podman, objects: Iterable[Object], secrets: Mapping[str, Path]
    ) -> None:
        """``secrets`` has a folder for each Secret, with a file for each of its keys."""
        self._podman, self._secrets = podman, secrets
        podman("network", "create", _NETWORK)
        self.apply(objects)

    def apply(self, objects: Iterable[Object]) -> None:
        """Take the objects of an upgrade; a pod gets them at its next start."""
        self._objects = list(objects)
        self.pods = {pod.name: pod for pod in self._replicas()}

    def start(self, name: str) -> None:
        """Start a pod, and return when its containers run; claims of an earlier start stay."""
        pod = self.pods[name]
        for volume in pod.spec["volumes"]:
            shutil.rmtree(self.folder(pod.name, volume["name"]), ignore_errors=True)
            self._fill(pod, volume)
        for claim in pod.claims:
            self._make_folder(pod, claim, 0o2775)
        # Only the proxy reads the search list, which doubles the wait for an absent name.
        search = [] if pod.claims else [f"--dns-search=svc.{_DOMAIN}"]
        # This container holds the pod's network, as the kubelet's pause container does.
        self._podman.run(
            "--detach", f"--name={name}", f"--hostname={name}", f"--network={_NETWORK}",
            *[f"--network-alias={host}" for host in pod.hosts], "--stop-signal=KILL",
            "--no-healthcheck", "--image-volume=ignore", "--entrypoint=sleep",
            # Kubernetes denies an absent pod's name at once; podman's name server stays silent.
            "--dns-option=timeout:1", "--dns-option=attempts:1", *search,
            f"localhost/{pod.spec['containers'][0]['image']}", "infinity",
        )  # fmt: skip
        for container in pod.spec.get("initContainers", ()):
            self._podman.run("--rm", *self._options(pod, container))
        for container in pod.spec["containers"]:
            self._podman.run("--detach", *self._options(pod, container))

    def refresh(self, name: str) -> None:
        """Give a running pod the present content of its Secrets and ConfigMaps."""
        for volume in self.pods[name].spec["volumes"]:
            self._fill(self.pods[name], volume)

    def delete(self, name: str) -> dict[str, int]:
        """End a pod within its grace period, and return the exit code of each container."""
        spec = self.pods[name].spec
        running = {one["name"]: f"{name}-{one['name']}" for one in spec["containers"]}
        grace_s = spec.get("terminationGracePeriodSeconds", 30)
        self._podman("stop", f"--time={grace_s}", *running.values())
        codes = {
            one: self._podman.inspect(full)["State"]["ExitCode"] for one, full in running.items()
        }
        self._podman("rm", "--force", "--depend", name)
        return codes

    def address(self, name: str) -> str:
        """Return the IP address of a pod."""
        return self._podman.inspect(name)["NetworkSettings"]["Networks"][_NETWORK]["IPAddress"]

    def folder(self, name: str, volume: str) -> Path:
        """Return the folder of a pod's volume."""
        return self._podman.folder / "pods" / name / volume

    def wait_until_ready(self, name: str) -> None:
        """Wait until all probes of a pod pass; fail at once if a container has ended."""

        def is_ready() -> bool:
            containers = self.pods[name].spec["containers"]
            for one in containers:
                state = self._podman.inspect(f"{name}-{one['name']}")["State"]
                assert state["Running"], f"{one['name']} of {name} has ended: {state}"
            return all(
                self._passes(name, one, probe)
                for one in containers
                for kind, probe in one.items()
                if kind.endswith("Probe")
            )

        wait_until(is_ready, f"readiness of {name}", timeout_s=START_S)

    def _passes(self, name: str, container: Object, probe: Object) -> bool:
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        host = self.address(name)
        if "tcpSocket" in probe:
            dial = f"exec </dev/tcp/{host}/{ports[probe['tcpSocket']['port']]}"
            return self._podman.box.attempt("bash", "-c", dial).returncode == 0
        get = probe["httpGet"]
        return 200 <= self._podman.curl(f"http://{host}:{ports[get['port']]}{get['path']}")[0] < 400

    def _of_kind(self, *kinds: str) -> dict[str, Object]:
        return {one["metadata"]["name"]: one for one in self._objects if one["kind"] in kinds}

    def _replicas(self) -> Iterator[Pod]:
        for workload, found in self._of_kind("StatefulSet", "Deployment").items():
            spec = found["spec"]
            claims = [claim["metadata"]["name"] for claim in spec.get("volumeClaimTemplates", ())]
            for number in range(spec["replicas"]):
                name = f"{workload}-{number}"
                labels = spec["template"]["metadata"]["labels"]
                labels = labels | {"statefulset.kubernetes.io/pod-name": name}
                hosts = [
                    service
                    for service, one in self._of_kind("Service").items()
                    if one["spec"]["selector"].items() <= labels.items()
                ]
                if spec.get("serviceName") in hosts:
                    hosts.append(f"{name}.{spec['serviceName']}")
                hosts += [
                    f"{host}.{NAMESPACE}.svc{end}" for host in hosts for end in ("", f".{_DOMAIN}")
                ]
                yield Pod(name, spec["template"]["spec"], claims, hosts)

    def _make_folder(self, pod: Pod, volume: str, mode: int) -> Path:
        """Make a volume's folder as ``fsGroup`` leaves it: owned by root and the pod's group."""
        folder = self.folder(pod.name, volume)
        folder.mkdir(parents=True, exist_ok=True)
        os.chown(folder, 0, pod.spec["securityContext"]["fsGroup"])
        folder.chmod(mode)
        return folder

    def _fill(self, pod: Pod, volume: Object) -> None:
        folder = self._make_folder(pod, volume["name"], 0o2777)
        match volume:
            case {"emptyDir": _}:
                return
            case {"secret": source}:
                given = self._secrets[source["secretName"]].iterdir()
                files = {path.name: path.read_bytes() for path in given}
                if "items" in source:
                    files = {item["path"]: files[item["key"]] for item in source["items"]}
            case {"configMap": source}:
                data = self._of_kind("ConfigMap")[source["name"]]["data"]
                files = {name: text.encode() for name, text in data.items()}
            case _:
                raise AssertionError(f"unknown kind of volume: {volume}")
        for name, content in files.items():
            (folder / ".new").write_bytes(content)
            (folder / ".new").chmod(source.get("defaultMode", 0o644))
            (folder / ".new").replace(folder / name)

    def _options(self, pod: Pod, container: Object) -> list[str]:
        """Return the arguments of ``podman run`` for a container."""
        user = pod.spec["securityContext"]
        options = [
            f"--name={pod.name}-{container['name']}", f"--network=container:{pod.name}",
            f"--user={user['runAsUser']}:{user['runAsGroup']}", f"--group-add={user['fsGroup']}",
            # Kubernetes reads neither VOLUME nor HEALTHCHECK of an image.
            "--image-volume=ignore", "--no-healthcheck",
        ]  # fmt: skip
        for name, value in container.get("securityContext", {}).items():
            known, words = _RESTRICTIONS[name]
            assert value == known, f"the restriction {name}: {value}"
            options += words
        if limit := container.get("resources", {}).get("limits", {}).get("memory"):
            options.append(f"--memory={limit.removesuffix('i')}")
        for mount in container["volumeMounts"]:
            folder, mode = self.folder(pod.name, mount["name"]), mount.get("readOnly")
            options.append(f"--volume={folder}:{mount['mountPath']}:{'ro' if mode else 'rw'}")
        variables = _variables(pod, container, self._secrets)
        options += [f"--env={name}={value}" for name, value in variables.items()]
        command = [_expanded(word, variables) for word in container.get("command", ())]
        options += [f"--entrypoint={word}" for word in command[:1]]
        arguments = [_expanded(word, variables) for word in container.get("args", ())]
        return [*options, f"localhost/{container['image']}", *command[1:], *arguments]


def make_secrets(folder: Path, rings: Sequence[str], hosts: Sequence[str]) -> dict[str, Path]:
    """Make Secrets as the manual tells, and return the folder of each by its name.

    They are the ``rings``, ``admin`` with an API key, and ``tls`` with a certificate for ``hosts``
    and its private authority.
    """
    secrets = {name: folder / name for name in (*rings, "admin", "tls")}
    for one in secrets.values():
        one.mkdir(parents=True)
    for ring in rings:
        create_ring(secrets[ring] / "keys")
    assert crdtmem("keys", "generate", str(secrets["admin"] / "key")).returncode == 0
    make_certificate(secrets["tls"], hosts)
    return secrets


def make_certificate(secret: Path, hosts: Sequence[str]) -> None:
    """Fill the folder of a Secret with a new authority, and its certificate for ``hosts``."""
    names = ",".join(f"DNS:{host}" for host in hosts)
    documented_certificates(secret.parent, ("DNS:memory.example,IP:127.0.0.1", names))
    for made, key in (("node.pem", "tls.crt"), ("node.key", "tls.key"), ("ca.pem", "ca.crt")):
        (secret.parent / made).replace(secret / key)


def _variables(pod: Pod, container: Object, secrets: Mapping[str, Path]) -> dict[str, str]:
    found: dict[str, str] = {}
    for entry in container.get("env", ()):
        match entry:
            case {"value": text}:
                found[entry["name"]] = _expanded(text, found)
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                found[entry["name"]] = pod.name
            case {"valueFrom": {"secretKeyRef": {"name": secret, "key": key}}}:
                found[entry["name"]] = (secrets[secret] / key).read_text()
            case _:
                raise AssertionError(f"unknown kind of variable: {entry}")
    return found


def _expanded(text: str, variables: Mapping[str, str]) -> str:
    """Replace ``$(NAME)`` and ``$$`` as Kubernetes does: an unknown name stays."""
    return re.sub(
        r"\$\$|\$\((\w+)\)",
        lambda found: "$" if found[0] == "$$" else variables.get(found[1], found[0]),
        text,
    )
