"""Runs the commands, programs and files of a documentation page, in order.

Each fenced block is a step of a script. A page runs from top to bottom in an empty folder of its
own, whose ``.venv`` is this environment, so that commands work as they are printed. The words
after the fence say what a block is:

===========================  ===================================================
```` ```console ````         lines after ``$ `` are commands, what follows one is
                             its output: JSON must have the shown content, anything
                             else the shown words
```` ```bash ````            every line is a command; ``\\`` continues one
```` ```bash background ```` the commands are started, awaited until they have
                             printed a line, and stopped in the end by SIGTERM,
                             upon which they must leave with status 0
```` ```python ````          one program, run on its own
```` ```python notebook ```` the same, with ``await`` at the top level
```` ```python extra=X ````  the same, but needs the extra X: it is left to the
                             tests of that integration
```` ```text output ````     what the program before this block prints; compared
                             like the output of a command
```` ```toml file=NAME ````  a file, written as shown (also json, text, python, typescript)
```` ```text ````            not run; also ``json`` and ``toml`` without a mark
===========================  ===================================================

A page shows what a program really prints. Dates, ids, tokens and measurements differ between
runs, so each stands for any other of its kind (``_VARYING``). A line ``...`` stands for lines that
are left out of a long output. Released manuals also have ``...`` within lines, and ``…`` within
texts of JSON, which stand for any text.

A block of any other kind is an error: a typing mistake may not switch a test off. Ports of
127.0.0.1 are replaced by free ones throughout the page, so that pages can run beside each other
and beside real nodes. The two set-up lines are skipped: ``.ci/run`` runs them from a fresh clone.
"""

from __future__ import annotations

import contextlib
import doctest
import json
import os
import re
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.cluster import free_ports
from tests.support.waiting import wait_until

SET_UP_LINES = (
    "python3 -m venv .venv && .venv/bin/pip install -q . && .venv/bin/crdtmem demo",
    ".venv/bin/pip install -q '.[test]' && .venv/bin/pytest -q",
)

_SHOWN_ONLY = frozenset({"text", "json", "toml"})
_COMMANDS = frozenset({"bash", "console"})
_KINDS = _SHOWN_ONLY | _COMMANDS | {"python", "typescript"}
_MARKS = {
    "background": _COMMANDS,
    "extra=": frozenset({"python"}),
    "file=": _SHOWN_ONLY | {"python", "typescript"},
    "notebook": frozenset({"python"}),
    "output": frozenset({"text", "json"}),
}
"""Which kinds of blocks may have each mark."""

_AS_CELL = """
import ast, asyncio, pathlib, sys
source = pathlib.Path(sys.argv[1]).read_text(encoding="utf-8")
cell = compile(source, sys.argv[1], "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
asyncio.run(eval(cell, {"__name__": "__main__"}))
"""
"""Runs a program that awaits at its top level, as a notebook does."""

_PORT = re.compile(r"127\.0\.0\.1:([1-9]\d{3,4})\b")
_VARYING = {
    "time": r"\b20\d\d-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?)?|\b\d\d:\d\d:\d\d\b",
    "weekday": r"\b[MTWFS][a-z]{2,5}day(?= 20\d\d-)",
    "microseconds": r"\b1\d{15}\b",
    "context": r"\bc1\.[\w-]+",
    "observation": r"\bo1\.[\w-]+",
    "dot": r"\b[0-9a-f]{16}:\d+\b",
    "id": r"\b(?:[0-9a-f]{12,}|[0-9a-f]{8})\b",
    "port": r"(?<=127\.0\.0\.1:)\d+",
    "version": r"(?<![.\d])\d\.\d+\.\d+(?![.\d])",
    "measurement": r"[+-]?\b\d[\d,.]* (?:[mµ]?s|[KMG]iB|bytes|records|settings)\b",
    "folder": r"(?<![\w/])/(?:[\w.-]+/)+(?=[\w-]+\.db\b)",
}
"""What differs between two runs of a page, by its kind."""

