"""The same memory for code without ``await``: scripts, notebooks, threads.

``handles`` is made from the asynchronous classes by ``python -m tests.tools.generated_source``;
``shell`` carries its calls out, and ``shared`` those of code that runs on several event loops.
Both change threads through ``loops``, whose locks ``gates`` holds so that Ctrl-C leaves none
locked. With ``steps``, a transaction changes threads only to commit. With ``hosted`` and
``hosted_client``, the process that hosts a store calls it without a socket.
``reach`` lets an agent or an adapter call any kind of memory from any thread or loop.
Imports ``hosting``, ``memory``, ``client``, ``api`` and ``crdt``.
"""

from __future__ import annotations

from crdtmem.synchronous.memory import SyncClient, SyncMemory, attach_sync, connect_sync
from crdtmem.synchronous.shared import Shared
from crdtmem.synchronous.shell import Shell

__all__ = ["Shared", "Shell", "SyncClient", "SyncMemory", "attach_sync", "connect_sync"]
