"""Saves a small index to one file when it is closed, and loads it when its user returns.

Loading spares the embedding and the analysis of each text. The file is written without a sync,
since a lost or damaged file costs only time. It has the name of a large index's file of texts. So
an older release takes it for a damaged index and deletes it, and no text outlasts an erasure there.

Invariants: a checksum covers the whole file. A file of another release, model or version of
Unicode is not loaded, because its terms, flags or vectors may differ from new ones.

::

    file   = "crdtcol" · CRC-32 of all that follows (u32, little-endian) · body
    body   = [[release, Unicode version, model], digest, [slot, …], [[field of each document, …],
              …], [[type, [length, …], bytes], …]]
"""

from __future__ import annotations

import zlib
from operator import attrgetter
from pathlib import Path
from typing import Any, Final
from unicodedata import unidata_version

import msgpack
import numpy as np

from crdtmem.crdt.entries import pack_dot
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.index_folders import COLUMNS_MAGIC
from crdtmem.recall.space_index import SpaceIndex
from crdtmem.recall.text_columns import TextColumns
from crdtmem.recall.vector_index import VectorIndex
from crdtmem.store.error_translation import translated
from crdtmem.system.files import open_file
from crdtmem.version import __version__

_BODY_START: Final = len(COLUMNS_MAGIC) + 4
_FIELDS: Final = [name for name in SearchDocument.__slots__ if name not in ("dot", "vector")]


def save_columns(index: SpaceIndex, path: Path, model: str) -> None:
    """Write a small index to ``path``. Raises ``StoreError``."""
    texts, catalogue = index.texts, index.catalogue
    assert isinstance(texts, TextColumns)
    documents = dict(texts.documents())
    slots = [*documents]
    fields = [*zip(*map(attrgetter(*_FIELDS), documents.values()), strict=True)]
    arrays: list[Any] = [catalogue.dots[slots], catalogue.cues[slots]]
    arrays += *texts.arrays(), *index.vectors.arrays()
    shaped = [(array.dtype.str, array.shape, array.tobytes()) for array in arrays]
    body = msgpack.packb((_origin(model), texts.digest, slots, fields, shaped))
    with translated("saving the columns of an index", str(path)):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(path, "wb", opener=open_file) as file:
            file.write(COLUMNS_MAGIC + _checksum(body))
            file.write(body)


def load_columns(path: Path, model: str, dimensions: int) -> SpaceIndex | None:
    """Return the index in a file; ``None`` if the file is missing, damaged or of another origin."""
    try:
        data = path.read_bytes()
    except OSError:
        return None
    body = memoryview(data)[_BODY_START:]
    if data[:_BODY_START] != COLUMNS_MAGIC + _checksum(body):
        return None
    origin, *saved = msgpack.unpackb(body, use_list=False)
    if origin != _origin(model):
        return None
    digest, slots, (keys, *fields), shaped = saved
    dots, cues, *arrays = [_array(*one) for one in shaped]
    if arrays[-2].shape[1] != dimensions:
        return None
    # Documents share their owners and threads, as they do when they are added.
    shared: dict[Any, Any] = {}
    for at in map(_FIELDS[1:].index, ("speaker", "thread", "owners")):
        fields[at] = [*map(shared.setdefault, fields[at], fields[at])]
    made = map(SearchDocument, keys, map(pack_dot, *dots.T.tolist()), *fields)
    texts = TextColumns.of_arrays(dict(zip(slots, made, strict=True)), arrays[:-2], digest)
    index = SpaceIndex(dimensions, path, texts=texts)
    index.vectors = VectorIndex.of_arrays(dimensions, arrays[-2:])
    index.catalogue.cues[[*slots]] = cues
    return index


def _origin(model: str) -> tuple[str, ...]:
    return __version__, unidata_version, model


def _checksum(body: bytes | memoryview) -> bytes:
    return zlib.crc32(body).to_bytes(4, "little")


def _array(kind: str, shape: tuple[int, ...], data: bytes) -> Any:
    return np.frombuffer(data, kind).reshape(shape).copy()
