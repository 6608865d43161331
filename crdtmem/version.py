"""The version of this program. It rises with every release: see ``docs/contributing.md``."""

from __future__ import annotations

__version__ = "0.7.0"
