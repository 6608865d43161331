"""Routes to files: the methods of ``space.files`` over HTTP.

``node.http.keyed_files`` gives an ``Idempotency-Key`` to the commit that completes a change.
"""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import Annotated, Any, Final, Literal

from aiohttp import web
from pydantic import Field, GetPydanticSchema

from crdtmem.api.files.files import Files, listing_entry
from crdtmem.api.files.paths import file_path
from crdtmem.api.files.records import FileInfo
from crdtmem.api.versions import KeyHistory
from crdtmem.errors import InvalidToken, InvalidValue
from crdtmem.node.http.backend import RequestBackend, session_of
from crdtmem.node.http.exchange import HttpExchange
from crdtmem.node.http.keyed_files import change_once
from crdtmem.node.http.keyed_requests import answering
from crdtmem.node.http.models.requests import Body, QueryModel
from crdtmem.node.http.models.responses import AnswerModel, DotText, Gap
from crdtmem.node.http.routes.values import PAST_REFUSALS, READ_HEADERS, WRITING, ReadQuery
from crdtmem.node.http.routing import Route

_FILES: Final = "/v1/spaces/{space}/files"
_FILE: Final = f"{_FILES}/{{path}}"
_READING: Final[dict[str, Any]] = {"headers": READ_HEADERS, "refusals": PAST_REFUSALS | {409, 413}}
_QUICKLY_ENCODED: Final = 256 * 1024

_BYTES: Final = {
    "type": "object",
    "properties": {"$bytes": {"type": "string"}},
    "required": ["$bytes"],
    "additionalProperties": False,
}
Content = Annotated[
    Any,
    # Pydantic 2.9 would write a field's default into the shared schema of a `WithJsonSchema`.
    GetPydanticSchema(get_pydantic_json_schema=lambda *_: {"anyOf": [{"type": "string"}, _BYTES]}),
    Field(description='A text, or bytes, which JSON writes as {"$bytes": base64}.'),
]
Limit = Annotated[int, Field(ge=1, le=10_000, description="The most items to return.")]
Cursor = Annotated[str, Field(description="The cursor of the previous page's answer.")]


class FileQuery(QueryModel):
    """The moment of a read."""

    as_of: str | None = Field(None, description=ReadQuery.model_fields["as_of"].description)


class FolderQuery(FileQuery):
    """A page of the files in a folder."""

    folder: str = Field("", description="Only the files in this folder, at any depth.")
    cursor: Cursor = ""
    limit: Limit = 1_000


class FileViewQuery(FileQuery):
    """The lines to show."""

    first: int = Field(1, ge=1, description="The first line, counted from 1.")
    last: int = Field(-1, ge=-1, description="The last line; -1 means the end.")


class FileHistoryQuery(QueryModel):
    """A page of a file's changes."""

    cursor: Cursor = ""
    limit: Limit = 1_000


class DeleteFileQuery(QueryModel):
    """The condition of a delete."""

    expect: str | None = Field(None, description="Refuse unless the file has this `hash`.")


class WriteFile(Body):
    """The whole content of a file."""

    content: Content
    base: Content | None = Field(
        None,
        description="The content that the writer started from. Only the difference is then "
        "written to a text, so that the changes of other writers stay. 409 if a binary file "
        "differs from it.",
    )


class CreateFile(Body):
    """Creates a file; 409 if a file or a folder has the path."""

    operation: Literal["create"]
    content: Content = ""


class ReplaceInFile(Body):
    """Replaces a passage of a text, which must occur exactly once."""

    operation: Literal["str_replace"]
    old: str
    new: str


class InsertInFile(Body):
    """Inserts a text after a line."""

    operation: Literal["insert"]
    line: int = Field(ge=0, description="Line 0 is before the first.")
    text: str


class RenameFile(Body):
    """Renames a file or a folder; 409 if the new path exists."""

    operation: Literal["rename"]
    new: str = Field(description="The new path.")


class PurgeFiles(Body):
    """Frees the memory of the deleted files in a folder."""

    operation: Literal["purge"]


FileChange = CreateFile | ReplaceInFile | InsertInFile | RenameFile | PurgeFiles


