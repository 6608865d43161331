"""The text of an API key: ``crdtmem_ID_SECRET``, its digest, and files that hold one.

The prefix lets scanners of source code and logs find a leaked key. The id is public: lists, logs
and records name a key by it. The secret has 256 random bits and is shown once.

The stored digest is a plain SHA-256 of the text. Slow hashes (bcrypt, Argon2) protect passwords,
which are easy to guess. 2^256 secrets cannot be tried with any hash, and a fast one lets a node
check each request.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import os
import re
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Final

from crdtmem.common.text_files import encoding_of
from crdtmem.errors import ConfigError
from crdtmem.node.secret_files import world_access_error
from crdtmem.system.files import open_file

KEY_PREFIX: Final = "crdtmem_"
"""How every API key begins."""

_ID_BYTES: Final = 8
_SECRET_BYTES: Final = 32
_TOKEN: Final = re.compile(r"crdtmem_([0-9a-f]{16})_[0-9a-f]{64}")
_FILE_BYTES: Final = 4_096
_log = logging.getLogger("crdtmem.access")


def draw_token(random_bytes: Callable[[int], bytes] = secrets.token_bytes) -> str:
    """Return a new key."""
    return f"{KEY_PREFIX}{random_bytes(_ID_BYTES).hex()}_{random_bytes(_SECRET_BYTES).hex()}"


def id_of(token: str) -> str:
    """Return the public id of a key; empty for a text that is no key."""
    found = _TOKEN.fullmatch(token)
    return "" if found is None else found[1]


def named_id(text: str) -> str:
    """Return the id of a key that a user names by its id or by its whole text.

    The result never holds any of the secret, so it may be logged and shown.
    """
    return id_of(text.strip()) or text[: len(KEY_PREFIX) + 2 * _ID_BYTES].removeprefix(KEY_PREFIX)


def is_token(text: str) -> bool:
    """Whether a text has the form of a key."""
    return bool(id_of(text))


def digest_of(token: str) -> bytes:
    """Return the digest of a key, which is stored in place of it."""
    return hashlib.sha256(token.encode()).digest()


def matches(token: str, digest: bytes) -> bool:
    """Whether ``digest`` is that of a key, compared in constant time."""
    return hmac.compare_digest(digest_of(token), digest)


def read_key_file(path: str | os.PathLike[str]) -> str:
    """Return the key in a file; raises ``ConfigError``, which never shows the file's content.

    A file that every user of the machine can read is used with a warning: see ``secret_files``.
    """
    token = find_key(path)
    if not token:
        raise ConfigError(
            f"there is no API key in {os.fspath(path)}",
            hint="make one with `crdtmem keys generate PATH`, or write a key into the file as "
            "`crdtmem keys create` showed it",
        )
    if (problem := world_access_error("the API key in", path)) is not None:
        _log.warning("%s", problem)
    return token


def find_key(path: str | os.PathLike[str]) -> str:
    """Return the key in a file; empty if there is no such file, or no key in it.

    Raises ``ConfigError`` if the file cannot be read.
    """
    try:
        with Path(path).open("rb") as file:
            content = file.read(_FILE_BYTES)
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise ConfigError(
            f"cannot read the API key in {os.fspath(path)}: {error.strerror}",
            hint="let this user read the file",
        ) from error
    token = content.decode(encoding_of(content), "replace").strip()
    return token if is_token(token) else ""


def write_key_file(path: Path, token: str) -> None:
    """Write a key to a new file that only its owner can read; raises ``ConfigError``."""
    try:
        descriptor = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    except OSError as error:
        raise ConfigError(
            f"cannot make {path}: {error.strerror}", hint="name a file that does not exist"
        ) from error
    with os.fdopen(descriptor, "w", newline="\n") as file:
        file.write(token + "\n")
