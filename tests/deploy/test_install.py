"""The promises of docs/install.md hold with today's package index."""

from __future__ import annotations

import email
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from crdtmem import __version__
from crdtmem.recall.embedders.static_files import model_files
from tests.integrations.__main__ import uv
from tests.support.capabilities import ROOT

PROJECT = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
PLATFORMS = (
    "x86_64-manylinux_2_28", "aarch64-manylinux_2_28", "x86_64-apple-darwin",
    "aarch64-apple-darwin", "x86_64-pc-windows-msvc",
)  # fmt: skip
FUNCTION = """
from crdtmem import AgentMemory, attach_sync

with AgentMemory("sqlite:///agents.db", timeout_ms=120_000) as memory:
    memory.of("alice", "1").before("I moved to Oslo.")
    print(memory.of("alice", "2").before("Where did I move to?").text)
    with attach_sync("sqlite:///agents.db") as client:
        facts = client.space("notes").facts.of(user="alice")
        facts.add("Alice cannot eat nuts.")
        print(facts.recall("Any allergies?").hits[0].fact)
"""


def output_of(*command: str, cwd: Path = ROOT, **variables: str) -> str:
    environment = {**os.environ, "PYTHONPATH": "", **variables}
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    for name in ("crdtmem", "gossip", "deploy"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


@pytest.mark.deep
@pytest.mark.parametrize("platform", PLATFORMS)
@pytest.mark.parametrize("python", re.findall(r"Python :: (3\.\d+)", PROJECT))
def test_newest_version_of_every_dependency_has_a_wheel(tmp_path, python, platform):
    """pip prefers a newer source archive to an older wheel, so any wheel is not enough."""
    (tmp_path / "needed.in").write_text(
        "\n".join(tomllib.loads(PROJECT)["project"]["dependencies"])
    )
    command = [uv(), "pip", "compile", "-q", "--no-header", "--no-annotate", "needed.in"]
    command += [f"--python-version={python}", f"--python-platform={platform}"]
    command.append(f"--python={sys.executable}")
    newest, with_wheels = (
        output_of(*command, *options, cwd=tmp_path, MACOSX_DEPLOYMENT_TARGET="14.0").split()
        for options in ([], ["--only-binary=:all:"])
    )
    assert newest == with_wheels


@pytest.mark.deep
@pytest.mark.parametrize("options", [["--wheel"], []], ids=["from_source", "from_sdist"])
def test_wheel_contains_the_model_and_its_metadata_names_the_licence(clone, options):
    output_of(uv(), "build", *options, f"--python={sys.executable}", cwd=clone)
    folder, release = "crdtmem/recall/embedders/static_model", f"crdtmem-{__version__}"
    with zipfile.ZipFile(next(clone.glob("dist/*.whl"))) as wheel:
        for name, content in model_files().items():
            assert wheel.read(f"{folder}/{name}") == content
        written = wheel.read(f"{release}.dist-info/METADATA")
        licence = wheel.read(f"{release}.dist-info/licenses/{folder}/LICENSE")
        assert wheel.read(f"{folder}/LICENSE") == licence
    assert licence.startswith(b"MIT License\n\nCopyright (c) 2024 Lee Miller\n")
    metadata = email.message_from_bytes(written)
    assert metadata["License-Expression"] == "Apache-2.0 AND MIT"
    assert metadata.get_all("License-File") == ["LICENSE", f"{folder}/LICENSE"]
    if not options:
        with tarfile.open(clone / f"dist/{release}.tar.gz") as sdist:
            assert sdist.extractfile(f"{release}/PKG-INFO").read() == written
            of_model = [name for name in sdist.getnames() if folder in name]
        assert of_model == [f"{release}/{folder}/LICENSE"]


@pytest.mark.deep
@pytest.mark.timeout(900)
def test_function_of_the_manual_fits_into_250_mb_and_recalls_without_a_download(clone):
    recipe = (ROOT / "docs/install.md").read_text().rpartition("```text")[2].partition("```")[0]
    output_of("sh", "-ec", recipe.replace("python ", f"'{sys.executable}' "), cwd=clone)
    folder = clone / "function"
    assert sum(path.stat().st_size for path in folder.rglob("*")) < 250_000_000
    # -S hides the packages of this environment.
    said = output_of(sys.executable, "-SBc", FUNCTION, cwd=folder, PIP_NO_INDEX="1")
    assert "Oslo" in said
    assert "nuts" in said
