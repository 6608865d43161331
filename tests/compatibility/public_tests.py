"""Reduces the tests of a release to those of its public API, by a rule over their source.

A test is *public* if it reaches the product, and neither it nor any helper, fixture or constant
that it uses is *internal*. A statement is internal if it

* imports a name that the release's list does not offer (see ``offered``),
* takes ``engine``, ``runtime`` or a private attribute of an object, or
* replaces an attribute by ``setattr``.

The modules of ``HARNESS`` start nodes and memories. They may use anything, and stay as they are.
In all other modules the internal statements become empty lines, so a module still loads after
today's tree has changed an internal name, and a traceback has the line numbers of the release.
The modules and folders that this file names are those of the last release.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from enum import Flag, auto
from functools import reduce
from operator import or_
from pathlib import Path
from typing import NamedTuple

from tests.compatibility.offered import is_own

HARNESS = {
    "tests.integrations.folder.machines", "tests.integrations.mcp.serving",
    "tests.integrations.sessions.machines", "tests.node.kafka.broker", "tests.support.cluster",
    "tests.support.faces", "tests.support.inside", "tests.support.keyed", "tests.support.linked",
    "tests.support.memories", "tests.support.processes", "tests.support.readme",
    "tests.support.regions", "tests.support.served_memory", "tests.support.serving",
    "tests.support.shard_fleet",
}  # fmt: skip
"""The modules through which tests reach the product; so does the ``conftest`` of each folder."""

TOOLS = {
    "tests.conftest",
    "tests.support.capabilities",
    "tests.support.servers",
    "tests.support.waiting",
}
"""Modules that stay as they are too, but do not count as reaching the product."""

NOT_OF_THE_API = {
    "bench",
    "compatibility",
    "deploy",
    "product_model",
    "simulations",
    "specification",
}
"""The folders that test the release's own tools, files and models."""

_INTERNAL_ATTRIBUTE = re.compile(r"engine|runtime|setattr|_(?!_|asdict$|replace$|fields$)\w+")
_FIXTURE = "fixture "
"""The prefix of the names that a module gets from the ``conftest`` of its folder."""

_ALL_TESTS = ""
"""The name that a module binds by what counts for all its tests, such as an automatic fixture."""


class Use(Flag):
    """What a statement uses, itself or through other names."""

    NOTHING = 0
    PRODUCT = auto()
    INTERNAL = auto()
    PROCESSES = auto()


class _Module(NamedTuple):
    """The statements at the top of a module with what each uses, and what each name uses."""

    statements: list[tuple[ast.stmt, Use]]
    names: dict[str, Use]


