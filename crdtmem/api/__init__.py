"""The API of every memory: sessions, spaces, typed handles, facts, and their encoding for clients.

It is the same for an embedded memory and a client. Imports ``replica`` and ``crdt``.
"""
