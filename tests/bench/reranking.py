"""Measures what a cross-encoder adds to recall on real conversations, and what it costs.

Unlike the other rows of ``recall``, it asks a memory: a reranker runs in the caller. It takes half
a second for each question, on one thread.
"""

from __future__ import annotations

import asyncio
from importlib.util import find_spec
from time import process_time

import numpy as np

from crdtmem import Memory
from crdtmem.api.facts.cross_encoder import EXAMPLE, load_cross_encoder
from tests.bench.report import Row
from tests.recall.conversations import DEPTHS, Conversation, conversations
from tests.support.capabilities import SHARED_DATA


async def reranked_turns(conversation: Conversation) -> list[list[float]]:
    """Return for each question the share of its turns among the first ``DEPTHS`` hits."""
    shares = []
    async with await Memory.open("memory:") as memory:
        facts, dots = memory.space("talks").facts.of(user="both"), {}
        for turn in conversation.turns:
            talk = facts.of(session=turn.thread)
            dots[(await talk.add(turn.text, key=turn.key, valid_at=turn.since_us)).id] = turn.dot
        for question, evidence in conversation.questions:
            hits = await facts.recall(question, count=max(DEPTHS), rerank=EXAMPLE)
            found = [dots[hit.fact.id] for hit in hits]
            shares.append([len(evidence.intersection(found[:n])) / len(evidence) for n in DEPTHS])
    return shares


def reranking() -> list[Row]:
    """Return the share of answers missed, and the time; nothing without the data or the package."""
    folder = SHARED_DATA / "locomo"
    if not (folder.is_dir() and find_spec("sentence_transformers")):
        return []
    import torch

    torch.set_num_threads(1)
    load_cross_encoder(EXAMPLE).result()
    start_s = process_time()
    shares = np.concatenate([asyncio.run(reranked_turns(one)) for one in conversations(folder)])
    each_ms = 1000 * (process_time() - start_s) / len(shares)
    found = dict(zip(DEPTHS, shares.mean(axis=0).tolist(), strict=True))
    extra = {f"recall@{depth}": round(share, 4) for depth, share in found.items()}
    name = "all with static, reranked"
    return [
        Row(f"not found: {name}", 1 - found[10], "of turns", "limit", None, extra=extra),
        Row(f"{name}: processor time of a question", each_ms, "ms", "limit", None),
    ]