class Suite:
    """The tests in a copy of a release."""

    def __init__(self, root: Path, offered: Iterable[str]) -> None:
        """``offered`` are the lines of the release's list."""
        self._offered = {re.split(r"[(:]", line)[0] for line in offered}
        self._files = {
            _module_of(str(path.relative_to(root))): path for path in root.glob("tests/**/*.py")
        }
        self._modules: dict[str, _Module] = {}

    def files(self) -> list[str]:
        """Return the files that may have public tests."""
        return sorted(
            module.replace(".", "/") + ".py"
            for module, path in self._files.items()
            if path.name.startswith("test_") and module.split(".")[1] not in NOT_OF_THE_API
        )

    def public_tests(self, file: str, *, with_processes: bool = True) -> list[str]:
        """Return the names of the public tests of a file, perhaps only those in one process."""
        if _module_of(file) not in self._files:
            return []
        module = self._module(_module_of(file))
        unwanted = Use.INTERNAL if with_processes else Use.INTERNAL | Use.PROCESSES
        return [
            statement.name
            for statement, use in module.statements
            if _is_test(statement) and Use.PRODUCT in use
            if not (use | module.names[_ALL_TESTS]) & unwanted
        ]

    def reduce(self, files: Iterable[str], *, with_processes: bool = True) -> list[str]:
        """Remove all but the public tests from some files; return the files that keep any."""
        tests = {file: self.public_tests(file, with_processes=with_processes) for file in files}
        whole = self._harness_with_imports()
        for name, module in self._modules.items():
            lines = self._files[name].read_text(encoding="utf-8").split("\n")
            for statement, use in module.statements:
                if _is_test(statement):
                    if statement.name not in tests.get(name.replace(".", "/") + ".py", ()):
                        _replace(lines, statement, "")
                elif Use.INTERNAL in use and name not in whole:
                    _replace(lines, statement, self._public_imports(statement))
            self._files[name].write_text("\n".join(lines), encoding="utf-8")
        return [file for file, names in tests.items() if names]

    def _harness_with_imports(self) -> set[str]:
        """Return the modules whose helpers stay: harness and tools, and all that they import."""
        found: set[str] = set()
        waiting = [one for one in self._files if _is_harness(one) or one in TOOLS]
        while waiting:
            if (module := waiting.pop()) in self._files and module not in found:
                found.add(module)
                for node in ast.walk(ast.parse(self._files[module].read_bytes())):
                    for home, name, _ in _imported_by(node):
                        waiting += [home, f"{home}.{name}"]
        return found

    def _public_imports(self, statement: ast.stmt) -> str:
        """Return what stays of an internal statement: those of its imports that are not."""
        if not isinstance(statement, ast.ImportFrom):
            return ""
        home = statement.module or ""
        names = [one for one in statement.names if Use.INTERNAL not in self._use(home, one.name)]
        return ast.unparse(ast.ImportFrom(home, names, 0)) if names else ""

    def _module(self, name: str) -> _Module:
        if name in self._modules:
            return self._modules[name]
        statements, names = self._modules[name] = _Module([], {_ALL_TESTS: Use.NOTHING})
        body = ast.parse(self._files[name].read_bytes()).body
        read = [(statement, *self._read(statement)) for statement in body]
        conftest = name.rpartition(".")[0] + ".conftest"
        if conftest != name and conftest in self._files:
            fixtures = self._module(conftest).names.keys() - {one for *_, b in read for one in b}
            names |= {_FIXTURE + one: self._use(conftest, one) for one in fixtures}
        before = None
        # A function may use names that are bound below it.
        while names != before:
            before = dict(names)
            statements.clear()
            for statement, own, mentioned, bound in read:
                use = _joined([own, *(names[one] for one in mentioned & names.keys())])
                statements.append((statement, use))
                for one, imported in bound.items():
                    names[one] = names.get(one, Use.NOTHING) | (
                        use if imported is None else imported
                    )
        return self._modules[name]

    def _read(self, statement: ast.stmt) -> tuple[Use, set[str], dict[str, Use | None]]:
        """Return what a statement uses itself, the names that it mentions, and those that it binds.

        A name that it imports has a use of its own; the others have that of the statement.
        """
        own, mentioned = Use.NOTHING, set()
        decorators = " ".join(map(ast.unparse, _decorators(statement)))
        takes_fixtures = hasattr(statement, "args") and (
            _is_test(statement) or "fixture" in decorators
        )
        fixtures = [one.arg for one in statement.args.args] if takes_fixtures else []
        bound: dict[str, Use | None] = {}
        for node in ast.walk(statement):
            if isinstance(node, ast.Name):
                mentioned.add(node.id)
                bound |= {node.id: None} if isinstance(node.ctx, ast.Store) else {}
            elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "usefixtures":
                fixtures += map(ast.literal_eval, node.args)
            elif isinstance(node, ast.Attribute) and _INTERNAL_ATTRIBUTE.fullmatch(node.attr):
                own |= Use.NOTHING if getattr(node.value, "id", "") == "self" else Use.INTERNAL
            for home, name, alias in _imported_by(node):
                bound[alias] = use = self._use(home, name)
                own |= use
        if hasattr(statement, "name"):
            bound = {statement.name: None}
        if "autouse=True" in decorators or not bound or "pytestmark" in bound:
            bound[_ALL_TESTS] = None
        return own, mentioned.union(fixtures, [_FIXTURE + one for one in fixtures]), bound

    def _use(self, home: str, name: str) -> Use:
        """Return what ``from home import name`` uses; an empty name stands for ``import home``."""
        if is_own(home):
            is_offered = not self._offered.isdisjoint((name, f"{home}.{name}"))
            return Use.PRODUCT if is_offered or (home, name) == ("crdtmem", "") else Use.INTERNAL
        if home in ("multiprocessing", "subprocess"):
            return Use.PROCESSES
        if f"{home}.{name}" in self._files:
            home, name = f"{home}.{name}", ""
        if home in TOOLS or home not in self._files:
            return Use.NOTHING
        names = self._module(home).names
        use = _joined([names[_ALL_TESTS], names.get(name, Use.NOTHING)] if name else names.values())
        return Use.PRODUCT | (use & Use.PROCESSES) if _is_harness(home) else use


def _joined(uses: Iterable[Use]) -> Use:
    return reduce(or_, uses)


def _module_of(file: str) -> str:
    return file.removesuffix(".py").replace("/", ".")


def _is_harness(module: str) -> bool:
    return module in HARNESS or (module.endswith(".conftest") and module not in TOOLS)


def _is_test(statement: ast.stmt) -> bool:
    return getattr(statement, "name", "").startswith(("test_", "Test"))


def _decorators(statement: ast.stmt) -> list[ast.expr]:
    return getattr(statement, "decorator_list", [])


def _imported_by(node: ast.AST) -> Iterator[tuple[str, str, str]]:
    """Yield the module, the name in it or an empty text, and the bound name of each import."""
    if isinstance(node, ast.ImportFrom):
        yield from ((node.module or "", one.name, one.asname or one.name) for one in node.names)
    elif isinstance(node, ast.Import):
        yield from ((one.name, "", one.asname or one.name.split(".")[0]) for one in node.names)


def _replace(lines: list[str], statement: ast.stmt, line: str) -> None:
    """Put one line in the place of a statement, and keep the numbers of all later lines."""
    first = min(one.lineno for one in (statement, *_decorators(statement))) - 1
    end = statement.end_lineno or 0
    lines[first:end] = [line] + [""] * (end - first - 1)
