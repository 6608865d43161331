"""Each result class can be found by its name alone, which is all that a checkpoint relies on."""

from __future__ import annotations

import importlib
import inspect
import json
import pkgutil
import subprocess
import sys
from enum import Enum
from functools import cache
from pathlib import Path

import pytest

import crdtmem
from crdtmem.integrations.result_classes import RESULT_MODULES, UNEXPORTED_MODULES, present_name
from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility import offered
from tests.compatibility.released_node import unpacked
from tests.support.capabilities import needs


def is_data(thing: object) -> bool:
    """Return whether something is a class of values, unlike that of a handle."""
    return inspect.isclass(thing) and (
        issubclass(thing, Enum | tuple | list | dict | set | frozenset | str)
        or any(hasattr(thing, name) for name in ("__dataclass_fields__", "model_dump"))
    )


def is_importable(kind: type) -> bool:
    """Return whether a class is public in its module of crdtmem, unlike one made for a moment."""
    defined = getattr(sys.modules[kind.__module__], kind.__name__, None)
    return defined is kind and offered.is_own(kind.__module__) and kind.__name__[0] != "_"


@cache
def result_classes() -> frozenset[type]:
    """Return the classes of values that the API exports or returns, their parts and subclasses."""
    for name in ("agent", "api", "crdt", "learning", "replica", "teams"):
        package = importlib.import_module(f"crdtmem.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"crdtmem.{name}."):
            importlib.import_module(module.name)
    waiting, found = [*filter(is_data, offered.python_objects())], set[type]()
    while waiting:
        if (one := waiting.pop()) not in found:
            found.add(one)
            waiting += filter(is_importable, one.__subclasses__())
            for base in [base for base in one.__mro__ if offered.is_own(base.__module__)]:
                waiting += offered.classes_in(vars(base).get("__annotations__"), base.__module__)
    return frozenset(found)


@pytest.mark.slow
def test_no_two_result_classes_have_one_name() -> None:
    names = [one.__name__ for one in result_classes()]
    assert {"Task", "DeletedFacts", "Options", "SharedFact"} <= {*names}
    assert sorted({name for name in names if names.count(name) > 1}) == []
    assert sorted(UNEXPORTED_MODULES.keys() & {*crdtmem.__all__}) == []


def test_every_result_class_is_listed_with_the_module_that_defines_it() -> None:
    listed = [
        getattr(importlib.import_module(module), name)
        for name, module in UNEXPORTED_MODULES.items()
    ]
    wrong = {
        one.__name__: one.__module__
        for one in (*result_classes(), *listed)
        if present_name("crdtmem.gone", one.__name__) != (one.__module__, one.__name__)
    }
    assert wrong == {}, "list them in crdtmem/__init__.py, or else in UNEXPORTED_MODULES"


_MODULES = """
import importlib, json, sys
import crdtmem

found = {name: getattr(getattr(crdtmem, name), "__module__", "") for name in crdtmem.__all__}
for name, module in json.loads(sys.argv[1]).items():
    found[name] = getattr(importlib.import_module(module), name).__module__
print(json.dumps(found))
"""


@pytest.mark.slow
def test_previous_release_finds_each_of_its_results_where_a_checkpoint_names_it(
    tmp_path: Path,
) -> None:
    """Its saver knows only its own modules, and shares threads with today's during an upgrade."""
    needs("releases")
    command = [sys.executable, "-P", "-c", _MODULES, json.dumps(UNEXPORTED_MODULES)]
    environment = unpacked(PREVIOUS_RELEASE, tmp_path / "released")
    released = json.loads(subprocess.check_output(command, env=environment))
    names = {one.__name__ for one in result_classes()} & released.keys()
    assert {name: RESULT_MODULES[name] for name in names} == {
        name: released[name] for name in names
    }
