"""Keeps the files of Claude's memory tool in a space, for the Anthropic SDK.

Pass ``MemoryTool(memory.space("ada").files)`` as a tool to the ``tool_runner`` of an ``Anthropic``
client, or ``AsyncMemoryTool`` to that of an ``AsyncAnthropic``. Both are the SDK's abstract memory
tool. Their answers have the words of the SDK's own tool for local files; errors are the SDK's
``ToolError``, which the model sees and can react to.

The tool's paths begin with ``/memories``, which is the root of the space's files.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import wraps
from typing import Any, Final, cast

from anthropic.lib.tools import BetaAbstractMemoryTool, BetaAsyncAbstractMemoryTool, ToolError

from crdtmem.api.files import FileInfo, Files
from crdtmem.api.session import Session
from crdtmem.errors import ConditionFailed, CrdtmemError, InvalidValue, UnknownName
from crdtmem.synchronous.handles import SyncFiles
from crdtmem.synchronous.reach import call_for

_ROOT: Final = "/memories"
_LEVELS: Final = 2
_NUMBER_WIDTH: Final = 6
_NEEDED: Final = {
    "view": ("path",),
    "create": ("path", "file_text"),
    "str_replace": ("path", "old_str"),
    "insert": ("path", "insert_line", "insert_text"),
    "delete": ("path",),
    "rename": ("old_path", "new_path"),
}
"""The parameters of each command; the SDK passes on what the model leaves out as ``None``."""


def _fails_over[Method: Callable[..., Awaitable[str]]](method: Method) -> Method:
    """Run a method of ``AsyncMemoryTool`` at a node that has the tool's writes to its space."""

    @wraps(method)
    async def call(tool: AsyncMemoryTool, *args: Any, **named: Any) -> str:
        files = tool._files

        def at(memory: Any) -> Awaitable[str]:
            served = tool
            if memory is not files._backend:
                served = copy(tool)
                served._files = _files_at(memory, files)
            return method(served, *args, **named)

        return await call_for(files._backend, _ROOT, files._space, at)

    return cast("Method", call)


