"""Long-term memory for LangChain's ``create_agent``.

``middleware`` has the hooks, ``run`` keeps the turn of one run, ``requests`` adds the memories, and
``model_call`` sees a request as it reaches the model.
"""

from __future__ import annotations

from crdtmem.integrations.langchain.middleware import CrdtMemory

__all__ = ["CrdtMemory"]
