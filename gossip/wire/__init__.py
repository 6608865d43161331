"""Encoding and encryption of datagrams and streams, and the key ring.

Pure. Imports ``config``, ``messages`` and ``errors``.
"""
