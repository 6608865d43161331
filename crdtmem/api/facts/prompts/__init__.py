"""Chooses the memories of ``Facts.prompt``.

``dialogue`` derives questions from the messages, ``reads`` fetches the candidates, and
``selection`` divides the budget among them. All modules but ``reads`` are pure.
"""
