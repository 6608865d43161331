"""Lists what tests may need beyond Python, and where its absence is allowed.

A suite that silently skips what a machine lacks looks green on a machine that lacks everything, and
a missing dependency in CI hides tests. So a test names its needs (``needs("curl")``), and the table
says whether ``.ci/run`` installs each capability. With ``CRDTMEM_CI`` set, a test may be skipped
only for an absence that the table allows; ``tests/conftest.py`` turns any other skip into a
failure.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import NamedTuple, NoReturn

import pytest

ROOT = Path(__file__).resolve().parents[2]

# Recorded conversations and editing traces, kept beside the checkout, not in it.
SHARED_DATA = ROOT.parent / "shared" / "data"

_PREFIX = "absent capability "


class Capability(NamedTuple):
    """A program, library or feature that a machine may lack."""

    probe: Callable[[], bool]
    installed_by_ci: bool
    """Whether ``.ci/run`` provides it, so that its absence there is a failure."""
    remedy: str


def _module(name: str) -> Callable[[], bool]:
    def is_there() -> bool:
        # To look for a module imports the package that it is in.
        package = name.rpartition(".")[0]
        return (not package or _module(package)()) and importlib.util.find_spec(name) is not None

    return is_there


def _command(name: str) -> Callable[[], bool]:
    """Return the check for a console script of this environment, or a program on the path."""
    scripts = Path(sysconfig.get_path("scripts"))
    return lambda: (scripts / name).exists() or shutil.which(name) is not None


@cache
def _namespaces() -> bool:
    """Return whether network namespaces can be created here, with a bridge."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        return False
    name = f"crdtmem-probe-{os.getpid()}"

    def works(*words: str) -> bool:
        return subprocess.run(["ip", *words], capture_output=True, check=False).returncode == 0

    try:
        return (
            works("netns", "add", name)
            and works("-n", name, "link", "add", "bridge0", "type", "bridge")
            and works("-n", name, "link", "add", "port0", "type", "veth", "peer", "name", "port1")
        )
    finally:
        works("netns", "del", name)


def memory_group() -> Path:
    """Return the folder of this process's control group for memory, of version 1."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, group = line.split(":", 2)
        if "memory" in controllers.split(","):
            return Path("/sys/fs/cgroup/memory") / group.lstrip("/")
    raise FileNotFoundError("no control group for memory")


@cache
def _memory_groups() -> bool:
    """Return whether control groups can be created below that of this process."""
    try:
        probe = memory_group() / f"crdtmem-probe-{os.getpid()}"
        probe.mkdir()
        is_limited = (probe / "memory.limit_in_bytes").exists()
        probe.rmdir()
    except OSError:
        return False
    return is_limited


def _browser() -> bool:
    """Return whether Chromium and the library that controls it are installed."""
    return _module("playwright")() and shutil.which("chromium") is not None


CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_EMBEDDING_MODELS = (
    "intfloat/e5-small-v2",
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
)
_MODEL_FILES = ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors")


@cache
def hub_model(name: str) -> Path | None:
    """Return the folder of a model, downloaded once; ``None`` if the hub does not serve it."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    paths = [try_to_load_from_cache(name, file) for file in _MODEL_FILES]
    if not all(isinstance(path, str) for path in paths):
        try:
            paths = [hf_hub_download(name, file) for file in _MODEL_FILES]
        # A broken download raises the errors of whichever HTTP library this version uses.
        except Exception as error:  # noqa: BLE001
            print(f"the hub does not serve {name}: {error!r}", file=sys.stderr)
            return None
    return Path(paths[0]).parent


RELEASES = {
    "0.1.0": "50cdb80",
    "0.2.0": "8046874e",
    "0.3.0": "701c2d05",
    "0.4.0": "2f31c4f0",
    "0.5.0": "7fb3c19c",
    "0.6.0": "d1827bb1",
    "0.7.0": "f4e451ff",
    "0.8.0": "e4067963",
}
"""The commit of each release, oldest first."""


