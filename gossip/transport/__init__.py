"""Transports for datagrams and exchanges: ``base.Transport`` is the protocol."""
