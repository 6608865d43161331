"""Lists the embedders of this package by name, and loads them on demand.

A setting names a model in text, and a node without searches should not spend time and memory on
one, so a module is imported only when its embedder is made. Other embedders are passed as objects:
``FunctionEmbedder`` for a function, ``remote.RemoteEmbedder`` for a service.

The default, ``static``, was chosen by measurement (the benchmark ``recall``): it finds texts that
share no spelling with the question, and needs no more than its wheel.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from crdtmem.errors import CrdtmemError, UnknownName

if TYPE_CHECKING:
    from crdtmem.recall.embedders.base import Embedder

DEFAULT_EMBEDDER: Final = "static"

_DETERMINISTIC: Final = frozenset({"static", "hashed"})
"""Embedders that compute equal vectors on every machine, at no cost."""


def _lazily(module: str, name: str) -> Callable[[], Embedder]:
    """Return a function that imports the class of an embedder, and makes one."""
    return lambda: getattr(import_module(f"{__name__}.{module}"), name)()


EMBEDDERS: Final[Mapping[str, Callable[[], Embedder]]] = MappingProxyType({
    "static": _lazily("static", "StaticEmbedder"),
    "hashed": _lazily("static", "HashedEmbedder"),
    "sentences": _lazily("sentences", "SentenceEmbedder"),
})  # fmt: skip


def travels(embedder: str | Embedder | None) -> bool:
    """Return whether the vectors are replicated with facts, without loading a model.

    See ``Embedder.travels``. ``None`` stands for no embedder.
    """
    if embedder is None or isinstance(embedder, str):
        return embedder is not None and embedder not in _DETERMINISTIC
    return embedder.travels


def is_quick(embedder: str | Embedder | None) -> bool:
    """Return whether embedding a text again costs no more than reading its vector from a file.

    That is known only of this package's own models. It does not load a model.
    """
    if embedder is None or isinstance(embedder, str):
        return embedder in _DETERMINISTIC
    return getattr(embedder, "is_quick", False) is True


def make_embedder(name: str = DEFAULT_EMBEDDER) -> Embedder:
    """Load an embedder; blocks for up to a few seconds.

    Raises ``UnknownName`` if the name is not in ``EMBEDDERS``, or the embedder cannot be loaded.
    """
    make = EMBEDDERS.get(name)
    if make is None:
        raise UnknownName(f"no embedder {name!r}", hint=f"choose one of {', '.join(EMBEDDERS)}")
    try:
        return make()
    except CrdtmemError:
        raise
    except Exception as error:
        # Packages raise errors of their own for damaged or missing files.
        raise UnknownName(
            f"the embedder {name!r} cannot be loaded: {error!r:.300}",
            hint="install its package again, or choose another",
        ) from error
