"""Finds the live entries that concern a person, an author or some words.

A search looks through all keys of the chosen spaces, a slice at a time, since nothing says in
advance what may name a person. A packed table is decoded only if its stamps and texts may match.
Each result says where the entry is and what matched.

An operator may erase all results, so a name of up to four letters matches only as a whole word: Ted
is not in "created", nor Ash in "hash". A longer name matches anywhere, also inside an email
address. A document is searched as readers see it, since edits cut its words, and update by update,
since those also hold the text that was deleted. A blob is also searched where two of its parts
meet.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable, Iterator
from copy import copy
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Any, Final

from crdtmem.crdt.batch import SpaceKey, SpaceName, SpaceTest
from crdtmem.crdt.codec import unpack
from crdtmem.crdt.datatypes import DATATYPES_BY_CODE
from crdtmem.crdt.datatypes.base import field_element
from crdtmem.crdt.datatypes.document import DocumentType, update_of, visible
from crdtmem.crdt.datatypes.fact import FactType
from crdtmem.crdt.datatypes.log import LogType
from crdtmem.crdt.datatypes.map import MapType
from crdtmem.crdt.datatypes.member import member_field, parse_field
from crdtmem.crdt.datatypes.stream import StreamType
from crdtmem.crdt.entries import (
    EVIDENCE,
    NO_METADATA,
    SUBJECTS,
    Entry,
    Field,
    as_siblings,
    unpack_dot,
    written_us,
)
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.crdt.facts.moves import as_original, without_pending
from crdtmem.crdt.facts.user_spaces import main_space_of
from crdtmem.crdt.facts.verdicts import other_of
from crdtmem.crdt.packed import Packed
from crdtmem.crdt.policy import HIDDEN_SPACES
from crdtmem.crdt.prolonging import is_prolongation
from crdtmem.crdt.slices import SLICE, finish, sliced, sorted_in_slices
from crdtmem.crdt.streams.event import (
    PART_OF,
    REJECTED_KIND,
    UNDO,
    UNDONE,
    Event,
    EventRow,
    event_of,
)
from crdtmem.crdt.streams.fields import CUTS, EVENT
from crdtmem.crdt.streams.publication import given_parts
from crdtmem.crdt.table import State, Table
from crdtmem.crdt.table_walks import TABLES_PER_SLICE, pausing, walk
from crdtmem.crdt.text.written_forms import (
    folded,
    folded_in_slices,
    rewritten_in_slices,
    unescaped_forms,
)
from crdtmem.errors import InvalidValue
from crdtmem.replica.subjects.store_items import DOUBTFUL_ITEMS

_KEYS_PER_SLICE: Final = 100
_JOINED_AT_ONCE_BYTES: Final = 32 << 10
"""The texts of a smaller chunk are joined without a pause, which is three times as fast."""

_SHOWN_CHARACTERS: Final = 300
_SHORT_LETTERS: Final = 4
_ESCAPED_BYTES: Final = 32
"""The most bytes that a letter takes, however it is escaped."""

_CAPITAL: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?=[A-Z][a-z])")
"""Where a word begins within a name such as ``userAnna``."""

_CAPITAL_CUT: Final = re.compile("[^A-Za-z]")

_Stamp = tuple[str, str, int, str, tuple[str, ...]]
"""Author, region, time, dot and subjects of an entry."""


@dataclass(frozen=True, slots=True)
class Mention:
    """An entry that a search found.

    ``field`` is the element of a set, the path of a map's member, or the part of a fact; for other
    datatypes ``None``. ``text`` is the beginning of the value, ``about`` has the subjects of the
    entry, and ``matched`` says by what it was found: ``about``, ``author``, ``evidence``, ``key``,
    ``field`` or ``value``.
    """

    space: SpaceName
    datatype: str
    key: str
    field: Any
    text: str
    author: str
    region: str
    time_us: int
    dot: str
    about: tuple[str, ...]
    matched: tuple[str, ...]

    def as_value(self) -> dict[str, Any]:
        """Return the mention as a plain dict."""
        lists = {"space": list(self.space), "about": list(self.about), "matched": [*self.matched]}
        return asdict(self) | lists


_Finding = Generator[None, None, Mention | None]
"""The search of one entry, in slices."""


def sources_of(found: Iterable[Mention]) -> frozenset[str]:
    """Return the names by which other entries refer to some mentions as their evidence."""
    found = list(found)
    facts = [citation(one.key) for one in found if one.datatype == "fact"]
    return frozenset([*facts, *[one.dot for one in found]])


@dataclass(frozen=True, slots=True)
class MentionQuery:
    """What a search looks for: entries that match all that is given.

    ``about`` is a subject, ``author`` an author, ``words`` a text that a key, field, value or
    author contains, also escaped (see ``crdt.text.written_forms``). ``since_us`` leaves out entries
    that were written or imported before that time. ``newest`` shortens a search with ``about``: see
    ``SubjectIndex.about``.
    """

    about: str = ""
    author: str = ""
    words: str = ""
    since_us: int = 0
    sources: frozenset[str] = frozenset()
    newest: int = 0
    folded: str = field(init=False, default="")

    def __post_init__(self) -> None:
        texts = (self.about, self.author, self.words)
        if set(map(type, texts)) != {str} or type(self.since_us) is not int:
            raise InvalidValue("a search takes texts and a time", hint='pass words="Alice Miller"')
        if not any((*texts, self.sources)):
            raise InvalidValue(
                "a search for nothing is not possible: it needs a person, an author or words",
                hint="give about=, author= or words=, or several",
            )
        object.__setattr__(self, "folded", folded(self.words).strip() or self.words)

    @property
    def is_for_items(self) -> bool:
        """Whether the words ask for the doubtful items of a person: see ``store_items``."""
        name = self.words.removeprefix(DOUBTFUL_ITEMS)
        return name != self.words and bool(name[:1].strip()) and not self.about

    def without_words(self) -> MentionQuery:
        """Return the query for entries that are chosen already, so it may have no condition."""
        other = copy(self)
        object.__setattr__(other, "words", "")
        return other

    def is_in(self, text: str) -> bool:
        """Return whether a text has the words, as it is or with its escapes resolved."""
        return finish(self.search(text))

    def search(self, text: str, *, is_joined: bool = False) -> Generator[None, None, bool]:
        """Return the same as ``is_in``, in slices.

        With ``is_joined``, return whether that may be true of one of several texts, joined by
        spaces. No escape contains a space, so each form of a text is a part of a form of the whole.
        """
        sought = self.folded.strip() if is_joined else self.folded
        for form in unescaped_forms(text):
            if form is None:
                yield
            elif sought in (plain := (yield from folded_in_slices(form))):
                if is_joined or (yield from _is_match(sought, form, plain)):
                    return True
        return False

    def admits(self, author: str, subjects: Iterable[str], evidence: Iterable[str] = ()) -> bool:
        """Return whether an entry matches all but the words."""
        return (
            (not self.about or self.about in subjects)
            and self.author in ("", author)
            and not (self.sources and self.sources.isdisjoint(evidence))
        )


def _is_in_word(letter: str) -> bool:
    """Return whether a letter is a digit or has a case; scripts without case may lack spaces."""
    return letter.isdigit() or letter.lower() != letter.upper()


def _is_match(sought: str, text: str, plain: str) -> Generator[None, None, bool]:
    """Return whether a name that occurs in ``plain``, the folded text, is long or a whole word."""
    if len(sought) > _SHORT_LETTERS or not all(map(_is_in_word, sought)):
        return True
    if (yield from _has_word(plain, sought)):
        return True
    spaced = yield from rewritten_in_slices(text, partial(_CAPITAL.sub, " "), _CAPITAL_CUT)
    plain = yield from folded_in_slices(spaced)
    return (yield from _has_word(plain, sought))


def _has_word(text: str, word: str) -> Generator[None, None, bool]:
    """Return whether a word stands alone in a text, or with an ``s`` behind it."""
    for number, found in enumerate(re.finditer(f"{re.escape(word)}s?(?=(.?))", text, re.DOTALL), 1):
        if not (_is_in_word(text[found.start() - 1 : found.start()]) or _is_in_word(found[1])):
            return True
        if number % SLICE == 0:
            yield
    return False


def mentions(
    state: State,
    query: MentionQuery,
    space: SpaceName | None = None,
    among: SpaceTest | None = None,
) -> Generator[list[Mention]]:
    """Yield what a query finds in one space or in all, in parts; an empty part is a pause.

    ``among`` filters the spaces. Events are left out, since the state holds only the latest ones:
    ``EventSearch`` reads them from stores and archives. Entries that expired may be found until
    they are removed.
    """
    tables: list[Table] = []
    for some in sliced(list(state.tables.values()), TABLES_PER_SLICE):
        tables += [table for table in some if is_sought(table.space, space, among)]
        yield []
    none: list[Mention] = []
    tables = yield from pausing(sorted_in_slices(tables, attrgetter("space", "datatype")), none)
    sieve = partial(_sieve, query)
    for table, keys in walk(state, tables, sieve, in_order=True, keys_per_slice=_KEYS_PER_SLICE):
        of_key = _document_mentions if table.datatype == DocumentType.code else _key_mentions
        found: list[Mention] = []
        for key in keys:
            for mention in of_key(table, key, query):
                if mention is None:
                    yield found
                    found = []
                else:
                    found.append(mention)
                    yield none
        yield found


def _sieve(query: MentionQuery, table: Table, packed: Packed) -> Iterator[bool]:
    """Yield for each chunk of a packed table whether the query may find an entry in it."""
    if query.author and packed.authors is not None and query.author not in packed.authors:
        return
    if query.sources and EVIDENCE not in packed.metadata_names:
        return
    for chunk in packed.chunks():
        _, _, _, origins, rows, keys, fields, _, _, values, _ = unpack(chunk)
        if not any(_is_row_admitted(origins, row, query) for row in rows):
            yield False
        elif query.words and (fields is None or table.datatype == FactType.code):
            authors = [origin[2] for origin in origins]
            searched = [*keys, *set(fields or ()), *values, *authors]
            if len(chunk) <= _JOINED_AT_ONCE_BYTES:
                texts = _joined_texts(searched)
            else:
                texts = yield from pausing(_text_in_slices(searched), pause=False)
            yield (yield from pausing(query.search(texts, is_joined=True), pause=False))
        else:
            # Fields are encoded, and words may span the parts of a blob or a document's updates.
            yield True


def _is_row_admitted(origins: Any, row: tuple[Any, ...], query: MentionQuery) -> bool:
    """Return the same as ``_is_admitted`` for the row of a stamp in a chunk."""
    metadata = (len(row) > 3 and row[4]) or NO_METADATA
    named = metadata.get(SUBJECTS, ()), metadata.get(EVIDENCE, ())
    return row[1] + row[2] >= query.since_us and query.admits(origins[row[0]][2], *named)


def _joined_texts(values: Iterable[Any]) -> str:
    """Return a text that contains the ``_text`` of each frozen value."""
    texts: list[str] = []
    for value in values:
        if type(value) is str:
            texts.append(value)
        elif type(value) is dict:
            # Claims and most documents are flat, and a generator for each member would be slow.
            for name, item in value.items():
                texts.append(name)
                if type(item) is str:
                    texts.append(item)
                else:
                    texts += (str(item),) if type(item) is int else texts_of(item)
        else:
            texts += texts_of(value)
    return " ".join(texts)


def is_sought(name: SpaceName, space: SpaceName | None, among: SpaceTest | None) -> bool:
    """Return whether a search covers a space; a user's space counts as its main space."""
    name = main_space_of(name)
    covered = space in (None, name) and name not in HIDDEN_SPACES
    return covered and (among is None or among(name))


