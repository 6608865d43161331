"""The examples in the docstrings of the API, which the reference shows to users, run."""

from __future__ import annotations

import ast
import asyncio
import re
import textwrap
from typing import Any

import pytest

import crdtmem
from tests.support.capabilities import ROOT

_EXAMPLE = re.compile(r"```python\n(.*?)\n *```", re.DOTALL)
_FILES = [
    path
    for folder in ("api", "synchronous")
    for path in sorted((ROOT / "crdtmem" / folder).rglob("*.py"))
    if "```python" in path.read_text(encoding="utf-8")
]


@pytest.mark.parametrize("name", [str(path.relative_to(ROOT)) for path in _FILES])
def test_examples_of_a_module_run_on_an_empty_memory(name: str) -> None:
    async def run(code: Any, names: dict[str, Any]) -> None:
        async with crdtmem.Memory.open("memory:") as memory:
            await eval(code, names | {"memory": memory})

    for example in _EXAMPLE.findall((ROOT / name).read_text(encoding="utf-8")):
        names = {exported: getattr(crdtmem, exported) for exported in crdtmem.__all__}
        code = compile(textwrap.dedent(example), name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        if re.search(r"\b(await|async) ", example):
            asyncio.run(run(code, names))
        else:
            with crdtmem.SyncMemory.open("memory:") as memory:
                exec(code, names | {"memory": memory})
