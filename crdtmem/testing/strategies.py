"""A Hypothesis strategy for schedules of faults. It needs the extra ``testing``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import combinations, permutations
from typing import Any, Final

from hypothesis import strategies as st

from crdtmem.errors import InvalidValue
from crdtmem.testing.schedule import Schedule
from crdtmem.testing.steps import ALL_FAULTS, FAULTS, PAUSE_MS, PROGRAM_FAULTS, Fault, Turn

_DELAYS_MS: Final = (500, 3_000)
_SKEWS_MS: Final = (1_000, -1_000, 60_000, -60_000)
_ADVANCES_MS: Final = (1_000, 5_000, 40_000)
_LAST_SEED: Final = 255

_GAPS_MS: Final = (PAUSE_MS, 20, 0)
_OPENING_SKEWS_MS: Final = (2_000, -2_000, 60_000, -60_000)
_LOSS: Final = Fault("lose")
_STRIKES: Final = {
    Fault("kill"): 6, Fault("restart"): 2, Fault("cut"): 2, Fault("crash"): 2,
    Fault("freeze", ms=2_000): 1, Fault("freeze", ms=40_000): 2, _LOSS: 4,
}  # fmt: skip
"""The faults that strike within turns, with their weights."""

_STRIKES_PER_CALM_TURN: Final = 3
_FRAMES: Final = sorted([*range(48), *[*range(16)] * 2, *[*range(8)] * 10, *[*range(4)] * 9])
"""A plain read or write takes two frames, and a step of a LangGraph agent some twenty."""


def schedules(
    *names: str,
    actions: st.SearchStrategy[Any] | None = None,
    faults: Collection[str] = (*FAULTS, *PROGRAM_FAULTS),
    max_turns: int = 10,
    max_faults: int = 5,
    lose_disk: bool = False,
) -> st.SearchStrategy[Schedule]:
    """Draw schedules for the named regions, with the kinds of faults that ``faults`` names.

    Each turn has a value of ``actions``. A failing schedule shrinks to fewer steps, earlier names,
    plain cuts and the seed 0. A single region has no links, so it gets neither cuts nor delays.

    With several regions and the fault ``cut``, most schedules begin with one region cut off.

    A schedule also has a gap after each turn, up to ``max_faults`` further faults that strike
    within turns, and a clock that is wrong from the start. With ``lose_disk``, one of those faults
    may replace the disk of a region.
    """
    if not names:
        raise InvalidValue("a schedule needs regions", hint='write schedules("eu", "us", "ap")')
    if not set(faults) <= set(ALL_FAULTS):
        raise InvalidValue(f"faults cannot be {faults!r:.80}", hint=f"list some of {ALL_FAULTS}")
    strikes = _strikes({*faults, *["lose"] * lose_disk} - (set() if names[1:] else {"cut"}))
    action = st.none() if actions is None else actions
    # Gap, fault and frame are one draw, since Hypothesis varies each draw alone in many examples.
    turn = st.tuples(st.sampled_from(names), action, st.binary(min_size=3, max_size=3))
    skews: list[Fault | None] = [None]
    if "skew" in faults and max_faults:
        skews += [Fault("skew", name, ms=ms) for ms in _OPENING_SKEWS_MS for name in names]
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
        # Hypothesis shrinks a draw by raising a later one, step by step. A seed at the end would
        # take 255 such steps, each of several runs.
        seed = draw(st.integers(0, _LAST_SEED))
        turns = draw(st.lists(turn, min_size=1, max_size=max_turns))
        steps: list[Fault | Turn] = [*_turns(turns, strikes, max_faults)]
        opening = draw(st.sampled_from(openings))
        room = max_faults - len(opening) if families else 0
        for place, drawn in draw(st.lists(placed, max_size=room)):
            steps.insert(place % (len(steps) + 1), drawn)
        return Schedule(names, [*opening, *steps], seed, opening=draw(st.sampled_from(skews)))

    return schedule()


def _strikes(kinds: Collection[str]) -> list[Fault | None]:
    """Return the equally likely faults of a turn, the simplest first; ``None`` is no fault."""
    weighted = [one for one, weight in _STRIKES.items() for _ in range(weight) if one.kind in kinds]
    return [*[None] * max(1, len(weighted) // _STRIKES_PER_CALM_TURN), *weighted]


def _chosen[T](choices: Sequence[T], byte: int) -> T:
    return choices[byte * len(choices) >> 8]


def _turns(drawn: Sequence[Any], strikes: list[Fault | None], max_faults: int) -> Iterator[Turn]:
    """Yield the drawn turns, with at most one lost disk: two could hold a majority's copies."""
    struck: list[Fault] = []
    for region, action, (first, second, third) in drawn:
        fault, gap_ms = _chosen(strikes, first), _chosen(_GAPS_MS, second)
        frame = _chosen(_FRAMES, third)
        if fault is None or len(struck) >= max_faults or (fault is _LOSS and _LOSS in struck):
            yield Turn(region, action, gap_ms=gap_ms)
        else:
            struck.append(fault)
            yield Turn(region, action, gap_ms=gap_ms, fault=fault, at_frame=frame)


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
