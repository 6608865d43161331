"""A register as the join keeps it, without history, on which the tests of the merge write."""

from __future__ import annotations

from typing import Any

from crdtmem.api.models import schema_text
from crdtmem.crdt.codec import freeze, pack, thaw, unpack
from crdtmem.crdt.edits import (
    MARKS,
    UNITES,
    exported_marks,
    has_clash,
    is_stub,
    marks_after,
    merged_value,
    plan_write,
)
from crdtmem.crdt.entries import Entry, Stamp, pack_dot
from crdtmem.crdt.schemas.keywords import checked

NOTHING: Any = object()


class Register:
    """One replica's entries of one key."""

    def __init__(
        self, replica: int, *, skew_us: int = 0, unites: bool = False, schema: Any = None
    ) -> None:
        self.schemas = () if schema is None else (checked(schema_text(schema)),)
        self.replica, self.skew_us, self.unites = replica, skew_us, unites
        self.sequence = 0
        self.held: dict[int, Entry] = {}
        self.gone: set[int] = set()

    @property
    def entries(self) -> list[Entry]:
        return [*self.held.values()]

    @property
    def stubs(self) -> list[Any]:
        return [thaw(entry[1]) for entry in self.entries if is_stub(entry)]

    @property
    def is_listed(self) -> bool:
        return has_clash(self.entries, self.schemas)

    def read(self) -> Any:
        return thaw(merged_value(self.entries, self.schemas))

    def put(self, value: Any, now: int, **options: Any) -> None:
        value, read = freeze(value), self.entries
        if not read and not options:
            self.add(value, None, now)
        elif len(read) == 1 and not options:
            self.remove({read[0][0]})
            self.add(value, marks_after(read[0], value, self.replica, now), now)
        else:
            plan = plan_write(
                value,
                self.replica,
                now,
                now,
                read,
                [],
                unites=self.unites,
                schemas=self.schemas,
                **options,
            )
            self.remove(self.held.keys() - plan.kept)
            self.add(plan.value, plan.marks, now)
            for stub in plan.stubs:
                self.add(stub.value, stub.marks, now)

    def add(self, value: Any, marks: Any, now: int) -> None:
        metadata = {} if marks is None else {MARKS: marks}
        metadata |= {UNITES: True} if self.unites else {}
        assert pack(freeze((value, metadata))) == pack((value, metadata))
        self.sequence += 1
        dot = pack_dot(self.replica, self.sequence)
        stamp = Stamp(self.replica, now, now + self.skew_us, metadata=unpack(pack(metadata)))
        self.held[dot] = entry = dot, value, stamp
        # A reader that took the marks for malformed would find one write, not a node.
        if marks is not None and not is_stub(entry) and type(marks[-1]) is not int:
            assert type(exported_marks(entry)[-1]) is tuple

    def remove(self, dots: set[int]) -> None:
        self.gone |= dots
        self.held = {dot: entry for dot, entry in self.held.items() if dot not in self.gone}

    def pull(self, other: Register) -> None:
        self.held |= other.held
        self.remove(other.gone)

    def imported(self, replica: int, now: int) -> Register:
        """Return a register with the export of this one, in reverse order and one transaction."""
        copy = Register(replica)
        for entry in reversed(self.entries):
            copy.add(entry[1], exported_marks(entry), now)
        return copy


def exchange(*registers: Register) -> None:
    for one in registers:
        for other in registers:
            one.pull(other)


def parted(
    base: Any, earlier: Any, later: Any, *, unites: bool = False
) -> tuple[Register, Register]:
    """Return two registers that have each written over a base, and have not exchanged that."""
    eu, us = Register(1, unites=unites), Register(2, unites=unites)
    if base is not NOTHING:
        eu.put(base, 10)
        us.pull(eu)
    eu.put(earlier, 20)
    us.put(later, 30)
    return eu, us


def healed(
    base: Any, earlier: Any, later: Any, *, unites: bool = False, schema: Any = None
) -> Register:
    """Return a register with both writes, to which the schema comes only after them."""
    eu, us = parted(base, earlier, later, unites=unites)
    eu.schemas = Register(1, schema=schema).schemas
    eu.pull(us)
    return eu
