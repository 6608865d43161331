"""Calls a verb through its handler and a client; returns both answers as plain values."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple

from crdtmem.api.wire.framing import SelfEncoded, decode_body, encode_body
from crdtmem.api.wire.values import encode_error
from crdtmem.client.client import Client
from crdtmem.errors import CrdtmemError
from crdtmem.node.handlers.request import Handler
from tests.node.http.http_memory import HttpMemory

Answer = tuple[list[Any], Any]
"""The parts of an answer, joined, and its result."""

Asked = Callable[[HttpMemory], Awaitable[Answer]]


class Case(NamedTuple):
    """A verb, what it is asked, the HTTP request that stands for that, what is compared of the
    answer, and the code of the error, where it is one."""

    verb: str
    body: Any
    over_http: Asked | None
    compared: Callable[[Answer], Any] = lambda answer: answer
    refused: str = ""


# ---------------------------------------------------------------------- asking


class _Recorder:
    """An embedded caller: the request of a handler that is called as a function is."""

    grant = None

    def __init__(self, handlers: Mapping[str, Handler], endless: bool) -> None:
        self.handler_of = handlers.__getitem__
        self.parts: list[Any] = []
        self.result: Any = None
        self.error: BaseException | None = None
        self.work: Any = None
        self.encode: Callable[[Any], Any] | None = None
        self.future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._endless = endless

    def done(self) -> bool:
        return self.future.done()

    def has_left(self) -> bool:
        return False

    def set_result(self, result: Any) -> None:
        self.future.set_result(result if self.encode is None else self.encode(result))

    def set_exception(self, error: BaseException) -> None:
        self.future.set_exception(error)

    async def emit(self, event: Any) -> None:
        self.parts.append(decode_body(event.packed()) if isinstance(event, SelfEncoded) else event)
        if self._endless:
            raise EOFError

    def release_admission(self) -> None:
        """Nothing is held here."""

    def run(self, work: Any) -> None:
        self.work = work


_ENDLESS: Final = ("subscribe", "member_changes")


async def by_handler(handlers: Mapping[str, Handler], case: Case) -> Answer:
    request = _Recorder(handlers, case.verb in _ENDLESS)
    # As it would come over a wire: arrays are tuples.
    handlers[case.verb](request, decode_body(encode_body(case.body)))
    if request.work is None:
        return request.parts, await request.future
    with contextlib.suppress(EOFError):
        result = await request.work
        return request.parts, result if request.encode is None else request.encode(result)
    return request.parts, None


async def by_client(client: Client, case: Case) -> Answer:
    parts = []
    async with await client.events(case.verb, case.body, idle_ms=20_000, apart=True) as events:
        async for part in events:
            parts.append(part)
            if case.verb in _ENDLESS:
                return parts, None
        return parts, events.result


async def outcome(asked: Awaitable[Answer], case: Case) -> Any:
    """Return the compared fields of an answer or an error, as plain values."""
    try:
        answer: Any = "", case.compared(await asked)
    except CrdtmemError as error:
        answer = error.code, encode_error(error)
    return decode_body(encode_body(answer))