class FileAnswer(AnswerModel):
    """One file."""

    path: str
    id: str = Field(description="Stays the same when the file is renamed.")
    is_text: bool
    size: int | None = Field(description="In bytes; null like `hash`.")
    hash: str | None = Field(description="Null after a merge, until the next write.")


class FilesPage(AnswerModel):
    """Files, sorted by path; ``cursor`` begins the next page, null at the end."""

    files: list[FileAnswer]
    cursor: str | None


class FileContent(AnswerModel):
    """The content of a file."""

    content: Content
    hash: str | None = Field(description="For `expect` of a delete; null as in a listing.")


class FileView(AnswerModel):
    """A text with numbered lines, the size of a binary file, or two levels of a folder."""

    text: str


class FileVersionAnswer(AnswerModel):
    """One change of a file."""

    path: str
    exists: bool = Field(description="False if the change deleted the file.")
    size: int | None
    hash: str | None
    author: str
    region: str
    time_us: int
    dot: DotText = Field(description="Pass it as `as_of` to read this version.")


class FileVersions(AnswerModel):
    """Changes, oldest first; ``cursor`` begins the next page, null at the end."""

    versions: list[FileVersionAnswer]
    cursor: str | None
    missing: list[Gap] = Field(description="Ranges of deltas whose changes may be missing.")


class ChangedFiles(AnswerModel):
    """The outcome of a change."""

    file: FileAnswer | None = Field(description="The file whose content was written, or null.")
    purged: int = Field(description="The number of files that `purge` has removed.")
    repeated: bool = Field(description="True for a retry, which writes nothing and has no `file`.")


async def _files(exchange: HttpExchange, as_of: str | None = None) -> Files:
    """Return the files of the space in the path, to read them now or at a moment."""
    files = (await session_of(exchange)).space(exchange.space).files
    if (moment := await exchange.moment(as_of)) is None:
        return files
    await RequestBackend(exchange).wait_for(moment, timeout_ms=exchange.timeout_ms())
    return files.as_of(moment)


async def _reply_with_content(
    exchange: HttpExchange, name: str, content: str | bytes, **further: Any
) -> web.StreamResponse:
    reply = partial(exchange.reply, {name: content, **further})
    is_quick = len(content) <= _QUICKLY_ENCODED
    return reply() if is_quick else await exchange.face.node.runtime.compute(reply)


async def _list(exchange: HttpExchange, query: FolderQuery) -> web.StreamResponse:
    """Return a page of the files in a folder."""
    files = await _files(exchange, query.as_of)
    rest = await files._page(query.folder, query.cursor, query.limit + 1)
    page = rest[: query.limit]
    cursor = page[-1].path if len(rest) > len(page) else None
    return await exchange.reply_long({"files": [*map(asdict, page)], "cursor": cursor})


async def _read(exchange: HttpExchange) -> web.StreamResponse:
    """Return the content of a file."""
    files = await _files(exchange, exchange.query().as_of)
    records = await files._existing(file_path(exchange.key))
    content, hashed = await files.reader.content(records), listing_entry(records).hash
    return await _reply_with_content(exchange, "content", content, hash=hashed)


async def _view(exchange: HttpExchange, query: FileViewQuery) -> web.StreamResponse:
    """Return a file or a folder as a text for a model."""
    files = await _files(exchange, query.as_of)
    text = await files.view(exchange.key, lines=(query.first, query.last))
    return await _reply_with_content(exchange, "text", text)


async def _history(exchange: HttpExchange, query: FileHistoryQuery) -> web.StreamResponse:
    """Return a page of the changes of the files that are or were at a path."""
    versions = await (await _files(exchange)).history(exchange.key)
    dots = ["", *[version.dot for version in versions]]
    if query.cursor not in dots:
        raise InvalidToken("the cursor names no change of this file", hint="begin without one")
    rest = versions[dots.index(query.cursor) :]
    page = rest[: query.limit]
    cursor = page[-1].dot if len(rest) > len(page) else None
    gaps = KeyHistory([], cursor, [list(span) for span in versions.missing]).as_value()
    return await exchange.reply_long({**gaps, "versions": [*map(asdict, page)]})


