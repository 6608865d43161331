"""Indexes the facts of one space by scope, subject, predicate, object, and whether claims compete.

A *row* is a name and a value, and holds the ids of the facts that have a claim with that value. The
row ``ALL`` holds every fact. A row is read in the order of claims, newest first. Which claim a
reader sees is decided by the read, so a fact is listed at each of its claims, possibly also at
former ones: the reader of a row must check which position counts.

Each prompt and each learned turn reads a user's facts that are no turns. So these have further
rows: one for all, one for each kind, and one for each piece of evidence. Each message with an id
looks for its earlier turns, so turns have a row for the mark of their message. A user's unnamed
conversation has a row, as a named one has by its scope.

A deletion looks for the memories that name an origin, so each origin has a row. It also looks for
the turns that follow a turn. So a row can also be read by ``created_at_us``,
in an order that the first such query builds.

``remember`` looks for the facts of a user with one sentence. Their rows, by a checksum of user and
text, would enlarge the index by a third, so only the users of such a query get them.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, Final
from weakref import proxy
from zlib import crc32

from cachetools import FIFOCache

from crdtmem.crdt.codec import thaw
from crdtmem.crdt.datatypes.fact import CLAIM, KIND, KIND_FIELD, MESSAGE_FIELD, SCOPES
from crdtmem.crdt.entries import EVIDENCE, Entry, Slot, as_siblings
from crdtmem.crdt.facts.fact_ids import normalised
from crdtmem.crdt.facts.moves import MOVING, first_position
from crdtmem.crdt.facts.turns import (
    ASKED,
    ASKED_FIELD,
    MESSAGE,
    NO_TURNS,
    ORIGINS,
    ORIGINS_FIELD,
    SPEAKERS,
    TURNS,
)
from crdtmem.crdt.facts.verdicts import may_conflict
from crdtmem.crdt.slices import sliced, sorted_in_slices
from crdtmem.crdt.table import Table
from crdtmem.crdt.text.spelling import composed
from crdtmem.replica import lazy_order
from crdtmem.replica.filters import Choices, required_choices
from crdtmem.replica.lazy_order import LazyOrder

Row = tuple[str, str]
"""The name and the value under which facts are indexed."""

Listed = tuple[int, int, str]
"""A claim's order and dot, by which it is sorted, and the id of its fact."""

INDEXED: Final = (*SCOPES, "subject", "predicate")
_OBJECT: Final = "object"
"""Has rows too. A resolver may show an object that no claim has, so these need ``SEVERAL``."""
AS_WRITTEN: Final = "="
"""Prefix of a name whose value is indexed as written, without Unicode normalization."""

ALL: Final[Row] = ("", "")
SEVERAL: Final[Row] = ("", "several claims")
NO_USER: Final[Row] = ("", "no user")
UNCERTAIN: Final[Row] = ("", "uncertain")
"""The users' facts whose source or kind depends on the reader: see ``exact_row``."""
EXPIRING: Final[Row] = ("", "expiring")
"""The users' other facts whose claim expires."""
EARLIEST: Final = "$earliest"
"""Lets a listing with ``created_at_us: {"gte": …}`` end after about so many earliest matches."""
SENTENCE: Final = "$sentence"
"""The name of a filter's condition that a fact's text equals another once ``normalised``."""
_SAYING: Final = "saying"
_NO_TURN_OF: Final = "no turn of"
_UNNAMED_TURN_OF: Final = "unnamed turn of"
_OF_KIND: Final = "kind:"
_CITING: Final = "citing"
_NAMING: Final = "naming"
_KIND_NAME: Final = f"metadata.{KIND}"
_MESSAGE_NAME: Final = f"metadata.{MESSAGE}"
_SORTED_AT_EACH_READ: Final = 48
_CREATION_ORDERS: Final = 8
_SLICE: Final = 500
_NONE: Final[frozenset[str]] = frozenset()


def listed(key: str, claims: Slot | None) -> list[Listed]:
    """Return the positions at which a fact with these claims is listed."""
    return [(*first_position(entry), key) for entry in as_siblings(claims)]


def _rows_of(choices: Choices) -> list[Row]:
    """Return the rows of some names and texts; ``ALL`` for a missing name other than the user."""
    rows = [(name, text) for name, text in choices if text is not None]
    rows += [NO_USER] * (("user", None) in choices)
    if len(rows) != len(choices):
        return [ALL]
    return sorted(rows + [SEVERAL] * any(name == _OBJECT for name, _ in rows))


