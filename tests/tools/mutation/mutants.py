"""Draws a seeded sample of the mutants that mutmut's operators make of function bodies.

Every mutant is equally likely. Wording is left alone, since messages are not promised: strings of
several words, and the arguments of ``raise`` and of a logger. So are types and assertions.
"""

from __future__ import annotations

import ast
import dbm
import re
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import libcst as cst
from mutmut.mutation.mutators import mutation_operators

from tests.support.capabilities import ROOT
from tests.tools.mutation.scope import modules
from tests.tools.mutation.trial import Mutant

# A string gets one mutant, since a test that notices one notices all three.
_OPERATORS: Final = [
    row for row in mutation_operators if row[1] not in ("string.lower", "string.upper")
]
_WORDS: Final = re.compile(r"\w \w")


class _Function(NamedTuple):
    """A function or a method, with its text."""

    part: str
    path: Path
    node: ast.FunctionDef | ast.AsyncFunctionDef
    text: str

    def parsed(self) -> cst.Module:
        """Return the function's tree, after a first line that allows its indentation."""
        return cst.parse_module(("class _:\n" if self.node.col_offset else "\n") + self.text)


class _Changes(cst.CSTVisitor):
    """Collects each mutation of a tree: the operator's name, a node and its replacement."""

    def __init__(self, tree: cst.Module) -> None:
        self.found: list[tuple[str, cst.CSTNode, cst.CSTNode]] = []
        tree.visit(self)

    def on_visit(self, node: cst.CSTNode) -> bool:
        match node:
            case cst.Raise() | cst.Assert() | cst.Annotation() | cst.Parameters():
                return False
            case cst.BaseParenthesizableWhitespace() | cst.TrailingWhitespace():
                return False
            case cst.Call(func=cst.Attribute(value=cst.Name("_log"))):
                return False
            case cst.SimpleString() if _WORDS.search(node.value):
                return False
        for kind, name, operator in _OPERATORS:
            if isinstance(node, kind):
                self.found += [(name, node, changed) for changed in operator(node)]
        return True


def _functions(parts: Sequence[str]) -> Iterator[_Function]:
    for part in parts:
        for path in modules(part):
            lines = path.read_text().splitlines(keepends=True)
            for outer in ast.parse("".join(lines)).body:
                for node in outer.body if isinstance(outer, ast.ClassDef) else [outer]:
                    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                        text = "".join(lines[node.lineno - 1 : node.end_lineno])
                        yield _Function(part, path, node, text)


def _mutant(function: _Function, number: int) -> Mutant:
    tree, node = function.parsed(), function.node
    operator, old, new = _Changes(tree).found[number]
    lines = function.path.read_text().splitlines()
    lines[node.lineno - 1 : node.end_lineno] = tree.deep_replace(old, new).code.splitlines()[1:]
    first = min(one.lineno for one in (node, *node.decorator_list))
    name = f"{function.path.relative_to(ROOT)}:{first} {node.name} #{number}"
    return Mutant(name, function.part, operator, function.path, first, "\n".join(lines))


def draw(folder: Path, parts: Sequence[str], seed: int, size: int) -> tuple[int, Iterator[Mutant]]:
    """Return the number of all mutants, and a sample; a larger sample begins with a smaller one."""
    population: list[tuple[_Function, int]] = []
    with dbm.open(str(folder / "counts"), "c") as counts:
        for function in _functions(parts):
            key = sha256(function.text.encode()).hexdigest()
            if key not in counts:
                counts[key] = str(len(_Changes(function.parsed()).found))
            population += [(function, number) for number in range(int(counts[key]))]
    Random(seed).shuffle(population)
    return len(population), (_mutant(*chosen) for chosen in population[:size])
