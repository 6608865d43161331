"""``changed_tests`` finds changed files and their tests, and names the tests that it omits."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.capabilities import needs
from tests.tools.changed_tests import MOST_FILES, changed_since, choose, files_for
from tests.tools.git import git


def create(root: Path, *names: str, text: str = "") -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("changed", "found"),
    [
        ("crdtmem/node/keys.py", ["keys", "keys_file"]),
        ("crdtmem/node/inner/other.py", ["keys", "keys_file", "keyspace"]),
        ("gossip/swim.py", ["swim"]),
        ("tests/node/test_keys.py", ["keys"]),
        ("tests/node/test_removed.py", []),
        ("tests/support/helper.py", ["swim"]),
        ("docs/facts.md", ["documentation"]),
        ("LICENSE", []),
    ],
)
def test_changed_file_leads_to_its_tests(tmp_path: Path, changed: str, found: list[str]) -> None:
    create(tmp_path / "tests/node", "test_keys.py", "test_keys_file.py", "test_keyspace.py")
    create(tmp_path, "tests/gossip/test_swim.py", text="from tests.support.helper import one")
    assert [path.stem.removeprefix("test_") for path in files_for(tmp_path, changed)] == found


def test_limit_keeps_specific_tests_and_returns_the_rest(tmp_path: Path) -> None:
    create(tmp_path / "tests/api", *(f"test_{n:03}.py" for n in range(MOST_FILES)))
    create(
        tmp_path / "tests", "replication/test_own.py", "mcp/test_tools.py", "mcp/requirements.txt"
    )
    changed = "crdtmem/api/other.py", "crdtmem/mcp/tools.py", "crdtmem/replication/own.py"
    taken, left_out = choose(tmp_path, changed)
    assert (taken[0].stem, len(taken)) == ("test_own", MOST_FILES)
    assert [path.stem for path in left_out] == ["test_tools", f"test_{MOST_FILES - 1:03}"]


def commit(folder: Path) -> str:
    settings = "-c", "user.name=Test", "-c", "user.email=test@example.org"
    git("add", ".", root=folder)
    git(*settings, "commit", "-q", "--no-gpg-sign", "--allow-empty", "-m", "test", root=folder)
    return git("rev-parse", "HEAD", root=folder)


def test_changes_include_commits_edits_removals_and_new_files(tmp_path: Path) -> None:
    needs("git")
    git("init", "-q", "--initial-branch=main", root=tmp_path)
    create(tmp_path, ".gitignore", text="*.db")
    create(tmp_path, "edited", "removed")
    start = commit(tmp_path)
    create(tmp_path, "committed")
    commit(tmp_path)
    create(tmp_path, "edited", "new", "ignored.db", text="text")
    (tmp_path / "removed").unlink()
    assert changed_since(tmp_path, start) == ["committed", "edited", "new", "removed"]
