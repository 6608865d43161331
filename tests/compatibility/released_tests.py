"""Runs the tests of the last release's public API against today's tree.

A list of names cannot show that a call has changed its behaviour; the release's own tests can. They
are taken from git into a temporary folder, with the release's manual and with copies of today's
packages. ``public_tests`` chooses among them. A test that fails is a break, unless
``differences.toml`` gives the reason.

Arguments that begin with ``tests/`` choose files or folders of the release; other options go to
pytest. The tests of an integration run in its environment, as under ``tests.integrations``.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.compatibility import expected_differences
from tests.compatibility.expected_differences import LIST, Difference, read_differences
from tests.compatibility.offered import PACKAGES
from tests.compatibility.public_tests import HARNESS, NOT_OF_THE_API, TOOLS, Suite
from tests.compatibility.released_node import LAST_RELEASE, extract
from tests.integrations.__main__ import QUIET, install
from tests.integrations.environments import environment_of
from tests.support.capabilities import RELEASES, ROOT, has_commit

QUICK = ("tests/api/", "tests/node/http/routes/", "tests/node/http/test_")
"""The release's paths for ``--quick``, which leaves out slow tests and those with processes."""

_WAITING = ("tests/api/facts/test_judging.py", "tests/node/http/test_connection_deadlines.py")
"""``--quick`` also leaves out these files, which mostly wait for the clock."""

_PLUGIN = Path(expected_differences.__file__)


def _paths_of(checkout: Path, commit: str, *folders: str) -> list[str]:
    command = ["git", "ls-tree", "-r", "--name-only", commit, *folders]
    return subprocess.check_output(command, cwd=checkout, text=True).splitlines()


def unpack(checkout: Path, commit: str, home: Path) -> None:
    """Fill a folder with the files of a commit, but with the packages and the list of today."""
    extract(commit, home, ".", *(f":!{name}" for name in PACKAGES), checkout=checkout)
    for name in PACKAGES:
        if (checkout / name).is_dir():
            shutil.copytree(checkout / name, home / name)
    # Some pages of a release's manual lie inside its packages, and its tests read them.
    if pages := [path for path in _paths_of(checkout, commit, *PACKAGES) if path.endswith(".md")]:
        extract(commit, home, *pages, checkout=checkout)
    (home.parent / "shared").symlink_to(checkout.parent / "shared")
    shutil.copy(_PLUGIN, home)
    shutil.copy(checkout / "tests" / "compatibility" / LIST, home)


def _with_imports_of(home: Path, source: str) -> str:
    """Point a helper's imports from ``tests.support`` at the release's modules of those names."""

    def in_release(found: re.Match[str]) -> str:
        if (home / "tests" / "support" / f"{found[1]}.py").is_file():
            return found[0]
        paths = sorted(home.glob(f"tests/**/{found[1]}.py"), key=lambda path: len(path.parts))
        return ".".join(paths[0].relative_to(home).with_suffix("").parts) if paths else found[0]

    return re.sub(r"\btests\.support\.(\w+)", in_release, source)


def replace_helpers(checkout: Path, home: Path, listed: Sequence[Difference]) -> Iterator[str]:
    """Put today's helpers in the place of the listed ones; yield what is wrong with the entries."""
    for name in {name for difference in listed for name in difference.helpers}:
        released, today = home / name, checkout / name
        if not today.is_file():
            today = checkout / "tests" / "support" / released.name
        if not (released.is_file() and today.is_file()):
            yield f"the helper {name} is not in both versions"
            continue
        source = _with_imports_of(home, today.read_text(encoding="utf-8"))
        if source == released.read_text(encoding="utf-8"):
            yield f"the helper {name} no longer differs"
        else:
            released.write_text(source, encoding="utf-8")


def missing_paths(checkout: Path, commit: str) -> list[str]:
    """Return the paths that the choice of tests names, but that a release lacks."""
    held = _paths_of(checkout, commit)
    modules = [name.replace(".", "/") + ".py" for name in sorted(HARNESS | TOOLS)]
    folders = [f"tests/{name}/" for name in sorted(NOT_OF_THE_API)]
    named = [*QUICK, *_WAITING, *modules, *folders]
    return [path for path in named if not any(name.startswith(path) for name in held)]