def _rows_for_prompts(place: Mapping[Any, Slot]) -> list[Row]:
    """Return the further rows of a turn, or of a user's other fact."""
    marks = as_siblings(place.get(MESSAGE_FIELD) if CLAIM in place else None)
    rows: list[Row] = [(_MESSAGE_NAME, mark) for _, mark, _ in marks if type(mark) is str]
    if ASKED_FIELD in place or ORIGINS_FIELD in place:
        rows += _naming_rows(place)
    claims, kinds = as_siblings(place.get(CLAIM)), as_siblings(place.get(KIND_FIELD))
    for _, claim, stamp in claims:
        if type(user := claim.get("user")) is not str:
            continue
        if claim.get("source") in SPEAKERS:
            rows += [] if "session" in claim else [(_UNNAMED_TURN_OF, user)]
            continue
        rows.append((_NO_TURN_OF, user))
        rows += [(_OF_KIND + composed(kind), user) for _, kind, _ in kinds if type(kind) is str]
        evidence = stamp.metadata.get(EVIDENCE, ())
        # In any other value, ``contains`` looks for a part.
        cited = evidence if type(evidence) is tuple else ("",)
        rows += [(_CITING, one) for one in cited if type(one) is str]
        kind_ends = any(entry[2].expires_at_us is not None for entry in kinds)
        if len(claims) > 1 or len(kinds) > 1 or kind_ends or MOVING in place:
            rows.append(UNCERTAIN)
        elif stamp.expires_at_us is not None:
            rows.append(EXPIRING)
    return rows


def _naming_rows(place: Mapping[Any, Slot]) -> list[Row]:
    """Return the rows of a memory's origins; that of no id if ``contains`` may find any."""
    ids = [one for _, one, _ in as_siblings(place.get(ASKED_FIELD))]
    for _, origins, _ in as_siblings(place.get(ORIGINS_FIELD)):
        ids += origins if type(origins) is dict else [""]
    return [(_NAMING, one) for one in ids if type(one) is str and CLAIM in place]


def _saying_row(user: str, text: str) -> Row:
    return _SAYING, f"{crc32(f'{user} {normalised(text)}'.encode(errors='surrogatepass')):x}"


def _saying_rows(user: str, claims: Iterable[Entry]) -> list[Row]:
    texts = [claim.get("text") for _, claim, _ in claims]
    return [_saying_row(user, text) for text in texts if type(text) is str]


def _named_origin(where: Mapping[str, Any]) -> str | None:
    """Return the id that a filter demands among the origins of a memory."""
    match where.get(f"metadata.{ASKED}"), where.get(f"metadata.{ORIGINS}"):
        case (str(origin), _) | (_, {"contains": str(origin)}):
            return origin
    return None


def _excludes_turns(where: Mapping[str, Any]) -> bool:
    return "NOT" in where and thaw(where["NOT"]) == NO_TURNS["NOT"]


def _wants_unnamed_turns(where: Mapping[str, Any]) -> bool:
    return where.get("session", "") is None and thaw(where.get("source")) == TURNS["source"]


def _row_of_user(user: str, kind: object) -> Row:
    return _OF_KIND + composed(kind) if type(kind) is str else _NO_TURN_OF, composed(user)


def _citing_rows(alternatives: Iterable[Any]) -> list[Row] | None:
    """Return the rows for the filters under ``OR``, if each demands a piece of evidence."""
    rows = [(_CITING, "")]
    for where in alternatives:
        match where:
            case {"evidence": {"contains": str(cited)}}:
                rows.append((_CITING, composed(cited)))
            case _:
                return None
    return rows


def exact_row(scopes: Mapping[str, str] | None, where: Mapping[str, Any]) -> Row | None:
    """Return the row that equals a query, apart from facts in ``UNCERTAIN`` and expired ones."""
    if scopes is None or scopes.keys() != {"user"} or not _excludes_turns(where):
        return None
    kind = where.get(_KIND_NAME)
    return _row_of_user(scopes["user"], kind) if len(where) == 1 + (type(kind) is str) else None


