"""The tests of a release are chosen by their rule, and fail exactly where the list says so."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.compatibility import released_tests
from tests.compatibility.expected_differences import LIST, Difference
from tests.compatibility.public_tests import Suite
from tests.compatibility.released_node import LAST_RELEASE
from tests.support.capabilities import RELEASES, needs

FILE = "tests/api/test_planted.py"
PLANTED = {
    "tests/__init__.py": "",
    "tests/support/memories.py": """
import crdtmem
from crdtmem import inner
opened = crdtmem.Memory
""",
    "tests/helpers.py": """
from crdtmem import Memory
from crdtmem.gone import Kernel

def kernel(): return Kernel()
def memory(): return Memory()
""",
    FILE: """
import subprocess
import pytest
from crdtmem import Memory, inner
from tests.helpers import kernel, memory
from tests.support.memories import opened

@pytest.mark.parametrize("number", [1, 2])
def test_public(number): assert Memory().double(number) == 2 * number
def test_through_harness(): assert opened()
def test_through_helper(): assert memory()
def test_with_process(): assert Memory(), subprocess
def test_without_product(): assert False
def test_internal_import(): assert inner, Memory
def test_internal_helper(): assert kernel(), Memory
def test_internal_fixture(state): assert Memory
@pytest.mark.usefixtures("state")
def test_marked_with_internal_fixture(): assert Memory
def test_private_attribute(): assert Memory()._state
def test_patched(monkeypatch): monkeypatch.setattr(Memory, "double", None)

@pytest.fixture
def state(): return Memory().engine
""",
    "tests/api/test_automatic.py": """
import pytest
from crdtmem import Memory

@pytest.fixture(autouse=True)
def packed(): Memory().runtime
def test_public_but_for_the_fixture(): assert Memory
""",
}
PRODUCT = "inner = 1\nclass Memory:\n    def double(self, number): return {}\n"


def plant(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def test_rule_chooses_the_tests_that_use_only_offered_names(tmp_path: Path) -> None:
    plant(tmp_path, PLANTED)
    suite = Suite(tmp_path, ["Memory(url)"])
    quick = ["test_public", "test_through_harness", "test_through_helper"]
    assert suite.public_tests(FILE, with_processes=False) == quick
    assert suite.public_tests(FILE) == [*quick, "test_with_process"]
    assert suite.reduce(suite.files()) == [FILE]
    reduced = (tmp_path / FILE).read_text()
    assert reduced.count("\n") == PLANTED[FILE].count("\n")
    assert not any(word in reduced for word in ("inner", "kernel", "state", "assert False"))
    assert "Kernel" not in (tmp_path / "tests/helpers.py").read_text()
    assert (tmp_path / "tests/support/memories.py").read_text() == PLANTED[
        "tests/support/memories.py"
    ]


def test_checkout_without_history_fails_with_the_remedy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    needs("git")
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    assert released_tests.main([], tmp_path) == 1
    assert "git fetch --unshallow" in capsys.readouterr().err


def commit_release(folder: Path, files: dict[str, str]) -> None:
    plant(folder, files)
    git = ["git", "-C", folder, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for command in (["init", "-q"], ["add", "."], ["commit", "-qm", "release"]):
        subprocess.run([*git, *command], check=True)


def test_command_fails_if_a_release_lacks_a_path_that_chooses_its_tests(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    needs("git")
    commit_release(tmp_path, {"tests/conftest.py": ""})
    monkeypatch.setitem(RELEASES, LAST_RELEASE, "HEAD")
    assert released_tests.main([], tmp_path) == 1
    printed = capsys.readouterr().err
    assert released_tests.QUICK[0] in printed
    assert "tests/conftest.py" not in printed


def test_release_keeps_the_pages_inside_its_packages_beside_the_code_of_today(
    tmp_path: Path,
) -> None:
    needs("git")
    checkout, home = tmp_path / "checkout", tmp_path / "unpacked" / "release"
    page, code = "crdtmem/store/formats.md", "crdtmem/store/log.py"
    commit_release(checkout, {page: "then", code: "then", f"tests/compatibility/{LIST}": ""})
    (checkout / page).unlink()
    plant(checkout, {code: "now"})
    released_tests.unpack(checkout, "HEAD", home)
    assert [(home / path).read_text() for path in (page, code)] == ["then", "now"]


def test_helper_that_has_moved_to_support_replaces_that_of_the_release(tmp_path: Path) -> None:
    plant(tmp_path / "release", {"tests/facts/regions.py": "", "tests/node/inside.py": ""})
    plant(tmp_path, {"tests/support/regions.py": "from tests.support.inside import run\n"})
    listed = [Difference("A rename.", helpers=["tests/facts/regions.py"])]
    assert [*released_tests.replace_helpers(tmp_path, tmp_path / "release", listed)] == []
    replaced = (tmp_path / "release/tests/facts/regions.py").read_text()
    assert replaced == "from tests.node.inside import run\n"


def entry(*, reason: str = "Squares.", **names: list[str] | list[int]) -> str:
    return f"[[difference]]\nreason = {reason!r}\n" + "".join(
        f"{k} = {v}\n" for k, v in names.items()
    )


SQUARES = {"crdtmem/__init__.py": PRODUCT.format("number**2")}
WITHOUT_INNER = {
    "crdtmem/__init__.py": PRODUCT.format("2 * number").replace("inner", "renamed"),
    "tests/support/memories.py": PLANTED["tests/support/memories.py"].replace("inner", "renamed"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("today", "listed", "passes", "printed"),
    [
        ({}, "", True, "5 passed"),
        (SQUARES, "", False, f'tests = [\n    "{FILE}::test_public[1]",\n]'),
        (SQUARES, entry(tests=[f"{FILE}::test_public[1]"]), True, "4 passed, 1 xfailed"),
        (SQUARES, entry(tests=[f"{FILE}::test_public[1]"], since_python=[3, 11]), True, "xfailed"),
        (SQUARES, entry(tests=[f"{FILE}::test_public[1]"], since_python=[4, 0]), False, "1 failed"),
        (SQUARES, entry(tests=[f"{FILE}::test_public"]), False, "no longer differ"),
        (SQUARES, entry(tests=[f"{FILE}::test_public[1]"], reason=""), False, "no reason"),
        ({}, entry(tests=[f"{FILE}::test_public[3*]"]), False, "no test is called"),
        ({}, entry(tests=[f"{FILE}::test_patched"]), False, "no public test"),
        (WITHOUT_INNER, "", False, "cannot import name 'inner'"),
        (WITHOUT_INNER, entry(helpers=["tests/support/memories.py"]), True, "5 passed"),
        ({}, entry(helpers=["tests/support/memories.py"]), False, "no longer differs"),
    ],
)
def test_run_passes_only_if_exactly_the_listed_tests_fail(
    today: dict[str, str],
    listed: str,
    passes: bool,
    printed: str,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    needs("git")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    commit_release(tmp_path, PLANTED | {"crdtmem/__init__.py": PRODUCT.format("2 * number")})
    lists = {"1.0.txt": "Memory()", "differences.toml": listed}
    plant(tmp_path, today | {f"tests/compatibility/{name}": text for name, text in lists.items()})
    assert released_tests.run(tmp_path, "1.0", "HEAD", [], quick=False) == passes
    assert printed in "".join(capfd.readouterr())
