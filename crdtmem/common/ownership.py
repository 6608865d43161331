"""``Owner``: the process and event loop in which a memory, client or store was opened.

A memory uses a thread, timers and sockets that exist only there. In a forked child, or on another
event loop, a call would wait for ever; ``Owner.check`` raises an error instead. With
``in_children``, an object releases in each forked child the resources that it shares with its
parent: locks, and connections whose closing would change the parent's files.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

from crdtmem.errors import LocalError
from crdtmem.system.process import on_fork


class _Shared(Protocol):
    def after_fork(self) -> None:
        """Release, in a forked child, the resources of the parent."""


_SHARED: Final[WeakKeyDictionary[Any, Callable[[Any], None]]] = WeakKeyDictionary()
_forks = 0

_OTHER_LOOP_HINT: Final = (
    "open and use it within one asyncio.run(…), or use crdtmem.Shared, which serves any thread and "
    "loop"
)


def in_children(shared: _Shared) -> None:
    """Call ``shared.after_fork`` in each child that is forked while the object exists."""
    call_in_children(shared, lambda one: one.after_fork())


def call_in_children(shared: object, method: Callable[[Any], None]) -> None:
    """Like ``in_children``, with a method of another name."""
    _SHARED[shared] = method


def _after_fork() -> None:
    global _forks
    _forks += 1
    for shared, method in list(_SHARED.items()):
        method(shared)


on_fork(_after_fork)


def forget_forever(thing: object) -> None:
    """Keep an object from being destroyed, in a child that must not run its destructor."""
    import ctypes  # needed in forked children only

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))


class Owner:
    """The process and event loop that opened an object; ``name`` is its kind, for errors."""

    __slots__ = ("_forks", "loop", "name")

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.name = name
        self.loop = loop or asyncio.get_running_loop()
        self._forks = _forks

    @property
    def is_forked(self) -> bool:
        """Whether this process was forked after the object was opened."""
        return self._forks != _forks

    @property
    def is_foreign(self) -> bool:
        """Whether the caller is in another process or event loop."""
        return self._forks != _forks or asyncio.get_running_loop() is not self.loop

    async def close_there(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run ``close`` on the owner's event loop, if that still runs in this process."""
        if self._forks == _forks and self.loop.is_running():
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(close(), self.loop))

    def check_process(self) -> None:
        """Raise ``LocalError`` in a forked child."""
        if self._forks != _forks:
            raise LocalError(
                f"this {self.name} was opened before the process was forked",
                hint="open one in each process, after the fork: in a worker's start-up hook, or "
                "when it is first used",
            )

    def check(self) -> asyncio.AbstractEventLoop:
        """Return the event loop. Raises ``LocalError`` in a forked child, and on another loop."""
        if self._forks != _forks:
            self.check_process()
        if asyncio.get_running_loop() is not self.loop:
            raise LocalError(
                f"this {self.name} was opened on another event loop",
                hint=getattr(self.loop, "hint_for_other_loops", _OTHER_LOOP_HINT),
            )
        return self.loop
