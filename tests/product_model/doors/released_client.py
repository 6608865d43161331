"""Makes calls with the crdtmem of a release: it reads them from standard input, one by one."""

from __future__ import annotations

import asyncio
import inspect
import pickle
import sys
from typing import Any

import crdtmem
from crdtmem.errors import CrdtmemError
from tests.product_model.calls import (
    EACH,
    WITHIN,
    Call,
    NotOffered,
    Refusal,
    links_of,
    perform,
    plain,
    require_offered,
)


class _Unpacker(pickle.Unpickler):
    def persistent_load(self, token: tuple[str, str]) -> Any:
        return getattr(crdtmem, token[0]).parse(token[1])


def _check_offered(call: Call, memory: Any) -> None:
    """Raise ``NotOffered`` unless the release has every link, without sending anything."""
    target, links = memory, links_of(call)
    if links[-1].name in (EACH, WITHIN):
        raise NotOffered("several calls on one object")
    for at, (name, args, kwargs) in enumerate(links):
        if name.startswith("$"):
            return
        if not hasattr(target, name):
            raise NotOffered(name)
        if name == "session" and not all(hasattr(memory.options, option) for option in kwargs):
            raise NotOffered(name)
        target = getattr(target, name)
        if args is not None:
            require_offered(target, *args, **kwargs)
            if at == len(links) - 1 or inspect.iscoroutinefunction(target):
                return
            target = target(*args, **kwargs)


async def _answer(url: str, call: Call) -> Any:
    try:
        async with await crdtmem.connect(url, timeout_ms=50_000) as memory:
            _check_offered(call, memory)
            return plain(await perform(call, memory))
    except NotOffered as error:
        return error
    except CrdtmemError as error:
        return Refusal(error.code, error.message)


if __name__ == "__main__":
    with asyncio.Runner() as runner:
        while sys.stdin.buffer.peek(1):
            answer = runner.run(_answer(*_Unpacker(sys.stdin.buffer).load()))
            sys.stdout.buffer.write(pickle.dumps(answer))
            sys.stdout.buffer.flush()