def wrong_entries(suite: Suite, listed: Sequence[Difference]) -> Iterator[str]:
    """Yield each entry that has no reason, or names no public test."""
    for difference in listed:
        if not difference.reason.strip():
            yield f"no reason is given for {', '.join([*difference.tests, *difference.helpers])}"
        for pattern in difference.tests:
            file, _, name = pattern.partition("[")[0].partition("::")
            if name not in suite.public_tests(file):
                yield f"no public test of the release is called {pattern}"


def _pytest(home: Path, integration: str, arguments: Sequence[str]) -> int:
    """Run pytest in the environment of an integration, or without one in this environment."""
    python = install(integration, fresh=False) if integration else sys.executable
    environment = {**os.environ, **QUIET, "TESTED_INTEGRATION": integration}
    environment["PYTHONPATH"] = str(home)
    environment.pop("CRDTMEM_DEEP", None)
    # A module that has moved warns of it, and works. So does a label with a slash.
    ignored = "-Wignore::DeprecationWarning", "-Wignore:a slash in a label:UserWarning"
    # The release's tests do not close the errors of urllib, of which Python warns since 3.14.
    unclosed = "-Wignore:Implicitly cleaning up <HTTPError:ResourceWarning"
    command = [python, "-m", "pytest", f"-p{_PLUGIN.stem}", *ignored, unclosed, "-q"]
    return subprocess.run([*command, *arguments], cwd=home, env=environment, check=False).returncode


def run(checkout: Path, release: str, commit: str, given: Sequence[str], *, quick: bool) -> bool:
    """Run the public tests of a release; return whether exactly the listed ones have failed."""
    chosen = tuple(one for one in given if one.startswith("tests/"))
    options = ["-m", "not slow and not property" if quick else "not deep"]
    options += ["-n=0"] if quick else []
    options += [one for one in given if one not in chosen]
    offered = checkout / "tests" / "compatibility" / f"{release}.txt"
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder).resolve() / release
        unpack(checkout, commit, home)
        listed = read_differences(home)
        problems = [*replace_helpers(checkout, home, listed)]
        suite = Suite(home, offered.read_text(encoding="utf-8").splitlines())
        if problems := [*problems, *wrong_entries(suite, listed)]:
            print("\n".join(f"{LIST}: {problem}" for problem in problems), file=sys.stderr)
            return False
        within = chosen or (QUICK if quick else "")
        files = [file for file in suite.files() if file.startswith(within)]
        files = [file for file in files if chosen or not (quick and file in _WAITING)]
        files = suite.reduce(files, with_processes=not quick)
        statuses = set()
        for integration in sorted({environment_of(home / file) for file in files}):
            some = [file for file in files if environment_of(home / file) == integration]
            print(f"=== {len(some)} files of {release} {integration}".rstrip(), flush=True)
            statuses.add(_pytest(home, integration, [*options, *some]))
    statuses.discard(pytest.ExitCode.NO_TESTS_COLLECTED)
    if not statuses:
        print(f"no public test of {release} was chosen", file=sys.stderr)
    return statuses == {pytest.ExitCode.OK}


def main(arguments: Sequence[str], checkout: Path = ROOT) -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.compatibility.released_tests", description=__doc__
    )
    parser.add_argument("--quick", action="store_true", help="only a minute's part, on one core")
    known, given = parser.parse_known_args(arguments)
    commit = RELEASES[LAST_RELEASE]
    if not has_commit(commit, checkout):
        print(f"this checkout lacks commit {commit}: run `git fetch --unshallow`", file=sys.stderr)
        return 1
    if missing := missing_paths(checkout, commit):
        print(f"{LAST_RELEASE} has no {', '.join(missing)}: name its own paths", file=sys.stderr)
        return 1
    return 0 if run(checkout, LAST_RELEASE, commit, given, quick=known.quick) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
