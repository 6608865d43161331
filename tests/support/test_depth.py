"""The marker ``sampled`` moves cases from the default tests to the slow ones."""

from __future__ import annotations

import pytest

from tests.support.depth import interfaces, mark_further_cases_slow


class _Planted:
    """Tests that pytest collects only on request, since the class is not named ``Test…``."""

    @pytest.mark.parametrize("number", [1, 2, 3])
    @pytest.mark.parametrize("interface", interfaces("embedded", "socket", "http"))
    def test_matrix(self, interface: str, number: int) -> None: ...

    @pytest.mark.sampled
    @pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.deep), 2, 3])
    def test_seeds(self, seed: int) -> None: ...

    @pytest.mark.parametrize("seed", [1, 2])
    def test_unmarked(self, seed: int) -> None: ...


def test_only_further_cases_with_equal_markers_become_slow(request: pytest.FixtureRequest) -> None:
    cases = list(pytest.Class.from_parent(request.node.parent, name="_Planted").collect())
    mark_further_cases_slow(cases)
    assert len(cases) == 14
    assert {case.name for case in cases if case.get_closest_marker("slow")} == {
        "test_matrix[socket-2]",
        "test_matrix[socket-3]",
        "test_matrix[http-2]",
        "test_matrix[http-3]",
        "test_seeds[3]",
    }
