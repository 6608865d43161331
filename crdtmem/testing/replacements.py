"""Replaces functions of the standard library by stand-ins while any regions are open.

Code may keep a stand-in afterwards, so each one passes a call from outside the regions on.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from types import CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from crdtmem.runtime.process_tuning import FROZEN_BY_PYTHON

_ABSENT: Final = object()


class Replacements:
    """Calls ``install`` for its first user, and undoes that when its last user leaves."""

    def __init__(self, install: Callable[[ExitStack], None]) -> None:
        self._install, self._undo, self._users = install, ExitStack(), 0

    def __enter__(self) -> None:
        if not self._users:
            with ExitStack() as undo:
                self._install(undo)
                self._undo = undo.pop_all()
        self._users += 1

    def __exit__(self, *_: object) -> None:
        self._users -= 1
        if not self._users:
            self._undo.close()


def replace(undo: ExitStack, owner: object, name: str, stand_in: object) -> None:
    """Set an attribute of a module, class or object until ``undo`` closes."""
    former = vars(owner).get(name, _ABSENT)
    setattr(owner, name, stand_in)
    if former is _ABSENT:
        undo.callback(delattr, owner, name)
    else:
        undo.callback(setattr, owner, name, former)


def wrap(undo: ExitStack, owner: object, name: str, stand_in: Callable[..., Any]) -> None:
    """Replace a function or method by a stand-in that gets the real one as its first argument."""
    real = getattr(owner, name)
    replace(undo, owner, name, lambda *given, **named: stand_in(real, *given, **named))


class _Reference(NamedTuple):
    read: Callable[[], Any]
    write: Callable[[Any], None]


class References:
    """The references to some built-in functions: under any name, also as a default argument.

    ``triples`` has the name of each function in ``home``, the function, and its stand-in. Of the
    standard library, only the packages ``within`` count. A search takes tens of milliseconds, so it
    is repeated only after an import.
    """

    def __init__(
        self,
        home: ModuleType,
        triples: Sequence[tuple[str, object, object]],
        within: Collection[str],
    ) -> None:
        self._functions = [function for _, function, _ in triples]
        self._stand_ins = {id(function): stand_in for _, function, stand_in in triples}
        self._within = within
        self._at_home = [_attribute(home, name) for name, _, _ in triples]
        self._found: list[_Reference] = []
        self._modules = 0

    def replace(self, undo: ExitStack) -> None:
        """Let each reference name the stand-in until ``undo`` closes.

        A default argument keeps it, so that an object which is made between two searches, such as
        a ``TTLCache``, gets the stand-in too.
        """
        if self._modules != len(sys.modules):
            with _thawed():
                self._modules, self._found = len(sys.modules), [*self._search()]
        # The test may have had a mock in the module itself during the search.
        for reference in [*self._at_home, *self._found]:
            former = reference.read()
            if type(former) is tuple:
                reference.write(tuple(self._stand_ins.get(id(one), one) for one in former))
            elif (stand_in := self._stand_ins.get(id(former))) is not None:
                reference.write(stand_in)
                undo.callback(_restore, reference, stand_in, former)

    def _search(self) -> Iterator[_Reference]:
        parts: list[Any] = []
        for holder in gc.get_referrers(*self._functions):
            if type(holder) is CellType:
                yield _attribute(holder, "cell_contents")
            elif type(holder) is tuple or (type(holder) is dict and "__module__" in holder):
                parts.append(holder)
            elif type(holder) is dict:
                if self._counts(holder.get("__name__")):
                    yield from self._items(holder)
            elif type(holder).__dictoffset__ and self._counts(type(holder).__module__):
                yield from self._items(vars(holder))
        # Default arguments and the attributes of a class change only through their owners.
        for owner in gc.get_referrers(*parts):
            if type(owner) is FunctionType and self._counts(owner.__module__):
                if any(owner.__defaults__ is part for part in parts):
                    yield _attribute(owner, "__defaults__")
            elif isinstance(owner, type) and self._counts(owner.__module__):
                names = [name for name, one in vars(owner).items() if id(one) in self._stand_ins]
                yield from (_attribute(owner, name) for name in names)

    def _counts(self, module: object) -> bool:
        package = str(module).partition(".")[0]
        return package not in sys.stdlib_module_names or package in self._within

    def _items(self, held: dict[Any, Any]) -> Iterator[_Reference]:
        for name, value in [*held.items()]:
            if id(value) in self._stand_ins:
                yield _Reference(partial(held.get, name), partial(held.__setitem__, name))


@contextmanager
def _thawed() -> Iterator[None]:
    """Show the collector the objects that ``gc.freeze`` hides, as an open memory has called it."""
    was_frozen = gc.get_freeze_count() > FROZEN_BY_PYTHON
    gc.unfreeze()
    try:
        yield
    finally:
        if was_frozen:
            gc.freeze()


def _attribute(owner: object, name: str) -> _Reference:
    return _Reference(partial(getattr, owner, name, None), partial(setattr, owner, name))


def _restore(reference: _Reference, stand_in: object, former: object) -> None:
    if reference.read() is stand_in:
        reference.write(former)
