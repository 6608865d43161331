"""A difference restores its value, and is about as long as what has changed."""

from __future__ import annotations

import random

import pytest

from crdtmem.api.langgraph.differences import difference, restored


def new_bytes(old: bytes, new: bytes) -> list[bytes]:
    return [step for step in difference(old, new).steps if isinstance(step, bytes)]


@pytest.mark.parametrize("seed", range(20))
def test_chain_of_differences_restores_each_value(seed: int) -> None:
    draw = random.Random(seed)
    alphabet = draw.choice([b"a", b"ab", bytes(range(256))])

    def some(most: int) -> bytes:
        return bytes(draw.choices(alphabet, k=draw.randrange(most)))

    value = first = some(6_000)
    chain = []
    for _ in range(30):
        start, end = sorted(draw.randint(0, len(value)) for _ in range(2))
        before, within, after = value[:start], value[start:end], value[end:]
        old, value = value, draw.choice([
            value + some(900), before + some(900) + after, after + within + before,
            before + within * 2 + after, some(9) + value[9:], value,
        ])[:20_000]  # fmt: skip
        chain.append(difference(old, value).steps)
        assert restored(first, chain) == value


def test_difference_is_short_wherever_the_change_is() -> None:
    draw = random.Random(1)
    old, added = draw.randbytes(300_000), draw.randbytes(2_000)
    for new, drops in [
        (b"head" + old[4:] + added, False),
        (old[:100_000] + added + old[100_000:], False),
        (old[5_000:] + added, True),
        (old[:100_000] + added + old[100_001:], True),
        (old[:-1] + added, True),
    ]:
        assert sum(map(len, new_bytes(old, new))) < len(added) + 300
        assert difference(old, new).drops == drops


def test_name_that_a_change_completes_is_whole_among_the_new_bytes() -> None:
    before = random.Random(1).randbytes(5_000)
    steps = new_bytes(before + b"Alice Mi", before + b"Alice Miller")
    assert any(b"Alice Miller" in step for step in steps)
