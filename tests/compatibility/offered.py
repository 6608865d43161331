"""Lists what crdtmem offers to users: Python names, error codes, settings and metrics.

``interfaces`` describes the commands, the HTTP routes and the MCP tools.

The previous release has its list beside this file, and ``test_released_names`` compares the present
program with it. A line names one thing, with its parameters in parentheses or its parts after a
colon. The list has only what the manual and its reference show.

The reference shows a new Python name only if ``ADDED`` names it. A test fails for a public name
that is in no list, so each one is added there or to ``INTERNAL``, or given an underscore.

At a release, replace the list by the output of ``python -m tests.compatibility.offered``.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import re
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from crdtmem.version import PREVIOUS_RELEASE

PACKAGES = {"crdtmem", "gossip", "simulations"}
DOCUMENTED = {
    "crdtmem.agent": "AnyMemory Message OfferedTool Place adapter_name as_sent check_finish "
    "ending_with find_turns_by is_broken_off is_in_tool is_outage line_of mark_in message_of "
    "offered_tools openai_mark sync_method time_us unanswered user_texts with_breakpoints "
    "with_own_connections",
    "crdtmem.crdt.entries": "Entry",
    "crdtmem.crdt.resolvers.base": "recency",
    "crdtmem.integrations.adk": "CrdtMemory",
    "crdtmem.integrations.anthropic": "AsyncMemoryTool MemoryTool",
    "crdtmem.integrations.bridge.postgres": "vector_of",
    "crdtmem.integrations.claude": "CrdtEvents CrdtSessionStore",
    "crdtmem.integrations.folder.conformance": "CHECKS",
    "crdtmem.integrations.langchain": "CrdtMemory",
    "crdtmem.integrations.langgraph": "CrdtSaver CrdtStore",
    "crdtmem.integrations.langgraph.conformance": "CHECKS",
    "crdtmem.integrations.langgraph.events": "CrdtEvents",
    "crdtmem.integrations.openai": "CrdtEvents CrdtMemory CrdtSession",
    "crdtmem.integrations.pydantic_ai": "CrdtMemory",
    "crdtmem.testing": "Regions NotConverged Stuck Schedule Fault Turn report save_picture "
    "Request Summary save_summary ProgramFailed asgi_client load",
    "crdtmem.testing.laws": "check_laws LawBroken NothingChecked ModelReport MergeExample",
    "crdtmem.testing.strategies": "schedules",
    "simulations.stage": "Stage",
}
"""The names that the manual imports from other modules than ``crdtmem``."""


def named(table: str) -> set[str]:
    """Return the names of a table. A line has classes, a colon, and members that each one has."""
    rows = (row.partition(":") for row in table.strip().splitlines())
    return {
        f"{owner}.{member}".rstrip(".")
        for owners, _, listed in rows
        for owner in owners.split()
        for member in listed.split() or [""]
    }


RELEASED_LIST = Path(__file__).with_name(f"{PREVIOUS_RELEASE}.txt")

RELEASED = {
    re.split(r"[(:]", row)[0] for row in RELEASED_LIST.read_text(encoding="utf-8").splitlines()
}
"""The names that the previous release documents."""

ADDED = named("""
Conflict: answer complaint file parts
Files SyncFiles: conflict settle
Merge
Merge: how key
Policy: schema
crdtmem.agent: is_outage
crdtmem.testing.laws: MergeExample ModelReport
simulations.stage.Stage: expect_value expect_write links_of start_regions
""")
"""The Python names that this version documents too. Its list takes their place."""

_MEMORIES = "Memory Client MemoryProtocol SyncMemory SyncClient"
INTERNAL = named(f"""
Call Feed Options Transaction VersionVector
{_MEMORIES}: draw_number erasures_digest find_facts now_us recall
Memory Client: count_facts streams_with_key task_reads traces written_keys
Memory: engine reader
AgentMemory: given
Limits: for_clients
crdtmem.testing: Fault.regions_for Summary.headline Summary.tables
Client: call events feed_closed
DayWindows SessionWindows TimeWindows TopicWindows: names_time no_time_named revised
EventTime: is_named_by
Observed: text_in_slices text_of
Reading: as_value_in_slices frozen
RecallHit: is_trusted_answer
RecallPage: degraded filtered
SessionWindows: whole_sessions
Shared: after_fork
""")
"""Public names that the reference leaves out, and that may change in any version."""


def is_shown(name: str) -> bool:
    """Return whether the reference shows a name, such as ``Space.put``."""
    return name in RELEASED or name in ADDED


def unlisted() -> list[str]:
    """Return the public Python names that are in no list."""
    found = [*python_names(lambda name: name not in INTERNAL), *documented_names()]
    return sorted({row.partition("(")[0] for row in found} - RELEASED - ADDED - INTERNAL)


PROTOCOLS = {
    "__aenter__", "__aiter__", "__await__", "__call__", "__contains__", "__enter__", "__getitem__",
    "__iter__", "__len__",
}  # fmt: skip
"""Special methods that users call by syntax."""


# ------------------------------------------------------------------ Python


def source_of(module: str) -> ast.Module:
    """Return the syntax tree of a module, which is not run: its libraries may be absent."""
    top, *below = module.split(".")
    # To find a module below a package, Python would import that package.
    spec = find_spec(top)
    for folder in (spec and spec.submodule_search_locations) or ():
        path = Path(folder, *below)
        for file in (path / "__init__.py", path.with_suffix(".py")):
            if file.is_file():
                return ast.parse(file.read_text(encoding="utf-8"))
    raise ModuleNotFoundError(module)


@cache
def imported_names(module: str) -> dict[str, tuple[str, str]]:
    """Return the module and name behind each ``from`` import, those for type checkers included."""
    return {
        alias.asname or alias.name: (node.module or "", alias.name)
        for node in ast.walk(source_of(module))
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }


def is_own(module: str) -> bool:
    return module.partition(".")[0] in PACKAGES


def classes_in(annotation: Any, module: str) -> Iterator[type]:
    """Yield the classes of crdtmem that an annotation in a module names."""
    for name in re.findall(r"\w+", str(annotation)):
        found = getattr(sys.modules[module], name, None)
        home, original = imported_names(module).get(name, ("", ""))
        if found is None and is_own(home):
            found = getattr(importlib.import_module(home), original, None)
        if inspect.isclass(found) and is_own(found.__module__):
            yield found


def results_of(function: Any) -> Iterator[type]:
    """Yield the classes of crdtmem that a function returns."""
    function = inspect.unwrap(function)
    annotations = getattr(function, "__annotations__", {})
    return classes_in(annotations.get("return"), function.__module__) if annotations else iter(())


def parameters(function: Any) -> str:
    """Return the parameters in parentheses, without types; an object as default becomes ``...``."""
    taken = []
    for one in inspect.signature(function).parameters.values():
        is_plain = one.default in {one.empty, None} or isinstance(one.default, int | float | str)
        default = one.default if is_plain else ...
        taken.append(one.replace(annotation=one.empty, default=default))
    if taken and taken[0].name in {"self", "cls"}:
        del taken[0]
    return str(inspect.Signature(taken)).replace("Ellipsis", "...")


def members(cls: type, wanted: Callable[[str], bool] = is_shown) -> dict[str, Any]:
    """Return the wanted public members of a class, and of its bases that are crdtmem's."""
    found: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if is_own(base.__module__):
            found |= dict.fromkeys(getattr(base, "__annotations__", ())) | dict(vars(base))
    return {
        name: member
        for name, member in sorted(found.items())
        if (name in PROTOCOLS or not name.startswith("_")) and wanted(f"{cls.__name__}.{name}")
    }


