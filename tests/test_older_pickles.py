"""Every public dataclass that a release has pickled opens with all of today's fields."""

from __future__ import annotations

import pickle
import subprocess
import sys
from dataclasses import fields
from inspect import Parameter
from pathlib import Path

import pytest

from tests.compatibility.released_node import WHEELS, unpacked
from tests.support.capabilities import needs

_PICKLE_ALL = """
import dataclasses, pickle, sys
import crdtmem

found = []
for cls in [getattr(crdtmem, name) for name in crdtmem.__all__]:
    if hasattr(cls, "__dataclass_params__") and cls.__dataclass_params__.frozen:
        found.append((object.__new__(cls), [field.name for field in dataclasses.fields(cls)]))
        for name in found[-1][1]:
            object.__setattr__(found[-1][0], name, name)
pickle.dump(found, sys.stdout.buffer)
"""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("version", WHEELS)
def test_pickle_of_a_release_keeps_its_values_and_gets_defaults(
    tmp_path: Path, version: str
) -> None:
    needs("releases")
    command, environment = [sys.executable, "-c", _PICKLE_ALL], unpacked(version, tmp_path / "old")
    found = pickle.loads(subprocess.check_output(command, env=environment, cwd=tmp_path))
    assert found
    for result, names in found:
        assert [getattr(result, name) for name in names] == names
        assert all(getattr(result, field.name) is not Parameter.empty for field in fields(result))
