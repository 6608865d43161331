"""Configures all tests: one copy of the package, printed seeds, no silent skips."""

from __future__ import annotations

import gc
import logging
import os
import random
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from tests.integrations.environments import ENVIRONMENT_FOLDERS
from tests.support.capabilities import ROOT, SHARED_DATA, in_ci, is_legitimate_skip, needs
from tests.support.depth import THOROUGH, deep, interfaces, mark_further_cases_slow
from tests.support.waiting import PATIENCE_S, Scenario

# Container images often switch bytecode off. Nodes and commands are started by the thousand here,
# and would each compile all that they import.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Child processes (nodes, the CLI, kill -9 victims) run the checkout too, not a copy
# that happens to be installed.
os.environ["PYTHONPATH"] = os.pathsep.join(
    [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
)

# A shell's background job ignores SIGINT, and so would the commands that tests interrupt.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# In a checkout without the model's files, each test that changes HOME would download them again.
os.environ.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))

# Nodes keep the owner's token there. The workers of xdist each get a folder of their own.
_STATE = tempfile.TemporaryDirectory(prefix="crdtmem-state-")
os.environ["XDG_STATE_HOME"] = _STATE.name

# Tests bind sockets of their own in `tmp_path`, for which the TMPDIR of macOS is too long.
if len(os.path.realpath(tempfile.gettempdir())) > len("/private/tmp"):
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")

# Wall-clock limits per example belong to pytest-timeout: on two busy cores a deadline
# fails good code. `too_slow` measures the same neighbours.
_COMMON: dict[str, Any] = {
    "deadline": None,
    "print_blob": True,
    "suppress_health_check": [HealthCheck.too_slow],
}
# The default run is quick and repeats itself; `tox run -e deep` plays property tests with
# `ci`; `thorough` draws anew each time.
settings.register_profile("default", max_examples=20, derandomize=True, **_COMMON)
settings.register_profile("ci", max_examples=deep(200, usually=100), derandomize=True, **_COMMON)
settings.register_profile("thorough", max_examples=10_000, **_COMMON)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))


# What takes minutes may take many of them where three run on two slow cores.
_SLOW_TIMEOUT_S = 900
_SIMULATED_TIMEOUT_S = 1_800
# The first test with containers also builds the image.
_CONTAINERS_TIMEOUT_S = 2_400


# The suites that check the simulator, the history and the description of the API. All their tests
# are ``deep``, but for those marked ``smoke``.
_DEEP_SUITES = tuple(
    str(ROOT / "tests" / name)
    for name in ("history/test_time_travel.py", "node/http/test_schema_fuzz.py", "simulations")
)

# Any test of an integration may be the first to import a framework, or to start a server.
_INTEGRATIONS = tuple(f"{folder}{os.sep}" for folder in ENVIRONMENT_FOLDERS.values())

# This folder runs in virtual time, but for the files that start processes or wait for the clock.
_SIMULATED = ROOT / "tests" / "simulations"
_IN_REAL_TIME = (
    "test_campaign.py",
    "test_command_line.py",
    "test_desk_database.py",
    "test_real_stage.py",
    "test_worker_pool.py",
)

_LONGEST = (
    "test_bounds_of_every_field_match_description",
    "test_runbook_procedures_run",
    "test_thousand_members_detect_death_at_constant_load",
    "test_rules_reach_every_verb_and_every_method_of_a_space",
)
"""The slow tests that take minutes. One that started late would run alone at the end."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option ``--pack``."""
    parser.addoption(
        "--pack", action="store_true", help="pack every table of this process after every commit"
    )


def _pack_always(config: pytest.Config) -> None:
    """Leave the replicas of this process no allowance, unless a test gives them one."""
    from crdtmem.replica.packer import Packer
    from crdtmem.runtime import allowance

    begin, patch = Packer.__init__, pytest.MonkeyPatch()

    def begin_without_room(packer: Packer, state: Any) -> None:
        begin(packer, state)
        state.packing.allowance_bytes = packer.overshoot_bytes = 0

    patch.setattr(Packer, "__init__", begin_without_room)
    patch.setattr(allowance, "DEFAULT_BYTES", 0)
    config.add_cleanup(patch.undo)


def pytest_configure(config: pytest.Config) -> None:
    """Declare the marker that only this file sets, and apply ``--pack``."""
    if config.getoption("--pack"):
        _pack_always(config)
    config.add_cleanup(_STATE.cleanup)
    config.addinivalue_line("markers", "simulated: gives the same result on a busy machine")


def pytest_sessionstart(session: pytest.Session) -> None:
    """Fetch the default model before the workers start, so that no test logs its download."""
    if not hasattr(session.config, "workerinput"):
        from crdtmem.recall.embedders.static_files import model_files

        model_files()


def pytest_collection() -> None:
    """Collect no garbage while tests are collected: nearly all that is made then stays."""
    gc.disable()


