"""``load``: imports the application anew for each program, as a new process would.

The import system has one table and one lock for each module, and a program may be frozen or killed
within an import. So a program's modules get an ``__import__`` of their own. Libraries such as
pydantic look a class's module up in ``sys.modules``, which holds a proxy for the caller's module.
"""

from __future__ import annotations

import builtins
import importlib
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import module_from_spec, resolve_name
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from crdtmem.errors import InvalidValue, LocalError
from crdtmem.testing.fakes import carry_patches, imports_of
from crdtmem.testing.process import calling_program
from crdtmem.testing.replacements import wrap
from crdtmem.testing.sources import source_of

__tracebackhide__ = True  # pytest shows only the frames of the application.

_SECOND_IMPORT: Final = (
    "is imported anew for each program. If it can be imported only once, as when it registers a "
    "metric, import it in the test's file, so that the programs share it. If it has the app, pass "
    "the app that the test has imported to asgi_client, without load."
)

_PROXIES: Final[dict[str, ModuleType | None]] = {}
"""The names in ``sys.modules`` that a proxy has taken, each with the test's own module."""


def load(name: str) -> Any:
    """Import a module for the calling program alone, and return it. Call it in ``start``.

    ```python
    def start(region):
        os.environ["SHOP_MEMORY"] = regions.url(region)
        return asgi_client(load("shop.main").app)
    ```

    The program gets its own globals, and a kill loses them. That holds for the module's package,
    and for the modules beside that package which it imports. Installed libraries stay shared, and
    so do the other modules that the calling file imports itself, such as fakes and exceptions. A
    function or class that the test has patched in its copy of a module is patched in the new one.

    Raises ``LocalError`` outside a program of ``Schedule.run``, and the errors of the import.
    """
    if not isinstance(name, str) or not all(map(str.isidentifier, name.split("."))):
        raise InvalidValue(
            f"load takes the name of a module, not {name!r:.60}", hint='write load("shop.main").app'
        )
    if (program := calling_program()) is None:
        raise LocalError(
            "load imports a module for one program, and the test itself has called it",
            hint="call it in the function that you pass to schedule.run as start",
        )
    importer: _Importer = program.own.setdefault(_Importer, _Importer())
    caller = sys._getframe(1)
    return importer.load(
        name, imports_of(caller.f_code.co_filename, caller.f_globals.get("__package__"))
    )


def _find(name: str, path: Sequence[str] | None = None) -> ModuleSpec | None:
    finders = [one for one in sys.meta_path if not type(one).__module__.startswith("_pytest")]
    return next(filter(None, (finder.find_spec(name, path) for finder in finders)), None)


def _place_of(spec: ModuleSpec) -> Path:
    """Return the file or the folder of a top-level module."""
    return Path(next(iter(spec.submodule_search_locations or ()), None) or spec.origin or "")


class _Importer:
    """The modules of one program."""

    def __init__(self) -> None:
        self.modules: dict[str, ModuleType] = {}
        self._folders: set[Path] = set()
        self._owns: dict[str, bool] = {}
        self._shared: set[str] = set()
        self._builtins = {**vars(builtins), "__import__": self._statement}

    def load(self, name: str, of_test: frozenset[str]) -> ModuleType:
        package, parts = name.partition(".")[0], name.split(".")
        self._shared |= of_test
        self._shared -= {".".join(parts[:end]) for end in range(1, len(parts) + 1)}
        if (spec := _find(package)) is not None:
            self._folders.add(_place_of(spec).parent)
        self._owns[package] = True
        return self.import_module(name)

    def owns(self, name: str) -> bool:
        """Return whether a module is part of the application."""
        package = name.partition(".")[0]
        if package not in self._owns:
            spec = None if package in sys.stdlib_module_names else _find(package)
            place = None if spec is None else _place_of(spec)
            self._owns[package] = (
                place is not None
                and place.parent in self._folders
                and source_of(package, str(place)) == "application"
            )
        return self._owns[package]

    def import_module(self, name: str) -> ModuleType:
        if name in self.modules:
            return self.modules[name]
        parent_name, _, last = name.rpartition(".")
        parent = self.import_module(parent_name) if parent_name else None
        if name in self.modules:  # The package has imported it.
            return self.modules[name]
        of_test = _PROXIES[name] if name in _PROXIES else sys.modules.get(name)
        if of_test is not None and name in self._shared:
            if parent is not None:
                setattr(parent, last, of_test)
            return self.modules.setdefault(name, of_test)
        spec = _find(name, None if parent is None else getattr(parent, "__path__", ()))
        if spec is None:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        self.modules[name] = module = module_from_spec(spec)
        if isinstance(spec.loader, SourceFileLoader):
            vars(module)["__builtins__"] = self._builtins
        was_imported = of_test is not None or name in _PROXIES
        if name not in _PROXIES:
            _PROXIES[name] = of_test
            sys.modules[name] = _Proxy(name, of_test or module)
        try:
            if spec.loader is not None:
                spec.loader.exec_module(module)
        except BaseException as error:
            del self.modules[name]
            is_explained = _SECOND_IMPORT in "".join(getattr(error, "__notes__", ()))
            if was_imported and not is_explained:
                error.add_note(f"{name} {_SECOND_IMPORT}")
            raise
        if of_test is not None:
            carry_patches(of_test, module, name, self.modules)
        if parent is not None:
            setattr(parent, last, module)
        return module

    def _statement(
        self, name: str, names: Any = None, _: Any = None, fromlist: Any = (), level: int = 0
    ) -> Any:
        """Carry out an ``import`` statement of the application."""
        whole = resolve_name("." * level + name, names["__package__"]) if level else name
        if not self.owns(whole):
            return builtins.__import__(name, names, None, fromlist, level)
        module = self.import_module(whole)
        if not fromlist:
            return self.modules[whole.partition(".")[0]]
        wanted = getattr(module, "__all__", ()) if "*" in fromlist else fromlist
        for member in wanted if hasattr(module, "__path__") else ():
            if not hasattr(module, member) and _find(f"{whole}.{member}", module.__path__):
                self.import_module(f"{whole}.{member}")
        return module


def _importer_of_caller() -> _Importer | None:
    return None if (program := calling_program()) is None else program.own.get(_Importer)


class _Proxy(ModuleType):
    """Stands for the calling program's module, and for ``other`` elsewhere."""

    def __init__(self, name: str, other: ModuleType) -> None:
        def target() -> ModuleType:
            importer = _importer_of_caller()
            return other if importer is None else importer.modules.get(name, other)

        super().__setattr__("target", target)

    def __getattribute__(self, name: str) -> Any:
        return getattr(super().__getattribute__("target")(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(super().__getattribute__("target")(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(super().__getattribute__("target")(), name)


def _import_module(real: Any, name: str, package: str | None = None) -> Any:
    importer, whole = _importer_of_caller(), resolve_name(name, package)
    return importer.import_module(whole) if importer and importer.owns(whole) else real(whole)


def separate_modules(undo: ExitStack) -> None:
    """Let programs load modules, which leave ``sys.modules`` when ``undo`` closes."""
    wrap(undo, importlib, "import_module", _import_module)

    @undo.callback
    def remove_proxies() -> None:
        while _PROXIES:
            name, former = _PROXIES.popitem()
            sys.modules.pop(name, None)
            if former is not None:
                sys.modules[name] = former