@cache
def has_commit(commit: str) -> bool:
    """Return whether git can read the files of a commit, which a shallow clone lacks."""
    if shutil.which("git") is None:
        return False
    command = ["git", "cat-file", "-e", f"{commit}^{{tree}}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


CAPABILITIES: dict[str, Capability] = {
    "releases": Capability(
        lambda: all(map(has_commit, RELEASES.values())),
        False,
        "use a clone with its history: run `git fetch --unshallow`",
    ),
    "data": Capability(SHARED_DATA.is_dir, False, "see Data sets in docs/contributing.md"),
    "durable_streams": Capability(_module("durable_streams"), True, "pip install '.[test]'"),
    "psutil": Capability(_module("psutil"), True, "pip install '.[test]'"),
    "psycopg": Capability(_module("psycopg"), True, "pip install '.[test]'"),
    "uvloop": Capability(_module("uvloop"), True, "pip install ."),
    "crdtmem": Capability(_command("crdtmem"), True, "pip install ."),
    "readme": Capability((ROOT / "README.md").is_file, True, "write README.md"),
    "curl": Capability(_command("curl"), True, "apt-get install curl"),
    "openssl": Capability(_command("openssl"), True, "apt-get install openssl"),
    "sentences": Capability(
        _module("onnxruntime"),
        sys.version_info < (3, 15),
        "pip install '.[sentences]', before Python 3.15",
    ),
    "cross_encoder": Capability(
        _module("sentence_transformers"), False, "pip install '.[semantic]', which brings PyTorch"
    ),
    "gguf": Capability(_module("gguf"), True, "pip install '.[test]'"),
    "chat_model": Capability(
        lambda: hub_model(CHAT_MODEL) is not None,
        False,
        f"the model hub is unreachable or refuses {CHAT_MODEL}; try again later",
    ),
    "embedding_models": Capability(
        lambda: all(map(hub_model, _EMBEDDING_MODELS)),
        False,
        "the model hub is unreachable or refuses an embedding model; try again later",
    ),
    "browser": Capability(_browser, True, "pip install '.[browser]' and apt-get install chromium"),
    "obstore": Capability(_module("obstore"), True, "pip install '.[test]'"),
    "opentelemetry": Capability(_module("opentelemetry.sdk"), True, "pip install '.[test]'"),
    "git": Capability(_command("git"), True, "install git"),
    "maven": Capability(
        lambda: _command("mvn")() and _command("java")(), True, "install Java and Maven"
    ),
    "micromamba": Capability(
        _command("micromamba"), True, "install micromamba, which gets the program"
    ),
    "go": Capability(_command("go"), True, "install Go 1.27"),
    "kcat": Capability(_command("kcat"), True, "apt-get install kcat"),
    "haproxy": Capability(_command("haproxy"), True, "apt-get install haproxy"),
    "pgbouncer": Capability(_command("pgbouncer"), True, "apt-get install pgbouncer"),
    "unix_sockets": Capability(lambda: hasattr(socket, "AF_UNIX"), True, "use a POSIX system"),
    "linux": Capability(Path("/proc/self/status").exists, True, "use Linux, with /proc"),
    "namespaces": Capability(_namespaces, False, "run as root where `ip netns` may be used"),
    "memory_groups": Capability(_memory_groups, False, "run as root with cgroup v1"),
    "promtool": Capability(_command("promtool"), True, "install Prometheus"),
    "systemd-analyze": Capability(_command("systemd-analyze"), True, "use a system with systemd"),
    "compose_spec": Capability(_module("compose_spec"), True, "pip install '.[deploy]'"),
    "kubernetes_validate": Capability(
        _module("kubernetes_validate"), True, "pip install '.[deploy]'"
    ),
    "npm": Capability(_command("npm"), True, "install Node.js with npm"),
    "valgrind": Capability(_command("valgrind"), True, "apt-get install valgrind"),
    "wine": Capability(
        lambda: all(map(shutil.which, ("wine", "x86_64-w64-mingw32-ld"))) and _module("uv")(),
        True,
        "apt-get install wine wine64 binutils-mingw-w64-x86-64, and pip install uv",
    ),
    "nft": Capability(_command("nft"), True, "apt-get install nftables"),
    "podman": Capability(
        lambda: all(map(shutil.which, ("podman", "buildah", "runc", "debootstrap", "catatonit"))),
        True,
        "apt-get install podman buildah runc debootstrap netavark aardvark-dns catatonit iptables",
    ),
    "containers": Capability(_namespaces, False, "run as root where containers may be started"),
    "root": Capability(lambda: os.geteuid() == 0, False, "run as root, to mount file systems"),
}


def in_ci() -> bool:
    """Return whether ``.ci/run`` or tox started this run."""
    return os.environ.get("CRDTMEM_CI") == "1"


def absence(name: str) -> str | None:
    """Return why a capability cannot be used, or ``None`` if it can."""
    capability = CAPABILITIES[name]
    return None if capability.probe() else f"{_PREFIX}{name}: {capability.remedy}"


def needs(*names: str) -> None:
    """Skip the calling test (or module) unless the machine has every named capability.

    Where ``.ci/run`` provides it, its absence fails instead. An unlisted name is
    a ``KeyError``: add it to ``CAPABILITIES``.
    """
    for name in names:
        reason = absence(name)
        if reason is None:
            continue
        if in_ci() and CAPABILITIES[name].installed_by_ci:
            pytest.fail(f"{reason} (.ci/run installs it, so it may not be skipped)")
        pytest.skip(reason, allow_module_level=True)


def skip_as_refused(name: str, answer: str) -> NoReturn:
    """Skip the calling test, since the machine has refused a capability with this ``answer``."""
    pytest.skip(f"{_PREFIX}{name}: {CAPABILITIES[name].remedy}; this machine answered: {answer}")


def is_legitimate_skip(reason: str) -> bool:
    """Return whether a skip for ``reason`` is allowed in CI."""
    _, found, rest = reason.partition(_PREFIX)
    name = rest.partition(":")[0]
    return bool(found) and name in CAPABILITIES and not CAPABILITIES[name].installed_by_ci
