"""Writes files of events for an import."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from typing import Any


def write_lines(path: Path, *lines: Any) -> Path:
    text = "".join(f"{line if type(line) is str else json.dumps(line)}\n" for line in lines)
    if path.suffix == ".gz":
        path.write_bytes(gzip.compress(text.encode()))
    else:
        path.write_text(text, encoding="utf-8")
    return path
