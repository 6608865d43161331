"""Calls language and embedding models over HTTP, for ``learning`` and ``recall``.

``model_service`` sends a request, ``model_errors`` classifies a failure, and ``provider_reason``
quotes the provider's own words for it. ``chat_model`` asks for a JSON object, and ``cut_questions``
notices a server that has dropped a part of the question. ``hub_models`` describes local models.
"""
