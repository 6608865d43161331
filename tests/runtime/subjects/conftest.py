"""Lets a pass over the store begin without its usual delay, for tests that ask for that."""

from __future__ import annotations

import pytest

from crdtmem.runtime.subjects import requests, scrub


@pytest.fixture
def prompt_passes(monkeypatch):
    monkeypatch.setattr(scrub, "_SOON_US", 5_000)
    monkeypatch.setattr(scrub, "_POLL_US", 5_000)
    monkeypatch.setattr(scrub, "_REST", 0)
    monkeypatch.setattr(requests, "_POLL_S", 0.005)
