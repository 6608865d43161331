"""In CI, a test that is skipped without a listed reason fails."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import capabilities
from tests.support.capabilities import CAPABILITIES, Capability, is_legitimate_skip, needs

PLANTED = """
import pytest
from tests.support import capabilities
from tests.support.capabilities import Capability, needs

capabilities.CAPABILITIES.update(
    ours=Capability(lambda: False, True, "install ours"),
    theirs=Capability(lambda: False, False, "install theirs"),
    had=Capability(lambda: True, True, "install had"),
)

def test_needs_ours(): needs("ours")
def test_needs_theirs(): needs("theirs")
def test_needs_had(): needs("had")
def test_skips_by_itself(): pytest.skip("no reason that is listed")
@pytest.mark.skipif(True, reason="marked")
def test_is_marked(): assert False
@pytest.mark.xfail(strict=True)
def test_is_expected_to_fail(): assert False
"""

PLANTED_WHOLE = "import pytest\npytest.importorskip('no_such_module')\n"


def run_planted_in_ci(folder: Path) -> str:
    """Run both planted modules in a process of their own, under the project's conftest."""
    (folder / "test_planted.py").write_text(PLANTED)
    (folder / "test_planted_whole.py").write_text(PLANTED_WHOLE)
    result = subprocess.run(
        [
            *(sys.executable, "-m", "pytest", "-q", "--continue-on-collection-errors"),
            *("-p", "tests.conftest", "-p", "pytest_timeout", "-p", "no:cacheprovider"),
        ],
        cwd=folder,
        # Plugins of the environment take most of the time, and have no part in this.
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "CRDTMEM_CI": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    return result.stdout


def test_absence_outside_ci_is_a_skip(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CRDTMEM_CI", raising=False)
    monkeypatch.setitem(CAPABILITIES, "ours", Capability(lambda: False, True, "install ours"))
    monkeypatch.setitem(CAPABILITIES, "had", Capability(lambda: True, True, "install had"))
    with pytest.raises(pytest.skip.Exception, match="install ours"):
        needs("had", "ours")
    needs("had")


@pytest.mark.slow
def test_absence_in_ci_is_a_skip_only_where_ci_cannot_install(tmp_path: Path) -> None:
    output = run_planted_in_ci(tmp_path)
    assert "2 failed, 1 passed, 1 skipped, 1 xfailed, 2 errors" in output, output
    assert ".ci/run installs it, so it may not be skipped" in output
    assert "could not import 'no_such_module'" in output


def test_unlisted_capability_is_an_error() -> None:
    with pytest.raises(KeyError):
        needs("electricity")


def test_reasons_are_recognised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(CAPABILITIES, "theirs", Capability(lambda: False, False, "x"))
    monkeypatch.setitem(CAPABILITIES, "ours", Capability(lambda: False, True, "x"))
    theirs, ours = capabilities.absence("theirs"), capabilities.absence("ours")
    assert theirs is not None
    assert ours is not None
    assert is_legitimate_skip(f"Skipped: {theirs}")
    assert not is_legitimate_skip(f"Skipped: {ours}")
    assert not is_legitimate_skip("Skipped: I felt like it")
