"""Plays the rules: in a drawn sequence, as a tour of all, or as a given sequence."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from random import Random
from typing import Any

from crdtmem.system.open_files import open_files_limit
from tests.product_model.product import Product, Record
from tests.product_model.rules import (  # noqa: F401 - they import the rest
    agent_options,
    comparing,
    console,
    editing,
    forgetting,
    keeping,
    learning,
    links,
    members,
    prompts,
    refusals,
    relearning,
    scheduling,
    sessions,
    settling,
    shards,
    teams,
    users,
    verdicts,
    visitors,
    writing_back,
)
from tests.product_model.step import COSTLY, RULES, SHOP, Step
from tests.support.open_files import soft_limit

LAST = ("bring_back", "compare_everything", "remove_bridges")
"""The rules that end every run."""


@contextmanager
def started(record: Record) -> Iterator[Product]:
    # Three nodes and all their clients share this process, and need more sockets than macOS's 256.
    with soft_limit(max(open_files_limit(), 1_024)):
        product = Product(record)
        try:
            product.start()
            yield product
        finally:
            product.close()


def play(record: Record, names: Iterable[str], first_seed: int = 0, **fixed: Any) -> None:
    """Play some rules on a new cluster; ``fixed`` takes the place of what steps would draw."""
    with started(record) as product:
        for number, name in enumerate(chain(names, LAST)):
            Step(product, Random(f"{first_seed} {number}"), **fixed).play(name)


def tour(rounds: int, first_seed: int = 0) -> list[str]:
    """Return each rule several times, and each costly one once, in a drawn order."""
    names = [name for name in RULES for _ in range(1 if name in COSTLY else rounds)]
    Random(first_seed).shuffle(names)
    return names


def run_machine(record: Record, *, runs: int, steps: int, first_seed: int = 0) -> None:
    """Play drawn sequences of rules, each on a new cluster.

    In every second run, the space of most steps keeps its facts per user from the beginning. Nodes
    draw ids of their own and a run takes seconds, so a failure is told, and not shrunk.
    """
    for seed in range(first_seed, first_seed + runs):
        with started(record) as product:
            if seed % 2 == 0:
                Step(product, Random(seed), labels=SHOP).play("keep_facts_per_user")
            for number, name in enumerate(chain(drawn(steps, seed), LAST)):
                Step(product, Random(f"{seed} {number}")).play(name)


def drawn(steps: int, seed: int) -> list[str]:
    """Return some rules that are drawn alike; a costly one comes at most once."""
    chance, names = Random(seed), list[str]()
    for _ in range(steps):
        names.append(chance.choice([one for one in RULES if one not in COSTLY or one not in names]))
    return names
