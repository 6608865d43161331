"""Reads a file into values: lines of JSON, one JSON document, or a table of facts.

Gzip, a byte-order mark and UTF-16 are recognised by the first bytes. Values are read one at a time,
so a file may be larger than memory, and a small archive takes no more than one value may hold. A
file in another known format is refused with the name of that format.
"""

from __future__ import annotations

import codecs
import csv
import gzip
import io
import json
import re
import sys
import zipfile
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, NoReturn

from crdtmem.api.transfer.importing.archives import is_download, opened_download
from crdtmem.api.transfer.importing.json_document import JsonDocument, reject_json_constant
from crdtmem.common.text_files import encoding_of, pasted_cause
from crdtmem.errors import CrdtmemError, InvalidValue, LimitExceeded

LINE_BYTES: Final = 16 * 1024 * 1024
"""The longest value: a line, an item of a JSON document, or a row of a table.

A longer one is refused before memory is allocated for it.
"""

VALUE_PARTS: Final = 1_000_000
"""Most items, members and cells of one value: each takes memory, even if it is one character."""

Progress = Callable[[int, int], None]
"""Called with (bytes read, bytes of the file)."""

_PROGRESS_LINES: Final = 200
_PEEKED_BYTES: Final = 4_096
_GZIP: Final = b"\x1f\x8b"
_OTHER_FORMATS: Final = (
    (b"PK\x03\x04", "a zip archive", "name its file in place of a pipe, or unpack it"),
    (b"SQLite format 3\0", "an SQLite database", "export what it holds as JSON lines or CSV"),
    (b"PAR1", "a Parquet file", "write its table as JSON lines"),
    (b"%PDF", "a PDF document", "write its facts as CSV or JSON lines"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "unpack it, or compress it with gzip"),
    (b"BZh", "compressed with bzip2", "unpack it, or compress it with gzip"),
    (b"\xfd7zXZ", "compressed with xz", "unpack it, or compress it with gzip"),
    (b"\x80\x04", "a Python pickle", "write its objects as JSON lines"),
    (b"\x80\x05", "a Python pickle", "write its objects as JSON lines"),
)
_CHAT_LINE: Final = re.compile(
    r"^\W{0,2}\d{1,4}[./-]\d{1,2}[./-]\d{1,4},? \d{1,2}[:.]\d{2}.{0,12}?(\]| -) "
)
_TURNS: Final = 'write lines like {"session": 1, "id": 1, "speaker": "Ann", "text": "…"}'
_DELIMITERS: Final = ",;\t|"
_HEADER_LINES: Final = 20
"""A table's header is one of its first lines."""

_TABLES: Final = (".csv", ".tsv")


class Value(NamedTuple):
    """One value of a file, with the number of its line, or of its item if ``in_document``.

    ``member`` names the list that an item comes from, in an object too long for one value. Instead
    of a body, an item of a document may have an ``error``. ``file`` is the value's file within a
    download, whose last value only counts the ``other_files``.
    """

    number: int
    body: dict[str, Any]
    in_document: bool = False
    is_row: bool = False
    member: str = ""
    error: CrdtmemError | None = None
    file: Path | None = None
    other_files: int = 0


def read_values(
    path: Path,
    progress: Progress | None,
    encoding: str | None,
    columns: frozenset[str],
    lists: Collection[str] = (),
) -> Iterator[Value]:
    """Yield the values of a file or of a download (``archives``); ``-`` is standard input.

    The header of a table of facts has at least one of ``columns``. Of an object that is too long
    for one value, the items of its members ``lists`` are values. Raises ``InvalidValue`` for a
    file that cannot be read and for a line that is not a JSON object, ``LimitExceeded`` for a value
    over ``LINE_BYTES`` or ``VALUE_PARTS``; the message and ``details`` name file and line.
    """
    report = progress or (lambda _done, _total: None)
    with _reading(path):
        if not is_download(path):
            with _opened(path) as (raw, size_bytes):
                for value in _values_in(path, raw, encoding, columns, lists):
                    if value.in_document or value.number % _PROGRESS_LINES == 0:
                        report(raw.tell() if size_bytes else 0, size_bytes)
                    yield value
            report(size_bytes, size_bytes)
            return
        with opened_download(path) as (files, others):
            done, size_bytes = 0, sum(file.size_bytes for file in files)
            for file in files:
                with file.open() as opened:
                    raw = io.BufferedReader(opened)  # type: ignore[arg-type]
                    for value in _values_in(file.path, raw, encoding, columns, lists):
                        report(done + raw.tell(), size_bytes)
                        yield value._replace(file=file.path)
                done += file.size_bytes
            report(size_bytes, size_bytes)
            if others:
                yield Value(0, {}, other_files=others)


