"""Writes checkpoints in the form of ``CrdtSaver``, for the desk and tests without LangGraph.

``tests/integrations/langgraph/test_console.py`` shows the same pages for the real one.
"""

from __future__ import annotations

from typing import Any

import msgpack

_PYDANTIC = 5


def instance(module: str, name: str, fields: Any, code: int = _PYDANTIC) -> msgpack.ExtType:
    """Return an object as LangGraph's serializer packs it."""
    return msgpack.ExtType(code, msgpack.packb((module, name, fields, "model_validate_json")))


def message(kind: str, content: Any, **more: Any) -> msgpack.ExtType:
    """Return a message of LangChain, of the kind ``human``, ``ai`` or ``tool``."""
    fields = {"content": content, "type": kind, **more}
    return instance(f"langchain_core.messages.{kind}", f"{kind.title()}Message", fields)


async def put_checkpoint(session: Any, root: str, thread: str, step: int, /, **values: Any) -> None:
    """Store a checkpoint with the values of channels; bytes are stored as they are."""
    name, held = f"{step:08}", session.space(root, "channels", thread, "-")
    stored = {
        f"{channel}/{step}": value if type(value) is bytes else b"msgpack\n" + msgpack.packb(value)
        for channel, value in values.items()
    }
    await held.put_many({**stored, f"/{name}": b"msgpack\n\x80"})
    record = {
        "parent": None,
        "versions": dict.fromkeys(values, step),
        "metadata": {"step": step, "source": "loop"},
    }
    await session.space(root, "threads", thread, "-").put(name, record)
