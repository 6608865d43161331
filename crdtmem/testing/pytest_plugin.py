"""The fixture ``regions``. To enable it, list this module in ``pytest_plugins`` of conftest.py.

The plugin has no entry point on purpose. pytest rewrites the assertions in all modules of a
distribution that has one, which adds seconds to the first import of crdtmem in every project.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Final

import pytest

from crdtmem.testing.regions import Regions
from crdtmem.testing.reports import report, save_picture

_RUNNING: Final = pytest.StashKey[tuple[Regions, pytest.TempPathFactory]]()


def pytest_configure(config: pytest.Config) -> None:
    """Declare the marker."""
    config.addinivalue_line(
        "markers", "crdtmem_regions(*names, seed=0, model=None): arguments of the fixture regions"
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
