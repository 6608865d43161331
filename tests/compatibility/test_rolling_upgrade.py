"""A cluster of the previous release is upgraded one node at a time, and no client notices."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compatibility.rolling_upgrade import upgrade
from tests.support.capabilities import needs


@pytest.mark.slow
def test_no_acknowledged_write_is_lost_while_nodes_are_upgraded(tmp_path: Path) -> None:
    needs("releases")
    outcomes, formats, refusals = upgrade(tmp_path, lambda _: None)
    assert [outcome.version for outcome in outcomes] == ["released", "present"]
    for outcome in outcomes:
        assert outcome.acknowledged >= 700
        assert (outcome.missing, outcome.errors) == (0, {})
        # No write was applied twice when its client tried it again at another node.
        assert outcome.counted == outcome.found == [outcome.acknowledged] * 3
    # A node can go back until all run this version.
    assert formats == [[5, 5, 5]] * 4 + [[6, 6, 6]]
    assert refusals == ["store_version"] * 3
