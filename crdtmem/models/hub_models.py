"""Loads models of the Hugging Face hub: at a fixed commit, and from the cache if it has them.

The hub's clients ask for a newer commit at every load. Behind a firewall that takes minutes, and
two nodes could get different weights under one name.

``sentences``, ``multilingual`` and the reranker ``cross-encoder/ms-marco-MiniLM-L6-v2`` are pinned
to a commit. If that is unavailable, another cached commit is used with a warning. A model in a
folder counts as a new model once the folder's name or files change.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

_log = logging.getLogger("crdtmem.models")

_LATEST: Final = "main"
COMMITS: Final = {
    "Xenova/all-MiniLM-L6-v2": "751bff37182d3f1213fa05d7196b954e230abad9",
    "cross-encoder/ms-marco-MiniLM-L6-v2": "233902d25c440f23af6f7d6e94d2946bac0bee0a",
    "sentence-transformers/all-MiniLM-L6-v2": "1110a243fdf4706b3f48f1d95db1a4f5529b4d41",
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2": (
        "e8f8c211226b894fcb81acc59f3b34ba3efd5f42"
    ),
}
"""The commits of the models that crdtmem names. Any other model stays at its cached commit."""


def from_hub[T](repository: str, file: str, load: Callable[..., T]) -> T:
    """Return ``load(revision=..., local_files_only=...)``, without the network if possible.

    The cache counts only if it has ``file``, or knows that the model has none: without some files,
    libraries silently build another model. Raises the errors of ``load``.
    """
    from huggingface_hub import try_to_load_from_cache

    def is_cached(revision: str) -> bool:
        return try_to_load_from_cache(repository, file, revision=revision) is not None

    revision = COMMITS.get(repository, _LATEST)
    if is_cached(revision):
        try:
            return load(revision=revision, local_files_only=True)
        except Exception as error:  # noqa: BLE001 (each missing file has an error of its own)
            _log.info("the cache lacks a part of %s, which is downloaded: %r", repository, error)
    try:
        return load(revision=revision, local_files_only=False)
    except OSError:
        if revision == _LATEST or not is_cached(_LATEST):
            raise
    _log.warning("commit %s of %s cannot be downloaded; using the cached one", revision, repository)
    return load(revision=_LATEST, local_files_only=True)
