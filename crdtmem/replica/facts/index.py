"""Finds the facts of a space by scope and by filter, newest first.

A read model over published state: built by the first query of a space, kept up to date by the keys
that each published batch names. A query starts from the smallest set that it names, judges each
fact by its claims, and runs in slices, between which writes are served.

In a filter (see ``replica.filters``), a text asks for one item of tags and other lists, and
``metadata.address.city`` looks into nested maps. A filter that names ``source`` matches a fact of
several sources if it holds for any of the claims. A team's topic matches in the same way if the
filter names a part of a claim's stamp, such as ``author``.

Equal state, time and query give equal answers. A claim of another scope is neither shown nor
counted.

Successive pages show each fact once that existed at the time of the first page. An update moves a
fact to the top, where a reader of later pages would miss it. So the index keeps the latest updates,
a cursor contains the time of the first page, and a fact updated since then keeps its former place.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import (
    Callable,
    Collection,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Sized,
)
from dataclasses import dataclass, field, replace
from functools import partial
from heapq import merge
from itertools import chain, islice
from typing import Any, Final

from cachetools import FIFOCache

from crdtmem.crdt.batch import Segment, SpaceName
from crdtmem.crdt.codec import freeze, make_fields_plain, pack, thaw
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM, SCOPES
from crdtmem.crdt.entries import SEQUENCE_BITS, Entry, Siblings, Slot, is_moved
from crdtmem.crdt.facts.fact_ids import normalised
from crdtmem.crdt.facts.findings import is_team_space
from crdtmem.crdt.facts.moves import MOVING, without_pending
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import may_conflict
from crdtmem.crdt.scopes import lacks_user
from crdtmem.crdt.slices import finish, sliced
from crdtmem.crdt.subjects import check_name_length
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.text.spelling import composed, held_form, other_forms
from crdtmem.crdt.text.timestamps import microseconds
from crdtmem.errors import InvalidValue, LimitExceeded
from crdtmem.replica.facts.everybody import NewestOfUsers, UserScan, Viewed, views_in
from crdtmem.replica.facts.rows import (
    AS_WRITTEN,
    EARLIEST,
    EXPIRING,
    NO_USER,
    SENTENCE,
    SEVERAL,
    UNCERTAIN,
    FactRows,
    Listed,
    Row,
    exact_row,
    listed,
)
from crdtmem.replica.facts.users import UserSpaces, lasting_facts
from crdtmem.replica.facts.views import (
    BY_FINDING,
    BY_SOURCE,
    CLAIMED,
    STAMPED,
    FactView,
    FactViews,
    Lookup,
    Position,
    nested_value,
)
from crdtmem.replica.filters import OPERATORS, FilterCompiler, contains, is_equal
from crdtmem.replica.followed_filters import FollowedFilters, is_lasting
from crdtmem.replica.paging import PART_BYTES
from crdtmem.replica.read_results import SpaceReader

Filter = Callable[[Lookup], bool]
"""Returns whether a record matches."""

_NAMED_LISTS: Final = frozenset({"tags", "about", "evidence"})
"""Names whose values are lists of texts: a condition with one text looks for it in the list."""

_TIME_SUFFIX: Final = "_us"


def compile_filter(wanted: Any, is_known: Callable[[str], bool], names: str) -> Filter:
    """Return a compiled filter; raises ``InvalidValue`` or ``LimitExceeded``.

    ``is_known`` returns whether records have a name, and ``names`` lists the names for messages.
    Values of names that end in ``_us`` may be written as ISO 8601 text.
    """

    def compare(name: Any, operator: str, operand: Any) -> Filter:
        if type(name) is not str or not is_known(name):
            raise InvalidValue(f"no field is called {name!r:.60}", hint=f"there are {names}")
        if name.endswith(_TIME_SUFFIX):
            operand = _times(operand, name)
        frozen = composed(freeze(operand))
        pack(frozen)
        if name in _NAMED_LISTS and operator in _OF_LISTS:
            return _about_list(name, operator, frozen)
        test = OPERATORS[operator]
        return lambda look: test(composed(look(name)), frozen)

    return FilterCompiler(compare).all_of(wanted)


_OF_LISTS: Final = frozenset({"eq", "ne", "in", "nin"})


def _about_list(name: str, asked: str, wanted: Any) -> Filter:
    """Return the test of a list of texts: each wanted text has to be in it, a list equal to it."""
    items = wanted if asked in ("in", "nin") else (wanted,)
    negated = asked in ("ne", "nin")

    def test(look: Lookup) -> bool:
        held = composed(look(name))
        fits = any(
            contains(held, item) if type(item) is str else is_equal(held, item) for item in items
        )
        return fits is not negated

    return test


def _times(value: Any, name: str) -> Any:
    if type(value) in (list, tuple):
        return [_times(item, name) for item in value]
    return microseconds(value, name) if type(value) is str else value


FOUND_AT_MOST: Final = 1_000
"""Most facts of one page."""

_UPDATES_KEPT: Final = 50_000
_LISTINGS_KEPT: Final = 8
_SEQUENCE_BITS: Final = 40
_MOMENTS: Final = (1 << SEQUENCE_BITS - _SEQUENCE_BITS) - 1

_SLICE: Final = 500
_FIRST_SLICE: Final = 16
"""A short page with a filter tests so many facts before it lets other work run."""
_TEST_COST: Final = 16
"""Testing a fact by a filter takes about as long as putting so many in order."""
_SHOWN_AT_ONCE: Final = 200
_SMALL_SPACES_KEPT: Final = 1_024
"""The most spaces of at most a slice of facts whose rows are kept."""
_DONE: Final = object()
_NAMES: Final = ", ".join(
    ["id", *sorted(CLAIMED | set(STAMPED)), "contested", "conflict", "tags", "metadata.NAME"]
)


def _is_known(name: str) -> bool:
    return (
        name in CLAIMED
        or name in STAMPED
        or name in ("id", "contested", "conflict", "tags")
        or (name.startswith("metadata.") and len(name) > len("metadata."))
    )


@dataclass(slots=True, unsafe_hash=True)
class FactQuery:
    """A query for facts.

    ``scopes`` maps names of scopes to the texts that a fact must have there, as ``crdt.scopes``
    matches them. ``where`` is a filter (see ``compile_filter``), ``after`` the cursor of the
    previous page. ``ended`` includes facts that have expired but are still stored.
    """

    scopes: Mapping[str, str] | None
    where: Mapping[str, Any] = field(default_factory=dict)
    after: Position | None = None
    limit: int = 100
    ended: bool = False

    def __post_init__(self) -> None:
        make_fields_plain(self, "where", "limit")
        if self.scopes:
            check_scopes(self.scopes)
        if type(self.limit) is not int or not 0 < self.limit <= FOUND_AT_MOST:
            raise InvalidValue(
                f"a page of {self.limit!r:.20} facts is not possible: "
                f"the limit must be from 1 to {FOUND_AT_MOST}",
                hint=f"ask for 1 to {FOUND_AT_MOST}",
            )

    def compiled(self) -> Filter:
        """Return the filter; raises ``InvalidValue`` or ``LimitExceeded``."""
        return self._compiled()[0]

    def _compiled(self) -> tuple[Filter, bool]:
        """Return the filter, and whether it names ``source``."""
        names: set[str] = set()

        def is_known(name: str) -> bool:
            names.add(name)
            return _is_known(name)

        if type(sentence := self.where.get(SENTENCE)) is str:
            rest = {name: wanted for name, wanted in self.where.items() if name != SENTENCE}
            others, by_source = replace(self, where=rest)._compiled()
            return partial(_says, normalised(sentence), others), by_source
        test = compile_filter(thaw(dict(self.where)), is_known, _NAMES)
        by_source, by_finding = "source" in names, not names.isdisjoint(STAMPED)
        by_value = not names.isdisjoint({"text", "object"})

        def test_claims(look: Lookup) -> bool:
            own = (by_finding and look(BY_FINDING)) or (by_source and look(BY_SOURCE))
            if own and by_value and not (look("contested") or look(BY_FINDING)):
                # A value of another time is not the fact's value.
                own = [one for one in own if one("valid_at_us") == look("valid_at_us")]
            return any(map(test, own)) if own else test(look)

        return test_claims if by_source or by_finding else test, by_source

    def claims_in(self, matches: Iterable[Mapping[str, Any]]) -> Iterator[tuple[str, list[str]]]:
        """Yield the id of each match with the dots of its matching claims, if sources count."""
        test, is_by_source = self._compiled()
        for fact in matches if is_by_source else ():
            if looks := look_up(fact)(BY_SOURCE):
                yield fact["id"], [look("dot") for look in looks if test(look)]
            else:
                yield fact["id"], [claim["dot"] for claim in fact.get("claims") or (fact,)]

    @property
    def needs_siblings(self) -> bool:
        """Whether only facts with siblings can match, of claims or of verdicts."""
        return self.where.get("contested") is True or self.where.get("conflict") is True


def _says(sentence: str, others: Filter, look: Lookup) -> bool:
    return type(text := look("text")) is str and normalised(text) == sentence and others(look)


def look_up(fact: Mapping[str, Any]) -> Lookup:
    """Return the function by which a filter looks up names in a fact, given as a plain dict."""

    def look(name: str) -> Any:
        if name.startswith("metadata."):
            return nested_value(fact.get("metadata", {}).get, name.removeprefix("metadata."))
        if name == "conflict":
            return bool(fact.get("contested") or fact.get("heads_conflict"))
        if name == BY_SOURCE:
            claims = fact.get("claims", ())
            if len({claim.get("source") for claim in claims}) < 2:
                return None
            rest = {n: one for n, one in fact.items() if n not in (*CLAIMED, *STAMPED, "claims")}
            return [look_up({**rest, **claim}) for claim in claims]
        return fact.get(name)

    return look


def check_scopes(scopes: Mapping[str, str]) -> None:
    """Raise ``InvalidValue`` for malformed or empty scopes, ``LimitExceeded`` for a long name."""
    if not scopes:
        raise InvalidValue(
            "no scope is named",
            hint=f"name a {', '.join(SCOPES[:-1])} or {SCOPES[-1]} by a text, or ask for everybody"
            "; for commands: --user ID, or --everybody",
        )
    for name, value in scopes.items():
        if name not in SCOPES:
            raise InvalidValue(
                f"no scope is called {name!r:.40}", hint=f"the scopes are {', '.join(SCOPES)}"
            )
        if type(value) is not str or not value:
            raise InvalidValue(
                f"the scope {name} must be non-empty text, not {value!r:.60}",
                hint=f"name a {', '.join(SCOPES[:-1])} or {SCOPES[-1]} by a text: "
                "pass a number or a UUID as str(id)",
            )
        check_name_length("conversation (session)" if name == "session" else name, value)


@dataclass(slots=True, unsafe_hash=True)
class FactPage:
    """A page of facts by id, newest first, and the cursor of the next page, ``None`` at the end.

    A page with large facts ends at about ``PART_BYTES``, below the limit.
    """

    facts: list[tuple[str, dict[str, Any]]]
    after: Position | None


@dataclass(slots=True)
class HeldScope:
    """A user, agent, session or run that has facts: how many, and the times of their claims."""

    name: str
    value: str
    facts: int
    first_us: int
    last_us: int


def _cursor(position: Position, moment: int) -> Position:
    """Return the cursor after a fact, of a listing that began at a moment."""
    order, dot = position
    if dot >> _SEQUENCE_BITS & _MOMENTS:
        return position
    return order, dot | (moment % _MOMENTS + 1) << _SEQUENCE_BITS


def _parse_cursor(cursor: Position | None, now: int) -> tuple[Position | None, int]:
    """Return the position in a cursor, and the moment when its listing began, by default now."""
    if cursor is None:
        return None, now
    order, dot = cursor
    named = dot >> _SEQUENCE_BITS & _MOMENTS
    if not named:
        return cursor, now
    age = (now - (named - 1)) % _MOMENTS
    # The cursor of a replica that is ahead counts as one of this moment.
    return (order, dot ^ named << _SEQUENCE_BITS), now if age > _MOMENTS // 2 else now - age


class _Updates:
    """The latest updates of facts, each with the claims that it replaced."""

    def __init__(self) -> None:
        self._latest: deque[tuple[int, SpaceName, str, Slot]] = deque(maxlen=_UPDATES_KEPT)
        self._count = 0
        self._listings = FIFOCache[tuple[SpaceName, int], _EarlierClaims](_LISTINGS_KEPT)

    def note(self, segment: Segment, users: UserSpaces, moment: int) -> None:
        """Note a segment of facts before its publication at ``moment``."""
        main_space = main_space_of(segment.space)
        find = users.finder_of_writes(segment.space)
        for key in segment.distinct_keys:
            claims = without_pending(find(key) or {}).get(CLAIM)
            if claims is not None:
                self._latest.append((moment, main_space, key, claims))
                self._count += 1

    def former(self, space: SpaceName, begun: int) -> _EarlierClaims:
        """Return the earlier claims of facts that were updated after a moment.

        They are kept for the next pages of the latest listings.
        """
        listing = self._listings.get((space, begun))
        if listing is None or len(listing.claims) > _UPDATES_KEPT:
            listing = _EarlierClaims(self, space, begun)
        self._listings[space, begun] = listing
        return listing

    def since(self, count: int, begun: int) -> tuple[int, list[tuple[int, SpaceName, str, Slot]]]:
        """Return the number of updates, and those after a moment without the first ``count``."""
        found = []
        for update in islice(reversed(self._latest), self._count - count):
            if update[0] <= begun:
                break
            found.append(update)
        return self._count, found[::-1]


class _EarlierClaims:
    """The earlier claims of those facts of a space that were updated after a moment."""

    def __init__(self, updates: _Updates, space: SpaceName, begun: int) -> None:
        self._updates = updates
        self._space = space
        self._parse_cursor = begun
        self._count = 0
        self._listed: list[Listed] = []
        self.claims: dict[str, Slot] = {}

    def catch_up(self) -> None:
        """Add the updates since the last call."""
        self._count, latest = self._updates.since(self._count, self._parse_cursor)
        for _, space, key, claims in latest:
            # The first update since that moment replaced the claims of that moment.
            if space == self._space and key not in self.claims:
                self.claims[key] = claims
                self._listed += listed(key, claims)
        if latest:
            self._listed.sort()

    def before(self, position: Position | None) -> Iterator[Listed]:
        """Yield the earlier positions of these facts below a position, newest first."""
        return _before(self._listed, position)


def _before(ascending: list[Listed], position: Position | None) -> Iterator[Listed]:
    """Yield the items of a sorted list that lie below a position, newest first."""
    end = len(ascending) if position is None else bisect_left(ascending, (*position, ""))
    return map(ascending.__getitem__, range(end - 1, -1, -1))


ReaderOf = Callable[[], SpaceReader]
"""Returns the reader of the present moment."""


class FactIndex:
    """The facts of a replica's spaces, indexed by the names that queries use.

    A query of one user also covers that user's space. A query of everybody covers all users'
    spaces, without unpacking them.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self.users = UserSpaces(state)
        self._held: dict[SpaceName, FactRows] = {}
        # The small spaces among these, the one that was queried last at the end.
        self._small: dict[SpaceName, None] = {}
        self._updates = _Updates()
        self._filters = FollowedFilters()
        self._newest = NewestOfUsers(state, self.users)
        self.on_change: list[Callable[[SpaceName | None, Collection[str] | None], None]] = []
        """Get a space and its written ids; no ids after packing, and no space for a new state."""
        state.packing.on_pack.append(self._note_packed)

    def _announce(self, space: SpaceName | None, keys: Collection[str] | None) -> None:
        for notify in self.on_change:
            notify(space, keys)

    def note_updates(self, segments: Sequence[Segment], vector: Mapping[int, int]) -> None:
        """Record the claims that a batch replaces, before its publication with this vector."""
        runs = _fact_runs(segments)
        for run in runs:
            self.users.before_publishing(run)
        # Verdicts and labels move no fact in a listing, and would keep each fact's text in RAM.
        for run in runs and _fact_runs(filter(_may_change_claims, segments)):
            self._updates.note(run, self.users, sum(vector.values()))

    def note(self, segments: Iterable[Segment]) -> None:
        """Mark the facts of a published batch for the next update of the index."""
        for run in _fact_runs(segments):
            self.users.note(run)
            self._announce(run.space, run.keys)
            if is_moved(run.stamp.metadata):
                self._newest.forget()
            held = self._held.get(run.space)
            if held is not None:
                held.stale.update(dict.fromkeys(run.keys))
            else:
                self._filters.note(run.space, run.keys)

    def forget(self) -> None:
        """Drop the index, after the state was replaced."""
        self._held.clear()
        self._small.clear()
        self._filters.forget()
        self._announce(None, None)

    def _note_packed(self, table: Table) -> None:
        if table.datatype == FACT:
            self._drop(table.space)
            self._announce(table.space, None)

    def _drop(self, space: SpaceName) -> None:
        """Drop the rows of a space. Its filters stay, and get the changes from now on."""
        self._small.pop(space, None)
        held = self._held.pop(space, None)
        if held is not None:
            self._filters.note(space, held.stale)

    def form_of(self, space: SpaceName, name: str, scope: str, user: Any = None) -> str:
        """Return the stored form of a scope, or the given form if no fact of the space has it.

        Of the users' spaces only that of ``user`` is searched. While more facts than a slice are
        not indexed, it returns the given form.
        """
        if not other_forms(scope):
            return scope
        spaces = self.users.spaces_for(space, {"user": user}) if type(user) is str else [space]
        if any(next(self._catch_up(one), _DONE) is not _DONE for one in spaces):
            return scope
        sets = [self._rows(one).sets for one in spaces]
        return held_form(scope, lambda form: any((AS_WRITTEN + name, form) in one for one in sets))

    def may_have_user(self, space: SpaceName, user: str) -> bool:
        """Return whether a space's own table has a user's facts; true until it is indexed."""
        table = self._state.find(space, FACT)
        if table is None or not table.size:
            return False
        if next(self._catch_up(space), _DONE) is not _DONE:
            return True
        return bool(self._rows(space).ids(("user", composed(user))))

    def find(
        self, space: SpaceName, query: FactQuery, reader_of: ReaderOf, *, ids_only: bool = False
    ) -> Generator[None, None, FactPage]:
        """Find a page of facts, a slice at a time; returns it. Raises as ``FactQuery`` does.

        With ``ids_only`` the values may be empty.
        """
        match query.where:
            case {"created_at_us": {"gte": int(first_us)}} if (
                type(query.where.get(EARLIEST)) is int
            ):
                where = dict(query.where)
                count, query = where.pop(EARLIEST), replace(query, where=where)
                if page := (yield from self._earliest(space, query, first_us, count, reader_of)):
                    return page
        wanted = query.compiled()
        moment = sum(self._state.vector.values())
        after, begun = _parse_cursor(query.after, moment)
        former = self._updates.former(main_space_of(space), begun)
        of_users: dict[str, tuple[Position, FactView]] = {}
        scan = None
        if self._is_about_all_users(space, query.scopes):
            yield from self.users.catch_up(space)
            former.catch_up()
            scan = UserScan(
                space, self.users.spaces_for(space, query.scopes, query.where)[1:],
                query.scopes, wanted, query.needs_siblings, former.claims,
                repr((query.scopes, query.where, query.ended, begun)), reader_of,
            )  # fmt: skip
            of_users = yield from self._newest.find(scan, after, query.limit + 1)
        # Last, since this also finds the facts of users that were updated in the meantime.
        found = yield from self._find_by_rows(space, query, wanted, (after, former), reader_of)
        if of_users:
            places = {key: position for key, (position, _) in of_users.items()}
            places.update({key: position for position, key in found})
            found = sorted([(position, key) for key, position in places.items()], reverse=True)
        if ids_only and moment == sum(self._state.vector.values()):
            end = _cursor(found[query.limit - 1][0], begun) if len(found) > query.limit else None
            return FactPage([(key, {}) for _, key in found[: query.limit]], end)
        # Facts may have changed since the filter was applied; the page shows this moment.
        former.catch_up()
        views = self._views(space, query.scopes, reader_of())
        shown = [
            (
                key,
                of_users[key][1] if key in of_users and key not in former.claims else views.of(key),
            )
            for _, key in found[: query.limit]
        ]
        facts, looked_at = yield from _values(shown, wanted)
        if looked_at == len(found):
            return FactPage(facts, None)
        last = found[looked_at - 1][0]
        if scan is not None:
            self._newest.keep(scan, last)
        return FactPage(facts, _cursor(last, begun))

    def _find_by_rows(
        self,
        space: SpaceName,
        query: FactQuery,
        wanted: Filter,
        listing: tuple[Position | None, _EarlierClaims],
        reader_of: ReaderOf,
    ) -> Generator[None, None, list[tuple[Position, str]]]:
        """Find more than a page in the space itself, and in the space of the query's user."""
        last, former = listing
        found: list[tuple[Position, str]] = []
        size = min(max(query.limit + 1, _FIRST_SLICE), _SLICE)
        united = yield from self._positions_in_several_rows(space, query)
        while True:
            ready = [] if united is not None else (yield from self._ready(space, query))
            former.catch_up()
            lists = [rows.before(row, last) for rows, row in ready]
            lists.append(_before(united or [], last))
            part = list(islice(merge(*lists, former.before(last), reverse=True), size))
            views = self._views(space, query.scopes, reader_of())
            for order, dot, key in part:
                if last != (order, dot):
                    last = order, dot
                    view = views.of(key)
                    if view is not None and last == views.listed_at(view, former.claims.get(key)):
                        if wanted(view.look):
                            found.append((last, key))
                            if len(found) > query.limit:
                                return found
            if len(part) < size:
                return found
            yield
            size = min(4 * size, _SLICE)

    def _positions_in_several_rows(
        self, space: SpaceName, query: FactQuery
    ) -> Generator[None, None, list[Listed] | None]:
        """Return the positions in a space's own table for a filter such as one of two users.

        Returns ``None`` if one row does as well, whose order is kept from page to page.
        """
        if not query.where or (query.scopes and "user" in query.scopes):
            return None
        held = yield from self._catch_up(space)
        rows = self._rows_of(space, held, query)
        # In the row of all facts, a page has to test ``limit * len(held.rows) / size`` of them.
        if len(rows) == 1 or held.size(rows) ** 2 > _TEST_COST * query.limit * len(held.rows):
            return None
        return (yield from held.positions(rows))

    def _earliest(
        self, space: SpaceName, query: FactQuery, first_us: int, count: int, reader_of: ReaderOf
    ) -> Generator[None, None, FactPage | None]:
        """Find the first matches by creation, with all that are as old as the last of them.

        Returns ``None`` if they exceed a page or a slice, so that the caller lists all matches.
        """
        if query.after is not None or self._is_about_all_users(space, query.scopes):
            return None
        ready, wanted = (yield from self._ready(space, query)), query.compiled()
        lists = []
        for held, row in ready:
            lists.append((yield from held.created_since(row, first_us, _SLICE + 1)))
        views = self._views(space, query.scopes, reader_of())
        found, last_us = dict[str, FactView](), 0
        for at, (created_us, key) in enumerate(merge(*lists)):
            if len(found) >= count and created_us > last_us:
                break
            if at == _SLICE or len(found) == query.limit:
                return None
            view = views.of(key)
            if view is not None and view.look("created_at_us") == created_us and wanted(view.look):
                found[key], last_us = view, created_us
        newest = sorted(found, key=lambda key: found[key].position, reverse=True)
        facts, looked_at = yield from _values([(key, found[key]) for key in newest], wanted)
        return FactPage(facts, None) if looked_at == len(found) else None

    def ids_of_users(
        self, space: SpaceName, users: Sequence[str | None]
    ) -> Generator[None, None, list[str] | None]:
        """Return the ids in a space's own table that may be facts of some users, in slices.

        Returns ``None`` if the index cannot tell them from the others.
        """
        held = yield from self._catch_up(space)
        rows = held.fewest((), {"user": {"in": users}})
        if 2 * held.size(rows) > len(held.rows):
            return None
        # The claim of a fact that lies in several tables may be in another one.
        return list({*held.listed_ids(rows), *self.users.shared(space)})

    def matching(
        self, space: SpaceName, query: FactQuery, reader_of: ReaderOf
    ) -> Generator[None, None, list[str]]:
        """Return the ids of all facts that match a query, without its limit, a slice at a time."""
        found: list[str] = []
        for part in self._matches(space, query, reader_of):
            found += [key for key, _ in part]
            yield
        return found

    def matching_in(
        self, space: SpaceName, query: FactQuery, reader_of: ReaderOf
    ) -> Generator[None, None, list[str]]:
        """Return those ids of ``matching`` that one table holds: a main space's, or a user's."""
        main_space, wanted = main_space_of(space), query.compiled()
        if self._is_about_all_users(main_space, query.scopes):
            yield from self.users.catch_up(main_space)
        found: list[str] = []
        row = exact_row(query.scopes, query.where)
        if row is not None and self.has_whole_facts(space, query):
            found, keys = yield from self._certain_ids(space, row, reader_of)
            parts = self._views_in_main(main_space, keys, query.scopes, reader_of)
        elif space == main_space or "user" in (query.scopes or ()):
            keys = yield from self._listed_ids(space, query)
            parts = self._views_in_main(main_space, keys, query.scopes, reader_of)
        else:
            parts = views_in(self._state, self.users, space, query.scopes, reader_of)
        for part in parts:
            found += [key for key, view in part if wanted(view.look)]
            yield
        return found

    def has_whole_facts(self, space: SpaceName, query: FactQuery) -> bool:
        """Return whether a query names a user whose facts each lie in one table."""
        if "user" not in (query.scopes or ()):
            return False
        spaces = self.users.spaces_for(main_space_of(space), query.scopes)
        ids = [self._state.table(one, FACT).slots.keys() for one in spaces]
        return len(ids) == 1 or ids[0].isdisjoint(ids[1])

    def _certain_ids(
        self, space: SpaceName, row: Row, reader_of: ReaderOf
    ) -> Generator[None, None, tuple[list[str], list[str]]]:
        """Return the ids of an ``exact_row`` that match, in its order, and those left to test."""
        held = yield from self._catch_up(space)
        ids, slots = held.sets.get(row, {}).keys(), self._state.table(space, FACT).slots
        uncertain, expiring = (ids & held.sets.get(one, {}).keys() for one in (UNCERTAIN, EXPIRING))
        found, dropped = list(ids), set(uncertain)
        for part in sliced(list(expiring)):
            live = reader_of().live
            dropped.update(
                key for key in part if not (key in slots and live(slots[key].get(CLAIM)))
            )
            yield
        return [key for key in found if key not in dropped] if dropped else found, sorted(uncertain)

    def _matches(
        self,
        space: SpaceName,
        query: FactQuery,
        reader_of: ReaderOf,
        take_ids: Callable[[list[str]], None] | None = None,
    ) -> Iterator[Viewed]:
        """Yield each matching fact once, in slices that may be empty.

        The ids of the main space are taken first, so a fact that moves to a user's space counts
        once. If the query matches every fact, ``take_ids`` may get the ids of a packed table
        instead.
        """
        wanted, scopes, users = query.compiled(), query.scopes, self.users
        of_all = self._is_about_all_users(space, scopes)
        for _ in users.catch_up(space) if of_all else ():
            yield []
        listing = self._listed_ids(space, query)
        try:
            while True:
                next(listing)
                yield []
        except StopIteration as done:
            keys: list[str] = done.value
        for part in self._views_in_main(space, keys, scopes, reader_of):
            yield [(key, view) for key, view in part if wanted(view.look)]
        spaces = users.spaces_for(space, scopes, query.where)[1:]
        spaces = users.with_other_holders(space, spaces) if of_all else spaces
        in_main = set(keys) if spaces else set()
        for own in spaces:
            if not of_all:
                # A query for one user is a use of that user's table.
                self._rows(own)
            elif take_ids is not None and scopes is None and not query.where:
                ids = lasting_facts(self._state.table(own, FACT))
                if ids and not any(map(users.shared(space).__contains__, ids)):
                    take_ids([key for key in ids if key not in in_main])
                    yield []
                    continue
            for part in views_in(self._state, users, own, scopes, reader_of):
                yield [
                    (key, view)
                    for key, view in part
                    if key not in in_main
                    and (not of_all or users.is_first_holder(own, key))
                    and wanted(view.look)
                ]

    def _listed_ids(self, space: SpaceName, query: FactQuery) -> Generator[None, None, list[str]]:
        """Return the ids in a space's own table that may match a query."""
        held = yield from self._catch_up(space)
        return held.listed_ids(self._rows_of(space, held, query))

    def _views_in_main(
        self,
        space: SpaceName,
        keys: list[str],
        scopes: Mapping[str, str] | None,
        reader_of: ReaderOf,
    ) -> Iterator[Viewed]:
        for part in sliced(keys, _SLICE):
            views = self._views(space, scopes, reader_of())
            yield [(key, view) for key in part if (view := views.of(key)) is not None]

    def count(
        self, space: SpaceName, query: FactQuery, reader_of: ReaderOf
    ) -> Generator[None, None, int]:
        """Return the number of all facts that match a query, without its limit, in slices."""
        if self.users.include(space):
            total = 0

            def add(part: Sized) -> None:
                nonlocal total
                total += len(part)

            for part in self._matches(space, query, reader_of, add):
                add(part)
                yield
            return total
        wanted = query.compiled()
        held = yield from self._catch_up(space)
        policy = reader_of().policy

        def test(reader: SpaceReader) -> Callable[[str], bool]:
            views = self._views(space, query.scopes, reader)
            return lambda key: (view := views.of(key)) is not None and wanted(view.look)

        def sieve(keys: Iterable[str]) -> tuple[list[str], list[str]]:
            slots = self._state.table(space, FACT).slots
            held = [key for key in keys if key in slots]
            # A conflict by verdict may end through a write of the other fact.
            unsettled = [
                key
                for key in held
                if not all(map(is_lasting, slots[key].values()))
                or may_conflict(slots[key])
                # The leader of a team's topic may change with the records of its agents.
                or (type(slots[key].get(CLAIM)) is Siblings and is_team_space(space))
            ]
            settled = dict.fromkeys(held).keys() - unsettled if unsettled else held
            return list(filter(test(SpaceReader(0, policy)), settled)), unsettled

        name = repr((query.scopes, thaw(dict(query.where)), policy))
        followed = yield from self._filters.ready(
            space, name, lambda: held.listed_ids(self._rows_of(space, held, query)), sieve
        )
        return (yield from followed.count(test(reader_of())))

    def scopes(
        self, space: SpaceName, most: int, reader_of: ReaderOf
    ) -> Generator[None, None, list[HeldScope]]:
        """Return the users, agents, sessions and runs that have facts, a slice of facts at a time.

        Raises ``LimitExceeded`` as soon as there are more than ``most``.
        """
        found: dict[Row, HeldScope] = {}
        for part in self._matches(space, FactQuery(None), reader_of):
            for _, view in part:
                _count_scopes(found, view.claims)
            if len(found) > most:
                raise LimitExceeded(
                    f"over {most:,} users, agents, sessions and runs have facts here",
                    hint="name the one that you need",
                )
            yield
        return [found[row] for row in sorted(found)]

    def show(
        self,
        space: SpaceName,
        key: str,
        scopes: Mapping[str, str] | None,
        reader: SpaceReader,
        within: Table | None = None,
    ) -> dict[str, Any] | None:
        """Return a fact as readers see it, with the claims of these scopes only.

        ``within`` is a view of a table that holds the fact, which is then not unpacked.
        """
        if self._is_about_all_users(space, scopes):
            finish(self.users.catch_up(space))
        view = FactViews(self.users.finder(space, scopes, within), scopes, reader).of(key)
        return None if view is None else view.stored()

    def _is_about_all_users(self, space: SpaceName, scopes: Mapping[str, str] | None) -> bool:
        """Return whether a query has to search all users' spaces of a main space."""
        return scopes is None and bool(self.users.of(space))

    def _views(
        self, space: SpaceName, scopes: Mapping[str, str] | None, reader: SpaceReader
    ) -> FactViews:
        return FactViews(self.users.finder(space, scopes), scopes, reader)

    def _rows(self, space: SpaceName) -> FactRows:
        """Return the rows of a space, which may be new; drop the oldest of many small spaces."""
        held, table = self._held.get(space), self._state.table(space, FACT)
        if held is None:
            held = self._held[space] = FactRows(table)
        self._small.pop(space, None)
        if table.size <= _SLICE:
            self._small[space] = None
            if len(self._small) > _SMALL_SPACES_KEPT:
                self._drop(next(iter(self._small)))
        return held

    def _catch_up(self, space: SpaceName) -> Generator[None, None, FactRows]:
        """Index the facts that changed since the last query, or all at the first."""
        # A table is not packed, and its rows are not dropped, while its slots are referred to.
        _pinned = self._state.table(space, FACT).slots
        while (held := self._rows(space)).stale:
            part = list(islice(held.stale, _SLICE))
            for key in part:
                del held.stale[key]
                held.look_again(key)
            self._filters.note(space, part)
            if held.stale:
                yield
        return held

    def _ready(
        self, space: SpaceName, query: FactQuery
    ) -> Generator[None, None, list[tuple[FactRows, Row]]]:
        """Update the indexes of a space and of the query's user, and return rows of each.

        They are the shortest rows that together hold all matching facts.
        """
        while True:
            of_all = self._is_about_all_users(space, query.scopes)
            spaces = [space] if of_all else self.users.spaces_for(space, query.scopes)
            pinned = {one: self._state.table(one, FACT).slots for one in spaces}
            ready, waited = [], False
            # A main space is mostly empty if its users have spaces.
            for one in [one for one in spaces if pinned[one] or one in self._held]:
                for _ in self._catch_up(one):
                    waited = True
                    yield
                held = self._rows(one)
                if SENTENCE in query.where and (user := (query.scopes or {}).get("user")):
                    for _ in held.index_sentences(user):
                        waited = True
                        yield
                rows = self._rows_of(one, held, query)
                if len(rows) != 1 and held.size(rows) > min(query.limit, _SLICE):
                    rows = held.fewest(_rows_of_scopes(query.scopes), {})
                ready += [(held, row) for row in rows]
                for _ in chain.from_iterable(map(held.catch_up, rows)):
                    waited = True
                    yield
            if not waited:
                return ready

    def _rows_of(self, space: SpaceName, held: FactRows, query: FactQuery) -> list[Row]:
        """Return the shortest rows that together hold all matching facts."""
        asked = _rows_of_scopes(query.scopes)
        is_whole = self.has_whole_facts(space, query)
        # With users' spaces, the claims of a contested fact may lie in two tables.
        has_claims = is_whole or not self.users.include(space)
        if query.needs_siblings and has_claims:
            asked.append(SEVERAL)
        has_claims = has_claims or lacks_user(query.scopes)
        return held.fewest(asked, query.where, has_labels=is_whole, has_claims=has_claims)


