"""An operation id counts once, also if its retry reaches a node of the other version."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import InvalidValue
from crdtmem.version import PREVIOUS_RELEASE, __version__
from tests.compatibility.mixed_cluster import Cluster
from tests.compatibility.released_node import BOTH_WAYS
from tests.support.capabilities import needs

pytestmark = pytest.mark.slow


def clear_and_pay(memory: Any) -> list[bool]:
    with memory.transaction(operation_id="clear") as clear:
        clear.space("shop").delete("cart")
    with memory.transaction(operation_id="pay") as pay:
        pay.space("shop").counter("paid").increment(40)
    return [clear.committed.repeated, pay.committed.repeated]


@pytest.mark.parametrize(("first", "second"), BOTH_WAYS)
def test_node_knows_the_ids_that_a_node_of_the_other_version_has_taken(
    first: str, second: str, tmp_path: Path
) -> None:
    needs("releases")
    with Cluster(tmp_path) as cluster:
        for version in (PREVIOUS_RELEASE, __version__):
            cluster.add(version, version)
        here, there = cluster.clients[first], cluster.clients[second]
        assert clear_and_pay(here) == [False, False]
        here.space("shop").put("cart", "tea")
        cluster.catch_up()
        assert clear_and_pay(there) == [True, True]
        assert (there.space("shop").get("cart"), there.spaces()) == ("tea", [("shop",)])
        with pytest.raises(InvalidValue), there.transaction(operation_id="pay") as other:
            other.space("shop").counter("paid").increment(41)
