"""Listens for probes and scrapes: ``/livez``, ``/readyz`` and ``/metrics``.

The listener is apart from the API, so that it can listen beyond loopback: it only reads, and shows
nothing of the stored data.

========== ==================================================== ========================
path       answers                                              status
========== ==================================================== ========================
/livez     that the event loop runs, and found no defect        200, or 503 for a defect
/readyz    whether the node should get traffic, and why not     200, or 503
/metrics   figures for Prometheus                               200
========== ==================================================== ========================
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from crdtmem.errors import ConfigError
from crdtmem.node.settings import parse_address
from gossip.transport.base import format_address

if TYPE_CHECKING:
    from crdtmem.node.health.metrics import Exposition
    from crdtmem.node.parts import NodeParts

_HEADERS: Final = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
_HEAD_S: Final = 10
_CLIENTS: Final = 64


class ProbeFace:
    """The probe listener of one node: see ``crdtmem.node.parts.Face``."""

    name = "probes"

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self.requests: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self._exposition: Exposition | None = None
        self._runner: web.ServerRunner | None = None
        self._site: web.TCPSite | None = None
        self._unanswered = 0
        self.url = ""

    async def start(self) -> None:
        """Listen. Raises ``ConfigError``."""
        listen = self._node.settings.probes.listen
        host, port = parse_address(listen, lowest_port=0)
        self._runner = web.ServerRunner(
            web.Server(self._answer, access_log=None, keepalive_timeout=_HEAD_S)
        )
        await self._runner.setup()
        self._site = web.TCPSite(self._runner, host, port, backlog=_CLIENTS)
        try:
            await self._site.start()
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {listen} for probes: {error.strerror or error}",
                hint="choose another probes.listen, or port 0 for any that is free",
            ) from error
        self.url = f"http://{format_address(*self._runner.addresses[0][:2])}"

    def reload(self) -> None:
        """Do nothing: the listener reads no files."""

    def stop_accepting(self) -> None:
        """Do nothing: until ``close``, ``/readyz`` answers that the node is stopping."""

    def end_connections(self) -> None:
        """Do nothing: no open connection depends on the replica id."""

    async def close(self) -> None:
        """End every connection. Idempotent."""
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        path = request.rel_url.path
        if request.method not in ("GET", "HEAD"):
            return self._refuse(405, "only GET is answered here")
        if self._unanswered >= _CLIENTS:
            return self._refuse(503, "too many probes at once; try again")
        self._unanswered += 1
        try:
            if path == "/livez":
                return self._answer_livez()
            if path == "/readyz":
                value = self._node.health.as_value()
                return self._reply(path, 200 if value["ready"] else 503, value)
            if path == "/metrics":
                return await self._answer_metrics(request.headers.get("Accept", ""))
            return self._refuse(404, "no such path; use /livez, /readyz or /metrics")
        finally:
            self._unanswered -= 1

    def _answer_livez(self) -> web.Response:
        defect = self._node.runtime.defect
        if defect is not None:
            return self._reply("/livez", 503, {"live": False, "reason": str(defect)})
        return self._reply("/livez", 200, {"live": True})

    async def _answer_metrics(self, accept: str) -> web.Response:
        if self._exposition is None:
            # The import is slow, and on the event loop it would delay answers to the mesh.
            self._exposition = await asyncio.to_thread(_make_exposition, self._node)
        self.requests["/metrics"] += 1
        await self._exposition.count_tasks()
        body, media = self._exposition.text(accept)
        return web.Response(body=body, headers={**_HEADERS, "Content-Type": media})

    def _reply(self, path: str, status: int, value: Any) -> web.Response:
        self.requests[path] += 1
        if status != 200:
            self.errors[str(status)] += 1
        text = json.dumps(value, ensure_ascii=False) + "\n"
        headers = {**_HEADERS, "Content-Type": "application/json"}
        return web.Response(text=text, status=status, headers=headers)

    def _refuse(self, status: int, reason: str) -> web.Response:
        self.errors[str(status)] += 1
        return web.Response(text=reason + "\n", status=status, headers=_HEADERS)


def _make_exposition(node: NodeParts) -> Exposition:
    from crdtmem.node.health.metrics import Exposition

    return Exposition(node)
