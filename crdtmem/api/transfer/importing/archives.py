"""Finds the conversations in a download of ChatGPT or Claude: a zip archive, or its folder.

They are in ``conversations.json``, or in numbered files such as ``conversations-000.json``. An
archive of OpenAI's privacy portal has them in further archives. Nothing is unpacked to disk.
"""

from __future__ import annotations

import re
import zipfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, Final, NamedTuple

from crdtmem.errors import InvalidValue

_CONVERSATIONS: Final = re.compile(r"conversations(-\d+)?\.json", re.IGNORECASE)
_INNER_ARCHIVE: Final = re.compile(r"conversations.*\.zip", re.IGNORECASE)
_MOST_INNER_ARCHIVES: Final = 1_000
_ZIP: Final = b"PK\x03\x04"


class PackedFile(NamedTuple):
    """A file of conversations. ``path`` begins with that of its download."""

    path: Path
    size_bytes: int
    open: Callable[[], IO[bytes]]


class Download(NamedTuple):
    """The files of conversations in their order, and the number of other files."""

    files: list[PackedFile]
    others: int


def is_download(path: Path) -> bool:
    """Return whether a path is a folder or a zip archive. A pipe is not read."""
    if str(path) == "-" or not path.is_file():
        return str(path) != "-" and path.is_dir()
    with path.open("rb") as file:
        return file.read(len(_ZIP)) == _ZIP


@contextmanager
def opened_download(path: Path) -> Iterator[Download]:
    """Open a download. Raises ``InvalidValue`` if it is damaged, or has no conversations."""
    with ExitStack() as stack:
        if path.is_dir():
            kind, hint = "a folder", "name the files to import"
            listed = [
                PackedFile(one, one.stat().st_size, partial(_open, one))
                for one in path.iterdir()
                if one.is_file()
            ]
        else:
            kind, hint = "a zip archive or a spreadsheet", "unpack it, or save the sheet as CSV"
            listed = _members(PackedFile(path, 0, partial(_open, path)), stack)
        inner = [one for one in listed if _INNER_ARCHIVE.fullmatch(one.path.name)]
        for archive in inner[:_MOST_INNER_ARCHIVES]:
            listed.remove(archive)
            listed += _members(archive, stack)
        files = [one for one in listed if _CONVERSATIONS.fullmatch(one.path.name)]
        if not files:
            message = f"{path} cannot be read: it is {kind} without conversations.json"
            raise InvalidValue(message, hint=hint, path=str(path))
        yield Download(sorted(files, key=lambda one: one.path), len(listed) - len(files))


def _open(path: Path) -> IO[bytes]:
    return path.open("rb")


def _members(archive: PackedFile, stack: ExitStack) -> list[PackedFile]:
    """Return the files in an archive, which stays open as long as the ``stack``."""
    try:
        opened = stack.enter_context(zipfile.ZipFile(stack.enter_context(archive.open())))
    except (zipfile.BadZipFile, RuntimeError, UnicodeDecodeError) as error:
        raise InvalidValue(
            f"{archive.path} is a zip archive that is damaged or incomplete",
            hint="download it again, or unpack it with another program",
            path=str(archive.path),
        ) from error

    def open_member(member: zipfile.ZipInfo) -> IO[bytes]:
        try:
            return opened.open(member.filename)
        except RuntimeError as error:  # A password, or an unknown method of compression.
            message = f"{archive.path} cannot be read: {error}"
            raise InvalidValue(message, hint="unpack it", path=str(archive.path)) from error

    return [
        PackedFile(
            archive.path / PurePosixPath(one.filename.replace("\\", "/").lstrip("/")),
            one.file_size,
            partial(open_member, one),
        )
        for one in opened.infolist()
        if not one.is_dir()
    ]
