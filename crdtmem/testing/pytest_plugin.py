"""The fixture ``regions``. To enable it, list this module in ``pytest_plugins`` of conftest.py.

The plugin has no entry point on purpose. pytest rewrites the assertions in all modules of a
distribution that has one, which adds seconds to the first import of crdtmem in every project.
"""

from __future__ import annotations

import inspect
from collections.abc import Generator, Iterator
from typing import Final

import pytest

from crdtmem.testing.regions import Regions
from crdtmem.testing.reports import report, save_picture
from crdtmem.testing.schedule import ON_EXAMPLE

__tracebackhide__ = True  # pytest shows only the frames of the application.

_RUNNING: Final = pytest.StashKey[tuple[Regions, pytest.TempPathFactory]]()
_VIRTUAL: Final = "crdtmem_virtual_time"


def pytest_configure(config: pytest.Config) -> None:
    """Declare the markers."""
    config.addinivalue_line(
        "markers", "crdtmem_regions(*names, seed=0, **options): arguments of the fixture regions"
    )
    config.addinivalue_line(
        "markers",
        f"{_VIRTUAL}: run an async test on the loop of its regions, also if pytest-asyncio or "
        "anyio would run it",
    )


@pytest.fixture
def regions(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Regions]:
    """Yield ``Regions``, made with the arguments of the marker ``crdtmem_regions``.

    The parameter of an indirect parametrization is the seed.

    If your project defines its own fixture named ``regions``, that fixture takes precedence.
    """
    marker = request.node.get_closest_marker("crdtmem_regions")
    names, options = (marker.args, dict(marker.kwargs)) if marker else ((), {})
    if hasattr(request, "param"):
        options["seed"] = request.param
    with Regions(*names, **options) as running:
        request.node.stash[_RUNNING] = running, tmp_path_factory
        yield running
        del request.node.stash[_RUNNING]


@pytest.fixture(autouse=True, scope="session")
def _log_of_last_schedule(pytestconfig: pytest.Config) -> Iterator[None]:
    """Show only the log of a test's last schedule: Hypothesis runs hundreds before the shortest."""
    handler = getattr(pytestconfig.pluginmanager.get_plugin("logging-plugin"), "report_handler", 0)
    ON_EXAMPLE.append(getattr(handler, "reset", lambda: None))
    yield
    ON_EXAMPLE.pop()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Run an async test in virtual time, and fail a test with the error of any of its tasks."""
    if _RUNNING not in item.stash:
        return (yield)
    running, _ = item.stash[_RUNNING]
    with pytest.MonkeyPatch.context() as patch:
        if isinstance(item, pytest.Function) and _runs_in_virtual_time(item):
            arguments = {name: item.funcargs[name] for name in item._fixtureinfo.argnames}
            patch.setattr(item, "runtest", lambda: running.run(item.obj(**arguments)))
        yield
    if (error := running._loop.errors.take()) is not None:
        raise error
    return None


def _runs_in_virtual_time(test: pytest.Function) -> bool:
    """Return whether a test is async, and asks for virtual time or has no other plugin's loop."""
    is_marked = any(map(test.get_closest_marker, ("asyncio", "trio")))
    has_loop = is_marked or "anyio_backend" in test.funcargs
    return inspect.iscoroutinefunction(test.obj) and (
        test.get_closest_marker(_VIRTUAL) is not None or not has_loop
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the report and the path of a picture to a test that has failed with the fixture."""
    outcome = yield
    if outcome.failed and _RUNNING in item.stash:
        running, folders = item.stash[_RUNNING]
        picture = folders.mktemp("regions") / "timeline.html"
        save_picture(running, picture)
        outcome.sections.append(("crdtmem regions", f"{report(running)}\nTimeline: {picture}"))
    return outcome
