"""Long-term memory for agents of Pydantic AI.

``capability`` has the hooks and the turn of a run, and ``requests`` puts memories into a request.
"""

from __future__ import annotations

from crdtmem.integrations.pydantic_ai.capability import CrdtMemory

__all__ = ["CrdtMemory"]
