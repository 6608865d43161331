"""Opens mem0 on pgvector, with crdtmem's default embeddings and without telemetry."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

from crdtmem.recall.embedders import make_embedder

PACKAGES: Final = ("mem0ai", "psycopg", "psycopg-pool")
INDEXES: Final = ("hnsw", "exact")
"""mem0 searches with an HNSW index by default. On few facts, an exact search can be faster."""


@contextmanager
def mem0_on(url: str, folder: Path, index: str = "hnsw") -> Iterator[Any]:
    """Yield a ``mem0.Memory`` with its facts in a database, and its history in a folder."""
    # mem0 reads these as it is imported. Its client of OpenAI wants a key, and is never called.
    os.environ.update(MEM0_TELEMETRY="false", MEM0_DIR=str(folder), OPENAI_API_KEY="unused")
    import mem0
    from mem0.memory.telemetry import MEM0_TELEMETRY

    assert not MEM0_TELEMETRY, "mem0 was imported earlier, with its telemetry"
    embedder = make_embedder()

    def embed(texts: list[str], *_: object, **__: object) -> Any:
        return embedder.embed(texts).rows.astype(float).tolist()

    vectors = {
        "connection_string": url,
        "collection_name": index,
        "hnsw": index == "hnsw",
        "embedding_model_dims": len(embed(["a"])[0]),
    }
    peer = mem0.Memory.from_config(
        {
            "vector_store": {"provider": "pgvector", "config": vectors},
            "history_db_path": str(folder / f"history-{index}.db"),
        }
    )
    peer.embedding_model.embed_batch = embed
    peer.embedding_model.embed = lambda text, *_, **__: embed([text])[0]
    peer.embedding_model.client = peer.llm.client = None
    with closing(peer.vector_store.connection_pool):
        yield peer
