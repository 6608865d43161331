"""Applies the house rules to the whole project, and shows that each check can fail."""

from __future__ import annotations

import functools
import gc
import importlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

import pytest

from tests.support.capabilities import ROOT
from tests.tools import tidy

# Half of a minute of processor time for what changes with the source alone: ``.ci/run`` asks.
pytestmark = pytest.mark.slow

SHIPPED = ("crdtmem", "gossip", "simulations")


def sources(*folders: str) -> Iterator[tuple[str, str]]:
    """Yield (dotted name, source) of every module in ``folders`` that exist."""
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            yield tidy.module_name(path, ROOT), path.read_text(encoding="utf-8")


Rule = Callable[[str, str], list[str]]

impure_gossip = functools.partial(tidy.impure_imports, package="gossip")

RULES: dict[Rule, tuple[str, ...]] = {
    tidy.impure_imports: ("crdtmem",),
    impure_gossip: ("gossip",),
    tidy.unrepeatable: ("simulations", "crdtmem.testing.world"),
    tidy.undocumented_module: SHIPPED,
    tidy.oversized: SHIPPED,
    tidy.silent_excepts: (*SHIPPED, "tests"),
    tidy.own_words: (*SHIPPED, "tests"),
    tidy.sleeps: ("tests",),
    tidy.imported_tests: ("tests",),
}


@functools.cache
def everywhere() -> dict[Rule, list[str]]:
    """Return all violations by rule, from one pass, so that each module is parsed once."""
    found: dict[Rule, list[str]] = {rule: [] for rule in RULES}
    collecting = gc.isenabled()
    # Trees are many objects without cycles: collections in between double the time.
    gc.disable()
    try:
        for name, text in sources(*SHIPPED, "tests"):
            for rule, folders in RULES.items():
                if any(f"{name}.".startswith(f"{folder}.") for folder in folders):
                    found[rule] += rule(name, text)
    finally:
        if collecting:
            gc.enable()
    return found


def hold(*rules: Rule) -> None:
    """Assert that no module violates ``rules``."""
    show([offence for rule in rules for offence in everywhere()[rule]])


def show(found: list[str]) -> None:
    """Fail with all violations, not only the first one."""
    assert not found, "\n" + "\n".join(found)


# ------------------------------------------------------------------ the project


def test_pure_modules_import_no_impure_ones() -> None:
    hold(tidy.impure_imports, impure_gossip)


def test_simulator_uses_nothing_that_differs_between_runs() -> None:
    hold(tidy.unrepeatable)


def test_every_module_has_a_docstring() -> None:
    hold(tidy.undocumented_module)


def test_every_public_name_exists_and_has_a_docstring() -> None:
    found = []
    for name, _ in sources(*SHIPPED):
        # The modules for Windows import only there; ruff checks their docstrings.
        if name.endswith("__main__") or name.startswith("crdtmem.system.windows_"):
            continue
        try:
            module = importlib.import_module(name)
        except ModuleNotFoundError as error:
            # The library that an adapter serves is installed in the environment of its own tests.
            if not name.startswith("crdtmem.integrations.") or "crdtmem" in str(error.name):
                raise
            continue
        found += tidy.missing_documentation(module)
    show(found)


def test_functions_have_at_most_70_lines() -> None:
    hold(tidy.oversized)


def test_functions_of_tests_have_at_most_70_lines() -> None:
    """Apart from the other rules, which need not parse most modules of tests."""
    show([offence for name, text in sources("tests") for offence in tidy.oversized(name, text)])


def test_every_except_is_narrow_and_not_silent() -> None:
    hold(tidy.silent_excepts)


def test_no_marks_of_unfinished_work_or_machine_paths() -> None:
    hold(tidy.own_words)
    found = []
    for name in tidy.top_level_names(ROOT):
        top = ROOT / name
        for path in [top] if top.is_file() else sorted(top.rglob("*")):
            if path.suffix in {".py", ".md", ".toml", ".yaml", ".yml", ".sh"} or name == ".ci":
                text = path.read_text(encoding="utf-8") if path.is_file() else ""
                found += tidy.loud_comments(str(path.relative_to(ROOT)), text)
    show(found)