class AsyncMemoryTool(BetaAsyncAbstractMemoryTool):
    """Claude's memory tool over the files of a space, for an ``AsyncAnthropic`` client.

    It works like ``MemoryTool``, but ``files`` is the ``space.files`` of a ``Memory`` or of a
    client from ``connect``. Any other object raises ``InvalidValue``.
    """

    def __init__(self, files: Files, **options: Any) -> None:
        _require_files(files, Files, "a Memory or a client")
        super().__init__(**options)
        self._files = files

    async def execute(self, command: Any) -> str:
        """Carry out a command of the model: see ``MemoryTool.execute``."""
        with _as_tool_errors(command):
            return cast("str", await super().execute(command))

    @_fails_over
    async def view(self, command: Any) -> str:
        """Return a file with numbered lines, or the listing of a folder, two levels deep."""
        path = _path(command.path)
        listed = await self._files.list(path)
        if not path or (listed and not await self._is_file(path)):
            return _folder(command.path, path, listed)
        lines = (await self._text(command.path)).split("\n")
        first, last = command.view_range or (1, -1)
        first = max(1, first)
        shown = _numbered(lines, first, len(lines) if last == -1 else last)
        return f"Here's the content of {command.path} with line numbers:\n{shown}"

    @_fails_over
    async def create(self, command: Any) -> str:
        """Create a file; an existing one is refused."""
        await self._files.create(_file_path(command.path), command.file_text)
        return f"File created successfully at: {command.path}"

    @_fails_over
    async def str_replace(self, command: Any) -> str:
        """Replace a passage that occurs exactly once."""
        text, old, new = await self._text(command.path), command.old_str, command.new_str or ""
        at = _occurrences(text, old)
        if not at:
            raise ToolError(
                f"No replacement was performed, old_str `{old}` did not appear verbatim in "
                f"{command.path}."
            )
        if len(at) > 1:
            lines = ", ".join([str(text.count("\n", 0, place) + 1) for place in at])
            raise ToolError(
                f"No replacement was performed. Multiple occurrences of old_str `{old}` in lines: "
                f"{lines}. Please ensure it is unique"
            )
        await self._files.str_replace(_path(command.path), old, new)
        line = text.count("\n", 0, at[0]) + 1
        shown = _numbered(text.replace(old, new).split("\n"), max(1, line - 2), line + 2)
        return (
            "The memory file has been edited. Here is the snippet showing the change (with line "
            f"numbers):\n{shown}"
        )

    @_fails_over
    async def insert(self, command: Any) -> str:
        """Insert lines after a line."""
        text = command.insert_text.rstrip("\n")
        old = await self._text(command.path)
        lines = old.removesuffix("\n").count("\n") + 1 if old else 0
        if not 0 <= command.insert_line <= lines:
            raise ToolError(
                f"Invalid `insert_line` parameter: {command.insert_line}. "
                f"It should be within the range [0, {lines}]."
            )
        await self._files.insert(_path(command.path), command.insert_line, text)
        return f"The file {command.path} has been edited."

    @_fails_over
    async def delete(self, command: Any) -> str:
        """Delete a file or a folder."""
        await self._files.delete(_file_path(command.path))
        return f"Successfully deleted {command.path}"

    @_fails_over
    async def rename(self, command: Any) -> str:
        """Rename a file or a folder."""
        await self._files.rename(_file_path(command.old_path), _file_path(command.new_path))
        return f"Successfully renamed {command.old_path} to {command.new_path}"

    async def clear_all_memory(self) -> str:
        """Delete all files of the space. Their earlier versions stay in its history."""
        with _as_tool_errors():
            return await self._clear()

    @_fails_over
    async def _clear(self) -> str:
        for file in await self._files.list():
            await self._files.delete(file.path)
        return "All memory cleared"

    async def _is_file(self, path: str) -> bool:
        """Return whether a file exists at a path.

        The path may be a directory as well, if two machines created one of each concurrently.
        """
        return any(one.record.exists for one in await self._files.reader.at(path))

    async def _text(self, path: str) -> str:
        try:
            content = await self._files.read(_path(path))
        except UnknownName:
            if not await self._files.list(_path(path)):
                raise
            raise ToolError(f"{path} is a folder. Name a file in it.") from None
        if isinstance(content, bytes):
            raise ToolError(f"{path} is a binary file. This command needs a text file.")
        return content


class MemoryTool(BetaAbstractMemoryTool):
    """Claude's memory tool over the files of a space, for an ``Anthropic`` client.

    The model sees the files below ``/memories``. They are replicated like all data of the space,
    and concurrent edits of one text are merged.

    - ``files`` is the ``space.files`` of a ``SyncMemory`` or of ``connect_sync()``. Any other
      object raises ``InvalidValue``; for an asynchronous memory, use ``AsyncMemoryTool``.
    - ``options`` are passed on to the SDK's ``BetaAbstractMemoryTool``.

    ```python
    tool = MemoryTool(memory.space("ada").files)
    runner = client.beta.messages.tool_runner(tools=[tool], ...)
    ```
    """

    def __init__(self, files: SyncFiles, **options: Any) -> None:
        _require_files(files, SyncFiles, "a SyncMemory or connect_sync()")
        super().__init__(**options)
        self._files = files
        self._tool = AsyncMemoryTool(files._inner, **options)

    def _run(self, call: Callable[[], Awaitable[str]]) -> str:
        return cast("str", self._files._run_anywhere(call))

    def execute(self, command: Any) -> str:
        """Carry out a command of the model, and return the text that the model gets back.

        The commands are ``view``, ``create``, ``str_replace``, ``insert``, ``delete`` and
        ``rename``. A refusal raises the SDK's ``ToolError``, whose message tells the model what to
        do instead.
        """
        return self._run(lambda: self._tool.execute(command))

    # The SDK calls ``execute`` alone; programs may call each verb.
    view = create = str_replace = insert = delete = rename = execute

    def clear_all_memory(self) -> str:
        """Delete all files of the space. Their earlier versions stay in its history."""
        return self._run(self._tool.clear_all_memory)


def _files_at(standby: Any, files: Files) -> Files:
    """Return the same files at another client, with the write options of their session."""
    session = getattr(files.writer._commit, "__self__", None)
    if not isinstance(session, Session):
        return files  # The files of a transaction or of the past are only read, at their client.
    commit = Session(standby, session.options)._commit_steps
    return Files(
        standby, files._space, commit, trust=session.options.trust, about=files.writer.about
    )


