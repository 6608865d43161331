"""A synchronous memory, embedded and as a client of a node."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from crdtmem import SyncMemory
from tests.support.depth import interfaces
from tests.support.faces import open_face
from tests.support.processes import NodeProcess


@pytest.fixture(scope="module", params=interfaces("sync_embedded", "sync_client"))
def memory(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SyncMemory]:
    """Yield each kind of memory in turn, once per module."""
    folder = tmp_path_factory.mktemp("node")
    with NodeProcess(folder, "--region=here") as node, open_face(request.param, node) as opened:
        yield opened
