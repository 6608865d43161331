"""Writes the source files that follow from others: run ``python -m tests.tools.generated_source``.

``crdtmem/synchronous/handles.py`` has a synchronous class for each asynchronous one: each public
method gets the same name, arguments and docstring, and returns what the asynchronous one does once
it is awaited. ``crdtmem/__init__.pyi`` shows the exports to editors and type checkers.
``tests/test_package.py`` fails while a file differs.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import crdtmem
from tests.support.capabilities import ROOT

HANDLES = ROOT / "crdtmem" / "synchronous" / "handles.py"
EXPORTS = ROOT / "crdtmem" / "__init__.pyi"

# Modules, and the classes of each that get a synchronous twin, bases first.
_CLASSES = {
    "api/handles.py": (
        "Handle", "Expiring", "Register", "Flag", "Counter", "BoundedCounter", "Set", "Map", "Log",
        "Document", "FactParts",
    ),
    "api/blob.py": ("Blob",),
    "api/facts/instructions.py": ("Instructions",),
    "api/facts/conflicts.py": ("Disagreements",),
    "api/facts/reader.py": ("FactsRead",),
    "api/facts/facts.py": ("Facts",),
    "api/facts/spread.py": ("SpreadFacts",),
    "api/files/files.py": ("Files",),
    "api/streams/subscription.py": ("Subscription",),
    "api/streams/shared.py": ("SharedSubscription",),
    "api/streams/stream.py": ("Stream",),
    "api/tasks/tasks.py": ("Tasks",),
    "api/space.py": ("Space",),
    "api/backend.py": ("ChangeFeed",),
    "api/session.py": ("OpenTransaction", "Session", "MemoryProtocol"),
}  # fmt: skip
_TWINS = {name: f"Sync{name}" for names in _CLASSES.values() for name in names}

# What an annotation becomes once its value has been awaited.
_AWAITED = (
    (r"Awaitable\[(\w+)\]", r"\1"),
    (r"AbstractAsyncContextManager\[([\w\[\]]+)\]", r"SyncBlock[\1]"),
)

_HEADER = '''"""The handles, spaces and sessions of ``crdtmem.api``, for code without ``await``.

Written by ``python -m tests.tools.generated_source`` from the asynchronous classes: change those. A
class declares its methods, and ``shell_of`` carries them out.
"""
# mypy: disable-error-code="empty-body"

from __future__ import annotations
'''


def exports() -> str:
    """Return the text of the stub."""
    lines = [f"from {home} import {name} as {name}" for name, home in crdtmem._HOMES.items()]
    return _formatted("\n".join(lines), EXPORTS)


def handles() -> str:
    """Return the text of the module with the synchronous classes."""
    classes: list[str] = []
    imports: dict[str, str] = {}
    backend: ast.ClassDef | None = None
    for path, names in _CLASSES.items():
        module = ast.parse((ROOT / "crdtmem" / path).read_text(encoding="utf-8"))
        imports |= dict(_imported(module))
        dotted = "crdtmem." + path.removesuffix(".py").replace("/", ".")
        defined = {node.name: node for node in module.body if isinstance(node, ast.ClassDef)}
        imports |= dict.fromkeys(defined, dotted)
        backend = backend or defined.get("Backend")
        for name in names:
            inherited = backend if name == "MemoryProtocol" else None
            classes.append(_twin(defined[name], inherited))
    body = "\n\n".join(classes)
    used = set(re.findall(r"\w+", re.sub(r'""".*?"""', "", body, flags=re.DOTALL)))
    used |= _TWINS.keys()
    lines = [f"from {module} import {name}" for name, module in imports.items() if name in used]
    lines.append("from crdtmem.synchronous.shell import Shell, SyncBlock, SyncFeed, shell_of")
    lines.append("from typing import TYPE_CHECKING, overload")
    lines.append("if TYPE_CHECKING:\n    import pycrdt")
    text = f"{_HEADER}\n" + "\n".join(lines) + f"\n\n{body}\n"
    return _formatted(text, HANDLES)


def _imported(module: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield each imported name with its module."""
    for node in ast.walk(module):
        if isinstance(node, ast.ImportFrom) and node.module not in {None, "__future__"}:
            for alias in node.names:
                if alias.asname is None:
                    yield alias.name, str(node.module)


