"""Connections to other nodes: sealed TCP connections, the gossip mesh, and the key ring."""

from crdtmem.node import shadowing as shadowing
