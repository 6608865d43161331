"""Google's Agent Development Kit: long-term memory in ``CrdtMemory``, and ``CrdtSessionService``.

``plugin`` has the hooks. It reads a session by ``events``, changes a model's request by
``requests``, and leaves the outcome of an invocation to ``run``. ``sessions`` has the session
service, which keeps its data by ``stored_sessions``, ``session_state`` and ``session_order``.
"""

from __future__ import annotations

from crdtmem.integrations.adk.plugin import CrdtMemory
from crdtmem.integrations.adk.sessions import CrdtSessionService

__all__ = ["CrdtMemory", "CrdtSessionService"]
