"""Sends one request for the key ring to a node; ``key_connections`` describes the format."""

from __future__ import annotations

import asyncio
from struct import Struct
from typing import Final

from crdtmem.node.settings import parse_address
from gossip.wire.sealed_streams import KEYS, stream_prefix

LENGTH: Final = Struct(">H")
TIMEOUT_S: Final = 5.0
"""How long a connection may take, from the connection to the answer."""


async def exchange(address: str, request: bytes) -> tuple[bytes, str]:
    """Return the answer of the node at ``address``, and the host by which this machine reached it.

    Raises ``OSError``, ``TimeoutError``, and ``EOFError`` if the request was refused.
    """
    host, port = parse_address(address)
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(host, port)
        try:
            writer.write(stream_prefix(KEYS) + LENGTH.pack(len(request)) + request)
            (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
            return await reader.readexactly(length), writer.get_extra_info("sockname")[0]
        finally:
            writer.transport.abort()
