"""Lists the keys of a program's own values, without those under which files are stored.

A program may choose a key that looks like a file's. So a key is left out only if the register that
its form names holds the record of a file, or a link to one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crdtmem.api.listing import keys_of
from crdtmem.api.places import code_of
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.file_keys import file_of
from crdtmem.crdt.slices import sliced

if TYPE_CHECKING:
    from crdtmem.api.backend import Backend

_OF_FILES: Final = frozenset(map(code_of, ("register", "multi_value", "map", "document")))
_AT_ONCE: Final = 1_000


async def value_keys(
    backend: Backend,
    space: SpaceName,
    datatype: int | str,
    *,
    prefix: str = "",
    after: str = "",
    limit: int | None = None,
    reverse: bool = False,
) -> list[str]:
    """Do as ``keys_of``, without the keys of files; a page is short only at the end."""
    found, size = list[str](), limit
    while True:
        page = await keys_of(
            backend, space, datatype, prefix=prefix, after=after, limit=size, reverse=reverse
        )
        if code_of(datatype) not in _OF_FILES:
            return page
        hidden = await _keys_of_files(backend, space, page)
        found += [key for key in page if key not in hidden] if hidden else page
        if size is None or limit is None or len(page) < size or len(found) >= limit:
            return found[:limit]
        after, size = page[-1], max(size, min(10 * size, _AT_ONCE))


async def _keys_of_files(backend: Backend, space: SpaceName, keys: list[str]) -> set[str]:
    files = {key: file for key in keys if "//" in key and (file := file_of(key))}
    if not files:
        return set()
    # Imported here, so that programs without files do not load their package.
    from crdtmem.api.files.records import described_file

    stored = set[str]()
    for some in sliced(sorted({*files.values()}), _AT_ONCE):
        values = zip(some, await backend.get_many(space, some), strict=True)
        stored.update([file for file, value in values if described_file(file, value)[0]])
    return {key for key, file in files.items() if file in stored}
