"""Says which commands only read, so that they leave the store of an earlier release as it is.

Opening a store for writing gives it this version's format, which the release that its programs
still run would refuse. ``hosting.attach.attach_to_read`` avoids that.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import click

type Parameters = Mapping[str, Any]

_READING: Final = frozenset({
    "audit", "backup", "changes", "conflicts", "doctor", "drift", "export", "facts as-of",
    "facts conflicts", "facts count", "facts get", "facts history", "facts instructions show",
    "facts list", "facts search", "files history", "files list", "files read", "get", "history",
    "index status", "keyring list", "keys list", "list", "members", "prompt", "recall", "receipt",
    "select", "shards status", "status", "stream rejected", "stream replay", "stream tail",
    "stream views", "subject", "tasks counts", "tasks get", "tasks list", "tasks wait",
    "team prompt", "team records", "team show", "token", "usage", "verify",
})  # fmt: skip
"""The commands that never write."""

_POLICY_IS_SHOWN: Final = frozenset({
    "space", "node_url", "key_file", "certificate_file", "certificate_key", "ca", "timeout_ms",
    "config_path", "as_json",
})  # fmt: skip
"""The parameters of ``crdtmem policy`` that change no setting."""

_READING_IF: Final[Mapping[str, Callable[[Parameters], bool]]] = {
    "budgets": lambda given: given.get("action", "stranded") == "stranded",
    "index verify": lambda given: "repair" not in given,
    "policy": lambda given: given.keys() <= _POLICY_IS_SHOWN,
    "relearn": lambda given: "lists" in given,
    "rescue": lambda given: given.get("action", "list") == "list",
    "stream groups": lambda given: "forget" not in given,
}
"""The commands that only read with some parameters. Any command only reads with ``--dry-run``."""


def only_reads(context: click.Context) -> bool:
    """Return whether the running command changes nothing."""
    name, given = _name_of(context), _given_parameters(context)
    if name in _READING_IF:
        return _READING_IF[name](given)
    return name in _READING or "dry_run" in given


def awaits_writes(context: click.Context) -> bool:
    """Return whether the running command waits for later writes, which a copy would never show."""
    is_following = "follow" in _given_parameters(context)
    return is_following or _name_of(context) in ("stream tail", "tasks wait")


@contextmanager
def interrupted_by_termination() -> Iterator[None]:
    """Let SIGTERM and SIGHUP end a block as Ctrl-C does, so that it deletes a store's copy."""
    names = ("SIGTERM", "SIGHUP") if threading.current_thread() is threading.main_thread() else ()
    numbers = [getattr(signal, name) for name in names if hasattr(signal, name)]
    fatal = [number for number in numbers if signal.getsignal(number) is signal.SIG_DFL]
    for number in fatal:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in fatal:
            signal.signal(number, signal.SIG_DFL)


def _name_of(context: click.Context) -> str:
    """Return the words of a command, such as ``facts list``."""
    return context.command_path.removeprefix(context.find_root().command_path).strip()


def _given_parameters(context: click.Context) -> Parameters:
    """Return the parameters that the user has set."""
    return {
        name: value
        for name, value in context.params.items()
        if context.get_parameter_source(name) is not click.core.ParameterSource.DEFAULT
    }
