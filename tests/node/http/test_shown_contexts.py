"""A released client can compare the contexts of HTTP answers after members have left."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from urllib.request import urlopen

import pytest

from crdtmem import Context, connect_sync
from crdtmem.crdt.version_vector import complete_text, is_folded
from crdtmem.node.http.shown_contexts import complete_limit, shown_context, with_shown_context
from tests.compatibility.released_node import unpacked
from tests.support.capabilities import needs
from tests.support.engines import World
from tests.support.former_members import add_former_members, copy_to_file
from tests.support.processes import NodeProcess

_WORKER = """
import json, sys
from urllib.request import Request, urlopen
from crdtmem import Context, connect_sync

with connect_sync(sys.argv[1], timeout_ms=60_000) as memory:
    own = memory.space("orders").put("k", 1).context
    key, kind = sys.argv[1] + "/v1/spaces/orders/register/k", {"Content-Type": "application/json"}
    for request in (
        Request(key),
        Request(key, b'{"value": 2}', kind, method="PUT"),
        Request(key, headers={"X-Context": sys.argv[2]}),
        Request(sys.argv[1] + "/v1/context"),
    ):
        with urlopen(request) as answer:
            token = answer.headers["X-Context"]
            assert json.load(answer).get("context", token) == token
        assert len(token) <= 2_000
        memory.wait_for(token)
        print(own <= Context.parse(token) <= memory.joined())
"""


@pytest.mark.slow
@pytest.mark.parametrize("former", [12, 40, 170])
def test_context_is_complete_as_long_as_its_readers_bear_it(tmp_path: Path, former: int) -> None:
    needs("releases")
    world = World(1)
    world.now_us = time.time_ns() // 1_000 - 3_600_000_000
    members = world.cluster("a")
    add_former_members(members, former, 1)
    copy_to_file(members[0], tmp_path / "store.db")
    with NodeProcess(tmp_path, "--region=a", "--set=recall.model=", "--http=127.0.0.1:0") as node:
        with connect_sync(node.url) as memory:
            folded = memory.joined()
            with urlopen(f"{node.ready['http']}/v1/context") as answer:
                token = answer.headers["X-Context"]
            memory.wait_for(token)  # The node may have written a further fold meanwhile.
        assert is_folded(folded)
        assert len(token) <= 300
        assert folded <= Context.parse(token)
        assert (len(token) > 13 * former) == (former == 12)
        command = [sys.executable, "-P", "-c", _WORKER, node.ready["http"], folded]
        printed = subprocess.check_output(command, env=unpacked("0.5.0", tmp_path / "program"))
    assert printed.decode().split() == [str(former < 170)] * 4


@pytest.mark.parametrize("answer", [[], {}, {"context": None}, {"context": "A prompt."}])
def test_answer_without_a_token_stays_as_it_is(answer: object) -> None:
    assert with_shown_context(answer, 300) is answer


@pytest.mark.parametrize(("former", "limits"), [(0, [0, 0]), (12, [300, 2_000]), (30, [0, 2_000])])
def test_older_client_gets_longer_complete_tokens(former: int, limits: list[int]) -> None:
    (node,) = World(1).cluster("a")
    add_former_members([node], former)
    state, token = node.engine.state, node.engine.replica.context
    assert [complete_limit(state, has_older_client=one) for one in (False, True)] == limits
    whole = complete_text(token)
    assert [str(shown_context(token, len(whole) - less)) for less in (0, 1)] == [whole, str(token)]
