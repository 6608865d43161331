"""Finds the days that a question names, such as "in May", "last week" or "on 8 May 2023".

A month, season or day without a year means that time of every year, unless the question has a year
elsewhere: "in May last year". Days are those of UTC, weeks begin on Monday, and seasons are those
of the northern hemisphere. The words of each language are in ``dates.toml``.

People tell of an event some days after it, and their day may not be that of UTC. So a text is
*near* a period from the day before it until a week after.

Invariants: all functions are pure. A question names at most ``_MOST_TIMES`` times.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from datetime import date, timedelta
from functools import cache, lru_cache
from itertools import product
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from crdtmem.crdt.text.look_alikes import unified
from crdtmem.crdt.text.scripts import is_piece
from crdtmem.crdt.units import DAY_US
from crdtmem.recall.cues import is_past_tense
from crdtmem.recall.languages import listed_in, table
from crdtmem.recall.query_terms import meaningful_words, word_count, words
from crdtmem.recall.recent_questions import kept_for_questions

OUTSIDE, NEAR, WITHIN = 0, 1, 2

_MOST_TIMES: Final = 4
_DAYS_BEFORE: Final = 1
_DAYS_AFTER: Final = 7
_YEARS: Final = range(1900, 2100)
_EPOCH: Final = date(1970, 1, 1)
_LAST_DAY: Final = (date(9000, 1, 1) - _EPOCH).days
_UNITS: Final = ("day", "week", "month", "year")
_SATURDAY: Final = 5
_BEGIN, _END = r"(?<![a-zà-ÿ\d])", r"(?![a-zà-ÿ\d])"
_DIGIT_OR_UNSPACED: Final = re.compile(r"[\d\u3000-\u9fff]")
_READ: Final = " \0 "
"""Stands for a phrase that has been read."""
_YEAR: Final = r"(?:19|20)\d\d"

Days = tuple[int, int]
"""The first day of a period and the day after its last, both counted from 1970."""


class Periods(NamedTuple):
    """The periods that a question names, and its other words of content."""

    days: tuple[Days, ...]
    others: tuple[str, ...]

    def has(self, time_us: int) -> bool:
        """Return whether a time lies within a period."""
        return any(first <= time_us // DAY_US < end for first, end in self.days)

    def is_the_topic(self, names: Collection[str]) -> bool:
        """Return whether the question asks for whatever happened then: "What did Ann do in May?"

        It then has at most one word of content besides ``names``.
        """
        return word_count([word for word in self.others if word not in names]) <= 1

    def nearness(self, times_us: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return for each time whether it is ``WITHIN`` a period, ``NEAR`` one, or ``OUTSIDE``."""
        days, (firsts, ends) = times_us // DAY_US, np.sort(np.array(self.days).T)

        def is_covered(before: int, after: int) -> NDArray[np.bool_]:
            begun = (firsts - before).searchsorted(days, "right")
            return np.asarray(begun > (ends + after).searchsorted(days, "right"))

        return is_covered(0, 0).astype(np.int64) + is_covered(_DAYS_BEFORE, _DAYS_AFTER)


class _Time(NamedTuple):
    """Some months from ``month`` on, or one ``day`` of it, in a year that may be unknown."""

    month: int
    months: int = 1
    day: int = 0
    year: int = 0


