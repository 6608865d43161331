"""Gives each program its own copy of a client that the programs reach through one variable.

In production each process runs the code that makes a global client, and so has one of its own. Here
the object passes every use by another program on to that program's copy, with its own connection
and tasks. If the program has made such an object at the same line of its start, that is its copy:
so ``app.state.memory`` is the program's own client, although a later lifespan has replaced it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from typing import Any, Final

from crdtmem.client.client import Client
from crdtmem.client.simulation import region_of
from crdtmem.synchronous.leases import Lease
from crdtmem.synchronous.shared import Shared
from crdtmem.testing.origins import origin_of_caller
from crdtmem.testing.process import CURRENT, Process, calling_program, outside_process

__tracebackhide__ = True  # pytest shows only the frames of the application.

_FAMILY: Final = "_family"
_own_attribute: Final = object.__getattribute__

type Nearest = Callable[[Iterable[str]], list[str]]


class _Family:
    """The copies of one object. ``key`` says where a program's start has made it."""

    __slots__ = ("copy", "key", "owner")

    def __init__(self, made: object, copy: Callable[[Any], Any]) -> None:
        self.owner, self.copy = calling_program(), copy
        self.key: object = None
        if self.owner is not None and self.owner.is_starting:
            site = type(made), getattr(origin_of_caller(), "line", "")
            own = self.owner.own
            own[site] = number = own.get(site, 0) + 1
            self.key = site, number
            own[self.key] = made

    def member(self, original: object, program: Process) -> object:
        own = program.own
        if self.key in own:
            return own[self.key]
        if self not in own:
            # A copy is none of the objects that the program's start makes.
            was_starting, program.is_starting = program.is_starting, False
            try:
                own[self] = self.copy(original)
            finally:
                program.is_starting = was_starting
        return own[self]


def _get(self: object, name: str) -> Any:
    process = CURRENT.get()
    if process is not None and process is not (family := _own_attribute(self, _FAMILY)).owner:
        self = family.member(self, process)
    return _own_attribute(self, name)


def _set(self: object, name: str, value: object) -> None:
    process = CURRENT.get()
    if process is not None and process is not (family := _own_attribute(self, _FAMILY)).owner:
        self = family.member(self, process)
    object.__setattr__(self, name, value)


@cache
def _following(kind: type) -> type:
    names = {"__module__": kind.__module__, "__doc__": kind.__doc__, "__slots__": ()}
    return type(kind)(
        kind.__name__, (kind,), {**names, "__getattribute__": _get, "__setattr__": _set}
    )


def follow[T](made: T, copy: Callable[[T], T]) -> T:
    """Return ``made``, which from now on stands for ``copy(made)`` in each other program."""
    vars(made)[_FAMILY] = _Family(made, copy)
    kind: type = type(made)
    made.__class__ = _following(kind)
    return made


def copy_of_client(nearest: Nearest, client: Client) -> Client:
    """Return a client with the options of another, which connects at its first call."""
    with outside_process():
        nodes, retry, options = client.nodes, client.retry, client.options
    urls = nearest(address.url for address in nodes.addresses)
    copy = Client(urls, timeout_ms=nodes.bound_ms, retry=retry, key=nodes.key)
    copy.options, copy.nodes.region = options, region_of(urls[0])
    return copy


def copy_of_shared(nearest: Nearest, shared: Shared) -> Shared:
    """Return a ``Shared`` with the options of another."""
    with outside_process():
        given: tuple[Any, ...] = shared._urls
        options, is_lease = shared._options, isinstance(shared, Lease)
    urls = nearest(url for one in given for url in ([one] if isinstance(one, str) else one))
    return Lease(urls[0], **options) if is_lease else Shared(*urls, **options)