class FactRows:
    """The rows of one space.

    ``stale`` holds the ids of changed facts, for which the reader must call ``look_again``.
    """

    __slots__ = (
        "__weakref__",
        "_created",
        "_notes",
        "_orders",
        "_sayers",
        "_table",
        "rows",
        "sets",
        "stale",
    )

    def __init__(self, table: Table) -> None:
        self._table = table
        self._orders: dict[Row, LazyOrder[str, Listed]] = {}
        self._notes: dict[Row, int] = {}
        self._created = FIFOCache[Row, LazyOrder[str, tuple[int, str]]](_CREATION_ORDERS)
        # The users with rows by sentence, and those of their facts that still lack them.
        self._sayers: dict[str, list[str]] = {}
        # Ids keep their order of arrival, so that recall looks up only the new ones.
        self.sets: dict[Row, dict[str, None]] = {}
        self.rows: dict[str, tuple[Row, ...]] = {}
        self.stale: dict[str, None] = dict.fromkeys(table.slots)

    def look_again(self, key: str) -> None:
        """Update the rows of a fact that was changed."""
        place = self._table.slots.get(key)
        claims = as_siblings(None if place is None else place.get(CLAIM))
        named = [
            (name, value)
            for _, claim, _ in claims
            for name in INDEXED
            if type(value := claim.get(name)) is str
        ]
        further = _rows_for_prompts(place) if place else []
        further += [
            (_OBJECT, one) for _, claim, _ in claims if type(one := claim.get(_OBJECT)) is str
        ]
        now = frozenset([(name, composed(value)) for name, value in named + further])
        for name, user in now if self._sayers else ():
            if name == _NO_TURN_OF and user in self._sayers:
                now = now.union(_saying_rows(user, claims))
        if accented := [(AS_WRITTEN + name, value) for name, value in named if not value.isascii()]:
            now |= frozenset(accented)
        if len(claims) > 1 or (place is not None and len(place) > 1 and may_conflict(place)):
            now |= {SEVERAL}
        if any(type(claim.get("user")) is not str for _, claim, _ in claims):
            now |= {NO_USER}
        before = frozenset(self.rows.get(key, ()))
        for row in before - now:
            found = self.sets[row]
            del found[key]
            if not found:
                del self.sets[row]
                if row[0] == _NO_TURN_OF:
                    self._sayers.pop(row[1], None)
        for row in now - before:
            self.sets.setdefault(row, {})[key] = None
        if claims:
            self.rows[key] = tuple(now)
        else:
            self.rows.pop(key, None)
        if self._orders:
            for row in (ALL, *(before | now)):
                if row in self._orders:
                    self._note(row, key)
        for row in (ALL, *(before | now)) if self._created else ():
            if row in self._created and not self._created[row].note((key,)):
                del self._created[row]

    def index_sentences(self, user: str) -> Iterator[None]:
        """Give a user's facts their rows by sentence, a slice at a time."""
        user = composed(user)
        if user not in self._sayers and (ids := self.ids((_NO_TURN_OF, user))):
            self._sayers[user] = [*ids]
        lacking = self._sayers.get(user)
        while lacking:
            part, lacking[-_SLICE:] = lacking[-_SLICE:], []
            for key in filter(self.rows.__contains__, part):
                claims = as_siblings((self._table.slots.get(key) or {}).get(CLAIM))
                for row in _saying_rows(user, claims):
                    if row not in self.rows[key]:
                        self.sets.setdefault(row, {})[key] = None
                        self.rows[key] += (row,)
                        self._orders.pop(row, None)
            if lacking:
                yield

    def _note(self, row: Row, key: str) -> None:
        """Note a change in a row's order; drop a short order before former positions fill it."""
        self._notes[row] = notes = self._notes.get(row, 0) + 1
        if not self._orders[row].note((key,)) or len(self.ids(row)) < min(notes, lazy_order.FEW):
            del self._orders[row], self._notes[row]

    def ids(self, row: Row) -> Collection[str]:
        """Return the ids that a row holds."""
        return self.rows.keys() if row == ALL else self.sets.get(row, _NONE)

    def size(self, rows: Iterable[Row]) -> int:
        """Return the sum of the lengths of some rows."""
        return sum([len(self.ids(row)) for row in rows])

    def listed_ids(self, rows: list[Row]) -> list[str]:
        """Return the ids in some rows, in an order that repeats while nothing is written."""
        return list(self.rows) if rows == [ALL] else sorted(set().union(*map(self.ids, rows)))

    def fewest(
        self,
        asked: Iterable[Row],
        where: Mapping[str, Any],
        *,
        has_labels: bool = False,
        has_claims: bool = False,
    ) -> list[Row]:
        """Return the shortest rows that hold each fact which is in all ``asked`` and matches.

        ``has_labels`` promises that no other table holds labels of these facts, and
        ``has_claims`` that none holds claims of them.
        """
        options = [[(name, composed(value))] for name, value in asked]
        users = [value for [(name, value)] in options if name == "user"]
        if users and _excludes_turns(where):
            options.append([_row_of_user(users[0], where.get(_KIND_NAME) if has_labels else None)])
            if type(sentence := where.get(SENTENCE)) is str and self._sayers.get(users[0]) == []:
                options.append([_saying_row(users[0], sentence)])
            if "OR" in where and (citing := _citing_rows(where["OR"])):
                options.append(citing)
        if users and _wants_unnamed_turns(where):
            options.append([(_UNNAMED_TURN_OF, users[0])])
        if has_labels and type(mark := where.get(_MESSAGE_NAME)) is str:
            options.append([(_MESSAGE_NAME, composed(mark))])
        if has_labels and (origin := _named_origin(where)):
            options.append([(_NAMING, ""), (_NAMING, composed(origin))])
        names = (*INDEXED, _OBJECT) if has_claims else INDEXED
        if where and (choices := required_choices(where, names, self._cost)) is not None:
            options.append(_rows_of(choices))
        rows = min(options, key=self.size, default=[ALL])
        # Uniting rows that hold most facts would cost more than it saves.
        return [ALL] if len(rows) > 1 and 2 * self.size(rows) > len(self.rows) else rows

    def _cost(self, choices: Choices) -> int:
        return self.size(_rows_of(choices))

    def positions(self, rows: list[Row]) -> Generator[None, None, list[Listed]]:
        """Return the positions in some rows, oldest first, a slice at a time.

        A fact that is updated meanwhile may be listed at its former position only.
        """
        items: list[Listed] = []
        for part in sliced([key for row in rows for key in self.ids(row)]):
            items += [item for key in part for item in self._listed(key)]
            yield
        return (yield from sorted_in_slices(items))

    def created_since(
        self, row: Row, first_us: int, most: int
    ) -> Generator[None, None, list[tuple[int, str]]]:
        """Return a row's first ids from a time of creation on; an id may have a former time."""
        if (order := self._created.get(row)) is None:
            rows = proxy(self)
            order = LazyOrder(partial(FactRows.ids, rows, row), partial(FactRows._creations, rows))
        self._created[row] = order
        while True:
            yield from order.catch_up()
            found = [*islice(order.after((first_us, "")), most)]
            if not (deleted := [one for one in found if one[1] not in self.rows]):
                return found
            order.discard(deleted)
            yield

    def _creations(self, key: str) -> list[tuple[int, str]]:
        claims = as_siblings((self._table.slots.get(key) or {}).get(CLAIM))
        return [(one["created_at_us"], key) for _, one, _ in claims if "created_at_us" in one]

    def catch_up(self, row: Row) -> Iterator[None]:
        """Update the order of a row, a slice at a time; short rows need none."""
        order = self._orders.get(row)
        if order is None and len(self.ids(row)) > min(lazy_order.FEW, _SORTED_AT_EACH_READ):
            # A cycle would keep the rows of a packed table until the next full collection.
            rows = proxy(self)
            order = LazyOrder(partial(FactRows.ids, rows, row), partial(FactRows._listed, rows))
            self._orders[row] = order
        if order is not None:
            yield from order.catch_up()

    def _listed(self, key: str) -> list[Listed]:
        place: Mapping[Any, Slot] = self._table.slots.get(key) or {}
        return listed(key, place.get(CLAIM))

    def before(self, row: Row, position: tuple[int, int] | None) -> Iterator[Listed]:
        """Yield the positions in a row before ``position``, newest first.

        Valid directly after ``catch_up`` of the row, until the next write.
        """
        last = None if position is None else (*position, "")
        order = self._orders.get(row)
        if order is not None:
            return order.before(last)
        items = [item for key in self.ids(row) for item in self._listed(key)]
        return iter(sorted([one for one in items if last is None or one < last], reverse=True))