def original_of(event: Event) -> str:
    """Return the dot of the event from which crdtmem has copied data into this one, or ``""``.

    A rejected copy has the key and value of its original, an undo event the key, and the first
    event of a fork a part of the value.
    """
    header = {REJECTED_KIND: "dot", UNDO: UNDONE}.get(event.kind, PART_OF)
    dot = event.headers.get(header)
    is_copy = type(dot) is str and bool(event.kind != UNDO or event.key)
    return str(dot) if is_copy else ""


def event_mention(row: EventRow, event: Event) -> Mention:
    """Return the mention of an event that holds data of another event that was found."""
    found = finish(_event_mention(row, event, MentionQuery(sources=frozenset([event.dot]))))
    assert found is not None
    return replace(found, matched=("value",))


class EventSearch:
    """A search through events, which come in the order of their streams.

    Consecutive events of bare text or bytes, such as the tokens of an answer, are also read as one
    text, so a name is found where it spans several. The copies of an event that words have found
    are found too: see ``original_of``.
    """

    def __init__(self, query: MentionQuery) -> None:
        self._query = query
        self.found: dict[str, Mention] = {}
        """The mentions by dot: an event may be read twice, from the store and from the archive."""
        # By stream: the last bare events in which a match may begin, each with its last bytes.
        self._tails: dict[SpaceKey, list[tuple[EventRow, bytes]]] = {}

    def add_in_slices(self, rows: Iterable[EventRow]) -> Generator[None]:
        """Search the next events; the field of each mention is the event's key."""
        query = self._query
        for row in rows:
            yield
            event = event_of(row)
            if event.order < query.since_us or not query.admits(event.author, event.about):
                continue
            if found := (yield from _event_mention(row, event, query)):
                self.found[event.dot] = found
            if not query.words:
                continue
            if original_of(event) in self.found:
                self._note_partial_match(row)
            if type(event.value) in (str, bytes) and not (event.kind or event.key):
                self._search_across_events(row, event.value)

    def _search_across_events(self, row: EventRow, value: str | bytes) -> None:
        """Find the words where they begin in earlier events, and end in this one."""
        query, reach = self._query, _ESCAPED_BYTES * len(self._query.words)
        data = value.encode("utf-8", "replace") if isinstance(value, str) else value
        tail = self._tails.setdefault((row.space, row.stream), [])

        def is_in(first: int, more: bytes = data[:reach]) -> bool:
            return query.is_in(_text(b"".join([end for _, end in tail[first:]]) + more))

        # Find the latest event in which a match begins; one that ends earlier was noted before.
        starts = range(len(tail) - 1, -1, -1) if tail and is_in(0) and not is_in(len(tail)) else ()
        first = next(filter(is_in, starts), None)
        if first is not None and not is_in(first, b""):
            for one in (*[earlier for earlier, _ in tail[first:]], row):
                self._note_partial_match(one)
        tail.append((row, data[-reach:]))
        size = sum([len(end) for _, end in tail])
        # An escape is seldom cut into more pieces than a letter of UTF-8 has bytes.
        while size - len(tail[0][1]) >= reach or len(tail) > 4 * len(query.words):
            size -= len(tail.pop(0)[1])

    def _note_partial_match(self, row: EventRow) -> None:
        """Note an event whose value has only a part of the words."""
        event = event_of(row)
        self.found.setdefault(event.dot, event_mention(row, event))