_ANY_VARYING = re.compile("|".join(f"(?P<{kind}>{form})" for kind, form in _VARYING.items()))
_COMMAND_TIMEOUT_S = 400
"""Ends a command that hangs, before pytest's default limit, so that the failure names its line."""

_STOP_TIMEOUT_S = 15
_JOIN_TIMEOUT_S = 10
_LISTS_MEMBERS = "crdtmem members"


class ReadmeFailure(AssertionError):
    """A statement of a page is wrong. The message names its line."""


class Block(NamedTuple):
    """One fenced block."""

    line: int
    """Number of the line of its opening fence."""
    language: str
    marks: tuple[str, ...]
    """What follows the language: ``background``, ``output``, ``file=NAME``."""
    text: str


class Command(NamedTuple):
    """One command of a block, and the output shown below it (``""``: none is shown)."""

    line: int
    text: str
    shown: str


def blocks(text: str) -> Iterator[Block]:
    """Yield the fenced blocks of a Markdown text. Raises ``ReadmeFailure`` for an open fence."""
    opening: tuple[int, str, str] | None = None
    body: list[str] = []
    indentation = ""
    for number, line in enumerate(text.splitlines(), 1):
        fence = re.match(r"\s*(`{3,})\s*(.*?)\s*$", line)
        if opening is None:
            if fence is not None:
                opening, body = (number, fence[1], fence[2]), []
                indentation = line[: fence.start(1)]
        elif fence is not None and len(fence[1]) >= len(opening[1]) and not fence[2]:
            language, *marks = opening[2].split() or [""]
            # As Markdown has it: the body of a fence in a list is indented like the fence.
            rows = (row.removeprefix(indentation) for row in body)
            yield Block(opening[0], language, tuple(marks), "".join(f"{row}\n" for row in rows))
            opening = None
        else:
            body.append(line)
    if opening is not None:
        raise ReadmeFailure(f"line {opening[0]}: this fence is never closed")


def extra_of(block: Block) -> str:
    """Return the extra that a program needs, or an empty text."""
    return next((mark[6:] for mark in block.marks if mark.startswith("extra=")), "")


def commands(block: Block) -> list[Command]:
    """Return the commands of a ``bash`` or ``console`` block, without comments."""
    found: list[Command] = []
    continued = False
    for number, line in enumerate(block.text.splitlines(), block.line + 1):
        is_command = block.language == "bash" or line.startswith("$ ")
        text = line.removeprefix("$ ") if block.language == "console" else line
        if continued:
            last = found[-1]
            found[-1] = last._replace(text=f"{last.text[:-1]}{text.removeprefix('> ').lstrip()}")
        elif is_command and text.strip() and not text.lstrip().startswith("#"):
            found.append(Command(number, text, ""))
        elif not is_command:
            if not found:
                raise ReadmeFailure(f"line {number}: output before the first `$ `")
            found[-1] = found[-1]._replace(shown=f"{found[-1].shown}{line}\n")
        continued = bool(found) and found[-1].text.endswith("\\")
    return found


Interpreter = Callable[[str, Mapping[str, str]], str]
"""Runs a program with the variables of an environment, and returns its output."""


def run_page(text: str, folder: Path, interpreter: Interpreter | None = None) -> int:
    """Run every block of ``text`` in ``folder``; return the number of commands and programs.

    Raises ``ReadmeFailure``, with the line, for the first wrong statement.
    """
    (folder / ".venv").symlink_to(sys.prefix)
    environment = {
        **os.environ,
        "PATH": f"{sysconfig.get_path('scripts')}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(folder),
        "COLUMNS": "100",
        "NO_COLOR": "1",
    }
    if re.search(r"^listen =", text, re.MULTILINE) is None:
        # A node that is not told where to listen would take its usual port, which may be taken.
        environment["CRDTMEM_LISTEN"] = "127.0.0.1:0"
    with contextlib.ExitStack() as background:
        run = _Run(folder, environment, background, interpreter)
        return sum([run.block(block) for block in blocks(_with_free_ports(text))])


