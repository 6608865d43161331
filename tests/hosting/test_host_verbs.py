"""A host answers every request that a client sends to a memory."""

from __future__ import annotations

import asyncio
import re

from crdtmem.hosting.host import client_verbs
from crdtmem.memory.memory import Memory
from tests.support.capabilities import ROOT

_SENDERS = "call|events|_answer|_items|_first_part"


async def _verbs() -> set[str]:
    async with Memory.open("memory:", tune_gc=False) as memory:
        return set(client_verbs(memory))


def test_host_has_every_verb_that_a_client_sends() -> None:
    sent: set[str] = set()
    for name in ("client/cluster_client.py", "client/change_feed.py", "api/wire/verb_reads.py"):
        source = (ROOT / "crdtmem" / name).read_text(encoding="utf-8")
        sent |= set(re.findall(rf'\b(?:{_SENDERS})\(\s*"(\w+)"', source))
    assert {"commit", "read", "subscribe", "recall"} <= sent
    assert sent <= asyncio.run(_verbs())