def _event_mention(row: EventRow, event: Event, query: MentionQuery) -> _Finding:
    place = row.space, StreamType.name, row.stream, event.key or None
    stamp = event.author, event.region, event.at_us, event.dot, event.about
    content = event.value, *given_parts(event.key, event.headers)
    headers: Any = event.headers
    while event.kind == REJECTED_KIND and type(headers := headers.get("headers")) is dict:
        # The headers of the original tell whether the key is binary.
        content += given_parts(event.key, headers)[2:]
    return _mention_if_words_match(query, place, content, stamp)


def _entries(table: Table, key: str) -> list[tuple[Field | None, Entry]]:
    """Return the entries of a key with their fields, but for a stream's events and verdicts.

    A verdict holds no text. As a mention it would make an erasure take the fact that stores it. So
    would a prolongation that shares its place with a value.
    """
    slot = table.slots.get(key)
    slot = without_pending(slot) if table.datatype == FactType.code else slot
    fields = (slot or {}).items() if table.nested else [(None, slot)]
    return [
        (name, entry)
        for name, held in fields
        if not (table.datatype == StreamType.code and name == EVENT)
        and not (table.datatype == FactType.code and other_of(name))
        for entry in as_siblings(held)
        if not is_prolongation(entry) or all(map(is_prolongation, as_siblings(held)))
    ]


