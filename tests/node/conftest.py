"""Fixtures: nodes, and one memory behind each interface."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.support.depth import interfaces
from tests.support.faces import FACES, open_face
from tests.support.processes import NodeProcess

_numbers = count()


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Yield one node process for all tests of a module; each uses its own spaces."""
    folder = tmp_path_factory.mktemp("node")
    with NodeProcess(folder, "--region=here", "--http=127.0.0.1:0") as node:
        yield node


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    """Yield a node process for one test."""
    with NodeProcess(tmp_path, "--region=here") as started:
        yield started


@pytest.fixture(scope="module", params=interfaces(*FACES))
def memory(request: pytest.FixtureRequest, shared_node: NodeProcess) -> Iterator[Any]:
    """Yield a memory behind each interface in turn, with synchronous calls, once per module."""
    with open_face(request.param, shared_node) as opened:
        yield opened


@pytest.fixture
def space(memory: Any) -> Any:
    """Return a new space."""
    return memory.space("test", f"number-{next(_numbers)}")
