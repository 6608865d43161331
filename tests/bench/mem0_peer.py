"""Opens mem0's embedded store with crdtmem's default embeddings, and without telemetry."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from crdtmem.recall.embedders import make_embedder


def embedded_mem0(folder: Path) -> Any:
    """Return a ``mem0.Memory`` with its files in a folder; close its ``vector_store.client``."""
    # mem0 reads these as it is imported. Its client of OpenAI wants a key, and is never called.
    os.environ.update(MEM0_TELEMETRY="false", MEM0_DIR=str(folder), OPENAI_API_KEY="unused")
    import mem0

    embedder = make_embedder()

    def embed(texts: list[str], *_: object, **__: object) -> Any:
        return embedder.embed(texts).rows.tolist()

    vectors = {
        "path": str(folder / "qdrant"),
        "on_disk": True,
        "embedding_model_dims": len(embed(["a"])[0]),
    }
    peer = mem0.Memory.from_config(
        {
            "vector_store": {"provider": "qdrant", "config": vectors},
            "history_db_path": str(folder / "history.db"),
        }
    )
    peer.embedding_model.embed_batch = embed
    peer.embedding_model.embed = lambda text, *_, **__: embed([text])[0]
    peer.embedding_model.client = peer.llm.client = None
    return peer
