"""Finds installed libraries that are older than crdtmem requires, to explain an unexpected error.

pip only warns when another package downgrades a library, and a platform may put its own copy first
on the path. The result is a ``TypeError`` or ``ImportError`` that looks like a defect. Versions are
compared only after such an error: that takes time, and an older library may well work.
"""

from __future__ import annotations

import shlex
import sys
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from crdtmem.errors import ConfigError


def old_library_error(failure: BaseException) -> ConfigError | None:
    """Return an error that names too old libraries beside ``failure``; ``None`` without any.

    The library of an extra counts only if this process has imported it.
    """
    try:
        own = metadata.distribution("crdtmem")
    except metadata.PackageNotFoundError:
        return None
    extras = [one for one in own.metadata.get_all("Provides-Extra", []) if one != "test"]
    old = {
        f"{needed.name} {version}": f"{needed.name}{needed.specifier}"
        for needed in map(Requirement, own.requires or ())
        if (version := _version_below(needed)) and _is_used(needed, extras)
    }
    if not old:
        return None
    return ConfigError(
        f"{', '.join(old)} {'is' if len(old) == 1 else 'are'} too old for crdtmem, which may have "
        f"caused {type(failure).__name__}: {failure}",
        hint=f"pip install {shlex.join(old.values())}",
    )


def _version_below(needed: Requirement) -> Version | None:
    """Return a library's installed version if it is known to be below the lower bound."""
    try:
        version = Version(metadata.version(needed.name) or "")
    except (metadata.PackageNotFoundError, InvalidVersion):
        return None
    bounds = [Version(one.version) for one in needed.specifier if one.operator in (">=", "~=")]
    return version if any(version < bound for bound in bounds) else None


def _is_used(needed: Requirement, extras: list[str]) -> bool:
    if needed.marker is None or needed.marker.evaluate({"extra": ""}):
        return True
    return any(needed.marker.evaluate({"extra": extra}) for extra in extras) and any(
        canonicalize_name(needed.name) in map(canonicalize_name, filter(None, names))
        for module, names in metadata.packages_distributions().items()
        if module in sys.modules
    )
