"""The nearest items equal those of a plain search through all vectors, on every replica."""

from __future__ import annotations

import asyncio
import math
import struct
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest

from crdtmem import InvalidValue
from crdtmem.memory.memory import Memory
from crdtmem.replica.select import vectors as select_vectors
from tests.support.inside import cluster
from tests.support.memories import fresh_url, with_memory

_Vector = tuple[float, ...]


def _packed(vector: Sequence[float]) -> bytes:
    return struct.pack(f"<{len(vector)}f", *vector)


def _rounded(random: Random, dimensions: int) -> _Vector:
    """Return a random vector that 32-bit floats represent."""
    numbers = [random.gauss(0, 1) for _ in range(dimensions)]
    return struct.unpack(f"<{dimensions}f", _packed(numbers))


def _score(metric: str, one: _Vector, other: _Vector) -> float:
    product = math.fsum(a * b for a, b in zip(one, other, strict=True))
    if metric == "dot":
        return product
    if metric == "l2":
        return -math.dist(one, other)
    return product / math.hypot(*one) / math.hypot(*other)


@pytest.mark.sampled
@pytest.mark.parametrize("cached_bytes", [1 << 20, 500])
@pytest.mark.parametrize("metric", ["cosine", "dot", "l2"])
def test_nearest_items_are_those_of_a_plain_search(
    metric: str, cached_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(select_vectors, "CACHED_BYTES", cached_bytes)

    async def scene(memory: Memory) -> None:
        random = Random(5)
        held: dict[str, list[_Vector]] = {}
        space = memory.space("near")
        for turn in range(3):
            for number in random.sample(range(60), 60 if not turn else 15):
                key = f"k{number:02}"
                held[key] = [_rounded(random, 8) for _ in range(random.choice((1, 1, 3)))]
                given: Any = [_packed(vector) for vector in held[key]]
                if len(given) == 1 and random.random() < 0.5:
                    given = list(held[key][0])
                await space.register(key).set(number % 2, metadata={"vectors": given})
            for key in random.sample(sorted(held), 3):
                del held[key]
                await space.delete(key)
            wanted = _rounded(random, 8)
            scores = {
                key: max(_score(metric, wanted, vector) for vector in vectors)
                for key, vectors in held.items()
            }
            best = sorted(scores, key=lambda key: -scores[key])
            page = await memory.select("near", near=wanted, metric=metric, limit=9)
            assert [item.key for item in page] == best[:9]
            assert [item.score for item in page] == pytest.approx([scores[key] for key in best[:9]])

    with_memory(fresh_url(), scene)


def test_items_without_a_fitting_vector_come_last() -> None:
    async def scene(memory: Memory) -> None:
        space = memory.space("near")
        for key, vectors in {
            "b": [1.0, 0.0],
            "c": [0.0, 1.0],
            "d": [1.0, 0.0, 0.0],
            "e": "no vector",
            "f": [[math.inf, 0.0], [0.0, 0.0]],
        }.items():
            await space.register(key).set({"key": key}, metadata={"vectors": vectors})
        await space.put("a", 1)
        page = await memory.select("near", near=[0.1, 3.0])
        assert [item.key for item in page] == ["c", "b", "f", "a", "d", "e"]
        assert [item.score is None for item in page] == [False] * 3 + [True] * 3
        two = await memory.select("near", near=[0.1, 3.0], limit=2, where={"key": {"$ne": "c"}})
        assert [item.key for item in two] == ["b", "f"]
        for limit in (1, 2, 3, 4):
            keys: list[str] = []
            after: str | None = None
            while not keys or after is not None:
                part = await memory.select("near", near=[0.1, 3.0], limit=limit, after=after)
                keys += [item.key for item in part]
                after = part.after
            assert keys == ["c", "b", "f", "a", "d", "e"]

    with_memory(fresh_url(), scene)


@pytest.mark.slow
def test_replicas_with_equal_state_rank_equal_vectors_alike(tmp_path: Path) -> None:
    async def scene() -> None:
        async with cluster(tmp_path, 2) as nodes:
            memories = [node.memory for node in nodes]

            async def write(memory: Memory, first: int) -> Any:
                space = memory.space("near")
                return [
                    await space.register(f"k{number}").set(1, metadata={"vectors": [1.0, 2.0]})
                    for number in range(first, first + 40)
                ][-1].context

            contexts = await asyncio.gather(write(memories[0], 0), write(memories[1], 40))
            both = contexts[0].merge(contexts[1])
            pages = [
                await memory.select("near", near=[1, 2], limit=7, at_least=both)
                for memory in memories
            ]
            found = [[(item.key, item.score) for item in page] for page in pages]
            assert found[0] == found[1] == [(key, 1.0) for key in sorted(
                f"k{number}" for number in range(80))[:7]]  # fmt: skip

    asyncio.run(scene())


@pytest.mark.parametrize("near", [[], ["a"], [math.nan], b"abc", [1e300], "text", 3])
def test_malformed_vector_is_refused(near: Any) -> None:
    async def scene(memory: Memory) -> None:
        with pytest.raises(InvalidValue, match="vector"):
            await memory.select("near", near=near)

    with_memory(fresh_url(), scene)
