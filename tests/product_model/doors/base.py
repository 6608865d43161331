"""What all doors share: the node that they lead to, and the parts of a call."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from crdtmem.crdt.space_names import space_text
from crdtmem.errors import CrdtmemError
from tests.product_model.answers import as_json
from tests.product_model.calls import Call, NotOffered, Refusal, links_of, plain, require_offered
from tests.product_model.cluster import Cluster

HANDLES = {
    "register", "multi_value", "flag", "counter", "bounded_counter", "set", "map", "log",
    "document", "blob", "stream",
}  # fmt: skip
_VARIANTS = {"grow_only": "g_counter", "disable_wins": "flag_disable_wins"}


class Answer(NamedTuple):
    """What a door answered, and the function that makes the same of an embedded answer."""

    value: Any
    expected: Callable[[Any], Any] = plain


class Door:
    """One way into one node, as its owner or with an API key."""

    name: ClassVar[str]
    takes_keys: ClassVar[bool] = True
    routes: ClassVar[bool] = True
    """Whether the door reaches all shards, and not only that of its node."""

    def __init__(self, cluster: Cluster, region: str, key: str | None) -> None:
        self.cluster, self.region, self.key = cluster, region, key
        self.node = cluster.nodes[region]
        ready = cluster.node_of_door(region, self.name).readiness()
        self.socket, self.http = ready["control"], ready["http"]

    def ask(self, call: Call) -> Answer:
        """Make a call; an error of the product is an answer too. Raises ``NotOffered``."""
        try:
            return self.answer(call)
        except CrdtmemError as error:
            return Answer(Refusal(error.code, error.message))

    def answer(self, call: Call) -> Answer:
        raise NotOffered

    def forget_layouts(self, memory: Any) -> None:
        """Let a minute pass for a client, after which it notices a user's second place."""
        if self.cluster.has_groups and memory._known_places:
            memory._known_places.clear()

    def close(self) -> None:
        """Close the connections of the door."""


@dataclass(frozen=True)
class Parts:
    """A call, taken apart for doors that do not speak Python.

    ``name`` is such as ``facts.recall``, ``space.put``, ``handle.read`` or ``mentions``. The
    handles of all datatypes are ``handle``; ``by`` has the options of the session.
    """

    name: str
    by: Mapping[str, Any]
    space: tuple[str, ...]
    scopes: Mapping[str, str]
    datatype: str
    key: str

    @property
    def space_text(self) -> str:
        return space_text(self.space)

    @property
    def method(self) -> str:
        return self.name.rpartition(".")[2]


Translation = Callable[..., Answer]
"""Makes a call in the terms of a door: it gets the door, the parts, and the last arguments."""


class Translations(dict[str, Translation]):
    """The calls that a door offers, by the name of their parts."""

    def of(self, *names: str) -> Callable[[Translation], Translation]:
        """Return a decorator that adds a translation."""

        def add(translation: Translation) -> Translation:
            self.update(dict.fromkeys(names, translation))
            return translation

        return add

    def answer(self, door: Door, call: Call) -> Answer:
        """Make a call by its translation. Raises ``NotOffered``."""
        parts, last = parts_of(call), links_of(call)[-1]
        if parts.name not in self:
            raise NotOffered(parts.name)
        arguments = door, parts, *(last.args or ())
        require_offered(self[parts.name], *arguments, **last.kwargs)
        return self[parts.name](*arguments, **last.kwargs)


def parts_of(call: Call) -> Parts:
    """Take a call apart."""
    *leading, last = links_of(call)
    by, space, scopes, datatype, key, names = {}, (), {}, "", "", []
    for name, args, kwargs in leading:
        if name == "session":
            by = kwargs
        elif name == "space":
            space = args
        elif name == "of":
            scopes = {**scopes, **kwargs}
        elif name in HANDLES and space and not names:
            datatype, key = name, args[0]
            for option in filter(kwargs.get, kwargs):
                datatype = _VARIANTS.get(option, f"{name}_{option}")
            names.append(name if name in ("blob", "stream") else "handle")
        else:
            names.append(name if args is None else f"{name}()")
    names = names or (["space"] if space else [])
    return Parts(".".join([*names, last.name]), by, space, scopes, datatype, key)


def in_json(value: Any, expected: Callable[[Any], Any] = as_json) -> Answer:
    """Return the answer of a door that speaks JSON."""
    return Answer(value, lambda answer: as_json(expected(answer)))
