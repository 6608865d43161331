"""A listener that stops leaves no accepted socket without a protocol."""

import asyncio
import socket

import pytest

from gossip.transport.tcp import stop_accepting


@pytest.mark.parametrize("turns", range(5))
def test_connection_is_closed_whenever_the_listener_stops(turns: int) -> None:
    class HangingUp(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            transport.close()

    async def play() -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_server(HangingUp, "127.0.0.1", 0)
        with socket.create_connection(server.sockets[0].getsockname()) as client:
            client.setblocking(False)
            for _ in range(turns):
                await asyncio.sleep(0)
            stop_accepting(server)
            try:
                async with asyncio.timeout(60):
                    assert await loop.sock_recv(client, 1) == b""
            except ConnectionResetError:
                assert turns < 3, "a reset means that the connection was never accepted"

    asyncio.run(play())
