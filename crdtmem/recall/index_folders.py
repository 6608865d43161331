"""Names the folders of the indexes, and tells what a closed index holds without opening it.

The files lie in a folder beside the store. A space has a subfolder if its index is large
(``texts`` and ``vectors``), or if a slow model was asked for some of its vectors (only
``vectors``). The subfolder is named by a hash, so that it does not reveal the space. A space has
two possible subfolders. A rebuild writes into the unused one, so the old index can answer
meanwhile. The next start uses whichever exists: every index is compared with memory before it
answers. All files may be deleted while no process has them open; they are rebuilt.

Closing an index leaves a *seal* in its subfolder, and opening removes it. The seal says that the
files hold nothing but the facts of one state, and lists their speakers. So a start or an erasure
need not open an index whose space has not changed. The file ``latest`` has the hashes of the spaces
that were asked last.

All functions block.

::

    seal = [stamp, [speaker, …], [name of another file in the subfolder, …]]
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.codec import pack, unpack
from crdtmem.errors import MalformedFrame
from crdtmem.store.error_translation import translated

SMALL_FACTS: Final = 1_000
"""The index of a space with fewer facts is *small*: it is held in memory, and built when needed."""

TEXTS: Final = "texts"
VECTORS: Final = "vectors"

_SEAL: Final = "seal"
_LATEST: Final = "latest"
_FOLDER_SUFFIX: Final = "-recall"
_SECOND_SUFFIX: Final = ".2"


class Seal(NamedTuple):
    """What a closed index holds: the stamp of a state, and the speakers in its texts' file."""

    stamp: bytes
    speakers: tuple[str, ...]
    has_texts: bool


class Survey(NamedTuple):
    """The spaces with a folder, the folders without a space, and the spaces asked last."""

    seals: dict[SpaceName, Seal | None]
    unused: list[Path]
    latest: list[SpaceName]


def remove_folder(folder: Path | None) -> None:
    """Delete the files of an index, if there are any."""
    if folder is not None:
        shutil.rmtree(folder, ignore_errors=True)


def remove_texts(folder: Path) -> None:
    """Delete all files of an index but its vectors. Raises ``StoreError``."""
    with translated("removing the index of texts", str(folder)):
        for file in folder.iterdir():
            if file.name != VECTORS:
                file.unlink()


def write_seal(folder: Path, stamp: bytes, speakers: Iterable[str]) -> Seal:
    """Seal the files of a closed index. Raises ``StoreError``."""
    with translated("sealing an index", str(folder)):
        names = _sealed_files(folder)
        seal = Seal(stamp, tuple(speakers) if TEXTS in names else (), TEXTS in names)
        _write(folder / _SEAL, pack((seal.stamp, seal.speakers, names)))
    return seal


def read_seal(folder: Path) -> Seal | None:
    """Return the seal of a folder; ``None`` if it has none, or one that cannot be trusted."""
    try:
        stamp, speakers, names = unpack((folder / _SEAL).read_bytes())
        # Versions up to 0.3.0 add files without removing the seal.
        is_whole = tuple(names) == _sealed_files(folder)
        return Seal(stamp, tuple(speakers), TEXTS in names) if is_whole else None
    except (OSError, MalformedFrame, TypeError, ValueError):
        return None


def remove_seal(folder: Path) -> None:
    """Remove the seal before the files change. Raises ``StoreError``."""
    with translated("opening an index", str(folder)):
        (folder / _SEAL).unlink(missing_ok=True)


def _sealed_files(folder: Path) -> tuple[str, ...]:
    return tuple(sorted(file.name for file in folder.iterdir() if file.name != _SEAL))


def _write(path: Path, data: bytes) -> None:
    """Write a private file, without a sync: a lost one costs only time."""
    path.touch(mode=0o600)
    path.write_bytes(data)


def _hashed(space: SpaceName) -> str:
    return hashlib.blake2b(pack(space), digest_size=12).hexdigest()


class Folders:
    """The index folders of one store; a store in memory has none."""

    def __init__(self, store_url: str) -> None:
        kind, _, path = store_url.partition(":///")
        self._home = Path(path + _FOLDER_SUFFIX) if kind == "sqlite" and path else None

    @property
    def exist(self) -> bool:
        """Whether any process has opened an index of this store."""
        return self._home is not None and self._home.is_dir()

    def of(self, space: SpaceName) -> Path | None:
        """Return the folder of a space's index, which need not exist; ``None`` in memory."""
        if self._home is None:
            return None
        first = self._home / _hashed(space)
        second = first.with_suffix(_SECOND_SUFFIX)
        return second if second.exists() and not first.exists() else first

    def other(self, folder: Path | None) -> Path | None:
        """Return the other folder of the same space."""
        return folder and folder.with_suffix("" if folder.suffix else _SECOND_SUFFIX)

    def held(self) -> set[str]:
        """Return the names of all folders that exist. Raises ``StoreError``."""
        if self._home is None or not self.exist:
            return set()
        with translated("listing the indexes", str(self._home)):
            return {folder.name for folder in self._home.iterdir()} - {_LATEST}

    def remove_all(self) -> None:
        """Delete the files of all indexes."""
        remove_folder(self._home)

    def survey(self, held: Collection[str], spaces: Iterable[SpaceName]) -> Survey:
        """Find the spaces of the folders that ``held`` returned, and read their seals."""
        assert self._home is not None, "a store in memory has no folders"
        unused, seals = set(held), dict[SpaceName, Seal | None]()
        latest = dict[str, SpaceName | None].fromkeys(self._latest())
        for space in spaces if unused or latest else ():
            name = _hashed(space)
            if name in latest:
                latest[name] = space
            if name not in unused:
                name += _SECOND_SUFFIX
            if name in unused:
                unused.remove(name)
                seals[space] = read_seal(self._home / name)
        asked = [space for space in latest.values() if space is not None]
        return Survey(seals, [self._home / name for name in unused], asked)

    def _latest(self) -> list[str]:
        assert self._home is not None, "a store in memory has no folders"
        try:
            return (self._home / _LATEST).read_text("ascii", "replace").split()
        except OSError:
            return []

    def write_latest(self, spaces: Iterable[SpaceName]) -> None:
        """Record the spaces whose indexes the next start opens. Raises ``StoreError``."""
        if self._home is not None:
            with translated("noting the latest indexes", str(self._home)):
                self._home.mkdir(mode=0o700, exist_ok=True)
                _write(self._home / _LATEST, "\n".join(map(_hashed, spaces)).encode())