def _mark(item: pytest.Item) -> None:
    """Give a test the markers that follow from its place and its kind, and a slow one time."""
    if str(item.path).startswith(_DEEP_SUITES):
        item.add_marker("slow" if item.get_closest_marker("smoke") else "deep")
        if item.path.name not in _IN_REAL_TIME and _SIMULATED in item.path.parents:
            item.add_marker(pytest.mark.simulated)
            own = item.get_closest_marker("timeout")
            limit_s = max(_SIMULATED_TIMEOUT_S * deep(1), own.args[0] if own else 0)
            item.add_marker(pytest.mark.timeout(limit_s), append=False)
    if item.get_closest_marker("containers"):
        item.add_marker(pytest.mark.deep)
        item.add_marker(pytest.mark.timeout(_CONTAINERS_TIMEOUT_S))
    if item.get_closest_marker("deep"):
        item.add_marker(pytest.mark.slow)
    if getattr(getattr(item, "obj", None), "is_hypothesis_test", False):
        item.add_marker(pytest.mark.property)
    slow = item.get_closest_marker("slow") or THOROUGH or str(item.path).startswith(_INTEGRATIONS)
    if slow and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(_SLOW_TIMEOUT_S))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the tests, and apply ``-m`` at once.

    The plugin of hypothesis parses all imported modules if it still finds a property test. That
    takes seconds in each worker.
    """
    mark_further_cases_slow(items)
    for item in items:
        _mark(item)
    config.pluginmanager.get_plugin("mark").pytest_collection_modifyitems(items, config)


@pytest.hookimpl(specname="pytest_make_collect_report", wrapper=True)
def pytest_collect_in_own_order(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each worker visit a folder's entries in another order, so that they share bytecode.

    In a new clone, compiling the tests takes a minute. Workers that kept step would each do it all.
    """
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and isinstance(collector, pytest.Directory):
        random.Random(worker["workerid"]).shuffle(report.result)
    return report


@pytest.hookimpl(specname="pytest_collection_modifyitems", tryfirst=True)
def pytest_restore_order(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Sort a worker's tests by file, since xdist requires the same order in all workers."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path.parts)


@pytest.hookimpl(specname="pytest_collection_modifyitems", trylast=True)
def pytest_start_longest_first(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Put each of the longest tests at the start of a worker's share, as ``worksteal`` cuts it."""
    workers = getattr(config, "workerinput", {}).get("workercount", 1)
    longest = [item for item in items if item.name in _LONGEST][:workers]
    count, start = len(items), 0
    items[:] = [item for item in items if item not in longest]
    for worker, item in enumerate(longest):
        items.insert(start, item)
        start += (count - start) // (workers - worker)


def pytest_collection_finish() -> None:
    """Let the garbage collector run less often: by default it takes a tenth of the tests' time."""
    gc.set_threshold(10_000, 10, 10)
    gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _frozen_heap() -> Iterator[None]:
    """Hide the objects of earlier files from the collector, since walking them takes a second.

    A file's garbage is collected at its end, so a socket that it leaves open fails that file.
    """
    gc.freeze()
    yield
    gc.collect()


def pytest_sessionfinish() -> None:
    """Show all objects to pytest's last collection, which reports the resources left open."""
    gc.unfreeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Set a test's time limit; skip a test marked ``needs_data`` without the data."""
    own = item.get_closest_marker("timeout")
    usual = item.config.getini("timeout") if item.config.pluginmanager.hasplugin("timeout") else 0
    limit_s = own.args[0] if own else float(usual or 0)
    Scenario.limit_s = max(PATIENCE_S, limit_s - 10)
    if item.get_closest_marker("needs_data") is not None:
        needs("data")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Turn a skip that is not allowed in CI into a failure."""
    report = yield
    if not hasattr(report, "wasxfail"):
        _refuse_skip(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Do the same for modules that are skipped whole, such as by ``importorskip``."""
    report = yield
    _refuse_skip(report)
    return report


def _refuse_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    if not (in_ci() and report.skipped):
        return
    reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
    if not is_legitimate_skip(reason):
        report.outcome = "failed"
        report.longrepr = f"skipped in CI, which has installed all that it can: {reason}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    """Restore the level of the log, which a node that reloads its settings sets for its process."""
    level = logging.root.level
    try:
        return (yield)
    finally:
        logging.root.setLevel(level)


@pytest.fixture(scope="session")
def shared_data() -> Path:
    """Return the folder of recorded conversations and traces; skip where it is absent."""
    needs("data")
    return SHARED_DATA


@pytest.fixture(scope="session")
def releases() -> None:
    """Skip a test that runs a release where the clone lacks its commit."""
    needs("releases")


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """Return a folder whose name is short enough for the path of a Unix socket."""
    with tempfile.TemporaryDirectory(prefix="cm-", dir="/tmp") as name:
        yield Path(name)


@pytest.fixture
def embedded_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``Regions.sync`` return the memory inside the node, as ``SyncMemory.open`` would.

    Unlike a client, it gives a write no operation id, and goes on after its writes were lost.
    """
    from crdtmem import SyncMemory
    from crdtmem.testing import Regions

    monkeypatch.setattr(Regions, "sync", lambda self, name: SyncMemory(self._driver, self[name]))


@pytest.fixture(params=interfaces("embedded", "client"))
def either_sync(request: pytest.FixtureRequest) -> None:
    """Run a test with ``embedded_sync``, and with the client that ``Regions.sync`` returns."""
    if request.param == "embedded":
        request.getfixturevalue("embedded_sync")
