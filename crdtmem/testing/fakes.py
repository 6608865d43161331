"""Finds what the test shares with a module that ``load`` imports anew: its imports and patches.

Without this, the real payment function would run in place of the test's mock, and a check of that
mock would pass.
"""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Container
from functools import cache
from importlib.util import resolve_name
from types import FunctionType, ModuleType
from typing import Any
from unittest.mock import NonCallableMock

from crdtmem.testing.sources import source_of


@cache
def imports_of(path: str, package: str | None) -> frozenset[str]:
    """Return the modules that a file imports, and the names that it takes from them."""
    names: set[str] = set()
    for node in ast.walk(ast.parse("".join(linecache.getlines(path)))):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and (package or not node.level):
            module = resolve_name("." * node.level + (node.module or ""), package)
            names |= {module, *(f"{module}.{alias.name}" for alias in node.names)}
    return frozenset(names)


def carry_patches(patched: Any, new: Any, module: str, loaded: Container[str]) -> None:
    """Give a new module or class the stand-ins that the test has put into its own copy.

    ``loaded`` names the program's modules. A plain value, such as a number, is not carried over:
    the test's copy may have changed it by running.
    """
    for name, value in [*vars(patched).items()]:
        own = vars(new).get(name)
        if isinstance(own, FunctionType | type) and own.__module__ == module:
            if _definition_of(value) != _definition_of(own):
                setattr(new, name, value)
            elif isinstance(own, type) and isinstance(new, ModuleType):
                carry_patches(value, own, module, loaded)
        elif value is not own and _is_fake(value, loaded):
            setattr(new, name, value)
        elif type(own) is type(value) and type(overrides := _overrides_of(value)) is dict:
            _overrides_of(own).update(overrides)


def _overrides_of(app: object) -> Any:
    return getattr(app, "__dict__", {}).get("dependency_overrides")


def override_own_dependencies(app: object) -> None:
    """Let the overrides of a FastAPI application name the calling program's functions too.

    The test names a dependency by its own copy of that function.
    """
    overrides = _overrides_of(app)
    for named, fake in [*overrides.items()] if type(overrides) is dict else ():
        own: Any = sys.modules.get(getattr(named, "__module__", ""))
        for name in getattr(named, "__qualname__", "<unnamed>").split("."):
            own = getattr(own, name, None)
        if callable(own):
            overrides[own] = fake


def _definition_of(value: Any) -> tuple[object, ...]:
    names = [getattr(value, name, None) for name in ("__module__", "__qualname__")]
    code = value.__code__ if isinstance(value, FunctionType) else None
    return *names, code and (code.co_filename, code.co_firstlineno)


def _is_fake(value: object, loaded: Container[str]) -> bool:
    """Return whether a value is a mock, or was defined by a module that only the test imports."""
    module = (value if isinstance(value, FunctionType | type) else type(value)).__module__
    path = getattr(sys.modules.get(module), "__file__", None)
    is_of_test = module not in loaded and path and source_of(module, path) == "application"
    return isinstance(value, NonCallableMock) or bool(is_of_test)
