"""The sandbox of the tests with containers leaves nothing behind, and explains a skip."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.deploy.podman import podman
from tests.support.capabilities import is_legitimate_skip
from tests.support.waiting import wait_until

pytestmark = pytest.mark.containers

OWNER = """
import sys
from pathlib import Path
from tests.deploy.images import BASE
from tests.deploy.podman import podman

with podman(Path(sys.argv[1])) as engine:
    engine.run("--detach", "--network=none", BASE, "sleep", "86399")
    print(engine.folder, flush=True)
    sys.stdin.read()
"""


def traces(folder: Path) -> dict[str, bool]:
    """Return which of a sandbox's files, control groups and containers exist."""
    commands = [one.info["cmdline"] for one in psutil.process_iter(["cmdline"])]
    return {
        "files": folder.exists(),
        "groups": any(folder.name in names for _, names, _ in os.walk("/sys/fs/cgroup")),
        "container": ["sleep", "86399"] in commands,
    }


def test_sandbox_of_a_killed_test_ends_with_its_containers(images: Path) -> None:
    # Skips the test on a machine that refuses containers.
    with podman(images) as engine:
        assert traces(engine.folder)["files"]
    assert not any(traces(engine.folder).values())
    command, pipe = [sys.executable, "-c", OWNER, images], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as owner:
        folder = Path(owner.stdout.readline().strip())
        assert all(traces(folder).values())
        owner.kill()
    wait_until(lambda: not any(traces(folder).values()), "end of the sandbox")


@pytest.mark.parametrize("refusing", ["unshare", "podman"])
def test_refusal_of_the_machine_is_a_skip_with_its_answer(
    images: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusing: str
) -> None:
    (tmp_path / refusing).write_text("#!/bin/sh\necho Operation not permitted >&2; exit 1\n")
    (tmp_path / refusing).chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    with pytest.raises(pytest.skip.Exception, match="not permitted") as skipped, podman(images):
        pytest.fail("the sandbox has started")
    assert is_legitimate_skip(str(skipped.value))
