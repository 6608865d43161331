"""Long-term memory for Google's Agent Development Kit: see ``CrdtMemory``.

``plugin`` has the hooks. It reads a session by ``events``, changes a model's request by
``requests``, and leaves the outcome of an invocation to ``run``.
"""

from __future__ import annotations

from crdtmem.integrations.adk.plugin import CrdtMemory

__all__ = ["CrdtMemory"]
