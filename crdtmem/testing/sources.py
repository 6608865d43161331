"""Tells the application's code from that of libraries and of crdtmem."""

from __future__ import annotations

import sys
from functools import cache
from types import FrameType
from typing import Literal

type Source = Literal["application", "library", "stdlib", "crdtmem"]


@cache
def source_of(module: str, path: str) -> Source:
    """Return where a module comes from. Any package in ``site-packages`` is a library."""
    package = module.partition(".")[0]
    if package == "crdtmem":
        return "crdtmem"
    # Code without a file is generated, as that of a named tuple, unless it was typed at a prompt.
    if package in sys.stdlib_module_names or (path.startswith("<") and module != "__main__"):
        return "stdlib"
    return "library" if "site-packages" in path or "dist-packages" in path else "application"


def source_of_frame(frame: FrameType) -> Source:
    """Return where the code of a frame comes from."""
    return source_of(frame.f_globals.get("__name__") or "", frame.f_code.co_filename)
