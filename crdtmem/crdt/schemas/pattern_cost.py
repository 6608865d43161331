"""Estimates the time that a regular expression of a JSON Schema takes to compile and to match.

``PatternCost.per_letter`` assumes that each letter meets every state of the pattern. Few texts come
near that, so ``PatternCost.trace`` counts what given texts really need. The validator matches by a
DFA that it builds on demand: a transition is dear only when it is first taken. The trace builds the
same transitions from the pattern's position (Glushkov) automaton, whose sets of states are bits.

A *step* is about ten nanoseconds, as in ``schema_cost``.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Final, NamedTuple

MOST_STATES: Final = 25_000
"""The most states of all patterns of a schema: they are compiled in a fraction of a second."""

_STATES_OF_ONE: Final = 15_000
"""The validator itself refuses a pattern that takes longer to compile than so many states."""

_UNICODE_STATES: Final = 60
r"""A class such as ``\p{L}`` is compiled in the time of so many other states."""

_ATOM: Final = re.compile(
    r"\\[pPxu]\{[^{}]*\}|\\[pP].|\\x\w\w|\\u\w{4}|\\.|\[\^?(?:\\.|[^\]\\])*+\]?"
    r"|\{[\d\s]+(?:,[\d\s]*)?\}|\((?:\?:|\?P?<\w+>)|[*+?]\?|.",
    re.DOTALL,
)
_WIDE: Final = re.compile(r"^\.|^\[\^|\\[DSWspPux]|[^\0-\x7f]")
"""Finds the atoms that match letters beyond ASCII, which take several states each."""

_LETTER: Final = re.compile(
    r"[^\\\[{]|\\[pPxu].+|\\[dDsSwWtnrfv]|\\[^\w<>]|\[\^?+(?:\\.|[^\[\]\\])+\]", re.DOTALL
)
"""The atoms that match one letter. A pattern with an unknown atom is not traced."""

_ASSERTIONS: Final = {"^": "^", r"\A": "^", "$": "$", r"\z": "$", r"\b": r"\b", r"\B": r"\B"}
_REPEATS: Final = {"*": (0, None), "+": (1, None), "?": (0, 1)}
_FLAGS: Final = re.compile(r"\(\?[is]+\)")

_MOST_PARTS: Final = 5_000
_MOST_POSITIONS: Final = 100_000
_MOST_DEPTH: Final = 50
"""A pattern is traced only if its automaton is built within these bounds."""

_CACHED_STATES: Final = 5_000
_CACHED_STEPS: Final = 1_000_000
"""The validator keeps its DFA for a pattern of so many states, and transitions of so many steps."""

_TRACED_LETTER: Final = 12
_TRACED_TEST: Final = 40
_TRACED_TRANSITION: Final = 150
"""The steps in which the trace itself passes a letter, tests it, and builds a transition."""

type Matcher = Callable[[str], Callable[[str], bool]]
"""Compiles a pattern as the validator does."""


class PatternCost:
    """The cost of one pattern: its ``states``, and the most steps ``per_letter`` of any text."""

    def __init__(self, pattern: str, matcher: Matcher) -> None:
        self._pattern, self._matcher = pattern, matcher
        if len(pattern) > MOST_STATES:
            self.per_letter: float = len(pattern)
            self.states = _STATES_OF_ONE + len(pattern) // 20
            return
        atoms = _ATOM.findall(pattern)
        self.states = int(min(_weight(atoms, _compiled_states), _STATES_OF_ONE)) + 20
        # From the beginning of a text, a single repetition is in one state at a time.
        repeats = sum(atom[0] in "{*+?" for atom in atoms)
        is_straight = pattern.startswith("^") and repeats <= 1 and "|" not in pattern
        # A state of one literal letter is quick.
        matched = _weight(atoms, lambda atom: 2 if len(atom) > 1 or atom == "." else 0.5)
        self.per_letter = 1 if is_straight else matched

    def trace(self, texts: list[str], most: float) -> float:
        """Return the steps to match some texts, and to count these; counting stops at ``most``."""
        if self.per_letter <= 2 * _TRACED_LETTER or not self._automata:
            return self.per_letter * sum(map(len, texts))
        forward, *backward = self._automata
        steps = _Trace(forward, may_cache=self.states <= _CACHED_STATES).run(texts, most)
        for automaton in backward:
            steps += _Trace(automaton, may_cache=True).run([t[::-1] for t in texts], most - steps)
        return steps

    @cached_property
    def _automata(self) -> list[_Automaton]:
        """The automaton, and without ``^`` its reverse: a search may begin at a text's end."""
        flags = found[0] if (found := _FLAGS.match(self._pattern)) else ""
        try:
            tree = _parse(_ATOM.findall(self._pattern.removeprefix(flags)))
            forward = _Automaton(tree, flags, self._matcher, is_reversed=False)
            if forward.is_anchored:
                return [forward]
            return [forward, _Automaton(tree, flags, self._matcher, is_reversed=True)]
        except _Untraceable:
            return []


