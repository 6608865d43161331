"""Every verb of a node gives equal answers through every interface.

The scenarios of ``tests/node/test_faces.py`` play through all faces as users do. Here each
verb of the node's own table is asked of one node: by its handler itself, over the socket,
over a WebSocket, and as the HTTP request that stands for it. What a verb answers, or the
error that it raises, must be the same; and no verb may be missing.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pytest

from crdtmem.api.wire.framing import decode_body, encode_body
from crdtmem.api.wire.verbs import VERBS
from crdtmem.client.client import connect
from crdtmem.node.handlers.request import Handler, VerbRequest
from tests.node.http.http_memory import HttpMemory
from tests.node.http.verb_asking import Case, by_client, by_handler, outcome
from tests.node.http.verb_cases import (
    accepts,
    all_cases,
    asks,
    prepare,
)
from tests.support.serving import Served, run

_NO_ROUTE: Final = {
    *[verb.name for verb in VERBS.values() if verb.no_route],
    *[verb.name for verb in VERBS.values() if verb.asked_by.startswith("tasks_")],
}
"""The verbs that HTTP has no route of, and those of tasks, whose routes have tests of their own."""


def _heard(handlers: Mapping[str, Handler], heard: set[str]) -> dict[str, Handler]:
    """Return handlers that record the requested verbs."""

    def noted(verb: str, handler: Handler) -> Handler:
        def handle(request: VerbRequest, body: Any) -> None:
            heard.add(verb)
            handler(request, body)

        return handle

    return {verb: noted(verb, handler) for verb, handler in handlers.items()}


@pytest.mark.slow
def test_every_verb_gives_equal_answers_through_every_interface(tmp_path: Path) -> None:
    cases = all_cases(tmp_path)

    async def scene(served: Served) -> None:
        await prepare(served)
        heard: set[str] = set()
        handlers = served.face.handlers
        served.face.handlers = _heard(handlers, heard)
        socket = await connect(served.node.readiness()["control"])
        websocket = await connect(served.base)
        plain = await HttpMemory.connect(served.base)
        packed = await HttpMemory.connect(served.base, msgpack=True)
        wrong = []
        for case in cases:
            outcomes = {
                "handler": await outcome(by_handler(handlers, case), case),
                "socket": await outcome(by_client(socket, case), case),
                "websocket": await outcome(by_client(websocket, case), case),
            }
            if case.over_http is not None:
                outcomes["http"] = await outcome(case.over_http(plain), case)
                outcomes["msgpack"] = await outcome(case.over_http(packed), case)
            code, _ = outcomes["handler"]
            alike = all(outcome == outcomes["handler"] for outcome in outcomes.values())
            if code != case.refused or not alike:
                wrong.append((case.verb, outcomes))
        for face in (socket, websocket, plain, packed):
            await face.close()
        assert wrong == []
        assert {case.verb for case in cases} == set(handlers) - {"stop"}
        assert heard == set(handlers) - set(_NO_ROUTE) - {"stop"}

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db", mesh__plain_text=False)


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["handler", "socket", "websocket", "http"])
@pytest.mark.parametrize(
    ("verb", "body", "path", "sent"),
    [
        ("stop", (), "/v1/admin/stop", {}),
        ("leave", (True, 10), "/v1/admin/leave", {"forced": True, "timeout_ms": 10}),
    ],
)
def test_node_can_be_stopped_through_every_interface(
    way: str, verb: str, body: Any, path: str, sent: Any, tmp_path: Path
) -> None:
    case = Case(verb, body, accepts(path) if verb == "stop" else asks("POST", path, sent))

    async def scene(served: Served) -> None:
        replica = served.node.readiness()["replica"]
        if way == "handler":
            answer = await by_handler(served.face.handlers, case)
        elif way == "http":
            http = await HttpMemory.connect(served.base)
            answer = await case.over_http(http)
            await http.close()
        else:
            control = served.node.readiness()["control"]
            client = await connect(control if way == "socket" else served.base)
            answer = await by_client(client, case)
            await client.close()
        left = {"replica": replica, "node": "local/node-1", "holders": (), "names": ()}
        if verb == "leave":
            # The only member takes the whole history with it.
            assert answer[1].pop("history_lost")["changes"]
        assert decode_body(encode_body(answer)) == ((), True if verb == "stop" else left)
        assert served.node.stopping.is_set()

    run(tmp_path, scene)