def _is_admitted(entry: Entry, query: MentionQuery) -> bool:
    """Return whether an entry passes the query's filters by time, author, subject and evidence."""
    stamp = entry[2]
    named = stamp.metadata.get(SUBJECTS, ()), stamp.metadata.get(EVIDENCE, ())
    return stamp.physical_us >= query.since_us and query.admits(stamp.author, *named)


def _key_mentions(table: Table, key: str, query: MentionQuery) -> Iterator[Mention | None]:
    """Yield the mentions in a key, and ``None`` after each slice that has found nothing."""
    for name, entry in _entries(table, key):
        if _is_admitted(entry, query):
            datatype = DATATYPES_BY_CODE[table.datatype].name
            place = main_space_of(table.space), datatype, key, shown_field(table.datatype, name)
            value = _with_next_part(table, key, name, entry[1], query)
            yield (yield from _mention_if_words_match(query, place, value, _stamp_of(entry)))


def _with_next_part(
    table: Table, key: str, name: Field | None, value: Any, query: MentionQuery
) -> Any:
    """Return a value; a part of a blob is extended by the first bytes of the next part."""
    is_bytes = query.words and type(value) is bytes and table.datatype == MapType.code
    member = parse_field(name) if is_bytes and name is not None else None
    if member is None or not (member.path[-1].isascii() and member.path[-1][:20].isdigit()):
        return value
    path = (*member.path[:-1], str(int(member.path[-1][:20]) + 1))
    following = table.slots.get(key, {}).get(member_field(path, member.datatype, None))
    parts = [entry[1] for entry in as_siblings(following) if type(entry[1]) is bytes]
    return value + parts[0][: _ESCAPED_BYTES * len(query.words)] if parts else value


