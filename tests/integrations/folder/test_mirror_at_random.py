"""Two machines edit, rename and delete while apart, and are killed at any call: nothing is lost."""

from __future__ import annotations

from functools import partial
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.integrations.folder.conformance import Pair
from tests.integrations.folder.machines import two_machines
from tests.support.depth import deep, examples


@pytest.mark.deep
@pytest.mark.parametrize("regions", [(), ("eu", "us")])
@settings(max_examples=examples(deep(200, usually=60)))
@given(seed=st.integers(0, 1 << 32))
def test_random_changes_and_kills_lose_no_word(regions: tuple[str, ...], seed: int) -> None:
    with two_machines(*regions) as machines:
        pair = Pair(machines)
        random = Random(seed)
        for _ in range(random.randint(1, 12)):
            machine = random.choice(machines)
            if random.random() < 0.3:
                # Somebody may save a file in the very moment in which it is replaced.
                save = partial(pair.change, machine, random) if random.random() < 0.5 else None
                machine.machine.between = save
                machine.sync(random.choice([random.randint(0, 60), None]))
            else:
                pair.change(machine, random)
        pair.converge()
