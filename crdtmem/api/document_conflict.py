"""``DocumentConflict``, apart from ``open_document`` so that importing it does not load pycrdt."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from crdtmem.common.html_tables import Row, Tabular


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