def python_objects(wanted: Callable[[str], bool] = is_shown) -> Iterator[Any]:
    """Yield the exported functions and classes of ``crdtmem``, and the classes that they return."""
    import crdtmem

    # Constants, such as ``ABSENT``, have no members.
    waiting = [*filter(callable, [getattr(crdtmem, name) for name in crdtmem.__all__])]
    seen = set()
    while waiting:
        thing = waiting.pop()
        if thing in seen or not wanted(thing.__name__):
            continue
        seen.add(thing)
        yield thing
        if not inspect.isclass(thing):
            waiting += results_of(thing)
            continue
        waiting += classes_in(vars(thing).get("__annotations__"), thing.__module__)
        for member in members(thing, wanted).values():
            waiting += results_of(getattr(member, "fget", getattr(member, "__func__", member)))


def python_names(wanted: Callable[[str], bool]) -> Iterator[str]:
    """Yield a line for each of ``python_objects``, and for each member of its classes."""
    import crdtmem

    for thing in python_objects(wanted):
        if not inspect.isclass(thing):
            yield f"{thing.__name__}{parameters(thing)}"
            continue
        is_exported = thing.__name__ in crdtmem.__all__
        yield thing.__name__ + (constructor(thing) if is_exported else "")
        for name, member in members(thing, wanted).items():
            function = getattr(member, "__func__", member)
            if name not in PROTOCOLS and inspect.isroutine(function):
                yield f"{thing.__name__}.{name}{parameters(function)}"
            else:
                yield f"{thing.__name__}.{name}"


