"""Gives each program its own ``os.environ``, and its own version of any other global mapping."""

from __future__ import annotations

import os
from collections.abc import Iterator, MutableMapping
from contextlib import ExitStack
from typing import Any

from crdtmem.testing.process import calling_program
from crdtmem.testing.replacements import replace


class OwnMapping(MutableMapping[Any, Any]):
    """A mapping that each program copies from ``initial`` at its first use. The test sees that."""

    def __init__(self, initial: dict[Any, Any]) -> None:
        self._initial, self._key = initial, object()
        self.changed: set[Any] = set()
        """The keys that were set or deleted."""

    def _own(self) -> dict[Any, Any]:
        if (program := calling_program()) is None:
            return self._initial
        if self._key not in program.own:
            program.own[self._key] = self._initial.copy()
        own: dict[Any, Any] = program.own[self._key]
        return own

    def __getitem__(self, key: Any) -> Any:
        return self._own()[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self.changed.add(key)
        self._own()[key] = value

    def __delitem__(self, key: Any) -> None:
        self.changed.add(key)
        del self._own()[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._own())

    def __len__(self) -> int:
        return len(self._own())


def separate_environments(undo: ExitStack) -> None:
    """Let each program change only its own environment variables, until ``undo`` closes."""
    real = vars(os.environ)["_data"]
    replace(undo, os.environ, "_data", variables := OwnMapping(real))

    @undo.callback
    def restore_for_subprocesses() -> None:
        for name in variables.changed:
            if name in real:
                os.putenv(name, real[name])
            else:
                os.unsetenv(name)