def named_periods(question: str, now_us: int) -> Periods | None:
    """Return the periods that a question names, if any; "last week" is counted from ``now_us``."""
    return _named_periods(question, min(max(now_us // DAY_US, 0), _LAST_DAY))


@kept_for_questions
def _named_periods(question: str, today: int) -> Periods | None:
    text = " ".join(unified(question).lower().split())
    if _key_words().isdisjoint(words(text)) and not _DIGIT_OR_UNSPACED.search(text):
        return None
    reader = _Reader(text, _EPOCH + timedelta(today))
    days = tuple(reader.periods())
    if len(days) == 2 and reader.known.between.search(reader.text):
        days = ((min(days)[0], max([end for _, end in days])),)
    rest = meaningful_words(reader.known.happening.sub(" ", reader.text))
    # "Today" mostly means now: "What is the weather today?"
    is_now = days == ((today, today + 1),) and rest and not is_past_tense(question)
    return Periods(days, (*rest,)) if days and not is_now else None


class _Reader:
    """Reads the dates of one question, and blanks each phrase that it has read."""

    def __init__(self, text: str, today: date) -> None:
        self.text = text
        self._today = today
        self.known = _words()

    def periods(self) -> Iterator[Days]:
        # "3 months ago" and "last year" go first, since 3月 is March and 年 follows every year.
        counted = [*self._counted()]
        times = [*self._times()][:_MOST_TIMES]
        relative = [*counted, *self._relative()]
        years = [int(found[1]) for found in self._take(self.known.year)][:_MOST_TIMES]
        years += [first.year for unit, first, _ in relative if unit == "year"]
        # In "the last week of May" the week is not counted from today.
        spans = [] if times else [one for one in relative if one[0] != "year"][:_MOST_TIMES]
        yield from [(_number(first), _number(end)) for _, first, end in spans]
        for time in times or ([] if spans else [_Time(1, 12, year=year) for year in years]):
            for year in [time.year] if time.year else years or _YEARS:
                yield from _days_of(time, year)

    def _take(self, pattern: re.Pattern[str]) -> list[re.Match[str]]:
        found = [*pattern.finditer(self.text)]
        self.text = pattern.sub(_READ, self.text) if found else self.text
        return found

    def _times(self) -> Iterator[_Time]:
        known = self.known
        for found in self._take(known.range):
            first = known.time(found["name"]).month
            yield _Time(first, (known.value(found["until"]) - first) % 12 + 1)
        for found in self._take(known.slashed):
            # 5/8/2023 is a day of May in the United States, and of August elsewhere.
            one, other, year = map(int, found.groups())
            yield from dict.fromkeys([_Time(one, 1, other, year), _Time(other, 1, one, year)])
        for pattern in known.numbered:
            for found in self._take(pattern):
                parts = {name: known.value(one) for name, one in found.groupdict("0").items()}
                yield _Time(parts["month"], 1, parts.get("day", 0), parts.get("year", 0))
        for pattern in known.named:
            for found in self._take(pattern):
                cues, time = found.groupdict(), known.time(found["name"])
                yield time._replace(year=self._year_of(time, cues.get("last"), cues.get("this")))

    def _year_of(self, time: _Time, is_last: object, is_this: object) -> int:
        """Return the year of "last May" or "this winter", and 0 for a time without such a word."""
        year, today = self._today.year, _number(self._today)
        if is_last:
            return next(one for one in range(year, 0, -1) if _days_of(time, one)[0][1] <= today)
        # In January, "this winter" has begun in the year before.
        return year - (today < _days_of(time, year - 1)[0][1]) if is_this else 0

    def _counted(self) -> Iterator[tuple[str, date, date]]:
        known = self.known
        for pattern, reaches_today in known.counted:
            for found in self._take(pattern):
                unit, count = _UNITS[known.units[found["unit"]]], known.value(found["number"])
                _, first, end = self._span(unit, -count)
                yield (
                    ("day", first, self._today + timedelta(1))
                    if reaches_today
                    else (unit, first, end)
                )

    def _relative(self) -> Iterator[tuple[str, date, date]]:
        for found in self._take(self.known.relative):
            unit, distance = self.known.distances[found[0]]
            yield self._span(unit, distance)

    def _span(self, unit: str, distance: int) -> tuple[str, date, date]:
        """Return a unit with its first day and the day after its last, ``distance`` from now.

        For a ``weekday``, the distance is its number, and it means the latest one before today.
        """
        today = self._today
        if unit in ("month", "year"):
            months = 12 if unit == "year" else 1
            first = ((12 * today.year + today.month - 1) // months + distance) * months
            return unit, _first_of(first), _first_of(first + months)
        back, length = {
            "day": (-distance, 1),
            "week": (today.weekday() - 7 * distance, 7),
            "weekend": (today.weekday() - _SATURDAY - 7 * distance, 2),
            "weekday": ((today.weekday() - distance - 1) % 7 + 1, 1),
        }[unit]
        return unit, today - timedelta(back), today + timedelta(length - back)


def _number(day: date) -> int:
    return (day - _EPOCH).days


def _first_of(months: int) -> date:
    """Return the first day of a month, which is counted from January of the year 0."""
    return date(months // 12, months % 12 + 1, 1)


@lru_cache(4_096)
def _days_of(time: _Time, year: int) -> list[Days]:
    """Return the period of a time in a year; none if the year lacks that day."""
    if not 1 <= time.month <= 12:
        return []
    months = 12 * year + time.month - 1
    first, end = _number(_first_of(months)), _number(_first_of(months + time.months))
    if not time.day:
        return [(first, end)]
    return [(first + time.day - 1, first + time.day)] if first + time.day <= end else []


class _Words:
    """The words of all languages, and the patterns that are made of them."""

    def __init__(self) -> None:
        languages = table("dates").values()
        self.months, self._seasons = _numbered("months", 1), _numbered("seasons", 0)
        self.units, self._numbers = _numbered("units", 0), _numbered("numbers", 1)
        self.distances = _distances()
        during, since, until, last, last_after, this = (
            _either(_listed(kind))
            for kind in ("during", "since", "until", "last", "last_after", "this")
        )
        self.between = re.compile(rf"(?:{since}) +\0 +(?:{until}) +\0|\0 +(?:bis|到|至|から) +\0")
        self.happening = re.compile(_either(_listed("happening"), whole=True))
        month = f"(?P<month>{_either(self.months)})"
        day, year = r"(?P<day>[0-3]?\d)(?:st|nd|rd|th|er)?", f"(?P<year>{_YEAR})"
        then_year = rf"(?:\.?,? (?:de |of )?{year})"
        numeral = r"\d\d?|[二三]?十[一二三四五六七八九]?|[一二三四五六七八九]"
        self.slashed = re.compile(rf"{_BEGIN}(\d\d?)/(\d\d?)/({_YEAR}){_END}")
        self.numbered = _compiled(
            rf"{_BEGIN}{year}[-/](?P<month>\d\d?)(?:[-/](?P<day>\d\d?))?(?!\d)",
            rf"{_BEGIN}(?<!/)(?P<month>\d\d?)/{year}{_END}",
            rf"{_BEGIN}(?P<day>\d\d?)\.(?P<month>\d\d?)\.{year}{_END}",
            rf"(?:{year} ?年 ?)?(?P<month>{numeral}) ?月(?: ?(?P<day>{numeral}) ?[日号])?",
            rf"{_BEGIN}{day}\.? (?:of |de )?{month}{then_year}?{_END}",
            rf"{_BEGIN}{month}\.? {day}{then_year}?{_END}",
            rf"{_BEGIN}{month}{then_year}{_END}",
        )
        whole = [
            name.split("|")[0] for one in languages for name in listed_in(one.get("months", ""))
        ]
        spaced = [name for name in self._seasons if not is_piece(name)]
        name = f"(?P<name>{_either([*whole, *spaced])}){_END}"
        self.range = re.compile(rf"{_BEGIN}{name} (?:{until}) (?P<until>{_either(whole)}){_END}")
        self.named = _compiled(
            rf"{_BEGIN}(?:(?P<last>{last})|(?P<this>{this})) {name}",
            rf"{_BEGIN}{name} (?P<last>{last_after}){_END}",
            rf"{_BEGIN}(?:{during})[ -]?{_BEGIN}{name}",
            rf"{_BEGIN}in (?P<name>{_either(self.months)}){_END}",
            rf"{_BEGIN}{name}(?=,? (?:de |of )?{_YEAR}{_END})",
            f"(?P<name>{_either(self._seasons.keys() - spaced)})",
        )
        places = {
            "number": rf"(?P<number>\d\d?|{_either(self._numbers)})",
            "unit": f"(?P<unit>{_either(self.units)})",
        }
        self.counted = [
            (re.compile(f"{_BEGIN}{each[kind].format(**places)}{_END}"), kind == "past")
            for each in languages
            for kind in ("ago", "past")
        ]
        self.relative = re.compile(_either(self.distances, whole=True))
        self.year = re.compile(rf"(?<![\d#$€£.,/a-z-])({_YEAR})(?![\da-z]|[.,-]\d)")

    def value(self, word: str) -> int:
        """Return the number that a month's name, a numeral or digits stand for."""
        if word.isdecimal():
            return int(word)
        tens, ten, ones = word.partition("十")
        if ten:
            return 10 * self._numbers.get(tens, 1) + self._numbers.get(ones, 0)
        return self._numbers.get(word) or self.months[word]

    def time(self, name: str) -> _Time:
        """Return a month or a season; a winter belongs to the year in which it begins."""
        if name in self.months:
            return _Time(self.months[name])
        return _Time(3 + 3 * self._seasons[name], 3)


@cache
def _key_words() -> frozenset[str]:
    """Return words of which every date has one, so that other questions need no pattern."""
    named = [*_numbered("months", 1), *_numbered("seasons", 0), *_numbered("units", 0)]
    return frozenset([*named, *[max(words(phrase), key=len) for phrase in _distances()]])


def _listed(kind: str) -> list[str]:
    return [one for each in table("dates").values() for one in listed_in(each.get(kind, ""))]


def _numbered(kind: str, first: int) -> dict[str, int]:
    """Return the forms of a list in all languages, each with its place in the list."""
    return {
        form: number
        for language in table("dates").values()
        for number, forms in enumerate(listed_in(language.get(kind, "")), first)
        for form in forms.split("|")
    }


def _distances() -> dict[str, tuple[str, int]]:
    """Return the phrases that count from today, each with the arguments of ``_Reader._span``."""
    found: dict[str, tuple[str, int]] = {}
    for language in table("dates").values():
        # "The last day" is not yesterday.
        units = [*zip(_UNITS, listed_in(language["units"]), strict=True)][1:]
        units.append(("weekend", language["weekend"]))
        for kind, distance in (("last", -1), ("last_after", -1), ("this", 0)):
            named = [(unit, distance, forms) for unit, forms in units]
            if distance:
                named += [("weekday", *day) for day in enumerate(listed_in(language["weekdays"]))]
            for word, (unit, number, forms) in product(listed_in(language.get(kind, "")), named):
                for form in forms.split("|"):
                    parts = (form, word) if kind == "last_after" else (word, form)
                    found[("" if is_piece(word) else " ").join(parts)] = unit, number
        for unit, phrases in language["relative"].items():
            found |= {phrase: (unit, distance) for phrase, distance in phrases.items()}
    return found


def _either(words: Iterable[str], *, whole: bool = False) -> str:
    """Return the pattern for any of some words, the longest first; ``whole`` words or any part."""
    ordered = sorted(words, key=lambda word: (-len(word), word))
    if not whole:
        return "|".join(map(re.escape, ordered))
    spaced = _either([word for word in ordered if not is_piece(word)])
    return f"{_BEGIN}(?:{spaced}){_END}|{_either(filter(is_piece, ordered))}"


def _compiled(*patterns: str) -> list[re.Pattern[str]]:
    return [*map(re.compile, patterns)]


_words: Final = cache(_Words)