def constructor(cls: type) -> str:
    """Return the parameters of a class that users create; none of one that a memory returns."""
    try:
        taken = parameters(cls)
    except ValueError:
        return ""
    return (
        "" if re.match(r"\((\*args|backend|inner|loop|runtime|value, entries)\b", taken) else taken
    )


def documented_names() -> Iterator[str]:
    """Yield what the manual imports from other modules, with the methods of classes."""
    for module, names in DOCUMENTED.items():
        for name in names.split():
            yield from defined_in(module, name)


def defined_in(module: str, name: str) -> Iterator[str]:
    """Yield a name of a module, and its methods."""
    home, original = module, name
    while original in imported_names(home):
        home, original = imported_names(home)[original]
    for node in source_of(home).body:
        if isinstance(node, ast.FunctionDef) and node.name == original:
            yield f"{module}.{name}{written_parameters(node)}"
        elif (
            (isinstance(node, ast.AnnAssign) and ast.unparse(node.target) == original)
            or (isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == original)
            or (isinstance(node, ast.TypeAlias) and node.name.id == original)
        ):
            yield f"{module}.{name}"
        elif isinstance(node, ast.ClassDef) and node.name == original:
            if not any(getattr(part, "name", "") == "__init__" for part in node.body):
                yield f"{module}.{name}"
            for part in node.body:
                if not isinstance(part, ast.FunctionDef | ast.AsyncFunctionDef):
                    continue
                if part.name == "__init__":
                    yield f"{module}.{name}{written_parameters(part)}"
                elif not part.name.startswith("_"):
                    yield f"{module}.{name}.{part.name}{written_parameters(part)}"


def written_parameters(function: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    """Return the same as ``parameters`` for a function that was not imported."""
    taken = function.args
    for one in (*taken.posonlyargs, *taken.args, *taken.kwonlyargs, taken.vararg, taken.kwarg):
        if one is not None:
            one.annotation = None
    del taken.args[: taken.args[:1] != [] and taken.args[0].arg == "self"]
    for defaults in (taken.defaults, taken.kw_defaults):
        for place, default in enumerate(defaults):
            if default is not None and not isinstance(default, ast.Constant):
                defaults[place] = ast.Constant(...)
    return f"({ast.unparse(taken)})"


# ------------------------------------------------------------------ errors


def error_codes() -> Iterator[str]:
    """Yield each error code with the classes that catch it."""
    from crdtmem.errors import CrdtmemError

    waiting = [CrdtmemError]
    while waiting:
        error = waiting.pop()
        waiting += [one for one in error.__subclasses__() if not one.__name__.startswith("_")]
        classes = sorted({base.__name__ for base in error.__mro__[:-3]})
        yield f"error {error.code}: {' '.join(classes)}"


# ------------------------------------------------------------------ a running node


def served() -> Iterator[str]:
    """Yield the settings and metrics of a node."""
    # ``-P`` keeps Python from importing the crdtmem of the current folder.
    program = [sys.executable, "-P", "-m", "crdtmem"]
    shown = subprocess.run([*program, "config", "--json"], stdout=subprocess.PIPE, check=True)
    settings = json.loads(shown.stdout)["settings"]
    yield from (f"setting {name}" for name in settings)
    # Some metrics need a limit, or a backup.
    probes = ["--set=probes.listen=127.0.0.1:0", "--set=admission.memory_bytes=1073741824"]
    with tempfile.TemporaryDirectory() as folder:
        arguments = [
            f"--store=sqlite:///{folder}/store.db", f"--control-socket={folder}/node.sock",
            "--listen=127.0.0.1:0", "--http=127.0.0.1:0", "--set=mesh.plain_text=true", *probes,
        ]  # fmt: skip
        with subprocess.Popen(
            [*program, "node", "--json", *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        ) as node:
            try:
                assert node.stdout is not None
                ready = json.loads(node.stdout.readline())
                copying = ["backup", f"{folder}/copy", "--node", ready["control"], "--json"]
                subprocess.run([*program, *copying], stdout=subprocess.PIPE, check=True)
                text = fetched(f"{ready['probes']}/metrics")
                yield from (f"metric {one}" for one in re.findall(r"(?m)^# TYPE (\S+ \S+)", text))
            finally:
                node.terminate()


def fetched(url: str) -> str:
    with urllib.request.urlopen(url) as answer:
        text: str = answer.read().decode()
        return text


def offered() -> list[str]:
    """Return the whole list."""
    return [
        *sorted(python_names(is_shown)),
        *(row for row in documented_names() if is_shown(row.partition("(")[0])),
        *sorted(error_codes()),
        *served(),
    ]


if __name__ == "__main__":
    print("\n".join(offered()))
