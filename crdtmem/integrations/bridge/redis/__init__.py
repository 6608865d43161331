"""The bridge to Redis: a memory as plain keys that any client reads, and a stream as items.

- ``target`` writes, verifies and removes the keys of a memory.
- ``values`` decides the name, type and content of each key; ``streams`` writes events to streams.
- ``source`` takes the entries of a stream as items.
- ``client`` has the connection, the position and the lease for both directions.

In key names, a colon in a space name becomes ``%3A``, and a register with an ambiguous name such as
``set:tags`` gets the prefix ``register:``.

If an outbound bridge meets a key of another type, or another program's stream, it leaves that key
alone and reports the write as refused. Rename or delete that key, and the next verification writes
the data.

A verification reports an entry missing from the middle of a stream as ``left`` (not repaired). To
repair it, delete the stream, and the next verification rebuilds it. Consumer groups that exist at
that time keep their position but lose their pending entries.

If an entry ID's timestamp is before 2001 or over a day ahead, an inbound bridge uses the time of
copying. Entries written by an outbound bridge are converted back to their original events.

If ``crdtmem::position:NAME`` is evicted, the bridge copies everything again without duplicating
events.

The bridge writes through Lua scripts, times its lease with ``TIME``, names its connection
``crdtmem-bridge``, and checks the eviction policy with ``INFO`` (optional).

The bridge waits while the server is a replica, loading or out of memory; ``--take`` and
``--remove`` work even when it is out of memory.
"""

from __future__ import annotations

from crdtmem.errors import ConfigError
from crdtmem.integrations.bridge.redis.source import RedisSource as RedisSource
from crdtmem.integrations.bridge.redis.target import VERSION as VERSION
from crdtmem.integrations.bridge.redis.target import RedisTarget as RedisTarget


def open_target(url: str, *, into: str, name: str, vectors: str) -> RedisTarget:
    """Return a target that writes to the Redis server at ``url``, under the key prefix ``into``."""
    if vectors:
        raise ConfigError("keys of Redis have no vectors", hint="leave --vectors out")
    return RedisTarget(url, prefix=into or "crdtmem", name=name)


def open_source(url: str, what: str, *, name: str) -> RedisSource:
    """Return a source that reads the stream ``what`` from the Redis server at ``url``."""
    return RedisSource(url, what, name=name)