def _compiled_states(atom: str) -> float:
    unicode = atom.lower().count("\\p") * _UNICODE_STATES
    return 1 + len(atom) // 4 + unicode if _WIDE.search(atom) else 0.25


def _weight(atoms: Iterable[str], weight: Callable[[str], float]) -> float:
    """Sum ``weight`` over the atoms of a regular expression, counting ``a{3}`` as ``aaa``."""
    groups, last = [0.0], 0.0
    for atom in atoms:
        if atom[0] == "(":
            groups.append(0.0)
            continue
        if atom[0] == "{" and len(atom) > 1:
            times = max(float("".join(one.split()) or 0) for one in atom[1:-1].split(","))
            added = last * (min(max(times, 1), 4 * MOST_STATES) - 1)
            last += added
        elif atom == ")" and len(groups) > 1:
            last = added = groups.pop()
        elif atom[0] in _REPEATS:
            # A further repetition counts for all that stands before.
            added = weight(atom[0])
            last += added
        else:
            last = added = weight(atom)
        groups[-1] += added
        if groups[-1] > 4 * MOST_STATES:
            break
    return sum(groups)


# ------------------------------------------------------------------ the automaton


class _Untraceable(Exception):
    """The pattern is too large for an automaton, or has syntax that is not read here."""


class _Repeat(NamedTuple):
    part: _Tree
    least: int
    most: int | None


type _Tree = str | _Repeat | list[list[_Tree]]
"""An atom, a repetition, or a group: its alternatives, each a sequence."""


def _parse(atoms: list[str]) -> _Tree:
    """Return the tree of a pattern that the validator has accepted."""
    groups: list[list[list[_Tree]]] = [[[]]]
    previous = ""
    for atom in atoms:
        sequence = groups[-1][-1]
        if atom[0] == "(" and len(groups) < _MOST_DEPTH:
            groups.append([[]])
        elif atom == ")" and len(groups) > 1:
            group = groups.pop()
            groups[-1][-1].append(group)
        elif atom == "|":
            groups[-1].append([])
        elif atom == "?" and previous[:1] == "{":
            pass  # A lazy repetition has the same states.
        elif atom[0] in "*+?{" and sequence and type(sequence[-1]) is not _Repeat:
            sequence[-1] = _Repeat(sequence[-1], *(_REPEATS.get(atom[0]) or _bounds(atom)))
        elif atom in _ASSERTIONS or (atom[0] not in "()*+?" and _LETTER.fullmatch(atom)):
            sequence.append(_ASSERTIONS.get(atom, atom))
        else:
            raise _Untraceable
        previous = atom
    return groups[0]


def _bounds(atom: str) -> tuple[int, int | None]:
    """Return the least and the most times of a repetition such as ``{1,64}``."""
    found = re.fullmatch(r"\{([0-9]{1,9})(,?)([0-9]{0,9})\}", atom)
    if found is None:
        raise _Untraceable
    least, comma, most = found.groups()
    return int(least), int(most) if most else None if comma else int(least)


