"""Compares the specification with its oracle: all small schedules, and random large ones.

The default run walks a seventh of the small scopes and draws a few seeds; ``-m slow`` walks all
of them, and wider ones, and draws many more seeds. A failure prints the shortest schedule found,
which ``schedule.parse`` reads back.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping

import pytest

from tests.specification import broken, profiles
from tests.specification.explore import Profile, Scope, draw, walk
from tests.specification.oracle import Violation
from tests.specification.schedule import World, parse, transcript
from tests.specification.vocabulary import Dot, Place
from tests.support.depth import deep

SEEDS_BY_PROFILE = {
    "data_two": (profiles.data("ab"), 15, 30),
    "data_three": (profiles.data("abc"), 10, 45),
    "trust": (profiles.trust("abc"), 12, 40),
    "members_three": (profiles.members("abc"), 6, 60),
    "members_four": (profiles.members("abcd"), 2, 80),
}


def scope(*programs: tuple[str, ...], **options: object) -> Scope:
    """Return the scope in which replicas a, b, ... run these programs."""
    founders = "abc"[: len(programs)]
    return Scope(founders, tuple(zip(founders, programs, strict=True)), **options)  # type: ignore[arg-type]


def programs(alphabet: tuple[str, ...], *lengths: int) -> Iterator[tuple[tuple[str, ...], ...]]:
    """Yield every choice of programs of these lengths."""
    return itertools.product(*(itertools.product(alphabet, repeat=n) for n in lengths))


def _registers(length: int) -> Iterator[Scope]:
    alphabet = ("put k y @seen", "put k z", "delete k @seen", "delete k")
    for second, third in programs(alphabet, length, 1):
        yield scope(("put k x", "read k @seen"), second, third)


def _counters(length: int, collections: int) -> Iterator[Scope]:
    for chosen in programs(("increment c 1", "reset c"), length, 2):
        yield scope(*chosen, collections=collections)


def _removals(length: int, collections: int) -> Iterator[Scope]:
    for chosen in programs(("include s x", "exclude s x"), length, 2):
        yield scope(*chosen, collections=collections)
    for chosen in programs(("include s x", "exclude s x"), 1, 2):
        yield scope(*chosen, collections=1, snapshots=True)
    for chosen in programs(("include s x trust=1", "exclude s x trust=2"), 2, 1):
        yield scope(*chosen, collections=1, trust_ordered=True)


def _bounded(length: int) -> Iterator[Scope]:
    alphabet = ("spend q 2", "transfer q b 1", "transfer q a 1")
    for first, second in programs(alphabet, length, 2):
        yield scope(("mint q 2", *first), second)


def _documents() -> Iterator[Scope]:
    for first, second in programs(("edit d", "erase d"), 1, 1):
        yield scope(("edit d", *first, "compact d"), second, collections=1)


def _transactions(length: int) -> Iterator[Scope]:
    alphabet = ("put k x; increment c 1", "clear k; reset c", "put k y")
    for first, second in programs(alphabet, length, 2):
        yield scope(first, second, snapshots=True)


def changing(founders: str, options: Mapping[str, object], **lines: tuple[str, ...]) -> Scope:
    """Return a scope whose members change; ``lines`` are programs by replica."""
    return Scope(founders, tuple(lines.items()), **options)  # type: ignore[arg-type]


def _members() -> Iterator[Scope]:
    relayed = {"promises": True, "relayed": True}
    yield changing("abc", relayed, a=("evict b",), b=("evict a",))
    yield changing("abc", relayed, a=("evict c",), c=("include s x",))
    yield changing(
        "ab", {"collections": 1}, a=("exclude s x", "admit n"), n=("boot", "include s x")
    )
    yield changing(
        "ab",
        {"collections": 1, "collectors": "b"},
        a=("backup", "include s x"),
        b=("exclude s x", "admit n"),
        n=("restore a", "include s x"),
    )


def _more_members() -> Iterator[Scope]:
    collecting = {"promises": True, "collections": 1}
    yield changing("abc", collecting, a=("exclude s x", "evict c"), c=("include s x",))
    relayed = {"promises": True, "relayed": True, "collectors": ""}
    yield changing("abc", relayed, a=("evict c",), c=("admit n",), n=("boot", "include s x"))
    yield changing("abc", relayed, a=("exclude s x", "evict c"), c=("include s x",))
    yield changing("abc", relayed, a=("evict b", "evict c force"), c=("put k x",))
    yield changing(
        "abcd",
        {"promises": True, "collectors": ""},
        a=("evict d",),
        b=("evict c",),
        d=("include s x",),
    )


SCOPES = {
    "registers": lambda: _registers(1),
    "counters": lambda: _counters(2, 1),
    "removals": lambda: _removals(1, 1),
    "bounded": lambda: _bounded(2),
    "documents": _documents,
    "transactions": lambda: _transactions(1),
    "members": _members,
}
WIDE_SCOPES = {
    "registers": lambda: _registers(2),
    "counters": lambda: itertools.chain(_counters(3, 2), _counters(2, 3)),
    "removals": lambda: itertools.chain(
        _removals(2, 2),
        (scope(*p, collections=1) for p in programs(("include s x", "exclude s x"), 1, 1, 1)),
    ),
    "bounded": lambda: _bounded(3),
    "transactions": lambda: _transactions(2),
    "members": _more_members,
}
VAST_SCOPES = {"registers", "removals", "members"}
SHARE = 7
"""The default run walks one small scope in so many."""


@pytest.mark.parametrize("name", SCOPES)
def test_sampled_schedules_of_small_scopes_keep_the_rules(name: str) -> None:
    states = [walk(chosen) for chosen in itertools.islice(SCOPES[name](), 0, None, SHARE)]
    assert max(states) > 30, "a scope that hardly branches covers nothing"


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(SCOPES.keys() - (WIDE_SCOPES.keys() - VAST_SCOPES)))
def test_remaining_schedules_of_small_scopes_keep_the_rules(name: str) -> None:
    for number, chosen in enumerate(SCOPES[name]()):
        if number % SHARE:
            walk(chosen)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.deep) if name in VAST_SCOPES else name
        for name in WIDE_SCOPES
    ],
)
def test_all_schedules_of_wide_scopes_keep_the_rules(name: str) -> None:
    states = [walk(chosen) for chosen in WIDE_SCOPES[name]()]
    assert max(states) > 100


@pytest.mark.smoke
@pytest.mark.parametrize("name", SEEDS_BY_PROFILE)
def test_random_schedules_keep_the_rules_and_converge(name: str) -> None:
    profile, seeds, length = SEEDS_BY_PROFILE[name]
    done = sum(draw(profile, seed, length) for seed in range(seeds))
    assert done > seeds * length / 5, "most steps are refused: the profile finds nothing"


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("name", SEEDS_BY_PROFILE)
def test_long_random_schedules_keep_the_rules(name: str) -> None:
    profile, seeds, length = SEEDS_BY_PROFILE[name]
    for seed in range(1_000_000, 1_000_000 + deep(5 * seeds, usually=2 * seeds)):
        draw(profile, seed, 2 * length)


def test_equal_seeds_give_equal_runs() -> None:
    profile = profiles.members("abc")
    assert [draw(profile, 7, 40) for _ in range(3)] == [draw(profile, 7, 40)] * 3


def test_violation_is_reported_with_short_repeatable_schedule() -> None:
    profile = profiles.data("abc", broken.CollectsUnstable)
    with pytest.raises(Violation) as caught:
        sum(draw(profile, seed, 40) for seed in range(20))
    _, _, shown = str(caught.value).partition("\n")
    steps = parse("\n".join(line for line in shown.splitlines() if not line.startswith(" ")))
    assert len(steps) <= 5
    assert transcript(steps, profile.world()) == shown


def test_walk_finds_violation_of_a_broken_rule() -> None:
    chosen = scope(("exclude s x",), ("include s x",), collections=1, kind=broken.CollectsUnstable)
    with pytest.raises(Violation, match="a: collect"):
        walk(chosen)


def test_schedule_survives_parsing_and_formatting() -> None:
    text = "a: put k x @seen trust=2; increment c 3\nb: pull a"
    assert "\n".join(map(str, parse(text + "   # a comment\n\n"))) == text


def test_draw_counts_only_steps_that_were_not_refused() -> None:
    empty = Profile("ab", ((1, "{at}: delete k"),))
    assert draw(empty, 0, 5) == 0


def test_state_of_place_has_dots_and_values() -> None:
    world = World("ab")
    world.run(parse("a: put k x\nb: put k y\na: pull b"))
    state = world.replicas["a"].state()
    assert state == {
        Place("register", "k", ""): frozenset({(Dot("a", 1), "x"), (Dot("b", 1), "y")})
    }
