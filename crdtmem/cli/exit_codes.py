"""Exit codes, and the output of errors and JSON.

Imports very little, so that ``--help`` and a mistyped command are answered at once.
"""

from __future__ import annotations

import json
import os
import sys
from typing import Any, Final, NoReturn

import click

from crdtmem.cli.terminal import UNSEEN, is_unicode, one_line
from crdtmem.errors import (
    ConfigError,
    CrdtmemError,
    Defect,
    LocalError,
    ProtocolMismatch,
    ReplicaHalted,
    StoreError,
    Unreachable,
)

EXIT_ERROR: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNREACHABLE: Final = 3
EXIT_REFUSED: Final = 4
EXIT_STORE: Final = 5
EXIT_FOUND: Final = 6
EXIT_DEFECT: Final = 7

_SET_HOME: Final = "set HOME to a folder that this user can write"


def exit_code_of(error: BaseException) -> int:
    """Return the documented exit code of an error."""
    if isinstance(error, click.ClickException | ConfigError):
        return EXIT_USAGE
    if isinstance(error, Unreachable | ProtocolMismatch):
        return EXIT_UNREACHABLE
    if isinstance(error, LocalError | ReplicaHalted):
        return EXIT_REFUSED
    if isinstance(error, StoreError):
        return EXIT_STORE
    if isinstance(error, Defect):
        return EXIT_DEFECT
    return EXIT_ERROR


def fail(error: BaseException, *, as_json: bool) -> NoReturn:
    """Show an error as one line or one JSON object, and exit with its code.

    If standard output cannot be written, the error is one line on standard error in any case.
    """
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    code, message, hint = _words_of(error)
    if as_json:
        try:
            told = {"code": code, "message": message, "hint": hint, "details": _details_of(error)}
            print_json({"error": told})
        except OSError:
            as_json = False  # Standard output cannot be written.
    if not as_json:
        line = f"{message} ({hint})" if hint else message
        click.echo(f"crdtmem: {one_line(line)}", err=True)
    sys.exit(exit_code_of(error))


def _details_of(error: BaseException) -> dict[str, Any]:
    """Return the details of an error as plain values."""
    if not isinstance(error, CrdtmemError) or not error.details:
        return {}
    from crdtmem.api.wire.values import encode_error

    details: dict[str, Any] = encode_error(error)[3]
    return details


def _words_of(error: BaseException) -> tuple[str, str, str]:
    """Return the code, the message and the hint of an error."""
    if isinstance(error, Defect) and (words := _library_words(error.__cause__ or error)):
        return error.code, *words
    if isinstance(error, CrdtmemError):
        return error.code, error.message, error.hint
    if isinstance(error, click.ClickException):
        return "usage", error.format_message(), "see --help"
    if isinstance(error, OSError):
        message = f"{error.strerror or error}: {error.filename or ''}".rstrip(": ")
        return "system", message, _home_hint(error.filename)
    # pathlib has no class for this error.
    if isinstance(error, RuntimeError) and "determine home directory" in str(error):
        return "system", "the user has no home folder", _SET_HOME
    if isinstance(error, UnicodeEncodeError) and not is_unicode(sys.stdout):
        # Python encodes file names by the locale.
        named = error.object[error.start : error.end]
        return "system", f"the locale has no {named!r}", "set LC_ALL=C.UTF-8 or PYTHONUTF8=1"
    if words := _library_words(error):
        return "system", *words
    return "defect", f"{type(error).__name__}: {error}", "this is a defect: please report it"


def _home_hint(failed_path: object) -> str:
    """Return a hint if a path lies in a home folder that does not exist, or on the way to it."""
    from pathlib import Path

    home = Path(os.path.expanduser("~"))  # noqa: PTH111 - it does not raise
    failed = Path(str(failed_path))
    is_related = failed.is_relative_to(home) or home.is_relative_to(failed)
    if not is_related or os.path.isdir(home):  # noqa: PTH112 - it does not raise
        return ""
    return f"the home folder {home} does not exist: {_SET_HOME}"


def _library_words(error: BaseException) -> tuple[str, str] | None:
    """Return a message and a hint if a library is missing."""
    if isinstance(error, ModuleNotFoundError) and error.name and "." not in error.name:
        return f"the library {error.name} is not installed", "install it; see also `pip check`"
    return None


def json_text(value: Any) -> str:
    """Return a value as one line of JSON; bytes and NaN in the form of ``api.transfer.export``.

    Control characters are always escaped. Other characters beyond ASCII are escaped only if
    standard output is not in Unicode.
    """
    from crdtmem.api.transfer.export import to_json

    escaped = not is_unicode(sys.stdout)
    text = json.dumps(to_json(value), ensure_ascii=escaped, separators=(", ", ": "))
    return UNSEEN.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def field_text(field: Any) -> str:
    """Format a field for display: a list of strings as ``a/b``, other non-strings as JSON."""
    if type(field) is list and all(type(name) is str for name in field):
        return "/".join(field)
    return plain_text(field)


def plain_text(value: Any) -> str:
    """Format a value for display: a string as it is, anything else as JSON."""
    return value if type(value) is str else json_text(value)


def print_json(value: Any) -> None:
    """Print one JSON object on a line of its own."""
    click.echo(json_text(value))


def print_result(value: Any, text: str, *, as_json: bool) -> None:
    """Print ``value`` as JSON if ``as_json`` is set, and the human-readable ``text`` otherwise."""
    click.echo(json_text(value) if as_json else text)
