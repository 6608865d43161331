"""One pool of members: the SWIM protocol as a pure state machine, in parts.

Imports ``wire``, ``effects``, ``config``, ``messages`` and ``errors``.
"""
