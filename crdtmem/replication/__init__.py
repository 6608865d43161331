"""Replication between two replicas: handshake, batches, acknowledgements, snapshots, repair.

Decides which delta goes to which peer. Pure. Imports ``replica`` and ``crdt``.
"""