def _require_files(files: object, wanted: type, source: str) -> None:
    """Raise ``InvalidValue`` for anything else, before a call of the model fails."""
    if not isinstance(files, wanted):
        raise InvalidValue(
            f"files must be the {wanted.__name__} of a space, not {type(files).__name__}",
            hint=f'pass memory.space("ada").files of {source}',
        )


@contextmanager
def _as_tool_errors(command: Any = None) -> Iterator[None]:
    """Convert crdtmem's errors into the SDK's ``ToolError``, whose message the model sees.

    The model does not know crdtmem's API, so the message refers to the tool's commands and paths.
    """
    path = getattr(command, "old_path", None) or getattr(command, "path", "")
    name = getattr(command, "command", "")
    missing = [one for one in _NEEDED.get(name, ()) if getattr(command, one, None) is None]
    if missing:
        raise ToolError(f"The command {name} needs `{'` and `'.join(missing)}`.")
    try:
        yield
    except UnknownName as error:
        raise ToolError(
            f"The path {path} does not exist. Please provide a valid path; view {_ROOT} lists them."
        ) from error
    except CrdtmemError as error:
        if "file" in error.details:
            raise ToolError(
                f"{_ROOT}/{error.details['file']} is a file, so no other file can lie in it. "
                "Choose another name, or rename that file first."
            ) from error
        if isinstance(error, ConditionFailed) and command.command in ("create", "rename"):
            taken = getattr(command, "new_path", path)
            raise ToolError(
                f"{taken} already exists. Edit it with str_replace or insert, or delete it first."
            ) from error
        hint = f" ({error.hint})" if error.hint else ""
        raise ToolError(f"{error.message}{hint}") from error


def _path(typed: str) -> str:
    """Return the path in the space. Raises ``ToolError`` for one outside of ``/memories``."""
    if typed != _ROOT and not typed.startswith(f"{_ROOT}/"):
        raise ToolError(f"Path must start with {_ROOT}, got: {typed}")
    return typed.removeprefix(_ROOT).lstrip("/")


def _file_path(typed: str) -> str:
    """Return the path of what may be created, deleted or renamed, which ``/memories`` may not."""
    path = _path(typed)
    if not path:
        raise ToolError(f"{_ROOT} itself cannot be changed. Name a file or folder in it.")
    return path


def _occurrences(text: str, part: str) -> list[int]:
    """Return the offsets at which ``part`` occurs in ``text``, including overlapping matches."""
    found: list[int] = []
    at = text.find(part) if part else -1
    while at >= 0:
        found.append(at)
        at = text.find(part, at + 1)
    return found


def _numbered(lines: Sequence[str], first: int, last: int) -> str:
    shown = enumerate(lines[first - 1 : last], first)
    return "\n".join([f"{number:{_NUMBER_WIDTH}}\t{line}" for number, line in shown])


def _folder(typed: str, path: str, files: Sequence[FileInfo]) -> str:
    """Return the files and folders in a folder, two levels deep, with their sizes."""
    skipped = len(path) + 1 if path else 0
    sizes: dict[str, int] = {}
    for file in files:
        names = file.path[skipped:].split("/")
        if any(name.startswith(".") for name in names):
            continue
        for depth in range(min(len(names), _LEVELS) + 1):
            end = "/" if 0 < depth < len(names) else ""
            name = "/".join([*filter(None, [path]), *names[:depth]]) + end
            sizes[name] = sizes.get(name, 0) + (file.size or 0)
    lines = [f"{_size(sizes.pop(path, 0))}\t{typed}"]
    lines += [f"{_size(size)}\t{_ROOT}/{name}" for name, size in sorted(sizes.items())]
    return (
        f"Here're the files and directories up to 2 levels deep in {typed}, excluding hidden "
        "items:\n" + "\n".join(lines)
    )


def _size(size_bytes: int) -> str:
    """Return a size as the SDK's own tool writes it: ``512B``, ``1.5K``."""
    size: float = size_bytes
    for unit in "BKMG":
        if size < 1024 or unit == "G":
            return f"{size:.1f}".removesuffix(".0") + unit
        size /= 1024
    return ""
