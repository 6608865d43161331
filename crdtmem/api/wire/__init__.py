"""Encoding of transactions, readings and queries between a client and a node."""
