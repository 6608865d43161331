"""Memory, conversations and events of the OpenAI Agents SDK, for every process and region.

``memory`` is long-term memory over ``AgentMemory``. Its ``hooks`` find the calling ``run`` or
``sub_run`` among their ``runs``, and put memories into ``requests``. A run reads its ``questions``,
``guardrails``, ``blocks`` and ``results``. ``session`` stores whole conversations, and ``events``
publishes runs. ``users`` finds the user of a run for all three, from what the ``runner`` knows.
"""

from __future__ import annotations

from crdtmem.integrations.openai.events import CrdtEvents
from crdtmem.integrations.openai.memory import CrdtMemory
from crdtmem.integrations.openai.session import CrdtSession

__all__ = ["CrdtEvents", "CrdtMemory", "CrdtSession"]
