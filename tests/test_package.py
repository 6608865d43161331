"""Tests what ``crdtmem`` exports, and that its memories have one interface."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import crdtmem
from crdtmem import errors
from crdtmem.errors import CrdtmemError
from tests.support.capabilities import ROOT
from tests.tools import dependencies, generated_source


@pytest.mark.parametrize("name", crdtmem.__all__)
def test_listed_name_can_be_imported(name: str) -> None:
    assert getattr(crdtmem, name) is not None
    assert name in dir(crdtmem)


def test_unknown_name_is_refused() -> None:
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        _ = crdtmem.nothing


def test_every_error_can_be_caught() -> None:
    kinds = {name for name, kind in vars(errors).items() if isinstance(kind, type)}
    assert {name for name in kinds if issubclass(getattr(errors, name), CrdtmemError)} <= set(
        crdtmem.__all__
    )


def test_package_loads_no_memory_until_one_is_used() -> None:
    found = subprocess.run(
        [
            sys.executable,
            "-c",
            "import sys, crdtmem; print('crdtmem.memory.memory' in sys.modules)",
        ],
        capture_output=True,
        text=True,
        check=True,
    )
    assert found.stdout.strip() == "False"


def test_every_dependency_has_tests_for_its_oldest_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    names = [re.split("[<>=;~]", needed)[0] for needed in project["dependencies"]]
    assert sorted(dependencies.TESTS) == sorted(set(names))
    assert [test for test in dependencies.TESTS.values() if not (ROOT / test).exists()] == []


# ------------------------------------------------------------------ one interface


def methods(cls: type) -> dict[str, inspect.Signature]:
    """Return the signatures of the public methods of a class."""
    return {
        name: inspect.signature(member)
        for name, member in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_")
    }


def parameters(signature: inspect.Signature) -> list[tuple[str, object]]:
    """Return names and kinds; a default may be the node's own."""
    return [(parameter.name, parameter.kind) for parameter in signature.parameters.values()]


@pytest.mark.parametrize("cls", [crdtmem.Memory, crdtmem.Client, crdtmem.SyncMemory])
def test_memory_has_the_whole_interface(cls: type) -> None:
    own = methods(cls)
    for name, signature in methods(crdtmem.MemoryProtocol).items():
        assert parameters(own[name]) == parameters(signature), name
        assert inspect.getdoc(getattr(cls, name)), name


@pytest.mark.sampled
@pytest.mark.parametrize("path", generated_source.GENERATED, ids=lambda path: path.name)
def test_generated_source_is_current(path: Path) -> None:
    current = generated_source.GENERATED[path]()
    assert path.read_text(encoding="utf-8") == current, "run python -m tests.tools.generated_source"


def test_imported_package_is_the_checkout() -> None:
    assert Path(crdtmem.__file__).parent == ROOT / "crdtmem"
    found = subprocess.run(
        [sys.executable, "-c", "import crdtmem; print(crdtmem.__file__)"],
        capture_output=True, text=True, check=True, cwd="/",
    )  # fmt: skip
    assert Path(found.stdout.strip()).parent == ROOT / "crdtmem", "child processes run a copy"
