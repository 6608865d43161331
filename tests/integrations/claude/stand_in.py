"""Writes the program that the SDK starts in the place of ``claude``."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest


def stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a program for ``claude``: the SDK itself runs as it does for users."""
    source = Path(__file__).with_name("fake_claude.py").read_text(encoding="utf-8")
    program, home = tmp_path / "claude", tmp_path / "home"
    program.write_text(f"#!{sys.executable}\n{source}", encoding="utf-8")
    program.chmod(0o700)
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("CLAUDE_CONFIG_DIR", str(home))
    return program
