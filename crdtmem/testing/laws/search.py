"""Lets Hypothesis draw examples.

It sets all settings that could change the outcome, so no profile of the user's applies.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random

from hypothesis import Phase, Verbosity, find, settings
from hypothesis import strategies as st
from hypothesis.errors import NoSuchExample, Unsatisfiable


def smallest[T](
    drawn: st.SearchStrategy[T], fails: Callable[[T], bool], *, examples: int, seed: int
) -> T:
    """Return the shrunk example that fails; raises ``NoSuchExample`` or ``Unsatisfiable``."""
    chosen = settings(
        backend="hypothesis",
        max_examples=examples,
        database=None,
        deadline=None,
        derandomize=False,
        phases=(Phase.generate, Phase.shrink),
        verbosity=Verbosity.quiet,
    )
    return find(drawn, fails, settings=chosen, random=Random(seed))  # noqa: S311


def sample[T](drawn: st.SearchStrategy[T], *, examples: int, seed: int) -> list[T]:
    """Return up to so many examples."""
    values: list[T] = []

    def keep(value: T) -> bool:
        values.append(value)
        return False

    with suppress(NoSuchExample, Unsatisfiable):
        smallest(drawn, keep, examples=examples, seed=seed)
    return values