def _twin(node: ast.ClassDef, inherited: ast.ClassDef | None) -> str:
    """Return the synchronous twin of a class, with what it inherits of a class without one."""
    bases = [ast.unparse(base) for base in node.bases]
    kept = [_TWINS[base.partition("[")[0]] + base[len(base.partition("[")[0]) :]
            for base in bases if base.partition("[")[0] in _TWINS]  # fmt: skip
    if node.name == "ChangeFeed":
        kept = ["SyncFeed[Change]"]
    elif node.name == "Subscription":
        kept = ["SyncFeed[Event]"]
    elif node.name == "Disagreements":
        kept = ["SyncFeed[Disagreement]"]
    elif node.name == "OpenTransaction":
        kept = ['SyncBlock["SyncOpenTransaction"]']
    elif not kept:
        kept = ["Shell"]
    twin = _TWINS[node.name] + _type_parameters(node)
    head = f"@shell_of({node.name})\nclass {twin}({', '.join(kept)}):"
    lines = [head, _docstring(node)]
    own = {name for member in node.body if (name := getattr(member, "name", None))}
    more = [] if inherited is None else inherited.body
    members = [member for member in more if getattr(member, "name", None) not in own]
    for member, following in pairwise((*members, *node.body, None)):
        if isinstance(member, ast.AnnAssign) and isinstance(member.target, ast.Name):
            assert isinstance(following, ast.Expr), f"{member.target.id} has no docstring"
            documented = f'        """{ast.literal_eval(following.value)}"""'
            lines.append(_property(member.target.id, _awaited(member.annotation), documented))
        elif isinstance(member, (ast.FunctionDef, ast.AsyncFunctionDef)):
            if not member.name.startswith("_"):
                lines.append(_method(member))
    return "\n\n".join(filter(None, lines))


def _type_parameters(node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    return f"[{', '.join(map(ast.unparse, node.type_params))}]" if node.type_params else ""


def _docstring(node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    """Return the docstring of the twin, whose examples have no ``await`` and no ``async``."""
    text = ast.get_docstring(node, clean=False) or ""
    text = re.sub(r"\basync (?=with|for)|(?<!``)\bawait (?=[\w.]+\()", "", text)
    indent = "    " if isinstance(node, ast.ClassDef) else "        "
    return f'{indent}"""{text}"""' if text else ""


def _awaited(annotation: ast.expr | None) -> str:
    """Return the annotation of the synchronous result."""
    text = ast.unparse(annotation) if annotation is not None else "None"
    for pattern, replacement in _AWAITED:
        text = re.sub(pattern, replacement, text)
    text = re.sub(r"^AsyncIterator\[", "SyncFeed[", text)
    return re.sub(r"\w+", lambda word: _TWINS.get(word[0], word[0]), text)


def _property(name: str, returned: str, documented: str) -> str:
    return f"    @property\n    def {name}(self) -> {returned}:\n{documented}\n"


def _method(node: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    """Return the declaration of a method."""
    decorators = {ast.unparse(decorator) for decorator in node.decorator_list}
    returned = _awaited(node.returns)
    if "asynccontextmanager" in decorators:
        returned = returned.replace("SyncFeed[", "SyncBlock[", 1)
    if "property" in decorators:
        return _property(node.name, returned, _docstring(node))
    signature = (
        f"    def {node.name}{_type_parameters(node)}({ast.unparse(node.args)}) -> {returned}:"
    )
    if "overload" in decorators:
        return f"    @overload\n{signature} ..."
    return f"{signature}\n{_docstring(node)}"


def _formatted(text: str, path: Path) -> str:
    """Return what ruff makes of the text, with its imports sorted."""
    for arguments in (
        ["check", "--fix", "--select=I,F401,E303,UP", "--quiet"],
        ["format", "--quiet"],
    ):
        text = subprocess.run(
            [sys.executable, "-m", "ruff", *arguments, f"--stdin-filename={path}", "-"],
            input=text, capture_output=True, text=True, check=True, cwd=ROOT,
        ).stdout  # fmt: skip
    return text


GENERATED = {HANDLES: handles, EXPORTS: exports}

if __name__ == "__main__":
    for path, text in GENERATED.items():
        path.write_text(text(), encoding="utf-8")
