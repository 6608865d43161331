"""Sets how thorough tests are: quick by default, deep in ``tox run -e deep``, deeper on request.

``quick_first`` leaves further seeds and sizes of a test to the deep run. ``examples`` limits
property tests: the deep run draws all examples, under the hypothesis profile ``ci``, and other runs
a part. ``deep`` limits the random trials of slow tests: ``CRDTMEM_DEEP=1`` runs more than CI does,
and ``CRDTMEM_DEEP=20 pytest -m slow -k collection`` multiplies them. The marker ``sampled`` and
``interfaces`` leave further cases of a test to the slow tests, which run before every release.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

import pytest

HUNTING = int(os.environ.get("CRDTMEM_DEEP", "0"))
"""The factor on slow tests; 0 where none is asked for."""

THOROUGH = os.environ.get("HYPOTHESIS_PROFILE", "default") != "default"
"""Whether property tests draw their whole number of examples."""


def deep(count: int, *, usually: int = 0) -> int:
    """Return the number of random trials of a slow test: ``count`` times ``CRDTMEM_DEEP``.

    Without that variable it is ``usually``, if given. A test must reach what it asserts with both.
    """
    return count * HUNTING or usually or count


def examples(count: int) -> int:
    """Return the number of examples that a property test draws, of ``count`` in a thorough run."""
    return count if THOROUGH else max(5, count // 6)


def quick_first(values: Iterable[Any], quick: int = 1) -> list[Any]:
    """Return parameters of a test, of which all but the first few are marked deep.

    A tuple holds the values of several parameters.
    """
    given = list(values)
    rest = [value if isinstance(value, tuple) else (value,) for value in given[quick:]]
    return given[:quick] + [pytest.param(*value, marks=pytest.mark.deep) for value in rest]


def interfaces(first: Any, *others: Any) -> list[Any]:
    """Return parameters that select an interface, such as the embedded memory or a client.

    The default tests send all inputs of a test through the first interface, and only the first
    input through each other one. The remaining combinations are slow.
    """
    return [first, *[pytest.param(other, marks=pytest.mark.sampled(other)) for other in others]]


def mark_further_cases_slow(cases: Iterable[pytest.Item]) -> None:
    """Mark all but the first of a test's default cases that have equal markers ``sampled``."""
    sampled = set()
    for case in cases:
        if any(marker.name in ("slow", "deep") for marker in case.iter_markers()):
            continue
        test = case.nodeid.partition("[")[0]
        samples = {(test, marker.args) for marker in case.iter_markers("sampled")}
        if samples & sampled:
            case.add_marker(pytest.mark.slow)
        else:
            sampled |= samples
