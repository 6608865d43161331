"""A judge that notes the pairs that it is asked about, and a block that keeps it running."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

ROME, OSLO, PARIS = "Alice lives in Rome.", "Alice moved to Oslo.", "Alice lives in Paris now."
QUICK = {"takeover_ms": 900}


class Noting:
    """A judge that says ``replaces`` of two homes, and counts the calls for each pair."""

    name, version = "noting", 3

    def __init__(self):
        self.asked = Counter()
        self.error = None

    async def __call__(self, earlier, later):
        if self.error is not None:
            raise self.error
        self.asked[str(earlier), str(later)] += 1
        return "replaces" if {str(earlier), str(later)} <= {ROME, OSLO, PARIS} else "compatible"


@asynccontextmanager
async def judging(facts, judge, **options):
    """Keep a judge running, and yield its latest counts in a list."""
    counts = []

    def note(now):
        counts[:] = [now]

    task = asyncio.create_task(facts.keep_judging(judge, progress=note, **{**QUICK, **options}))
    try:
        yield counts
        assert not task.done(), task.result()
    finally:
        task.cancel()
        await asyncio.wait([task])
