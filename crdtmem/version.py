"""The version of this program. It rises with every release: see ``docs/contributing.md``."""

from __future__ import annotations

__version__ = "0.9.0"

PREVIOUS_RELEASE = "0.8.0"
"""The only earlier release whose nodes and clients work beside this version."""
