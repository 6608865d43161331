"""The house rules as functions that find violations in source text.

A rule that only a document states is soon broken. So each rule is a pure function from a module's
source (or from the imported module, where the source is not enough) to a list of sentences with the
place and the rule. ``test_tidy.py`` applies them to the project, and each to a planted violation,
because a check that cannot fail is a defect.

Functions are short so that they fit on a screen, and ``except`` is narrow so that no error
vanishes. Folders of tests mirror the source so that tests are found by path, and no module imports
a file of tests, so that each can change alone. A fixed defect leaves a test in the folder of its
subject, and comments say why, not what; nothing checks these two conventions.

Source: TigerBeetle's ``tidy`` and httpx's test of its exported members.
"""

from __future__ import annotations

import ast
import fnmatch
import functools
import inspect
import re
import subprocess
from collections.abc import Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from types import ModuleType
from typing import Any

import grimp

FUNCTION_LINES = 70

# Packages and modules that touch neither files, sockets, clocks nor chance. All others may.
PURE = frozenset({
    "common.html_tables",
    "coordination", "crdt", "engine", "errors", "hosting.postgres.testimony", "membership",
    "replica", "replication", "version",
})  # fmt: skip

# The edge of the mesh: the rest of it is a pure machine.
IMPURE_GOSSIP = frozenset({"__main__", "driver", "transport"})

# The edge of the simulator: the rest of it depends on nothing but its arguments and its seed.
WORLDLY_SIMULATIONS = frozenset({
    "__main__", "campaign", "deployment.command", "desk", "processes", "real_stage", "report",
    "worker_pool",
})  # fmt: skip
# They look for files before a world begins: scenarios, deployments, recordings to be replayed.
_READERS = frozenset({
    "deployment.description", "scenarios", "workloads.replays", "workloads.text_editing",
})  # fmt: skip

# What a simulated world may not use of production: it would reach the real one.
_EDGE = frozenset({
    "__main__", "cli", "client", "memory", "node", "runtime.asyncio_runtime",
    "runtime.memory_pressure", "synchronous", "common.wall_clock",
})  # fmt: skip
_PURE_BY_EXCEPTION = frozenset({
    "memory.full_node", "node.peers.sealed_connection", "node.peers.topology",
})  # fmt: skip

# What a pure module may not import: the world, and libraries that only the edge needs.
_WORLD = frozenset({
    "asyncio", "click", "concurrent", "fcntl", "glob", "importlib", "io", "logging", "mmap",
    "multiprocessing", "os", "pathlib", "pydantic", "random", "rich", "secrets", "select",
    "selectors", "shutil", "signal", "socket", "socketserver", "sqlite3", "ssl", "subprocess",
    "tempfile", "threading", "time", "urllib", "uuid", "uvloop",
})  # fmt: skip
_WORLDLY_CALLS = frozenset({"open", "print", "input", "breakpoint", "__import__", "exec", "eval"})
_CLOCK_READS = frozenset({"now", "utcnow", "today"})

_ALLOWED_TOP_LEVEL = frozenset({
    "pyproject.toml", "README.md", "CHANGELOG.md", "LICENSE", "crdtmem", "gossip", "tests",
    "simulations", "deploy", "docs", ".ci", ".gitignore", ".python-version",
})  # fmt: skip

# The folders of tests that mirror no package: each holds one kind of test, or of helper.
KINDS_OF_TESTS = frozenset({
    "bench", "compatibility", "deploy", "end_to_end", "integrations.crewai",
    "integrations.folder.with_extra", "integrations.hosts",
    "integrations.integrity", "integrations.mem0", "integrations.semantic",
    "product_model", "simulations", "support", "tools",
})  # fmt: skip

# Put together, so that this file does not offend against itself.
_UNFINISHED = re.compile(r"\b(" + "|".join(["TO" + "DO", "FIX" + "ME", "XX" + "X"]) + r")\b")
_MACHINE_PATHS = re.compile("|".join(["/wo" + "rk/", "/ho" + "me/", "/Us" + "ers/", "/ro" + "ot/"]))

_COMPUTED = (property, functools.cached_property)
_Function = ast.FunctionDef | ast.AsyncFunctionDef


@functools.lru_cache(maxsize=2)
def _parsed(source: str) -> ast.Module:
    """Return a module's tree, cached for the next rule."""
    return ast.parse(source)


