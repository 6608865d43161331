"""The console: pages for people, with a module and some templates for each topic.

A reconstructed prompt is marked incomplete if its sources were erased or are older than the node's
history. There is no prompt if the answer was stored without its memories, or if retention has
deleted the event.

In a LangGraph thread, encrypted, pickled, binary and secret values appear as placeholders. A
``DeltaChannel`` is combined as by ``add_messages``, which may differ from your graph's reducer. For
a forked thread, the console, ``crdtmem status`` and ``crdtmem conflicts`` count one conflict, while
the API and ``--json`` list each write.

A killed worker stays listed until its lease expires. On other nodes, its waiting claim counts for a
minute beyond its ``timeout_ms``.

To find a task's run, the console looks for events whose key is the task's id, its ``key``, one of
its subjects or a string in its value, up to eight candidates in all.

Idle consumers do not renew their leases, so a lease is shown as expired only if an event has waited
longer than the lease lasts.

If you erase by search words and their matches have changed since the preview, nothing is erased
until you reload the preview.

Every erasure discards the results of background searches and restarts them, so that erased data is
never shown. If frequent erasures keep a search from finishing, use ``crdtmem subject --find``.

A change's audit record, such as ``console: settle``, names the space but not the value's key, which
might identify a person.

With shards, data, erasures and revocations cover all shards, while members, alarms, load and
overall activity describe this node's shard. Pages that need an unreachable shard show an error.
"""

from __future__ import annotations

__all__: list[str] = []
