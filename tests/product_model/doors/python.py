"""The doors that have the Python API: embedded, attached, socket, WebSocket and synchronous."""

from __future__ import annotations

from typing import Any

from crdtmem import attach, connect, connect_sync
from crdtmem.api.facts.user_facts import UserFacts
from tests.product_model.answers import check_plain_data
from tests.product_model.calls import Call, NotOffered, links_of, perform, perform_sync, plain
from tests.product_model.cluster import PATIENCE_MS
from tests.product_model.doors.base import Answer, Door

CALLED: set[str] = set()
"""The methods and properties that calls have used, such as ``Facts.add``."""


def _note(target: Any, name: str) -> None:
    for kind in type(target).__mro__:
        # ``UserFacts`` passes each call on to the method of ``Facts``.
        if name in vars(kind) and kind is not UserFacts:
            CALLED.add(f"{kind.__name__}.{name}")
            return


class AsyncDoor(Door):
    """A door whose memory is used on the loop of the nodes."""

    memory: Any = None

    def open(self) -> Any:
        raise NotOffered

    def perform(self, call: Call, target: Any = None) -> Any:
        """Return the answer as the API gives it; ``target`` is an earlier one to call instead."""
        if self.memory is None:
            self.memory = self.cluster.run(self.open)
        self.forget_layouts(self.memory)
        if target is None and not hasattr(self.memory, links_of(call)[0].name):
            raise NotOffered
        return self.cluster.run(lambda: perform(call, target or self.memory, _note))

    def answer(self, call: Call) -> Answer:
        answer = self.perform(call)
        if self.name in ("embedded", "socket"):
            check_plain_data(answer)
        return Answer(plain(answer))

    def close(self) -> None:
        if self.memory is not None:
            self.cluster.run(self.memory.close)


class Embedded(AsyncDoor):
    name, takes_keys, routes = "embedded", False, False

    def open(self) -> Any:
        return self.node.memory

    def close(self) -> None:
        """Leave the memory open: it is the node's."""


class Attached(AsyncDoor):
    name, takes_keys, routes = "attached", False, False

    def open(self) -> Any:
        if self.region in self.cluster.schemas:
            raise NotOffered
        return attach(self.cluster.url(self.region), timeout_ms=PATIENCE_MS)


class Socket(AsyncDoor):
    name = "socket"

    def open(self) -> Any:
        return connect(self.socket, key=self.key, timeout_ms=PATIENCE_MS)


class WebSocket(AsyncDoor):
    name = "websocket"

    def open(self) -> Any:
        return connect(self.http, key=self.key, timeout_ms=PATIENCE_MS)


class Synchronous(Door):
    name = "synchronous"
    memory: Any = None

    def perform(self, call: Call, target: Any = None) -> Any:
        if self.memory is None:
            self.memory = connect_sync(self.socket, key=self.key, timeout_ms=PATIENCE_MS)
        self.forget_layouts(self.memory._inner)
        return perform_sync(call, target or self.memory)

    def answer(self, call: Call) -> Answer:
        return Answer(plain(self.perform(call)))

    def close(self) -> None:
        if self.memory is not None:
            self.memory.close()