def _values_in(
    path: Path,
    raw: io.BufferedReader,
    encoding: str | None,
    columns: frozenset[str],
    lists: Collection[str],
) -> Iterator[Value]:
    packed = raw.peek(2)[:2] == _GZIP
    plain: Any = io.BufferedReader(gzip.GzipFile(fileobj=raw)) if packed else raw
    return _Reader(path, _as_utf8(path, plain, encoding), columns, lists).values()


@contextmanager
def _opened(path: Path) -> Iterator[tuple[io.BufferedReader, int]]:
    if str(path) == "-":
        yield sys.stdin.buffer, 0  # type: ignore[misc]
        return
    with path.open("rb") as raw:
        yield raw, path.stat().st_size


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except (EOFError, zlib.error, gzip.BadGzipFile, zipfile.BadZipFile) as error:
        raise InvalidValue(
            f"{path} is damaged: {error}", hint="fetch the file again", path=str(path)
        ) from error
    except OSError as error:
        raise InvalidValue(
            f"{path} cannot be read: {error.strerror or error}",
            hint="check the path",
            path=str(path),
        ) from error


# ------------------------------------------------------------------ bytes


def _as_utf8(path: Path, stream: io.BufferedReader, encoding: str | None) -> io.BufferedReader:
    """Return a stream of UTF-8 without a byte-order mark; refuse known binary formats."""
    start = stream.peek(_PEEKED_BYTES)[:_PEEKED_BYTES]
    for magic, name, hint in _OTHER_FORMATS:
        if start.startswith(magic):
            raise InvalidValue(f"{path} is {name}, not text", hint=hint, path=str(path))
    found = encoding_of(start, encoding)
    if codecs.lookup(found).name == "utf-8" and (b"\r" not in start or b"\n" in start):
        return stream
    return io.BufferedReader(_Recoded(path, stream, found))


class _Recoded(io.RawIOBase):
    """A stream that converts text in any encoding to UTF-8 with line feeds."""

    def __init__(self, path: Path, stream: BinaryIO, encoding: str) -> None:
        self._path = path
        self._stream = stream
        self._encoding = encoding
        decoder = codecs.getincrementaldecoder(encoding)()
        self._decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
        self._ready = b""
        self._ended = False

    def readable(self) -> bool:
        """Return ``True``."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Fill a buffer with UTF-8; returns the number of bytes, 0 at the end."""
        while not self._ready and not self._ended:
            part = self._stream.read(1 << 16)
            self._ended = not part
            try:
                self._ready = self._decoder.decode(part, self._ended).encode()
            except UnicodeError as error:
                name = self._encoding.removesuffix("-sig").upper()
                raise InvalidValue(
                    f"{self._path} is not {name}: {error}",
                    hint="save it as UTF-8, or name its encoding with --encoding",
                    path=str(self._path),
                ) from error
        count = min(len(buffer), len(self._ready))
        buffer[:count] = self._ready[:count]
        self._ready = self._ready[count:]
        return count


# ------------------------------------------------------------------ text


