"""Transports for datagrams and exchanges: sockets, and memory for tests.

All implement the protocol ``base.Transport``, and pass the same conformance tests.
"""
