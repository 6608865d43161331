"""Records which slices have passed, and answers ``.ci/run`` and ``deploy/release`` about slices.

A record holds for one state of the source and one version of Python. A slice's state is a digest of
all files that git does not ignore, except the test files of other slices. So an edit of the source
voids all records, and a commit of tested files voids none. Records lie in git's own folder, which
the worktrees of a clone share; without git there are none. ``keep`` copies them into a tracked
file, so that a deep run can continue on another machine.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from collections import Counter
from functools import cache
from pathlib import Path
from typing import Final

from tests.tools import outcomes
from tests.tools.slices import BASE, DEBIAN, GROUPS, ROOT, ROTATION, SLICES, chosen_by, uses

_KEPT: Final = ROOT / ".ci" / "passed"
_WIDTH: Final = max(map(len, SLICES))


def git(*arguments: str, root: Path = ROOT) -> str:
    """Return the output of a command of git. Raises ``CalledProcessError``."""
    return subprocess.check_output(["git", *arguments], cwd=root, text=True).removesuffix("\n")


def _is_clone() -> bool:
    return (ROOT / ".git").exists() and shutil.which("git") is not None


def _require_clone() -> None:
    if not _is_clone():
        sys.exit("passed slices are recorded only in a clone: install git, and clone the project")


@cache
def _files() -> dict[str, bytes]:
    """Return a digest of each file's name, mode and content."""
    names = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    return {
        name: hashlib.sha256(
            f"{name}\0{os.access(path, os.X_OK)}\0".encode() + path.read_bytes()
        ).digest()
        for name in sorted(set(names))
        if (path := ROOT / name).is_file() and path != _KEPT
    }


def _source(name: str) -> str:
    used = [digest for file, digest in _files().items() if not name or uses(name, file)]
    return hashlib.sha256(b"".join(used)).hexdigest()[:20]


def state(name: str = "") -> str:
    """Return the state of a slice's files, or of all, with this Python; empty outside a clone."""
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    return f"{_source(name)}-{version}" if _is_clone() else ""


@cache
def _folder() -> Path:
    return ROOT / git("rev-parse", "--git-common-dir") / "ci-slices"


def _known() -> dict[tuple[str, str], str]:
    """Return results by slice and state. A result of this clone replaces a kept one."""
    lines = _KEPT.read_text().splitlines() if _KEPT.exists() else []
    kept = {(name, at): result for name, at, result in (line.split(None, 2) for line in lines)}
    return kept | {(one.name, one.parent.name): one.read_text() for one in _folder().glob("*/*")}


def _records() -> dict[str, str]:
    known = _known() if _is_clone() else {}
    return {name: known[key] for name in SLICES if (key := (name, state(name))) in known}


def record(name: str, of_state: str, result: str) -> None:
    """Store the result of a slice, in the place of any earlier one."""
    folder = _folder() / of_state
    folder.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(result)


def keep() -> str:
    """Write the passes that hold for the present source, with any Python, into a tracked file."""
    _require_clone()
    sources = {name: _source(name) for name in SLICES}
    lines = [
        f"{name:<{_WIDTH}} {at} {result}\n"
        for (name, at), result in sorted(_known().items())
        if at.partition("-")[0] == sources.get(name) and result.startswith("passed")
    ]
    _KEPT.write_text("".join(lines))
    return f"Passes in {_KEPT.relative_to(ROOT)}: {len(lines)}. Commit the file to keep them."


def pending(group: str) -> str:
    """Return the slices of a group that have not passed; failed ones last, to block no others."""
    records = _records()
    names = [one.name for one in GROUPS[group]]
    left = [name for name in names if not records.get(name, "").startswith("passed")]
    return " ".join(sorted(left, key=lambda name: name in records))


def require(group: str) -> str:
    """Exit with an error unless all slices of a group have passed."""
    _require_clone()
    if left := pending(group):
        sys.exit(f"slices that have not passed for the source {state()}: {left}")
    return f"All {len(GROUPS[group])} slices of `{group}` have passed for the source {state()}."


def chosen(commit: str = "HEAD") -> str:
    """Return the slice of the rotation that a commit chooses; outside a clone, the first."""
    if not _is_clone():
        return ROTATION[0].name
    return chosen_by(git("rev-parse", "--verify", f"{commit}^{{commit}}")).name


def table(commit: str = "HEAD") -> str:
    """Return all slices with their results, and the choice of a commit."""
    records = _records()
    lines = [f"Source: {state() or 'not a clone, so nothing is recorded'}"]
    for name, one in SLICES.items():
        group = "always" if one == BASE else "rotation" if one in ROTATION else "deep"
        lines.append(f"{name:<{_WIDTH}} {group:<9} {records.get(name, 'not run')}")
    return "\n".join([*lines, f"{commit} chooses: {chosen(commit)}"])


def end(name: str, run: str, state_at_start: str, seconds: str) -> str:
    """Judge a slice by the outcomes of its steps in the folder of a run, and record the result."""
    found = outcomes.close_slice(Path(run), name)
    verdict = "failed" if any(one.verdict in outcomes.FAILURES for one in found) else "passed"
    result = f"{verdict} in {seconds} s"
    counts = Counter(one.verdict for one in found)
    result += "".join(f", {count} {word}" for word, count in sorted(counts.items()))
    if not state_at_start:
        result += "; not recorded outside a clone"
    elif state_at_start != state(name):
        result += "; not recorded, since the source changed meanwhile"
    else:
        record(name, state_at_start, result)
    return f"Slice {name} {result}"


def needs(name: str) -> str:
    """Return the needs of a slice; without a name, those of any short run."""
    some = [SLICES[name]] if name else [BASE, *ROTATION]
    return " ".join(sorted({need for one in some for need in one.needs.split()}))


def programs(name: str) -> str:
    """Return Debian's programs among the ``needs``."""
    return " ".join(DEBIAN.get(need, "") for need in needs(name).split())


def steps(name: str) -> str:
    """Return the steps of a slice, one on each line."""
    return "\n".join(SLICES[name].steps)


def names() -> str:
    """Return the names of all slices."""
    return " ".join(SLICES)


if __name__ == "__main__":
    commands = chosen, end, keep, names, needs, pending, programs, require, state, steps, table
    try:
        print({one.__name__: one for one in commands}[sys.argv[1]](*sys.argv[2:]))
    except subprocess.CalledProcessError as error:
        sys.exit(f"`{' '.join(error.cmd)}` failed")