def _document_mentions(table: Table, key: str, query: MentionQuery) -> Iterator[Mention | None]:
    """Yield the same as ``_key_mentions`` for a document's updates.

    The ``text`` of each mention is the start of the document's current content.
    """
    entries = visible([entry for _, entry in _entries(table, key)])
    admitted = [entry for entry in entries if _is_admitted(entry, query)]
    if not admitted:
        yield None
        return
    # Imported here, so that programs without documents do not load pycrdt.
    from crdtmem.crdt.datatypes.yjs_updates import materialise_in_slices, plain_value

    work = materialise_in_slices([update_of(entry) for entry in entries])
    content = yield from _text_in_slices(list(plain_value((yield from work)).values()))
    place = table.space, DocumentType.name, key, None
    is_found = False
    for one in admitted:
        found = yield from _mention_if_words_match(query, place, update_of(one), _stamp_of(one))
        is_found = is_found or found is not None
        yield replace(found, text=content[:_SHOWN_CHARACTERS]) if found else None
    if not is_found:
        yield (yield from _mention_if_words_match(query, place, content, _stamp_of(admitted[-1])))


def _stamp_of(entry: Entry) -> _Stamp:
    dot, _, stamp = as_original(entry)
    at_us = written_us(stamp.metadata, stamp.physical_us)
    return stamp.author, stamp.region, at_us, str(unpack_dot(dot)), stamp.metadata.get(SUBJECTS, ())


def _mention_if_words_match(
    query: MentionQuery, place: tuple[SpaceName, str, str, Any], value: Any, stamp: _Stamp
) -> _Finding:
    """Return a ``Mention`` for an entry, or ``None`` if it does not contain the query's words.

    The caller has applied the query's other filters.
    """
    author, region, time_us, dot, subjects = stamp
    space, datatype, key, field = place
    text = value if type(value) is str else (yield from _text_in_slices(value))
    matched = [name for name in ("about", "author") if getattr(query, name)]
    matched += ["evidence"] if query.sources else []
    if not (matched or query.words):
        matched = ["key"]
    if query.words:
        parts = {"key": key, "field": _text(field), "value": text, "author": author}
        named = []
        for name, part in parts.items():
            if part and (yield from query.search(part)):
                named.append(name)
        if not named:
            return None
        matched += [name for name in named if name not in matched]
    if type(value) is dict and type(value.get("text")) is str:
        # Facts, messages and notes have what people read under this name.
        text = value["text"]
    elif datatype == "fact" and type(value) is dict and "predicate" in value:
        text = " ".join([_text(value.get(name)) for name in ("subject", "predicate", "object")])
    return Mention(
        space, datatype, key, field, text[:_SHOWN_CHARACTERS],
        author, region, time_us, dot, tuple(subjects), tuple(matched),
    )  # fmt: skip


def shown_field(datatype: int, field: Field | None) -> Any:
    """Return a field as a ``Mention`` shows it: a set's element, a map's path, or a name."""
    if field is None or type(field) is int or datatype == LogType.code:
        return None
    if datatype == StreamType.code:
        # The name of a group or an attribute, behind the letter of its kind.
        return None if field in CUTS or type(field) is not str else field[1:]
    if datatype == MapType.code:
        member = parse_field(field)
        return None if member is None else list(member.path)
    return field_element(field)


def _text(value: Any) -> str:
    return value if type(value) is str else " ".join(texts_of(value))


def _text_in_slices(value: Any) -> Generator[None, None, str]:
    return " ".join((yield from _texts_in_slices(value)))


def texts_of(value: Any) -> list[str]:
    """Return all texts and numbers of a plain value, names of dicts included."""
    return [] if value is None else finish(_texts_in_slices(value))


def _texts_in_slices(value: Any) -> Generator[None, None, list[str]]:
    texts, unfinished, visited = list[str](), [iter([value])], 0
    while unfinished:
        for item in unfinished[-1]:
            if (visited := visited + 1) % SLICE == 0:
                yield
            if isinstance(item, str):
                texts.append(item)
            elif isinstance(item, dict):
                unfinished.append(chain.from_iterable(item.items()))
                break
            elif isinstance(item, (list, tuple)):
                unfinished.append(iter(item))
                break
            elif isinstance(item, bytes):
                texts.append(item.decode("utf-8", "replace"))
            elif item is not None and not isinstance(item, bool):
                texts.append(str(item))
        else:
            unfinished.pop()
    return texts