class _Ends(NamedTuple):
    """The positions at which a part of a pattern may begin and end, and whether it may be empty."""

    first: int = 0
    last: int = 0
    is_optional: bool = True


class _Automaton:
    """Has a bit for each position of a pattern: each atom, with ``a{3}`` written as ``aaa``."""

    def __init__(self, tree: _Tree, flags: str, matcher: Matcher, *, is_reversed: bool) -> None:
        self._direction = -1 if is_reversed else 1
        self._size = self._parts = 0
        self._positions: defaultdict[str, int] = defaultdict(int)
        # The positions that lead to the next bit; and all other links, by where they lead.
        self._shifted = 0
        self._links: defaultdict[int, int] = defaultdict(int)
        self.ends = self._add(tree)
        held = {name: self._positions.pop(name, 0) for name in ("^", "$", r"\b", r"\B")}
        self.beginning = held["$" if is_reversed else "^"]
        self.boundary, self.no_boundary = held[r"\b"], held[r"\B"]
        self.is_anchored = not self.ends.first & ~self.beginning
        self._classes = [
            (matcher(f"{flags}^(?:{atom})$"), self._positions.pop(atom))
            for atom in list(self._positions)
            if flags or len(atom) > 1 or atom == "."
        ]
        self.test_steps = _TRACED_TEST * (1 + len(self._classes))
        self.follow_steps = (len(self._links) + 3) * (6 + self._size // 300)

    def positions_of(self, letter: str) -> int:
        """Return the positions whose atoms match a letter."""
        matching = (positions for matches, positions in self._classes if matches(letter))
        return self._positions.get(letter, 0) + sum(matching)

    def follow(self, positions: int) -> int:
        """Return the positions that may come after some of ``positions``."""
        following = (positions & self._shifted) << 1
        for first, last in self._links.items():
            if positions & last:
                following |= first
        return following

    def _add(self, tree: _Tree) -> _Ends:
        self._parts += 1
        if self._parts > _MOST_PARTS:
            raise _Untraceable
        if isinstance(tree, str):
            return self._add_run(tree, 1, 1)
        if isinstance(tree, _Repeat):
            return self._add_repeat(*tree)
        first, last, is_optional = 0, 0, False
        for sequence in tree:
            ends = _Ends()
            for part in sequence[:: self._direction]:
                ends = self._chain(ends, self._add(part))
            first, last = first | ends.first, last | ends.last
            is_optional |= ends.is_optional
        return _Ends(first, last, is_optional)

    def _add_run(self, atom: str, least: int, most: int) -> _Ends:
        """Add an atom that is repeated from ``least`` to ``most`` times, both at least 1."""
        if self._size + most > _MOST_POSITIONS:
            raise _Untraceable
        first = 1 << self._size
        self._size += most
        run = (first << most) - first
        self._positions[atom] |= run
        self._shifted |= run & (run >> 1)
        return _Ends(first, run & -(first << least - 1), False)

    def _add_repeat(self, part: _Tree, least: int, most: int | None) -> _Ends:
        if isinstance(part, str) and most and part not in _ASSERTIONS:
            return self._add_run(part, max(least, 1), most)._replace(is_optional=not least)
        ends, exits = _Ends(), 0
        for times in range(1, 1 + (max(least, 1) if most is None else most)):
            copy = self._add(part)
            ends = self._chain(ends, copy)
            exits |= ends.last if times >= least else 0
        if most is None:
            self._links[copy.first] |= copy.last
        return _Ends(ends.first, exits, ends.is_optional or not least)

    def _chain(self, before: _Ends, after: _Ends) -> _Ends:
        """Link two parts, and return the ends of their sequence."""
        if after.first == before.last << 1 and before.last.bit_count() == 1:
            self._shifted |= before.last
        elif before.last:
            self._links[after.first] |= before.last
        return _Ends(
            before.first | (after.first if before.is_optional else 0),
            after.last | (before.last if after.is_optional else 0),
            before.is_optional and after.is_optional,
        )


# ------------------------------------------------------------------ the trace


class _State(NamedTuple):
    """A state of the DFA."""

    positions: int
    follows_word: bool | None
    """Whether the last letter belongs to a word; ``None`` at the beginning of a text."""
    transitions: dict[int, tuple[int, float]]
    """By kind of letter: the next state or ``_END``, and the steps of that letter without a DFA."""


_END: Final = -1
"""Stands for the state in which the pattern has matched, or can no longer match."""


class _Trace:
    """Builds the transitions that the texts of one event take, and counts the steps for that.

    Nothing is kept for later events, so the refusal of an event does not depend on earlier ones.
    """

    def __init__(self, automaton: _Automaton, *, may_cache: bool) -> None:
        self._automaton, self._may_cache = automaton, may_cache
        self._has_boundaries = bool(automaton.boundary | automaton.no_boundary)
        self._states = [_State(0, None, {})]
        self._numbers: dict[tuple[int, bool], int] = {}
        # Letters are of one kind if they match the same positions.
        self._kinds: list[tuple[int, bool]] = []
        self._kind_numbers: dict[tuple[int, bool], int] = {}
        self._kind_of: dict[str, int] = {}
        self._steps = self._built_steps = 0.0

    def run(self, texts: Iterable[str], most: float) -> float:
        """Return the steps for some texts; counting stops once they exceed ``most``."""
        states, kind_of = self._states, self._kind_of
        for text in texts:
            number, letters, uncached = 0, 0, 0.0
            for letter in text:
                found = states[number].transitions.get(kind_of.get(letter, -1))
                if found is None:
                    found = self._transition(states[number], letter)
                    if self._steps > most:
                        return self._steps
                number = found[0]
                letters, uncached = letters + 1, uncached + found[1]
                if number == _END:
                    break
            # The validator's DFA cannot tell where words end in a text beyond ASCII.
            is_cached = self._may_cache and (text.isascii() or not self._has_boundaries)
            is_cached = is_cached and self._built_steps <= _CACHED_STEPS
            self._steps += (letters + 3) * _TRACED_LETTER + (0 if is_cached else uncached)
            if self._steps > most:
                break
        return self._steps

    def _transition(self, state: _State, letter: str) -> tuple[int, float]:
        if letter not in self._kind_of:
            self._steps += self._automaton.test_steps
            is_word = self._has_boundaries and (letter.isalnum() or letter == "_")
            kind = self._automaton.positions_of(letter), is_word
            self._kind_of[letter] = self._kind_numbers.setdefault(kind, len(self._kinds))
            if len(self._kinds) < len(self._kind_numbers):
                self._kinds.append(kind)
        number = self._kind_of[letter]
        if number not in state.transitions:
            state.transitions[number] = self._build(state, *self._kinds[number])
        return state.transitions[number]

    def _build(self, state: _State, matching: int, is_word: bool) -> tuple[int, float]:
        automaton, ends = self._automaton, self._automaton.ends
        holding = automaton.beginning if state.follows_word is None else 0
        is_boundary = is_word != bool(state.follows_word)
        holding |= automaton.boundary if is_boundary else automaton.no_boundary
        reached, passed = automaton.follow(state.positions) | ends.first, 0
        self._steps += automaton.follow_steps
        while assertions := reached & holding & ~passed:
            reached, passed = reached | automaton.follow(assertions), passed | assertions
            self._steps += automaton.follow_steps
        positions = reached & matching
        uncached = 0.5 * reached.bit_count() + 1.5 * positions.bit_count()
        self._steps += _TRACED_TRANSITION + uncached
        self._built_steps += _TRACED_TRANSITION + uncached
        has_matched = ends.is_optional or (positions | passed) & ends.last
        if has_matched or (automaton.is_anchored and not positions):
            return _END, uncached
        number = self._numbers.setdefault((positions, is_word), len(self._states))
        if number == len(self._states):
            self._states.append(_State(positions, is_word, {}))
        return number, uncached