def test_names_of_spaces_are_passed_whole() -> None:
    """``space(*name)`` refuses a stored name whose only label has a slash."""
    unpacked = re.compile(r"\.space\(\*(?!labels\)``)[\w.]+(\)|, about=)")
    show([name for name, text in sources("crdtmem") if unpacked.search(text)])


def test_tests_never_sleep() -> None:
    found = everywhere()[tidy.sleeps]
    show([offence for offence in found if not offence.startswith("tests.support.waiting:")])


def test_no_module_imports_from_a_file_of_tests() -> None:
    hold(tidy.imported_tests)
    for planted in ("from tests.api.test_blob import parts", "from tests.api import test_blob"):
        assert tidy.imported_tests("m", planted) == ["m:1: imports from a file of tests"]


def test_folders_of_tests_mirror_the_source(tmp_path: Path) -> None:
    show(tidy.unmirrored_folders(ROOT))
    for name in ("crdtmem/node/node.py", "tests/node/test_node.py", "tests/server/test_node.py"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).touch()
    assert tidy.unmirrored_folders(tmp_path) == ["tests/server mirrors no package"]


def test_top_level_has_only_listed_files() -> None:
    show(tidy.bare_top_level(tidy.top_level_names(ROOT)))


def test_gossip_and_crdtmem_import_nothing_above_them() -> None:
    found = []
    above = {"gossip": "crdtmem", "crdtmem": "simulations"}
    for folder, unknown in above.items():
        for name, text in sources(folder):
            if f"import {unknown}" in text or f"from {unknown}" in text or "from tests" in text:
                found.append(f"{name} imports {unknown} or tests")
    show(found)


# ------------------------------------------------------------------ layers


def lint_imports(folder: Path) -> subprocess.CompletedProcess[str]:
    """Run the import contracts of ``folder``'s pyproject.toml on the crdtmem that lies there."""
    run = "from importlinter.cli import lint_imports_command; lint_imports_command()"
    return subprocess.run(
        [sys.executable, "-c", run, "--no-cache", "--no-logo"],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(folder), "COLUMNS": "200"},
        capture_output=True,
        text=True,
        check=False,
    )


def test_imports_point_down_only() -> None:
    result = lint_imports(ROOT)
    assert result.returncode == 0, result.stdout + result.stderr


def test_no_modules_import_each_other() -> None:
    show(tidy.import_circles(*SHIPPED))


LAYERS = {
    "crdtmem": (
        "__main__ cli integrations agent synchronous hosting node memory client teams learning "
        "recall history runtime engine store api coordination membership replication replica "
        "models common errors system version testing"
    ),
    "gossip": (
        "__main__ driver mesh transport echo key_delivery key_rotation regions pool wire effects "
        "config messages errors"
    ),
}

PLANTED_IMPORTS = {
    "crdtmem/crdt/codec": "import crdtmem.crdt.clock\nimport crdtmem.replica\nimport simulations\n",
    "crdtmem/crdt/clock": "import crdtmem.crdt.codec\n",
    "crdtmem/replica": "def f() -> None:\n    import crdtmem.store\n",
    "crdtmem/client": "import crdtmem.engine\n",
    "crdtmem/unplaced": "",
    "gossip/wire": "import crdtmem.errors\nimport gossip.pool\n",
    "gossip/unplaced": "",
}


