"""Too old a library is named as such, by the command line and in Python."""

from __future__ import annotations

import importlib
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest

import crdtmem
from crdtmem.cli.exit_codes import fail
from crdtmem.common.libraries import old_library_error
from crdtmem.errors import ConfigError, Defect
from tests.support.cluster import free_ports

_NEEDS = """Provides-Extra: fast
Requires-Dist: aiohttp>=3.9
Requires-Dist: absent-library>=1
Requires-Dist: speed>=2; extra == "fast"
"""


def install(site: Path, name: str, version: str, more: str = "", module: str = "unused") -> None:
    folder = site / f"{name}-{version}.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n{more}")
    (folder / "top_level.txt").write_text(module)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    install(tmp_path, "crdtmem", "1", _NEEDS)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


@pytest.mark.parametrize("error", [TypeError("no such argument"), Defect("no such argument")])
def test_command_names_old_library_and_keeps_the_error(
    site: Path, capsys: pytest.CaptureFixture[str], error: Exception
) -> None:
    install(site, "aiohttp", "3.8.6")
    with pytest.raises(SystemExit):
        fail(error, as_json=False)
    line = capsys.readouterr().err
    assert line.startswith("crdtmem: aiohttp 3.8.6 is too old")
    assert line.endswith("no such argument (pip install 'aiohttp>=3.9')\n")


@pytest.mark.parametrize("version", ["3.9", "3.10.0", "unknown"])
def test_library_that_is_not_older_is_not_blamed(site: Path, version: str) -> None:
    install(site, "aiohttp", version)
    assert old_library_error(TypeError()) is None


@pytest.mark.slow
@pytest.mark.parametrize(("module", "is_named"), [("pytest", True), ("unused", False)])
def test_library_of_an_extra_counts_once_imported(site: Path, module: str, is_named: bool) -> None:
    install(site, "speed", "1.0", module=module)
    assert (old_library_error(TypeError()) is not None) == is_named


def test_connect_names_old_aiohttp(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(site, "aiohttp", "3.8.6")
    monkeypatch.setattr(aiohttp, "ClientSession", Mock(side_effect=TypeError("middlewares")))
    with pytest.raises(ConfigError, match=r"aiohttp 3\.8\.6 is too old"):
        crdtmem.connect_sync(f"http://127.0.0.1:{free_ports(1)[0]}")


def test_failed_import_names_old_library(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(site, "aiohttp", "3.8.6")
    failing = Mock(importlib, import_module=Mock(side_effect=AttributeError("WSMsgType")))
    monkeypatch.setattr(crdtmem, "importlib", failing)
    with pytest.raises(ImportError, match=r"aiohttp 3\.8\.6 is too old.*WSMsgType"):
        _ = crdtmem.connect
