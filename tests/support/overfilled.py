"""Writes two edits whose merge fails the schema of their space."""

from __future__ import annotations

from typing import Any

from crdtmem import Policy


async def overfill(memory: Any, space: str, name: str = "items") -> None:
    """Let eu and us each append to a list ``name`` of the key ada that has room for one of them."""
    schema = {"title": name, "properties": {name: {"maxItems": 2}}}
    await memory.space(space).set_policy(Policy(schema=schema))
    await memory.space(space).put("ada", {name: ["tea"]})
    observed = (await memory.space(space).register("ada").read()).observed
    for author in ("eu", "us"):
        register = memory.session(author=author).space(space).register("ada")
        await register.set({name: ["tea", author]}, observed=observed)
