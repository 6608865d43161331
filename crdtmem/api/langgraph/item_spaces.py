"""Converts between the namespaces of a LangGraph store and the spaces that hold its items."""

from __future__ import annotations

from typing import Final

from crdtmem.crdt.batch import SpaceName
from crdtmem.errors import InvalidValue

_LABELS: Final = 8
"""The most labels of a space."""

_UNJOINED_LABELS: Final = _LABELS - 2
"""Labels of a namespace that are never joined with others."""


def space_of(root: str, namespace: tuple[str, ...]) -> SpaceName:
    """Return the space of a namespace. Raises ``InvalidValue`` for a period in a joined label.

    A namespace is the space ``(root, *namespace)`` as long as that has at most ``_LABELS``. The
    last label of a deeper one joins all that is left, each part after a period: LangGraph allows no
    periods in labels.
    """
    if len(namespace) <= _UNJOINED_LABELS:
        return root, *namespace
    rest = namespace[_UNJOINED_LABELS:]
    if len(rest) == 1 and not _parts(rest[0]):
        return root, *namespace
    if any(type(label) is not str or not label or "." in label for label in rest):
        raise InvalidValue(
            f"the namespace {namespace!r:.200} has an empty label, or one with a period",
            hint="periods separate the labels of deep namespaces: write another character",
        )
    return root, *namespace[:_UNJOINED_LABELS], "".join([f".{label}" for label in rest])


def namespace_of(space: SpaceName) -> tuple[str, ...]:
    """Return the namespace of a space."""
    parts = _parts(space[-1]) if len(space) == _LABELS else []
    return (*space[1:-1], *parts) if parts else space[1:]


def common_prefix(root: str, prefix: tuple[str, ...]) -> SpaceName:
    """Return the longest prefix of the spaces of all namespaces that begin with ``prefix``."""
    return root, *prefix[:_UNJOINED_LABELS]


def is_joined(prefix: tuple[str, ...]) -> bool:
    """Return whether a prefix reaches into the labels that a deep namespace joins into one."""
    return len(prefix) > _UNJOINED_LABELS


def _parts(label: str) -> list[str]:
    """Return the labels that one label joins; none if it is a label of its own."""
    empty, *parts = str(label).split(".")
    return parts if not empty and len(parts) > 1 and all(parts) else []
