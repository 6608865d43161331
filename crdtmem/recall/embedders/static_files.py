"""Finds the two files of the default model, and downloads them if the machine has none.

The files are part of the package wordllama, which has no wheel for Python 3.14 or later. So they
are taken from its wheel for another Python: by ``deploy/hatch_build.py`` while crdtmem is built, or
else at their first use. pip downloads that wheel, so the user's mirror, proxy and certificates
apply. No code of the wheel is run.

As a program, this module saves the files in a given folder, by default in the installed crdtmem.
It saves wordllama's licence with them, which every copy has to include.
A build has no dependencies installed, so only the standard library may be imported.

Invariant: the bytes that are returned have the expected hashes, whatever their source. So vectors
are equal on every machine, and a damaged cache is replaced.
"""

from __future__ import annotations

import argparse
import hashlib
import logging
import os
import subprocess
import sys
import time
import zipfile
from collections.abc import Collection, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import get_ident
from typing import Final

from crdtmem.errors import UnknownName

FOLDER_VARIABLE: Final = "CRDTMEM_STATIC_MODEL"
WEIGHTS: Final = "weights/l2_supercat_256.safetensors"
TOKENIZER: Final = "tokenizers/l2_supercat_tokenizer_config.json"
LICENCE: Final = "LICENSE"

_MODEL: Final = (WEIGHTS, TOKENIZER)
_VERSION: Final = "0.4.0.post1"
_SHA256: Final = {
    WEIGHTS: "64b47a2dc493cb8e85944076601189739852d7b64e0e1eedcb1937a251cd9fd5",
    TOKENIZER: "93248f2a9ec36c7b35f700a033d5f36228aae48db61aee31007fa49062cdeb68",
    LICENCE: "a1e482c45bfab76056845e542ad4c95acfc4f38dd63be1c5b663c16065529fc8",
}
_BUNDLED: Final = Path(__file__).with_name("static_model")
_PIP_DOWNLOAD: Final = (
    "download", f"wordllama=={_VERSION}", "--no-deps", "--only-binary=:all:",
    "--platform=manylinux2014_x86_64", "--implementation=cp", "--python-version=3.12",
    "--abi=cp312", "--no-input", "--disable-pip-version-check", "--retries=1",
)  # fmt: skip
_DOWNLOAD_S: Final = 600
_RETRY_AFTER_S: Final = 60
_HINT: Final = (
    "run `python -m crdtmem.recall.embedders.static_files FOLDER` where pip reaches a package "
    f"index, and set {FOLDER_VARIABLE} to a copy of that folder"
)

_log = logging.getLogger("crdtmem.models")
_last_failure: tuple[float, str] | None = None
"""The time and message of a failed download, so that not every search waits for another."""
_downloading_threads: Final[set[int]] = set()


def download_hint() -> str | None:
    """Return the hint for a call that has timed out, if this process is downloading the model."""
    if not _downloading_threads:
        return None
    return (
        "the default model is still being downloaded; "
        f"try again, or run `python -m {__name__}` first"
    )


def model_files() -> dict[str, bytes]:
    """Return the contents of ``WEIGHTS`` and ``TOKENIZER``; may block for a download.

    Raises ``UnknownName`` if they cannot be had. A folder that the user names is the only source.
    """
    if chosen := os.environ.get(FOLDER_VARIABLE):
        try:
            return _read(Path(chosen), _MODEL)
        except OSError as error:
            raise UnknownName(f"{FOLDER_VARIABLE} names no model: {error}", hint=_HINT) from error
    if files := _local_files(_MODEL):
        return files
    files = _download()
    try:
        _write(files, _cache())
    except OSError as error:
        _log.warning("the model is not cached, so each process downloads it: %s (%s)", error, _HINT)
    return {name: files[name] for name in _MODEL}


def _cache() -> Path:
    try:
        root = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    except RuntimeError as error:
        raise FileNotFoundError("the user has no home folder") from error
    return Path(root, "crdtmem", _BUNDLED.name)


def _folders() -> Iterator[Path]:
    yield _BUNDLED
    try:
        yield _cache()
    except OSError as error:
        _log.debug("there is no cache: %s", error)


def _local_files(names: Collection[str]) -> dict[str, bytes] | None:
    for folder in _folders():
        try:
            return _read(folder, names)
        except OSError as error:
            _log.debug("%s has no model: %s", folder, error)
    return None


def _read(folder: Path | zipfile.Path, names: Collection[str]) -> dict[str, bytes]:
    """Return some files of a folder. Raises ``OSError`` if a file is missing or differs."""
    files = {name: (folder / name).read_bytes() for name in names}
    for name, content in files.items():
        if hashlib.sha256(content).hexdigest() != _SHA256[name]:
            raise OSError(f"{name} has the wrong SHA-256")
    return files


def _write(files: dict[str, bytes], folder: Path) -> None:
    """Replace each file as a whole, since other processes may read or write it at that time."""
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(f".{os.urandom(8).hex()}")
        try:
            partial.write_bytes(content)
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)


def _download() -> dict[str, bytes]:
    global _last_failure
    started = time.monotonic()
    if _last_failure and started < _last_failure[0] + _RETRY_AFTER_S:
        raise UnknownName(_last_failure[1], hint=_HINT)
    # Only warnings are shown by a program that has not configured logging.
    _log.warning("downloading the default model of recall (18 MB) with pip")
    _downloading_threads.add(get_ident())
    try:
        with TemporaryDirectory() as folder, zipfile.ZipFile(_download_wheel(folder)) as wheel:
            files = _read(zipfile.Path(wheel, "wordllama/"), _MODEL)
            licences = zipfile.Path(wheel, f"wordllama-{_VERSION}.dist-info/licenses/")
            files |= _read(licences, [LICENCE])
    except (OSError, zipfile.BadZipFile, subprocess.TimeoutExpired) as error:
        message = f"the default model is not installed, and its download failed: {error}"
        _last_failure = time.monotonic(), message
        raise UnknownName(message, hint=_HINT) from error
    finally:
        _downloading_threads.remove(get_ident())
    _log.warning("downloaded the model in %.0f s", time.monotonic() - started)
    return files


def _download_wheel(folder: str) -> Path:
    environment = dict(os.environ)
    if mirror := environment.get("UV_DEFAULT_INDEX") or environment.get("UV_INDEX_URL"):
        environment.setdefault("PIP_INDEX_URL", mirror)
    # -P ignores a pip.py in the working directory. The streams of this process may belong to MCP.
    done = subprocess.run(  # noqa: S603 - the arguments are constants
        [sys.executable, "-P", "-m", "pip", *_PIP_DOWNLOAD, f"--dest={folder}"],
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        timeout=_DOWNLOAD_S,
        check=False,
    )
    wheel = next(Path(folder).glob("*.whl"), None)
    if wheel is None:
        raise OSError(" ".join(done.stderr.split())[-600:] or f"pip ended with {done.returncode}")
    return wheel


def main() -> None:
    """Save the model and its licence in the folder on the command line."""
    parser = argparse.ArgumentParser(description="Save the default model for use offline.")
    parser.add_argument("folder", nargs="?", type=Path, default=_BUNDLED)
    folder = parser.parse_args().folder
    try:
        _write(_local_files(_SHA256) or _download(), folder)
    except UnknownName as error:
        sys.exit(f"crdtmem: {error.message}")
    except OSError as error:
        sys.exit(f"crdtmem: the model cannot be saved: {error}")
    sys.stdout.write(f"saved the model in {folder}\n")


if __name__ == "__main__":
    main()
