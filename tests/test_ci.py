"""The release check runs every test that is not deep, and the manual says how to run the rest."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.integrations.__main__ import names
from tests.integrations.environments import HERE, environment_of
from tests.support.capabilities import ROOT
from tests.support.servers import INSTALLERS

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
TOX = PROJECT["tool"]["tox"]
PAGE = (ROOT / "docs" / "contributing.md").read_text(encoding="utf-8")


def _words(environment: str, *lists: str) -> list[str]:
    """Return the words of an environment's commands, with the defaults of its arguments."""
    return [
        word
        for name in lists or ("commands",)
        for command in TOX["env"][environment].get(name, ())
        for part in command
        for word in ([part] if isinstance(part, str) else part.get("default", ()))
    ]


def test_release_check_has_every_environment_but_deep() -> None:
    assert {*TOX["labels"]["release"], "deep"} == TOX["env"].keys()


def test_slow_tests_that_one_environment_leaves_out_run_in_another() -> None:
    ignored = {word.partition("=")[2] for word in _words("slow") if word.startswith("--ignore=")}
    assert ignored
    assert ignored <= {*_words("processes"), *_words("lint")}


@pytest.mark.parametrize("environment", TOX["env"])
def test_environment_is_described_and_names_existing_paths_and_servers(environment: str) -> None:
    assert f"| `{environment}` |" in PAGE
    paths = re.findall(r"(?:tests|docs)/\S+", " ".join(_words(environment)))
    assert [path for path in paths if not (ROOT / path).exists()] == []
    if "tests.support.servers" in (words := _words(environment, "commands_pre")):
        assert set(words[3:]) <= INSTALLERS.keys()


def test_table_of_deep_tests_names_every_folder_of_tests() -> None:
    table = PAGE.partition("### Deep tests")[2].partition("\n#")[0]
    named = set(re.findall(r"tests/[\w/.*]+", table))
    folders = {Path(*one.relative_to(ROOT).parts[:2]) for one in ROOT.glob("tests/*/**/test_*.py")}
    assert {str(folder) for folder in folders} <= named
    assert [path for path in named if not any(ROOT.glob(path))] == []


def test_every_test_of_an_integration_has_an_environment() -> None:
    assert {environment_of(path) for path in HERE.rglob("test_*.py")} == {"", *names()}


def test_every_commit_runs_the_default_environments() -> None:
    script = (ROOT / ".ci" / "run").read_text(encoding="utf-8")
    run = re.findall(r'(?m)^"\$tox" .*?-e (\S+)', script)
    assert ",".join(run).split(",") == TOX["env_list"]


def test_commit_leaves_out_only_slow_tests_of_adapters_and_a_release_none() -> None:
    """Only these environments collect them, so nothing else notices when a change breaks one."""
    assert _words("integrations") == ["python", "-m", "tests.integrations", "--previous"]
    options = [word for word in _words("adapters")[3:] if word not in names()]
    assert options == ["--shared", "-n=0", "-m=not slow"]


def test_constraints_pin_an_allowed_version_of_each_dependency_of_the_checks() -> None:
    lines = (ROOT / ".ci" / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins: dict[str, list[str]] = {}
    for pin in map(Requirement, lines):
        pins.setdefault(canonicalize_name(pin.name), []).extend(s.version for s in pin.specifier)
    extras = PROJECT["project"]["optional-dependencies"]
    needed = [*PROJECT["project"]["dependencies"]]
    for extra in (*TOX["env"]["lint"]["extras"], "checks"):
        needed += extras[extra]
    for wanted in map(Requirement, needed):
        assert [*wanted.specifier.filter(pins.get(canonicalize_name(wanted.name), ()))], wanted
