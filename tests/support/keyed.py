"""API keys for tests, made as an operator makes them."""

from __future__ import annotations

from typing import Any

from crdtmem.client.client import Client


async def make_key(client: Client, role: str = "write", *spaces: str, **more: Any) -> Any:
    """Return what is told of a new key; ``spaces`` are single labels."""
    wanted = {"name": "bot", "author": "ada", "role": role, "trust": 5, **more}
    named = tuple((space,) for space in spaces)
    return await client.call("create_api_key", ({"spaces": named, **wanted},))


def bearer(made: Any) -> dict[str, str]:
    """Return the headers that show a key."""
    return {"Authorization": f"Bearer {made['key']}"}
