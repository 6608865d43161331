"""Cluster membership, failure detection and broadcasts.

SWIM with Lifeguard, anti-entropy between member tables, a wide-area pool of gateways, and sealed
packets. ``mesh`` is a pure state machine; ``driver`` and ``transport`` run it on asyncio. Payloads
are opaque bytes. The package imports nothing of ``crdtmem``.
"""
