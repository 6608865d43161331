"""Splits texts into terms, exactly as the lexical index in SQLite does.

An FTS5 table in memory serves as the tokenizer, so there is no second implementation of Porter's
stemmer that could differ. The process has one such table, because a connection takes more memory
than the index of a hundred facts. Terms are bytes: the stemmer may cut a character in two.

Invariant: the table is empty between two calls.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Sequence
from threading import Lock
from typing import Any, Final

from crdtmem.common.ownership import in_children
from crdtmem.recall.query_terms import words
from crdtmem.store.error_translation import translated
from crdtmem.store.sqlite.connection import SqliteConnection

TOKENIZER: Final = "\"porter unicode61 categories 'L* N* Co Mn Mc'\""
"""The option ``tokenize`` of FTS5. Marks belong to a word, since they are the vowels of Hindi."""

_CACHED_WORDS: Final = 8_192
_CACHED_LETTERS: Final = 32
_SCHEMA: Final = f"""
CREATE VIRTUAL TABLE texts USING fts5(text, content='', columnsize=0, tokenize={TOKENIZER});
CREATE VIRTUAL TABLE terms USING fts5vocab(texts, 'instance');
"""


class _Tokenizer:
    """The table that splits texts; it is made at the first use. Any thread may call it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._database: sqlite3.Connection | None = None
        in_children(self)

    def after_fork(self) -> None:
        """Begin anew in a child, since a thread of the parent may have been using the table."""
        self._lock, self._database = Lock(), None

    def terms(self, texts: Sequence[str]) -> list[list[bytes]]:
        found: list[list[bytes]] = [[] for _ in texts]
        with self._lock, translated("splitting texts into terms", ":memory:"):
            database = self._database = self._database or _connect()
            database.execute("BEGIN")
            try:
                database.executemany(
                    "INSERT INTO texts(rowid, text) VALUES(?, ?)", enumerate(texts)
                )
                # An accent without a letter is a token without a term.
                asked = "SELECT doc, CAST(term AS BLOB) FROM terms WHERE term > '' ORDER BY offset"
                for number, term in database.execute(asked).fetchall():
                    found[number].append(term)
            finally:
                database.rollback()
        return found


def _connect() -> sqlite3.Connection:
    database = sqlite3.connect(
        ":memory:", isolation_level=None, check_same_thread=False, factory=SqliteConnection
    )
    database.execute("PRAGMA temp_store=MEMORY")
    database.executescript(_SCHEMA)
    return database


_SHARED: Final = _Tokenizer()


def terms_of(texts: Sequence[str]) -> list[list[bytes]]:
    """Return the terms of each text, in their order. Raises ``StoreError``."""
    return _SHARED.terms(texts) if texts else []


_SPACED: Final[dict[str, bytes]] = {}
"""The terms of recent words, each followed by a space. Emptied when it is full."""


def spaced_terms(texts: Sequence[str]) -> list[bytes]:
    """Return the terms of each text, with a space between them and at both ends.

    No term spans a space, so only words that are not cached go to SQLite. Raises ``StoreError``.
    """
    # Without capitals and punctuation, which the tokenizer drops too, more words are cached.
    by_text = [words(text) if text.isascii() else text.split(" ") for text in texts]
    try:
        return [b" " + b"".join(map(_SPACED.__getitem__, each)) for each in by_text]
    except KeyError:
        spaced = _spaced(set().union(*by_text))
        return [b" " + b"".join(map(spaced.__getitem__, each)) for each in by_text]


def terms_in(text: str) -> list[bytes]:
    """Return the terms of one text, in order. Raises ``StoreError``."""
    if text.isascii():
        cached: list[Any] = [*map(_SPACED.get, words(text))]
        if None not in cached:
            return b"".join(cached).split()
    return spaced_terms([text])[0].split()


def terms_of_words(asked: Sequence[str]) -> list[list[bytes]]:
    """Return the terms of each word of a question: nearly always one. Raises ``StoreError``."""
    spaced = _spaced(asked)
    return [spaced[word].split() for word in asked]


def _spaced(wanted: Collection[str]) -> dict[str, bytes]:
    spaced = {word: held for word in wanted if (held := _SPACED.get(word)) is not None}
    if len(spaced) == len(wanted):
        return spaced
    new = [word for word in wanted if word not in spaced]
    for word, terms in zip(new, terms_of(new), strict=True):
        spaced[word] = b" ".join([*terms, b""])
        if len(word) <= _CACHED_LETTERS:
            if len(_SPACED) >= _CACHED_WORDS:
                _SPACED.clear()
            _SPACED[word] = spaced[word]
    return spaced
