"""``TextIndex``: which texts of an item are embedded, and by which model.

It is configured as in LangGraph's own stores. The vectors lie in the metadata of the item's write,
where ``memory.select(near=…)`` finds them. A store without an index stores no vectors: the replica
embeds items when they are searched (``replica.select.meanings``), by their ``searched_paths``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal

from langgraph.store.base import PutOp, SearchOp, ensure_embeddings, get_text_at_path, tokenize_path

from crdtmem.errors import InvalidValue
from crdtmem.replica.select.selection import vector_bytes
from crdtmem.synchronous.reach import can_block

Vectors = Mapping[str, bytes]
"""The vectors of texts, as packed 32-bit floats."""

_METRICS: Final = {"cosine": "cosine", "l2": "l2", "inner_product": "dot"}
"""The measures of nearness by the names that LangGraph's stores give them."""

_POSITION: Final = re.compile(r"\[(-?\d+)\]")


class TextIndex:
    """The index of a store. ``config`` is that of LangGraph's stores: ``embed``, ``fields``, ….

    ``fields`` may be called ``text_fields``, as in LangGraph's SQLite store. ``distance_type`` is
    ``cosine``, ``l2`` or ``inner_product``.
    """

    def __init__(self, config: Mapping[str, Any]) -> None:
        self.embeddings = ensure_embeddings(config.get("embed"))
        self._fields = _paths(config.get("fields") or config.get("text_fields") or ["$"])
        distance = config.get("distance_type") or "cosine"
        if distance not in _METRICS:
            raise InvalidValue(
                f"no distance_type is called {distance!r:.40}", hint=f"use {', '.join(_METRICS)}"
            )
        self.metric: str = _METRICS[distance]

    def texts_of(self, value: Mapping[str, Any] | None, index: Any) -> list[str]:
        """Return the texts of an item to embed; ``index`` is the argument of ``put``."""
        if value is None or index is False:
            return []
        paths = self._fields if index is None else _paths(index)
        return [text for path in paths for text in get_text_at_path(value, path)]

    def texts(self, puts: Iterable[PutOp]) -> list[str]:
        """Return the different texts of several puts."""
        return list(
            dict.fromkeys(text for op in puts for text in self.texts_of(op.value, op.index))
        )

    async def embed(self, texts: list[str], questions: list[str]) -> Vectors:
        """Return the vectors of texts and of questions. Without an event loop this blocks."""
        model = self.embeddings
        if can_block():
            found = model.embed_documents(texts) if texts else []
            asked = [model.embed_query(question) for question in questions]
        else:
            found = await model.aembed_documents(texts) if texts else []
            asked = [await model.aembed_query(question) for question in questions]
        return _packed((*texts, *map(_asked, questions)), (*found, *asked))

    def near(self, op: SearchOp, vectors: Vectors) -> dict[str, Any]:
        """Return the arguments of ``select`` for a question; none without one."""
        if not op.query:
            return {}
        return {"near": vectors[_asked(op.query)], "metric": self.metric}


def searched_paths(fields: Iterable[str] | Literal[False] | None) -> list[list[Any]] | None:
    """Return the metadata ``SEARCHED`` for the argument ``index`` of ``put``."""
    if fields is None:
        return None
    return [steps for field in fields or () for steps in _steps(field)]


def _steps(field: str) -> list[list[Any]]:
    """Return the paths that one of LangGraph's stands for: ``{a,b.c}`` names several."""
    paths: list[list[Any]] = [[]]
    for token in [] if field == "$" else tokenize_path(field):
        choices: list[list[Any]] = [[token]]
        if token in ("*", "[*]"):
            choices = [[None]]
        elif position := _POSITION.fullmatch(token):
            choices = [[int(position[1])]]
        elif token.startswith("{") and token.endswith("}"):
            choices = [steps for one in token[1:-1].split(",") for steps in _steps(one.strip())]
        paths = [path + steps for path in paths for steps in choices]
    return paths


def _asked(question: str) -> str:
    """Return the name of a question among texts: models embed the two differently."""
    return f"?{question}"


def _paths(fields: Iterable[str]) -> list[list[str] | str]:
    return [path if path == "$" else tokenize_path(path) for path in fields]


def _packed(names: Sequence[str], vectors: Sequence[Any]) -> Vectors:
    if len(names) != len(vectors):
        raise InvalidValue(
            f"embed returned {len(vectors)} vectors for {len(names)} texts",
            hint="the function `embed` of the index returns one vector for each text",
        )
    return {name: vector_bytes(vector) for name, vector in zip(names, vectors, strict=True)}
