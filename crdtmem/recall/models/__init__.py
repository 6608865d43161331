"""Clients of language models.

* ``model_service``: sends requests to an OpenAI-compatible service.
* ``chat_model``: asks such a service, or a function, for a JSON object.
* ``model_extractor``: asks a model for the facts in a user's turn.
* ``model_judge``: asks a model how two facts relate.
"""

from __future__ import annotations

__all__: list[str] = []