def _rows_of_scopes(scopes: Mapping[str, str] | None) -> list[Row]:
    """Return rows that each hold all facts of some scopes."""
    return [*(scopes or {}).items(), *[NO_USER] * lacks_user(scopes)]


def _values(
    views: list[tuple[str, FactView | None]], wanted: Filter
) -> Generator[None, None, tuple[list[tuple[str, dict[str, Any]]], int]]:
    """Return the values of the facts that still match, and how many views fit into the page."""
    if len(views) > _SHOWN_AT_ONCE:
        for _, view in views:
            if view is not None:
                view.keep()
    facts: list[tuple[str, dict[str, Any]]] = []
    looked_at = held_bytes = 0
    for key, view in views:
        if held_bytes >= PART_BYTES:
            break
        if looked_at and not looked_at % _SHOWN_AT_ONCE:
            yield
        looked_at += 1
        if view is not None and wanted(view.look):
            facts.append((key, view.value()))
            # Encoding a small value is quicker than a walk through it.
            held_bytes += len(pack(facts[-1][1])) if looked_at < len(views) else 0
    return facts, looked_at


def _count_scopes(found: dict[Row, HeldScope], claims: tuple[Entry, ...]) -> None:
    """Count a fact with these claims in each of its scopes."""
    counted: set[Row] = set()
    for _, claim, stamp in claims:
        for name in SCOPES:
            if type(value := claim.get(name)) is not str:
                continue
            row, written_us = (name, composed(value)), stamp.recorded_us
            held = found.get(row)
            if held is None:
                held = found[row] = HeldScope(*row, 0, written_us, written_us)
            held.facts += row not in counted
            held.first_us = min(held.first_us, claim.get("created_at_us", written_us))
            held.last_us = max(held.last_us, written_us)
            counted.add(row)


def _may_change_claims(segment: Segment) -> bool:
    """Return whether a segment writes a claim, or the marker that hides a moving claim's copy."""
    fields = segment.fields or ()
    return CLAIM in fields or MOVING in fields


def _fact_runs(segments: Iterable[Segment]) -> list[Segment]:
    """Return a segment with only the keys for each run of facts in one space.

    A batch often has a transaction for each fact, and most work on a segment depends on its space
    alone. The deltas of a move are runs of their own, so that the stamp of a run shows them.
    """
    runs: list[Segment] = []
    last: tuple[SpaceName, bool] | None = None
    for segment in segments:
        if segment.datatype != FACT:
            continue
        space, keys, stamp = segment.space, segment.keys, segment.stamp
        if (kind := (space, is_moved(stamp.metadata))) != last:
            last = kind
            runs.append(Segment(space, FACT, segment.first, 0, [], None, None, None, stamp))
        runs[-1].keys += (keys,) if type(keys) is str else keys
    return runs