def _content(exchange: HttpExchange, given: Any) -> str | bytes:
    content = exchange.plain(given)
    if not isinstance(content, str | bytes):
        raise InvalidValue(
            "a content is neither text nor bytes", hint='in JSON, bytes are {"$bytes": base64}'
        )
    return content


def _changed(exchange: HttpExchange, file: FileInfo | None) -> web.StreamResponse:
    return exchange.reply({"file": file and asdict(file), "purged": 0, "repeated": False})


async def _write(exchange: HttpExchange, body: WriteFile) -> web.StreamResponse:
    """Write a whole file."""
    content = _content(exchange, body.content)
    base = None if body.base is None else _content(exchange, body.base)
    write = partial(Files._write_or_refuse, path=exchange.key, content=content, base=base)
    return _changed(exchange, await change_once(exchange, write))


async def _change(exchange: HttpExchange, body: FileChange) -> web.StreamResponse:
    """Create, edit, rename or purge."""
    path = exchange.key
    if isinstance(body, PurgeFiles):
        purged = await change_once(exchange, partial(Files.purge, folder=path))
        return exchange.reply({"file": None, "purged": purged, "repeated": False})
    given = body.model_dump(exclude={"operation", "content"})
    if isinstance(body, CreateFile):
        given["content"] = _content(exchange, body.content)
    outcome = await change_once(
        exchange, lambda files: getattr(files, body.operation)(path, **given)
    )
    return _changed(exchange, outcome)


async def _delete(exchange: HttpExchange) -> web.StreamResponse:
    """Delete a file or a folder."""
    exchange.require_writer()
    delete = partial(Files.delete, path=exchange.key, expect=exchange.query().expect)
    return _changed(exchange, await change_once(exchange, delete))


_PAGING: Final = (
    "A page has 1,000 items, or up to 10,000 with `limit`. Each page costs the node as much as the "
    "full list."
)
_RETRYING: Final = "A retried change returns no `file`."
_WRITING: Final[dict[str, Any]] = {
    **WRITING,
    "repeat": answering({"file": None, "purged": 0, "repeated": True}),
}
_MERGING: Final = (
    "`PUT` with a `base`, the content that you edited, merges your text with other changes. Where "
    "they clash, yours leads, and the former text is kept as `NAME (conflict HASH).EXT`. A binary "
    "file that differs from `base` returns 409. The content and its `base` must fit in one request."
)
_DELETING: Final = (
    "`DELETE` with `?expect=HASH` returns 409 unless the hash matches. A merged file's `hash` is "
    "null until the next write."
)

ROUTES: Final = (
    Route(
        "GET", _FILES, "files_list", "List files.", _list, tag="files", answer=FilesPage,
        description=_PAGING, query=FolderQuery, **_READING,
    ),
    Route(
        "GET", _FILE, "files_read", "Read a file.", _read, tag="files", answer=FileContent,
        description="The file may have up to 64 MiB.", query=FileQuery, **_READING,
    ),
    Route(
        "PUT", _FILE, "files_write", "Write a whole file.", _write, tag="files",
        description=f"{_MERGING} {_RETRYING}", answer=ChangedFiles, body=WriteFile, **_WRITING,
    ),
    Route(
        "POST", _FILE, "files_change", "Create, edit or rename a file, or purge a folder.", _change,
        description=_RETRYING, tag="files", answer=ChangedFiles,
        body=Annotated[FileChange, Field(discriminator="operation")], **_WRITING,
    ),
    Route(
        "DELETE", _FILE, "files_delete", "Delete a file or a folder.", _delete, tag="files",
        description=f"{_DELETING} {_RETRYING}", answer=ChangedFiles, query=DeleteFileQuery,
        **_WRITING,
    ),
    Route(
        "GET", f"{_FILE}/view", "files_view", "Show a file or a folder to a model.", _view,
        tag="files", answer=FileView, query=FileViewQuery, **_READING,
    ),
    Route(
        "GET", f"{_FILE}/history", "files_history", "List the changes of a file.", _history,
        description=_PAGING, tag="files", answer=FileVersions, query=FileHistoryQuery, **_READING,
    ),
)  # fmt: skip
