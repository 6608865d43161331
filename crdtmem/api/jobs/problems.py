"""Stores the problems of background jobs beside their space, where any process can list them.

A problem is a register that expires unless its job renews it. It names an error only by its type,
since the message could quote a user's text.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from crdtmem.api.backend import InternalBackend
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import REGISTER
from crdtmem.crdt.facts.turns import text_digest
from crdtmem.crdt.space_names import space_text
from crdtmem.crdt.table_index import JOBS_LABEL
from crdtmem.crdt.text.counted import counted
from crdtmem.replica.transaction import Operation, Options

MOST_ITEMS: Final = 1_000
"""The most items that one job sets aside, and the most problems of a space that are read."""


class Item(NamedTuple):
    """A fact that a job works on."""

    space: SpaceName
    id: str


class Problem(NamedTuple):
    """An item that a job has set aside, or without an item a failure of the whole job."""

    job: str
    error: str
    item: Item | None = None

    @property
    def key(self) -> str:
        """The key of the problem's register."""
        return self.job if self.item is None else f"{self.job} {text_digest(repr((*self.item,)))}"


class Summary(NamedTuple):
    """The problems of one job in a sentence, and the first of its items."""

    space: SpaceName
    text: str
    item: Item | None


def type_of(error: BaseException) -> str:
    """Return the words for an error in a problem."""
    return f"it raised {type(error).__name__}"


def storing(space: SpaceName, problem: Problem, ttl_ms: int) -> Operation:
    """Return the write that stores a problem of a space's job for a time."""
    item = problem.item and {"space": [*problem.item.space], "id": problem.item.id}
    value = {"job": problem.job, "error": problem.error, "item": item}
    options = Options(ttl_ms=ttl_ms)
    return Operation((*space, JOBS_LABEL), REGISTER, problem.key, "set", (value,), options)


def removing(space: SpaceName, problem: Problem) -> Operation:
    """Return the write that removes a problem."""
    return Operation((*space, JOBS_LABEL), REGISTER, problem.key, "delete", ())


async def problems_of(backend: InternalBackend, space: SpaceName) -> list[Problem]:
    """Return the stored problems of a space's jobs."""
    memory: Any = backend
    page = await memory.select(
        (*space, JOBS_LABEL), datatype="register", after=None, limit=MOST_ITEMS
    )
    found = []
    for stored in page.items:
        match stored.reading.value:  # Any client may have written to the space.
            case {"job": str(job), "error": str(error), "item": None}:
                found.append(Problem(job, error))
            case {"job": str(job), "error": str(error), "item": {"space": [*at], "id": str(name)}}:
                found.append(Problem(job, error, Item(tuple(map(str, at)), name)))
    return found


def spaces_with_problems(spaces: Iterable[SpaceName]) -> list[SpaceName]:
    """Return the spaces whose jobs have problems, from a list that has their subspaces."""
    return [one[:-1] for one in spaces if len(one) > 1 and one[-1] == JOBS_LABEL]


async def summaries_of(backend: InternalBackend, space: SpaceName) -> list[Summary]:
    """Return a sentence for each failing job of a space, and for each with items set aside."""
    found, by_job = [], dict[str, list[Problem]]()
    for problem in await problems_of(backend, space):
        if problem.item is None:
            text = f"the {problem.job} of {space_text(space)} keeps failing: {problem.error}"
            found.append(Summary(space, text, None))
        else:
            by_job.setdefault(problem.job, []).append(problem)
    for job, (first, *more) in by_job.items():
        assert first.item is not None
        facts = counted(1 + len(more), "fact")
        text = f"the {job} of {space_text(space)} has set {facts} aside"
        found.append(Summary(space, f"{text} ({first.item.id}: {first.error})", first.item))
    return found
