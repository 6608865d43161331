"""Reads the tables of words by language, which lie as TOML files beside this module."""

from __future__ import annotations

import tomllib
from functools import cache
from importlib.resources import files
from typing import Any


@cache
def table(name: str) -> dict[str, dict[str, Any]]:
    """Return the file ``name.toml``: for the code of each language, its entries."""
    return tomllib.loads(files(__package__).joinpath(f"{name}.toml").read_text("utf-8"))


def listed_in(entry: str) -> list[str]:
    """Return the words or phrases of an entry, which has commas between them."""
    return [stripped for one in entry.split(",") if (stripped := one.strip())]