@functools.lru_cache(maxsize=2)
def _nodes(source: str) -> list[ast.AST]:
    """Return all nodes of a module's tree, cached for the next rule."""
    return _within_tree(_parsed(source))


def _within_tree(root: ast.AST) -> list[ast.AST]:
    """Yield the nodes below ``root`` like ``ast.walk``, twice as fast, without empty ones."""
    nodes = [root]
    for node in nodes:
        for part in vars(node).values():
            if isinstance(part, list):
                nodes += [item for item in part if isinstance(item, ast.AST)]
            elif isinstance(part, ast.AST) and part._fields:
                nodes.append(part)
    return nodes


def _nodes_if(mentioned: bool, source: str) -> list[ast.AST]:
    """Return a module's nodes, or none if its text does not mention what the rule searches."""
    return _nodes(source) if mentioned else []


def _functions(statements: list[ast.stmt]) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Yield the functions among ``statements`` and within them, without searching expressions."""
    for statement in statements:
        if isinstance(statement, _Function):
            yield statement
        for block in ("body", "orelse", "finalbody"):
            yield from _functions(getattr(statement, block, []))
        for branch in (*getattr(statement, "handlers", ()), *getattr(statement, "cases", ())):
            yield from _functions(branch.body)


def module_name(path: Path, root: Path) -> str:
    """Return the dotted name of the module at ``path``."""
    parts = list(path.relative_to(root).with_suffix("").parts)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


# ------------------------------------------------------------------ purity


def impure_imports(module: str, source: str, *, package: str = "crdtmem") -> list[str]:
    """Find imports in pure modules that give access to files, sockets, clocks or random numbers.

    Imports within functions count. Those under ``if TYPE_CHECKING:`` do not run, so they may name
    ``random.Random``.
    """
    if _is_impure(module, package):
        return []
    offences = []
    for node in _running_nodes(source):
        for imported in _imported(node):
            if imported.partition(".")[0] in _WORLD:
                offences.append(f"{module}:{_line(node)}: a pure module imports {imported}")
            elif imported.startswith(f"{package}.") and _is_impure(imported, package):
                offences.append(f"{module}:{_line(node)}: a pure module imports impure {imported}")
        if isinstance(node, ast.Call):
            called = node.func
            if isinstance(called, ast.Name) and called.id in _WORLDLY_CALLS:
                offences.append(f"{module}:{node.lineno}: a pure module calls {called.id}()")
            if isinstance(called, ast.Attribute) and called.attr in _CLOCK_READS:
                offences.append(f"{module}:{node.lineno}: a pure module reads a clock")
    return offences


def unrepeatable(module: str, source: str) -> list[str]:
    """Find expressions in the simulator that could make two runs of one seed differ."""
    name = module.removeprefix("simulations").removeprefix(".")
    if _within(name, WORLDLY_SIMULATIONS) or name in _READERS:
        return []
    offences = []
    for node in _running_nodes(source):
        for imported in _imported(node):
            top, _, rest = imported.partition(".")
            if (
                (top in _WORLD and imported not in ("random", "random.Random"))
                or (isinstance(node, ast.Import) and imported == "random")
                or (top == "simulations" and _within(rest, WORLDLY_SIMULATIONS))
                or (
                    top == "crdtmem"
                    and _within(rest, _EDGE)
                    and not _within(rest, _PURE_BY_EXCEPTION)
                )
            ):
                offences.append(f"{module}:{_line(node)}: a simulated world imports {imported}")
        if isinstance(node, ast.Call):
            called = ast.unparse(node.func)
            if called in _WORLDLY_CALLS | {"hash", "id"} or (called == "Random" and not node.args):
                offences.append(f"{module}:{node.lineno}: a simulated world calls {called}()")
        looped = [node.iter] if isinstance(node, (ast.For, ast.comprehension)) else []
        for over in looped:
            unordered = isinstance(over, (ast.Set, ast.SetComp)) or (
                isinstance(over, ast.Call) and ast.unparse(over.func) in ("set", "frozenset")
            )
            if unordered:
                offences.append(f"{module}:{_line(over)}: a simulated world goes through a set")
    return offences


def _is_impure(module: str, package: str) -> bool:
    top, _, rest = module.partition(".")
    # The package itself is the front door: it hands out the edge's names.
    if top != package or not rest:
        return top == package
    if package == "gossip":
        return _within(rest, IMPURE_GOSSIP)
    return not _within(rest, PURE)


def _within(module: str, packages: frozenset[str]) -> bool:
    """Return whether a dotted name is one of ``packages``, or lies in one."""
    parts = module.split(".")
    return any(".".join(parts[:end]) in packages for end in range(1, len(parts) + 1))


def _running_nodes(source: str) -> list[ast.AST]:
    """Return all nodes of a module but the bodies of ``if TYPE_CHECKING:``."""
    nodes = _nodes(source)
    if "TYPE_CHECKING:" not in source:
        return nodes
    typing_only = {
        id(node)
        for branch in nodes
        if isinstance(branch, ast.If) and ast.unparse(branch.test).endswith("TYPE_CHECKING")
        for statement in branch.body
        for node in _within_tree(statement)
    }
    return [node for node in nodes if id(node) not in typing_only]


def _imported(node: ast.AST) -> list[str]:
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom) and node.module is not None:
        # `from crdtmem import store` imports a module too.
        return [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    return []


def _called(node: ast.Call) -> str:
    """Return the last name of a called function."""
    return getattr(node.func, "attr", "") or getattr(node.func, "id", "")


def _line(node: ast.AST) -> int:
    return getattr(node, "lineno", 0)


# ------------------------------------------------------------------ circles


def import_circles(*packages: str) -> list[str]:
    """Find modules that import each other, directly or round about.

    Imports within functions and under ``if TYPE_CHECKING:`` count: to understand one module of a
    circle, a reader needs all of them.
    """
    graph = grimp.build_graph(*packages, exclude_type_checking_imports=False, cache_dir=None)
    importers = {name: graph.find_modules_that_directly_import(name) for name in graph.modules}
    offences = []
    while True:
        try:
            TopologicalSorter(importers).prepare()
        except CycleError as error:
            circle = error.args[1]
            offences.append(" imports ".join(circle))
            # Without one of its imports this circle is open, and the next one is found.
            importers[circle[1]].remove(circle[0])
        else:
            return offences


# ------------------------------------------------------------------ documentation


def undocumented_module(module: str, source: str) -> list[str]:
    """Find a missing module docstring."""
    return [] if ast.get_docstring(_parsed(source)) else [f"{module}: no module docstring"]


def missing_documentation(module: ModuleType) -> list[str]:
    """Find public names without a docstring, and names in ``__all__`` that do not exist.

    A method may inherit its docstring from the protocol or base that it implements.
    """
    offences = [
        f"{module.__name__}: __all__ names {name}, which does not exist"
        for name in getattr(module, "__all__", ())
        if not hasattr(module, name)
    ]
    for name, thing in list(vars(module).items()):
        # pydantic adds the bases of generic models, such as ``RootModel[int]``.
        if name.startswith("_") or not name.isidentifier():
            continue
        if getattr(thing, "__module__", None) != module.__name__:
            continue
        if inspect.isclass(thing):
            offences += _undocumented_class(module.__name__, thing)
        elif inspect.isroutine(thing) and not inspect.getdoc(thing):
            offences.append(f"{module.__name__}.{name}: no docstring")
    return offences


def _undocumented_class(module: str, cls: type[Any]) -> list[str]:
    own = cls.__doc__ or ""
    # Dataclasses and named tuples write their signature there when nobody wrote anything.
    written = own and not own.startswith(f"{cls.__name__}(")
    offences = [] if written else [f"{module}.{cls.__name__}: no docstring"]
    for name, member in vars(cls).items():
        method = inspect.isroutine(member) or isinstance(member, _COMPUTED)
        public = not name.startswith("_") and getattr(member, "__module__", module) == module
        explained = any(vars(base)[name].__doc__ for base in cls.__mro__ if name in vars(base))
        if method and public and not explained:
            offences.append(f"{module}.{cls.__name__}.{name}: no docstring")
    return offences


# ------------------------------------------------------------------ size and style


def oversized(module: str, source: str) -> list[str]:
    """Find functions over 70 lines."""
    offences = []
    for function in _functions(_parsed(source).body):
        length = (function.end_lineno or function.lineno) - function.lineno + 1
        if length > FUNCTION_LINES:
            offences.append(f"{module}:{function.lineno}: {function.name} has {length} lines")
    return offences


def silent_excepts(module: str, source: str) -> list[str]:
    """Find bare ``except``, empty handlers, and ``suppress`` of every exception."""
    offences = []
    for node in _nodes_if("except" in source or "suppress" in source, source):
        if isinstance(node, ast.ExceptHandler):
            if node.type is None:
                offences.append(f"{module}:{node.lineno}: a bare except")
            if all(_does_nothing(statement) for statement in node.body):
                offences.append(f"{module}:{node.lineno}: an except that says nothing")
        if isinstance(node, ast.Call) and _called(node) == "suppress":
            names = {ast.unparse(argument).rpartition(".")[2] for argument in node.args}
            if names & {"Exception", "BaseException"}:
                offences.append(f"{module}:{node.lineno}: every exception suppressed")
    return offences


def _does_nothing(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Pass) or (
        isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    )


def loud_comments(place: str, text: str) -> list[str]:
    """Find marks of unfinished work, and paths of one machine, in any text file."""
    offences = []
    for number, line in enumerate(text.splitlines(), 1):
        if _UNFINISHED.search(line):
            offences.append(f"{place}:{number}: unfinished: {line.strip()}")
        if _MACHINE_PATHS.search(line):
            offences.append(f"{place}:{number}: a path of one machine: {line.strip()}")
    return offences


def own_words(module: str, source: str) -> list[str]:
    """Find code that raises ``NotImplementedError``."""
    return [
        f"{module}:{node.lineno}: NotImplementedError"
        for node in _nodes_if("NotImplemented" + "Error" in source, source)
        if isinstance(node, ast.Name) and node.id == "NotImplemented" + "Error"
    ]


def sleeps(module: str, source: str) -> list[str]:
    """Find calls of any ``sleep`` but ``sleep(0)``, which only yields."""
    offences = []
    for node in _nodes_if("sleep" in source, source):
        if not isinstance(node, ast.Call):
            continue
        if _called(node) == "sleep" and [ast.unparse(part) for part in node.args] != ["0"]:
            offences.append(f"{module}:{node.lineno}: a test sleeps; wait for a condition")
    return offences


# ------------------------------------------------------------------ layout


def imported_tests(module: str, source: str) -> list[str]:
    """Find imports from a file of tests, whose helpers belong in a module of their own."""
    return [
        f"{module}:{_line(node)}: imports from a file of tests"
        for node in _nodes_if(re.search(r"(\.|import |, )test_", source) is not None, source)
        if any(re.match(r"tests\.(\w+\.)*test_", name) for name in _imported(node))
    ]


def unmirrored_folders(root: Path) -> list[str]:
    """Find folders of tests that have the path of no package or module, and are no listed kind."""
    offences = []
    for folder in sorted({path.parent for path in (root / "tests").rglob("test_*.py")}):
        parts = folder.relative_to(root / "tests").parts
        source = root.joinpath(*(() if parts[:1] == ("gossip",) else ("crdtmem",)), *parts)
        # The folder of an integration is named like its extra, which may have a hyphen.
        source = source.with_name(source.name.replace("-", "_"))
        is_mirror = source.is_dir() or source.with_suffix(".py").is_file()
        if not is_mirror and not _within(".".join(parts), KINDS_OF_TESTS):
            offences.append(f"{folder.relative_to(root)} mirrors no package")
    return offences


def top_level_names(root: Path) -> list[str]:
    """Return the names at the top of the project: tracked by git or, in an export, not ignored."""
    listing = subprocess.run(
        ["git", "-c", f"safe.directory={root}", "ls-files", "-z"],
        cwd=root,
        capture_output=True,
        text=True,
        check=False,
    ) if (root / ".git").exists() else None  # fmt: skip
    if listing is not None and listing.returncode == 0:
        return sorted({name.partition("/")[0] for name in listing.stdout.split("\0") if name})
    ignored = [line.strip().rstrip("/") for line in (root / ".gitignore").read_text().split("\n")]
    return sorted(
        entry.name
        for entry in root.iterdir()
        if entry.name != ".git" and not any(fnmatch.fnmatch(entry.name, rule) for rule in ignored)
    )


def bare_top_level(names: Iterable[str]) -> list[str]:
    """Find names at the top of the project that are not allowed there."""
    return [f"{name} has no place at the top" for name in names if name not in _ALLOWED_TOP_LEVEL]
