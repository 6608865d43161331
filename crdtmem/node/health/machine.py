"""Finds the problems of a store, of its disks, of files with secrets, and of the certificate.

Tools renew a certificate when a third of its lifetime is left, and the node loads the new one by
itself. So a certificate in the last sixth of its lifetime shows that the renewal fails.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from crdtmem.crdt.units import DAY_US
from crdtmem.node.health.alarms import CRITICAL, WARNING, Finding
from crdtmem.node.secret_files import ring_path, world_access_error
from crdtmem.runtime.shelf import DiskShelf

if TYPE_CHECKING:
    from crdtmem.crdt.packed import Shelf
    from crdtmem.node.settings import Settings
    from crdtmem.runtime.asyncio_runtime import Runtime

_DISK_WARNING_SHARE: Final = 0.8
_DISK_CRITICAL_SHARE: Final = 0.95
_LIFETIME_PARTS: Final = 6
_log = logging.getLogger("crdtmem.node")


class DiskUsage(NamedTuple):
    """The size of the disk of a store, in bytes."""

    total: int
    used: int
    free: int

    @property
    def full_share(self) -> float:
        """How full the disk is, as ``df`` shows it.

        Blocks that are reserved, as ext4 reserves 5 % for root, count as neither used nor free.
        """
        return self.used / (self.used + self.free) if self.used else 0.0


def measure_disk(folder: Path) -> DiskUsage | None:
    """Return the size of a folder's disk. On a network file system this may block for long."""
    try:
        return DiskUsage(*shutil.disk_usage(folder))
    except OSError as error:
        _log.warning("the disk of the store cannot be measured: %s", error)
        return None


def writing_findings(runtime: Runtime) -> Iterator[Finding]:
    """Yield a finding if writing to the store fails."""
    error = runtime.mender.failure
    if error is not None:
        yield Finding("store", CRITICAL, error.message, error.hint or "see the log of the node")


def disk_findings(disk: DiskUsage | None) -> Iterator[Finding]:
    """Yield a finding if a store's disk is nearly full."""
    if disk is None or (share := disk.full_share) <= _DISK_WARNING_SHARE:
        return
    free = f"{disk.free >> 20} MiB" if disk.free >= 10 << 20 else f"{disk.free >> 10} KiB"
    yield Finding(
        "disk", CRITICAL if share > _DISK_CRITICAL_SHARE else WARNING,
        f"the disk of the store is {share:.0%} full, {free} are free; writes fail without room",
        "free or add space; a short history.retention_days keeps the store smaller",
    )  # fmt: skip


def shelf_findings(shelf: Shelf) -> Iterator[Finding]:
    """Yield a finding while the disk of the shelf takes no more packed tables."""
    if isinstance(shelf, DiskShelf) and shelf.failure is not None:
        yield Finding(
            "shelf", WARNING,
            f"packed tables stay in memory, since their disk takes no more: {shelf.failure}",
            "free or add space, or set memory.shelf_folder to another disk and start again",
        )  # fmt: skip


class CertificateLifetime(NamedTuple):
    """Begin and end of a certificate, in microseconds since 1970."""

    begin_us: int
    end_us: int


def read_lifetime(path: Path) -> CertificateLifetime | None:
    """Return the lifetime of the certificate in a PEM file; ``None`` if it cannot be read."""
    # The import is slow, and most nodes have no certificate.
    from cryptography.x509 import load_pem_x509_certificate

    try:
        found = load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError) as error:
        _log.warning("the end of the certificate %s is unknown: %s", path, error)
        return None
    moments = found.not_valid_before_utc, found.not_valid_after_utc
    return CertificateLifetime(*(int(moment.timestamp()) * 1_000_000 for moment in moments))


def secret_findings(settings: Settings) -> Iterator[Finding]:
    """Yield a finding for each file with a secret that every user of the machine can read."""
    for what, path in (
        ("the API key in", settings.http.admin_key_file),
        ("the key ring at", None if settings.mesh.plain_text else ring_path(settings)),
    ):
        if path and (problem := world_access_error(what, path)) is not None:
            yield Finding("secret_file", WARNING, problem.message, problem.hint, str(path))


def certificate_findings(lifetime: CertificateLifetime | None, now_us: int) -> Iterator[Finding]:
    """Yield a finding in the last sixth of a certificate's lifetime, and after its end."""
    if lifetime is None:
        return
    left_us = lifetime.end_us - now_us
    if left_us * _LIFETIME_PARTS > lifetime.end_us - lifetime.begin_us:
        return
    days = abs(left_us) / DAY_US
    yield Finding(
        "certificate", WARNING if left_us > 0 else CRITICAL,
        f"the certificate for clients ends in {days:.1f} days" if left_us > 0
        else f"the certificate for clients ended {days:.1f} days ago: clients refuse it",
        "renew the files of http.tls.certificate and http.tls.key; the node loads them by itself",
    )  # fmt: skip