@pytest.fixture
def layered(tmp_path: Path) -> Path:
    """Return a folder with a small project that keeps the import contracts of this one."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for package in ("crdtmem", "crdtmem/crdt", "gossip", "simulations"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").write_text("")
    for package, names in LAYERS.items():
        for name in names.split():
            (tmp_path / package / f"{name}.py").write_text("")
    (tmp_path / "crdtmem/crdt/clock.py").write_text("")
    (tmp_path / "crdtmem/crdt/codec.py").write_text("import crdtmem.errors\n")
    return tmp_path


def test_contracts_allow_imports_that_point_down(layered: Path) -> None:
    result = lint_imports(layered)
    assert result.returncode == 0, result.stdout + result.stderr


def test_contracts_break_on_planted_imports(layered: Path) -> None:
    for module, source in PLANTED_IMPORTS.items():
        (layered / f"{module}.py").write_text(source)
    result = lint_imports(layered)
    assert result.returncode == 1, result.stdout + result.stderr
    summary, _, details = result.stdout.partition("Broken contracts")
    for contract in (
        "Imports point down only",
        "No two modules import each other",
        "A client starts without",
        "Nothing in crdtmem knows of the simulator",
        "Within the mesh, imports point down only",
        "The mesh knows nothing of what it carries",
    ):
        lines = [line for line in summary.splitlines() if line.startswith(contract)]
        assert [line.endswith("BROKEN") for line in lines] == [True], (contract, result.stdout)
    for offence in (
        "crdtmem.crdt is not allowed to import crdtmem.replica:",
        "crdtmem.replica is not allowed to import crdtmem.store:",
        "- crdtmem.unplaced",
        "gossip.wire is not allowed to import gossip.pool:",
        "- gossip.unplaced",
    ):
        assert offence in details, (offence, details)


# ------------------------------------------------------------------ each check can fail


def planted(source: str) -> ModuleType:
    module = ModuleType("planted")
    exec(compile(source, "planted", "exec", dont_inherit=True), vars(module))
    return module


@pytest.mark.parametrize(
    "source",
    [
        "import time\n",
        "import os.path\n",
        "from random import Random\n",
        "def late():\n    import asyncio\n",
        "class Late:\n    def later(self):\n        from uuid import uuid4\n",
        "if True:\n    import socket\n",
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    pass\nelse:\n    import time\n",
        "import crdtmem.store.base\n",
        "from crdtmem import node\n",
        "def read(path):\n    return open(path)\n",
        "def stamp(datetime):\n    return datetime.now()\n",
    ],
)
def test_impure_import_is_found(source: str) -> None:
    assert tidy.impure_imports("crdtmem.replica.replica", source)


def test_pure_import_is_allowed() -> None:
    source = (
        "from typing import TYPE_CHECKING\nimport timeit, math\nfrom crdtmem.crdt import x\n"
        "if TYPE_CHECKING:\n    from random import Random\ndef f(now): return now + 1\n"
    )
    assert tidy.impure_imports("crdtmem.replica.replica", source) == []
    assert tidy.impure_imports("crdtmem.store.files", "import os\n") == []
    assert tidy.impure_imports("crdtmem.store", "import os\n") == []
    assert tidy.impure_imports("gossip.driver", "import asyncio\n", package="gossip") == []
    assert tidy.impure_imports("gossip.config", "import time\n", package="gossip")


@pytest.mark.parametrize(
    "source",
    [
        "import time\n",
        "import random\n",
        "from random import choice\n",
        "from random import Random\nchance = Random()\n",
        "from simulations import campaign\n",
        "from crdtmem.runtime.asyncio_runtime import Runtime\n",
        "order = sorted(items, key=lambda item: id(item))\n",
        "number = hash(name)\n",
        "for name in {'a', 'b'}:\n    print\n",
        "order = [name for name in set(names)]\n",
    ],
)
def test_unrepeatable_expression_is_found(source: str) -> None:
    assert tidy.unrepeatable("simulations.world", source)
    assert tidy.unrepeatable("simulations.campaign", source) == []


def test_repeatable_expression_is_allowed() -> None:
    source = (
        "from random import Random\nfrom crdtmem.engine import Engine\nchance = Random(7)\n"
        "for name in sorted({'a', 'b'}):\n    chance.choice(name)\n"
    )
    assert tidy.unrepeatable("simulations.world", source) == []


@pytest.mark.parametrize(
    "source",
    [
        "import circular.first\n",
        "def late():\n    from circular import first\n",
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from circular.first import x\n",
    ],
)
def test_circle_of_imports_is_found(
    source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = tmp_path / "circular"
    package.mkdir()
    (package / "__init__.py").write_text("")
    (package / "first.py").write_text("from circular import second\n")
    (package / "second.py").write_text("from circular import third\n")
    (package / "third.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    assert tidy.import_circles("circular") == []
    (package / "third.py").write_text(source)
    [circle] = tidy.import_circles("circular")
    assert sorted({*circle.split(" imports ")}) == [
        "circular.first",
        "circular.second",
        "circular.third",
    ]


def test_module_without_a_docstring_is_found() -> None:
    assert tidy.undocumented_module("planted", "x = 1\n")
    assert tidy.undocumented_module("planted", '"""Documented."""\n') == []


@pytest.mark.parametrize(
    "source",
    [
        "__all__ = ['absent']\n",
        "def bare(): ...\n",
        "class Bare: ...\n",
        "import dataclasses as d\n@d.dataclass\nclass Bare:\n  a: int\n",
        "from typing import NamedTuple\nclass Bare(NamedTuple):\n  a: int\n",
        "class Half:\n  'Said.'\n  def method(self): ...\n",
        "class Half:\n  'Said.'\n  @property\n  def value(self): ...\n",
        "class Half:\n  'Said.'\n  @classmethod\n  def make(cls): ...\n",
    ],
)
def test_missing_documentation_is_found(source: str) -> None:
    assert tidy.missing_documentation(planted(source))


def test_inherited_docstring_is_allowed() -> None:
    source = (
        "class Base:\n  'Said.'\n  def method(self): 'Said once.'\n"
        "class Child(Base):\n  'Said.'\n  def method(self): ...\n  def _private(self): ...\n"
    )
    assert tidy.missing_documentation(planted(source)) == []


def test_function_above_70_lines_is_found() -> None:
    long_function = "def long():\n" + "    x = 1\n" * 70
    assert tidy.oversized("planted", long_function)
    assert tidy.oversized("planted", "def fits():\n" + "    x = 1\n" * 69) == []


@pytest.mark.parametrize(
    "source",
    [
        "try:\n    x\nexcept ValueError:\n    pass\n",
        "try:\n    x\nexcept ValueError:\n    ...\n",
        "try:\n    x\nexcept:\n    raise\n",
        "import contextlib\nwith contextlib.suppress(Exception):\n    x\n",
        "with suppress(builtins.BaseException):\n    x\n",
    ],
)
def test_silent_excepts_are_found(source: str) -> None:
    assert tidy.silent_excepts("planted", source)


def test_narrow_except_with_a_handler_is_allowed() -> None:
    source = "try:\n    x\nexcept ValueError:\n    y = None\nwith suppress(KeyError):\n    z\n"
    assert tidy.silent_excepts("planted", source) == []


def test_unfinished_work_and_machine_paths_are_found() -> None:
    # Each word is put together here, or this file would offend against itself.
    assert tidy.loud_comments("planted", "# TO" + "DO: later\n")
    assert tidy.loud_comments("planted", "see FIX" + "ME\n")
    assert tidy.loud_comments("planted", "open('/ho" + "me/ann/x')\n")
    assert tidy.loud_comments("planted", "todos are a datatype of users; homework/x\n") == []
    assert tidy.own_words("planted", "def f():\n    raise NotImplementedError\n")
    assert tidy.own_words("planted", "def __eq__(a, b):\n    return NotImplemented\n") == []


@pytest.mark.parametrize(
    "source",
    ["time.sleep(1)", "sleep(0.1)", "await asyncio.sleep(delay)", "anyio.sleep(seconds=1)"],
)
def test_sleeps_are_found(source: str) -> None:
    assert tidy.sleeps("planted", f"async def f():\n    {source}\n")


def test_sleep_of_zero_is_allowed() -> None:
    assert tidy.sleeps("planted", "async def f():\n    await asyncio.sleep(0)\n") == []


def test_unlisted_file_at_top_level_is_found(tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text(".venv/\n*.db\n")
    for name in ("notes.txt", "README.md", "memory.db"):
        (tmp_path / name).write_text("")
    (tmp_path / ".venv").mkdir()
    names = tidy.top_level_names(tmp_path)
    assert names == [".gitignore", "README.md", "notes.txt"]
    assert tidy.bare_top_level(names) == ["notes.txt has no place at the top"]
