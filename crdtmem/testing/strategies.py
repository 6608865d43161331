"""A Hypothesis strategy for schedules of faults. It needs the extra ``testing``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import combinations, permutations
from typing import Any, Final

from hypothesis import strategies as st

from crdtmem.errors import InvalidValue
from crdtmem.testing.schedule import FAULTS, Fault, Schedule, Turn

_DELAYS_MS: Final = (500, 3_000)
_SKEWS_MS: Final = (1_000, -1_000, 60_000, -60_000)
_ADVANCES_MS: Final = (1_000, 5_000, 40_000)
_LAST_SEED: Final = 255


def schedules(
    *names: str,
    actions: st.SearchStrategy[Any] | None = None,
    faults: Collection[str] = FAULTS,
    max_turns: int = 10,
    max_faults: int = 5,
) -> st.SearchStrategy[Schedule]:
    """Draw schedules for the named regions, with the kinds of faults that ``faults`` names.

    Each turn has a value of ``actions``. A failing schedule shrinks to fewer steps, earlier names,
    plain cuts and the seed 0. A single region has no links, so it gets neither cuts nor delays.

    With several regions and the fault ``cut``, most schedules begin with one region cut off.
    """
    if not names:
        raise InvalidValue("a schedule needs regions", hint='write schedules("eu", "us", "ap")')
    if not set(faults) <= set(FAULTS):
        raise InvalidValue(f"faults cannot be {faults!r:.80}", hint=f"list some of {FAULTS}")
    turn = st.builds(Turn, st.sampled_from(names), st.none() if actions is None else actions)
    families = [family for family in _families(names) if family[0].kind in faults]
    fault = st.one_of([st.sampled_from(family) for family in families])
    # Faults are drawn apart from turns, so that either list shrinks without a change of the other.
    placed = st.tuples(st.integers(0, max_turns), fault)
    # Many races, such as that for a last seat, are decided at the first turn. So most schedules
    # begin in a partition.
    openings: list[list[Fault]] = [[]]
    if "cut" in faults and max_faults and len(names) > 1:
        openings += [[Fault("cut", name)] for name in names]

    @st.composite
    def schedule(draw: st.DrawFn) -> Schedule:
        steps: list[Fault | Turn] = [*draw(st.lists(turn, min_size=1, max_size=max_turns))]
        opening = draw(st.sampled_from(openings))
        room = max_faults - len(opening) if families else 0
        for place, drawn in draw(st.lists(placed, max_size=room)):
            steps.insert(place % (len(steps) + 1), drawn)
        return Schedule(names, [*opening, *steps], draw(st.integers(0, _LAST_SEED)))

    return schedule()


def _families(names: Sequence[str]) -> Iterator[list[Fault]]:
    """Yield lists of faults of one kind, the simplest first. Each list is equally likely."""
    if links := list(combinations(names, 2)):
        yield [Fault("cut", name) for name in names]
        yield [Fault("cut", name, one_way=True) for name in names]
        yield [Fault("cut", *link) for link in links] + [
            Fault("cut", *link, one_way=True) for link in permutations(names, 2)
        ]
        yield [Fault("heal")]
        yield [Fault("delay", *link, ms=ms) for ms in _DELAYS_MS for link in links]
    yield [Fault("crash", name) for name in names]
    yield [Fault("restart", name) for name in names]
    yield [Fault("skew", name, ms=ms) for ms in _SKEWS_MS for name in names]
    yield [Fault("advance", ms=ms) for ms in _ADVANCES_MS]
