"""``DocumentConflict``, apart from ``open_document`` so that importing it does not load pycrdt."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from crdtmem.common.html_tables import Row, Tabular
from crdtmem.replica.read_results import Conflict


@dataclass(frozen=True, slots=True)
class DocumentConflict(Tabular):
    """A name in a document's map that was given different values concurrently."""

    path: tuple[str | int, ...]
    """The root, and the names and indexes below it, such as ``("card", "notes")``."""

    value: Any
    """The value that readers see; ``None`` if it was deleted."""

    displaced: list[Any]
    """The other values, as plain lists, dicts and texts."""

    def _rows(self) -> Iterator[Row]:
        yield {"path": self.path, "value": repr(self.value), "displaced": self.displaced}


def of_document(conflict: Conflict) -> DocumentConflict:
    """Return a document's item of ``Space.conflicts`` as ``Document.conflicts`` has it."""
    values = [sibling["value"] for sibling in conflict.siblings]
    displaced = [value for value in values if repr(value) != repr(conflict.value)]
    return DocumentConflict(tuple(json.loads(conflict.field)), conflict.value, displaced)
