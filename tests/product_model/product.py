"""The product under test beside its model: the cluster, its doors, and what a run has found."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from crdtmem.crdt.version_vector import Context
from tests.integrations.sessions.machines import Machine
from tests.product_model.answers import Fields
from tests.product_model.calls import MEMORY, Call
from tests.product_model.cluster import REGIONS, Cluster
from tests.product_model.doors.base import Door
from tests.product_model.doors.command import Command
from tests.product_model.doors.http import Http
from tests.product_model.doors.kafka import Kafka
from tests.product_model.doors.mcp import Mcp
from tests.product_model.doors.python import Attached, Embedded, Socket, Synchronous, WebSocket
from tests.product_model.model import Model, Space, tag_prefix
from tests.product_model.stories import PERSONS
from tests.product_model.tables import Table
from tests.support.postgres_server import Postgres

DOORS = (Embedded, Attached, Socket, WebSocket, Http, Synchronous, Command, Mcp, Kafka)
ROLES = ("read", "write", "admin", "operator")
"""Each role includes those before it; an operator is an admin of all spaces."""

_schemas = count()


class Fault(AssertionError):
    """The product breaks a promise that holds across features; ``name`` is the kind of fault."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(f"{name}: {detail}")
        self.name = name


@dataclass
class Record:
    """What runs have done and seen."""

    doors: Sequence[type[Door]] = DOORS
    server: Postgres | None = None
    """The server that keeps the store of one node, and the tables of bridges."""
    shards: bool = False
    """Whether the cluster is one of several shards, and is split by the rule ``split_shard``."""
    spread: bool = False
    """Whether the model's spaces lie on all shards; then every door must reach them all."""
    rules: Counter[str] = field(default_factory=Counter)
    answers: Counter[str] = field(default_factory=Counter)
    packed: int = 0
    """The tables that were packed just before a call."""
    fields: Fields = field(default_factory=Fields)


class Key(NamedTuple):
    """An API key for the spaces below ``prefix``."""

    id: str
    secret: str
    role: str
    author: str
    prefix: Space

    def allows(self, role: str, space: Space) -> bool:
        covers = space[: len(self.prefix)] == self.prefix
        return covers and ROLES.index(self.role) >= ROLES.index(role)


class Moment(NamedTuple):
    """A past state of the product, with the model of that time."""

    context: Context
    model: Model


class Product:
    """A fresh cluster with its model. ``away`` is the region whose node is stopped, if any."""

    def __init__(self, record: Record) -> None:
        # The path of a Unix socket has at most 107 bytes.
        self._folder = tempfile.TemporaryDirectory(prefix="cm-", dir="/tmp")
        self.folder = Path(self._folder.name)
        self.record, self.model = record, Model()
        self.cluster = Cluster(self.folder, record.server, record.shards, record.spread)
        self.trace: list[str] = []
        self.keys: list[Key] = []
        self.moments: list[Moment] = []
        self.step_times_us: list[int] = []
        self.backups: dict[str, Path] = {}
        self.bridge_schema, self.is_followed = f"bridges_{next(_schemas)}", False
        self.has_new_policy = False
        """Whether a policy was set since the follower last ran."""
        self.tables: dict[tuple[Space, str], Table] = {}
        """The tables that are taken, by the space and by what their rows become."""
        self.machine: Machine | None = None
        """The machine on which a coding agent writes its session."""
        self.unfinished: list[Any] = []
        """The work that has read data, and writes it back in a later step."""
        self.away = ""
        self.has_gaps = False
        """Whether a node may lack history: only after a split, since nodes fetch their gaps."""
        self._doors: dict[tuple[type[Door], str, str | None], Door] = {}
        self._unmarked: set[str] = set()

    def start(self) -> None:
        for region in REGIONS:
            self.cluster.start(region)

    def close(self) -> None:
        self.close_doors()
        self.record.packed += self.cluster.packed
        self.cluster.close()
        self._folder.cleanup()

    def door(self, kind: type[Door], region: str, key: Key | None = None) -> Any:
        """Return a door of a node; it stays open for later steps."""
        named = kind, region, key.secret if key and kind.takes_keys else None
        if named not in self._doors:
            self._doors[named] = kind(self.cluster, *named[1:])
        return self._doors[named]

    def close_doors(self) -> None:
        while self._doors:
            self._doors.popitem()[1].close()

    def embedded(self, call: Call, region: str = "") -> Any:
        """Make a call at a node without a door, and without any check."""
        kind = Socket if self.record.spread else Embedded
        return self.door(kind, region or next(iter(self.cluster.nodes))).perform(call)

    # ------------------------------------------------------------------ across features

    def report(self, name: str, detail: str) -> None:
        """Raise a fault of the kind ``name``."""
        raise Fault(name, detail)

    def check_not_erased(self, found: Any, where: str) -> None:
        """Report each erased text that an answer or a file holds."""
        for word, tag in self.model.tags_in(found).items():
            if tag.is_erased:
                self.report(f"erased {tag.origin} stays", f"{word} is in {where}")

    def check_marks(self) -> None:
        """Report each entry that holds a text about a person, and is not marked with the person."""
        for person in PERSONS:
            for found in self.embedded(MEMORY.mentions(tag_prefix(person))):
                if person in found.about or found.dot in self._unmarked:
                    continue
                self._unmarked.add(found.dot)
                for word, tag in self.model.tags.items():
                    holders = self.embedded(MEMORY.mentions(word)) if tag.person == person else ()
                    if any(one.dot == found.dot for one in holders):
                        self.report(f"{tag.origin} loses its mark", f"{word} is in {found}")
