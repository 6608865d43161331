"""Conflict-free replicated data: deltas, version vectors, datatypes, resolvers, and their table.

``join`` and ``table`` join deltas. The package is pure: no asyncio, sockets, files or clocks. It
imports only ``errors`` and ``wall_clock``.
"""