class _Reader:
    """Reads the values of one stream of UTF-8."""

    def __init__(
        self, path: Path, stream: io.BufferedReader, columns: frozenset[str], lists: Collection[str]
    ) -> None:
        self._path = path
        self._stream = stream
        self._columns = columns
        self._lists = lists

    def values(self) -> Iterator[Value]:
        """Yield the values, in the form of the first line that is not empty."""
        lines = self._lines(is_first=True)
        first = next(lines, None)
        if first is None:
            return
        number, line = first
        start = line.lstrip()[:_PEEKED_BYTES].decode(errors="replace")
        if start[0] == "[" and not _CHAT_LINE.match(start):
            yield from self._items(self._document(number, line))
            return
        if len(line) > LINE_BYTES:
            if start[0] != "{":
                self._raise_limit_exceeded(number, f"is longer than {LINE_BYTES} bytes")
            yield from self._object_document(number, line)
            return
        text = self._decoded(number, line).strip()
        if start[0] != "{" and not _is_json(text):
            yield from self._rows(number, line)
            return
        try:
            value = self._line(number, text.encode())
        except CrdtmemError:
            if start[0] != "{":
                raise
            # The object may go on in later lines; if it is malformed, the document says where.
            yield from self._object_document(number, line)
            return
        yield value
        for number, line in lines:
            yield self._line(number, line)

    def _lines(self, *, is_first: bool = False) -> Iterator[tuple[int, bytes]]:
        """Yield the lines that are not empty; of a first one that is too long, the beginning."""
        number = 0
        while line := self._stream.readline(LINE_BYTES + 1):
            number += 1
            is_blank = not line.strip()
            if len(line) > LINE_BYTES and (is_blank or not is_first):
                self._raise_limit_exceeded(number, f"is longer than {LINE_BYTES} bytes")
            if not is_blank:
                yield number, line
                is_first = False

    def _check(
        self, number: int, text: str, held: tuple[int, int] = (0, 0), signs: str = "[{,"
    ) -> tuple[int, int]:
        """Return the length and number of parts of a value; raise ``LimitExceeded`` for too many.

        ``held`` are those of its part before ``text``, and ``signs`` stand before parts.
        """
        length, parts = held[0] + len(text), held[1] + sum(map(text.count, signs))
        if length > LINE_BYTES:
            self._raise_limit_exceeded(number, f"is longer than {LINE_BYTES} bytes")
        if parts > VALUE_PARTS:
            self._raise_limit_exceeded(number, f"holds more than {VALUE_PARTS} items")
        return length, parts

    def _error(self, line: int, reason: str, hint: str) -> InvalidValue:
        """Return the error for a line."""
        path = str(self._path)
        return InvalidValue(f"{path}:{line} {reason}", hint=hint, path=path, line=line)

    def _raise_limit_exceeded(self, number: int, reason: str) -> NoReturn:
        hint = "split it into several values, such as one object a line"
        error = self._error(number, reason, hint)
        raise LimitExceeded(error.message, hint=hint, **error.details)

    def _line(self, number: int, line: bytes) -> Value:
        text = self._decoded(number, line)
        self._check(number, text)
        try:
            found = json.loads(text, parse_constant=reject_json_constant)
        except json.JSONDecodeError as error:
            cause = f"{error.msg} at column {error.colno}{pasted_cause(text, error.pos)}"
            self._refuse(number, f"is not JSON: {cause}", error)
        except (ValueError, RecursionError) as error:
            self._refuse(number, f"is not JSON: {error}", error)
        return Value(number, self._object(number, found))

    def _object(self, number: int, found: Any) -> dict[str, Any]:
        if type(found) is not dict:
            self._refuse(number, f"is a JSON {type(found).__name__}, not an object", None)
        return found

    def _decoded(self, number: int, line: bytes) -> str:
        try:
            return line.decode()
        except UnicodeDecodeError as error:
            self._raise_not_utf8(number, error.start, error)

    def _raise_not_utf8(self, line: int, byte: int, error: UnicodeDecodeError) -> NoReturn:
        hint = "save the file as UTF-8, or name its encoding, such as --encoding cp1252"
        raise self._error(line, f"is not UTF-8 at byte {byte}", hint) from error

    def _refuse(self, line: int, reason: str, error: Exception | None) -> NoReturn:
        hint = "write one JSON object on each line, or one JSON document"
        raise self._error(line, reason, hint) from error

    # -------------------------------------------------------------- documents

    def _document(self, number: int, start: bytes) -> JsonDocument:
        """Return the document that begins with some bytes in a line."""
        decoder = codecs.getincrementaldecoder("utf-8")()
        at, ready = number, start

        def read(count: int) -> str:
            nonlocal at, ready
            while True:
                part, ready = ready[:count] or self._stream.read(count), ready[count:]
                try:
                    text = decoder.decode(part, final=not part)
                except UnicodeDecodeError as error:
                    before = error.object[: error.start]
                    byte = error.start - before.rfind(b"\n") - 1
                    self._raise_not_utf8(at + before.count(b"\n"), byte, error)
                at += part.count(b"\n")
                if text or not part:
                    return text

        return JsonDocument(number, read, self._check, self._refuse)

    def _object_document(self, number: int, start: bytes) -> Iterator[Value]:
        """Yield a JSON document that is a single object.

        If the object exceeds the size limit, yield the items of its arrays one by one instead.
        """
        document = self._document(number, start)
        try:
            found = document.value()
        except LimitExceeded as error:
            yield from self._listed(document, error)
        else:
            document.end()
            yield Value(1, found, in_document=True)

    def _listed(self, document: JsonDocument, too_long: LimitExceeded) -> Iterator[Value]:
        number = 0
        for name in document.members():
            if name not in self._lists or document.peek_character() != "[":
                document.value()
                continue
            for item in document.items():
                number += 1
                body = item if type(item) is dict else {}
                yield Value(number, body, in_document=True, member=name)
        if not number:
            raise too_long
        document.end()

    def _items(self, document: JsonDocument) -> Iterator[Value]:
        for number, item in enumerate(document.items((LimitExceeded,)), 1):
            place, details = (
                f"{self._path}, item {number}",
                {"path": str(self._path), "line": number},
            )
            error: CrdtmemError | None = None
            if isinstance(item, LimitExceeded):
                reason = item.message.removeprefix(f"{self._path}:{item.details['line']} ")
                error = LimitExceeded(f"{place} {reason}", hint=item.hint, **details)
            elif type(item) is not dict:
                reason = f"is a JSON {type(item).__name__}, not an object"
                error = InvalidValue(
                    f"{place} {reason}", hint="write a list of JSON objects", **details
                )
            body = item if error is None else {}
            yield Value(number, body, in_document=True, error=error)
        document.end()

    # -------------------------------------------------------------- tables

    def _rows(self, number: int, line: bytes) -> Iterator[Value]:
        """Yield the rows of a table as dicts of text; refuse text that is not a table."""
        lines = self._text_lines(number, line)
        start = list(islice(lines, _HEADER_LINES))
        header = self._header(start)
        if header is None:
            self._refuse_text(number, "".join(start))
        skipped, delimiter = header
        held = 0, 0

        def counted() -> Iterator[str]:
            nonlocal held
            for at, text in enumerate(chain(start, lines), number):
                held = self._check(at, text, held, delimiter)
                yield text

        rows = csv.reader(counted(), delimiter=delimiter, strict=True)
        names: list[str] = []
        try:
            for row in rows:
                held = 0, 0
                at = number + rows.line_num - 1
                cells = [cell.strip() for cell in row]
                if rows.line_num <= skipped or not any(cells) or cells == ["```"]:
                    continue
                if not names:
                    names = [column_name(cell) for cell in cells]
                    self._check_names(at, names)
                    continue
                if any(cells[len(names) :]):
                    self._refuse_row(at, f"has {len(cells)} cells, the header {len(names)}")
                body = {name: cell for name, cell in zip(names, cells, strict=False) if name}
                yield Value(at, body, is_row=True)
        except csv.Error as error:
            self._refuse_row(number + rows.line_num - 1, f"is not a valid table row: {error}")

    def _text_lines(self, number: int, line: bytes) -> Iterator[str]:
        """Yield ``line`` and the rest of the file as text lines, with normalised line endings."""
        while line:
            if len(line) > LINE_BYTES:
                self._raise_limit_exceeded(number, f"is longer than {LINE_BYTES} bytes")
            text = self._decoded(number, line).replace("\r\n", "\n").replace("\r", "\n")
            yield from io.StringIO(text)
            number += 1
            line = self._stream.readline(LINE_BYTES + 1)

    def _header(self, lines: list[str]) -> tuple[int, str] | None:
        """Return the number of lines before the header, and the delimiter; ``None`` without one."""
        for skipped, line in enumerate(lines):
            for delimiter in _DELIMITERS:
                if delimiter not in line and self._path.suffix.lower() not in _TABLES:
                    continue
                cells = next(csv.reader([line], delimiter=delimiter), [])
                if not self._columns.isdisjoint(map(column_name, cells)):
                    return skipped, delimiter
        return None

    def _check_names(self, line: int, names: list[str]) -> None:
        for name in names:
            if name and names.count(name) > 1:
                self._refuse_row(line, f"has two columns called {name}")

    def _refuse_row(self, line: int, reason: str) -> NoReturn:
        raise self._error(line, reason, "quote cells that hold the delimiter or a line break")

    def _refuse_text(self, number: int, text: str) -> NoReturn:
        """Refuse text that is neither JSON nor a table of facts, with the name of its format."""
        suffix = self._path.suffix.lower()
        line, hint = "", "write one JSON object on each line"
        if any(_CHAT_LINE.match(line) for line in text.split("\n", 5)[:5]):
            name, hint = "is a chat export as text", _TURNS
        elif suffix in (".md", ".markdown") or re.match(r"#{1,6} ", text):
            name, hint = "is Markdown", "write a CSV with a column text, one fact a row"
        elif suffix in _TABLES:
            first = text.lstrip("\ufeff\n").partition("\n")[0]
            name = f"has no column that states a fact; its first row is {first!r:.100}"
            hint = "name its columns in the first row: text, or subject, predicate and object"
        else:
            name, line = f"is not JSON{pasted_cause(text.lstrip(' \t'), 0)}", f":{number}"
        raise InvalidValue(
            f"{self._path}{line} {name}", hint=hint, path=str(self._path), line=number
        )


def column_name(cell: str) -> str:
    """Return the normalised name of a column: ``Valid at`` becomes ``valid_at``."""
    return re.sub(r"[\s-]+", "_", cell.strip().strip("\ufeff").lower())


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError:
        return False
    return True
