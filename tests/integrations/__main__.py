"""Test each integration in an environment of its own: ``python -m tests.integrations [NAME…]``.

``environments`` finds the folder of each integration. Its ``requirements.txt`` lists what its tests
need beyond its extra, such as the framework's own conformance suite. The environments lie in
``.integrations/`` and are kept; ``--fresh`` makes them anew. Its page of the manual is run there
too. Ends with a table of what ran, with versions; the status is 1 if anything failed. Other
options go to pytest.

``--shared`` installs and compiles the libraries once for all named integrations. It needs versions
that agree, and does not notice if an extra lacks a library that another extra brings.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path

from tests.integrations.environments import ENVIRONMENT_FOLDERS, PAGES

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENTS = ROOT / ".integrations"
QUIET = {"CREWAI_DISABLE_TELEMETRY": "true", "CREWAI_TESTING": "true", "MEM0_TELEMETRY": "false"}
"""Variables that keep frameworks from sending data. pytest imports a package named like the folder
of its tests before any ``conftest``, which is too early for that to set them."""

_LONGEST = ("kafka", "postgres", "redis", "langgraph", "mcp")
"""Integrations that take minutes. They start first, so that none of them runs alone at the end."""

_PREVIOUS_MANUAL = ROOT / "tests" / "compatibility" / "test_previous_manual.py"

_TEST_TOOLS = (
    "hypothesis", "psutil", "pytest", "pytest-timeout", "pytest-xdist", "schemathesis",
    "time-machine",
)  # fmt: skip


def names() -> list[str]:
    """Return all integrations that have tests."""
    return sorted(ENVIRONMENT_FOLDERS)


def has_smoke_tests(name: str) -> bool:
    """Return whether an integration has tests for the short run, and so needs an environment."""
    files = ENVIRONMENT_FOLDERS[name].glob("test_*.py")
    return any("mark.smoke" in path.read_text() for path in files)


@cache
def uv() -> str:
    """Return the path of uv, which installs an environment in seconds; install it if needed."""
    found = shutil.which("uv") or shutil.which("uv", path=sysconfig.get_path("scripts"))
    if found is None:
        home = ENVIRONMENTS / "uv"
        venv.create(home, with_pip=True, clear=True)
        subprocess.run([str(home / "bin" / "pip"), "install", "-q", "uv"], check=True)
        found = str(home / "bin" / "uv")
    return found


def install(served: list[str], *, fresh: bool, oldest: bool = False) -> Path:
    """Make one environment for some integrations, unless it is there; return its interpreter."""
    folder = served[0] if len(served) == 1 else "shared"
    home = ENVIRONMENTS / (f"{folder}-oldest" if oldest else folder)
    python = home / "bin" / "python"
    requirements = [ENVIRONMENT_FOLDERS[name] / "requirements.txt" for name in served]
    files = [path.read_text() for path in (ROOT / "pyproject.toml", *requirements)]
    wanted = "\n".join([*served, *files, *_TEST_TOOLS, os.environ.get("UV_EXCLUDE_NEWER", "")])
    note = home / "installed.txt"
    if not fresh and note.exists() and note.read_text() == wanted:
        return python
    shutil.rmtree(home, ignore_errors=True)
    venv.create(home)
    extras = ",".join(filter(extra_of, served))
    project = f"{ROOT}[{extras}]" if extras else str(ROOT)
    command = [uv(), "pip", "install", "-q", "--python", str(python), "-e", project, *_TEST_TOOLS]
    command += [f"--requirements={path}" for path in requirements]
    if oldest:
        command += [
            needed.replace(">=", "==") for name in served for needed in _requirements_of(name)
        ]
    subprocess.run(command, check=True)
    note.write_text(wanted)
    return python


def _requirements_of(extra: str) -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return project["optional-dependencies"].get(extra, [])


def extra_of(name: str) -> list[str]:
    """Return the libraries of an extra; empty if there is none, as for what a node serves."""
    return [re.split(r"[^\w.-]", needed)[0] for needed in _requirements_of(name)]


def versions(name: str, python: Path) -> str:
    """Return the installed versions of the libraries that an integration serves."""
    requirements = (ENVIRONMENT_FOLDERS[name] / "requirements.txt").read_text()
    libraries = [*extra_of(name), *re.findall(r"^([\w.-]+)", requirements, re.MULTILINE)]
    command = [uv(), "pip", "list", "-q", "--format=freeze", "--python", str(python)]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    lines = dict(line.split("==", 1) for line in shown.splitlines() if "==" in line)
    found = {key.lower().replace("_", "-"): version for key, version in lines.items()}
    return ", ".join(f"{one} {found.get(one.lower(), '?')}" for one in dict.fromkeys(libraries))


def test(name: str, python: Path, options: list[str], *, previous: bool) -> tuple[str, bool]:
    """Run the tests of an integration; return what pytest printed, and whether all passed."""
    environment = {
        **os.environ, **QUIET, "TESTED_INTEGRATION": name, "PYTHONPATH": str(ROOT)
    }  # fmt: skip
    paths = [ENVIRONMENT_FOLDERS[name], *([_PREVIOUS_MANUAL] if previous and name in PAGES else [])]
    command = [str(python), "-m", "pytest", *map(str, paths), "-q"]
    command += ["-n", "2", *options, "-o", f"cache_dir={python.parents[1] / 'cache' / name}"]
    # No test uses this plugin, which would import LangSmith.
    command += ["-pno:langsmith_plugin"]
    done = subprocess.run(
        command,
        cwd=ROOT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return done.stdout, done.returncode == 0


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.integrations")
    parser.add_argument("names", nargs="*", help=f"any of {', '.join(names())}; default: all")
    parser.add_argument("--fresh", action="store_true", help="install everything anew")
    parser.add_argument("--oldest", action="store_true", help="use the lower bounds of the extras")
    parser.add_argument("--shared", action="store_true", help="install all into one environment")
    parser.add_argument("--install-only", action="store_true", help="run no tests")
    parser.add_argument("--smoke", action="store_true", help="only the tests with that marker")
    parser.add_argument("--previous", action="store_true", help="add the previous release's pages")
    parser.add_argument("-m", dest="markers", default="", help="as for pytest; default: all tests")
    chosen, options = parser.parse_known_args()
    options = ["-m", chosen.markers, *options]
    unknown = set(chosen.names) - set(names())
    if unknown:
        parser.error(f"no integration is called {', '.join(sorted(unknown))}")
    wanted = sorted(chosen.names or names(), key=lambda name: name not in _LONGEST)
    if chosen.smoke:
        wanted = [name for name in wanted if has_smoke_tests(name)]
        options = ["-n=0", *options, "-m=smoke and not deep"]
    environments: dict[str, Path] = {}
    for served in [wanted] if chosen.shared else [[name] for name in wanted]:
        python = install(served, fresh=chosen.fresh, oldest=chosen.oldest)
        environments |= dict.fromkeys(served, python)
    if chosen.install_only:
        return 0
    rows: list[str] = []
    passed = True
    # Most tests wait for processes, so two integrations run at a time.
    with ThreadPoolExecutor(2) as pool:
        run = partial(test, options=options, previous=chosen.previous)
        running = {name: pool.submit(run, name, environments[name]) for name in wanted}
        for name, outcome in running.items():
            printed, fine = outcome.result()
            passed = passed and fine
            print(f"\n=== {name}\n{printed}", flush=True)
            last = printed.strip().rpartition("\n")[2].strip("= ")
            rows.append(f"{name:<12} {last}\n{'':<12} {versions(name, environments[name])}")
    print("\n".join(["", *rows]))
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