def _with_free_ports(text: str) -> str:
    """Return a page with each port replaced by a free one, the same at every place."""
    named = sorted(set(_PORT.findall(text)))
    free = dict(zip(named, free_ports(len(named)), strict=True))
    return re.sub(r"\b\d{4,5}\b", lambda found: str(free.get(found[0], found[0])), text)


class _Run:
    """One run of a page: its folder, its background commands, and the last output."""

    def __init__(
        self,
        folder: Path,
        environment: Mapping[str, str],
        background: contextlib.ExitStack,
        interpreter: Interpreter | None = None,
    ) -> None:
        self._interpreter = interpreter
        self._folder = folder
        self._environment = environment
        self._background = background
        self._program: Command | None = None
        self._printed = ""
        self._follows_integration = False

    def block(self, block: Block) -> int:
        """Run one block; return the number of its commands and programs."""
        program, self._program = self._program, None
        was_left, self._follows_integration = self._follows_integration, bool(extra_of(block))
        if was_left and "output" in block.marks:
            return 0  # The integration's test runs that program, and compares its output.
        files = [mark.removeprefix("file=") for mark in block.marks if mark.startswith("file=")]
        _check_marks(block, follows_program=program is not None)
        for name in files:
            (self._folder / name).write_text(block.text, encoding="utf-8")
        if "output" in block.marks:
            assert program is not None
            _compare(program._replace(shown=block.text), self._printed)
        if files or block.language in _SHOWN_ONLY or extra_of(block):
            return 0
        if block.language == "python":
            script = self._folder / f"snippet_{block.line}.py"
            script.write_text(block.text, encoding="utf-8")
            self._program = Command(block.line, script.name, "")
            if self._interpreter is not None:
                self._printed = self._interpreter(block.text, self._environment)
                return 1
            how = ["-c", _AS_CELL] if "notebook" in block.marks else []
            self._printed = self._run(block.line, [sys.executable, *how, script.name])
            return 1
        found = [command for command in commands(block) if command.text not in SET_UP_LINES]
        for command in found:
            if "background" in block.marks:
                running = _running(command, self._folder, self._environment)
                self._background.enter_context(running)
            else:
                self._console(command)
        return len(found)

    def _console(self, command: Command) -> None:
        """Run a command, and compare its output with the shown one."""
        shell = ["bash", "-euo", "pipefail", "-c", command.text]
        if command.text.startswith(_LISTS_MEMBERS):
            # A node is ready some tenths of a second before the others know it.
            with contextlib.suppress(AssertionError):
                wait_until(
                    lambda: not _difference_of(command, self._run(command.line, shell)),
                    "all members",
                    timeout_s=_JOIN_TIMEOUT_S,
                )
        _compare(command, self._run(command.line, shell))

    def _run(self, line: int, arguments: list[str]) -> str:
        try:
            done = subprocess.run(
                arguments,
                cwd=self._folder,
                env=self._environment,
                capture_output=True,
                text=True,
                stdin=subprocess.DEVNULL,
                timeout=_COMMAND_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise ReadmeFailure(
                f"line {line}: still running after {_COMMAND_TIMEOUT_S} s"
            ) from error
        if done.returncode != 0:
            raise ReadmeFailure(
                f"line {line}: {arguments[-1]!r} left with status {done.returncode}\n"
                f"{done.stdout}{done.stderr}"
            )
        return done.stdout


def _check_marks(block: Block, *, follows_program: bool) -> None:
    """Raise ``ReadmeFailure`` for an unknown kind of block, or an unknown mark."""
    if block.language not in _KINDS:
        raise ReadmeFailure(f"line {block.line}: a block of unknown kind {block.language!r}")
    for mark in block.marks:
        name, equals, _ = mark.partition("=")
        if block.language not in _MARKS.get(name + equals, ()):
            raise ReadmeFailure(f"line {block.line}: block marked {' '.join(block.marks)!r}")
    if block.language == "typescript" and not block.marks:
        raise ReadmeFailure(f"line {block.line}: TypeScript that is no file cannot be compiled")
    if "output" in block.marks and not follows_program:
        raise ReadmeFailure(f"line {block.line}: output of no program")


@contextlib.contextmanager
def _running(command: Command, folder: Path, environment: Mapping[str, str]) -> Iterator[None]:
    """Start a command, wait for its first line of output, and stop it at the end of the block.

    Its output goes to files, so that it never blocks on a full pipe.
    """
    output = folder / f"output_{command.line}.txt"
    errors = folder / f"errors_{command.line}.txt"
    with output.open("wb") as output_file, errors.open("wb") as errors_file:
        process = subprocess.Popen(
            ["bash", "-c", f"exec {command.text.removesuffix('&').rstrip()}"],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output_file,
            stderr=errors_file,
        )
    where = f"line {command.line}: {command.text!r}"
    with process:
        try:
            wait_until(
                lambda: b"\n" in output.read_bytes() or process.poll() is not None,
                f"line of output of {command.text!r}",
                timeout_s=_COMMAND_TIMEOUT_S,
            )
            if process.poll() is not None:
                raise ReadmeFailure(
                    f"{where} left with status {process.returncode} instead of running on\n"
                    f"{errors.read_text(errors='replace')}"
                )
            yield
        finally:
            _stop(process)
    if process.returncode != 0:
        raise ReadmeFailure(
            f"{where} left with status {process.returncode} when told to stop\n"
            f"{errors.read_text(errors='replace')}"
        )


def _stop(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(timeout=_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()


def _difference_of(command: Command, output: str) -> str:
    """Return how an output differs from the shown one, or an empty text."""
    try:
        _compare(command, output)
    except ReadmeFailure as difference:
        return str(difference)
    return ""


def _steady(text: str) -> str:
    """Return a text with the name of its kind in place of each part that varies."""
    return _ANY_VARYING.sub(lambda found: f"<{found.lastgroup}>", text)


def _compare(command: Command, output: str) -> None:
    if not command.shown.strip():
        return
    try:
        shown = json.loads(command.shown)
    except ValueError:
        options = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
        forms = ((command.shown, output), (_steady(command.shown), _steady(output)))
        if not any(doctest.OutputChecker().check_output(*form, options) for form in forms):
            raise ReadmeFailure(
                f"line {command.line}: {command.text!r} printed\n{output}, not\n{command.shown}"
            ) from None
        return
    try:
        difference = _difference(shown, json.loads(output), "the object")
    except ValueError:
        difference = f"this is no JSON: {output!r}"
    if difference:
        raise ReadmeFailure(f"line {command.line}: {command.text!r}: {difference}")


def _difference(shown: Any, printed: Any, where: str) -> str:
    """Return where two JSON values differ, or an empty text. ``…`` stands for any text."""
    if isinstance(shown, dict) and isinstance(printed, dict):
        if shown.keys() != printed.keys():
            return f"{where} has keys {sorted(printed)}, shown with {sorted(shown)}"
        parts = (_difference(shown[key], printed[key], f"{where}.{key}") for key in shown)
        return next(filter(None, parts), "")
    if isinstance(shown, list) and isinstance(printed, list) and len(shown) == len(printed):
        pairs = enumerate(zip(shown, printed, strict=True))
        parts = (_difference(one, other, f"{where}[{at}]") for at, (one, other) in pairs)
        return next(filter(None, parts), "")
    is_same = type(shown) is type(printed) and _steady(str(shown)) == _steady(str(printed))
    if not is_same and isinstance(shown, str) and isinstance(printed, str):
        pattern = ".*".join(map(re.escape, shown.split("…")))
        is_same = re.fullmatch(pattern, printed, re.DOTALL) is not None
    return "" if is_same else f"{where} is {printed!r}, shown as {shown!r}"
