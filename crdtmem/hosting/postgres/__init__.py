"""Shares a store on PostgreSQL among processes that can reach only its server.

- ``roster``: the table of attached processes, their leases, and the eviction of a frozen process.
- ``link``: the encrypted messages between a guest and the host.
- ``relay``: a thread that carries the bytes of client connections in such messages, by ``NOTIFY``.
- ``serving``: serves those connections in the host, as long as its lease holds.
- ``testimony``: decides from what the processes remember whether a failover has lost writes.
- ``succession``: collects that in a new host, and returns the unspent rights of budgets.
- ``offers``: carries the last commits of a former host to the next one.
- ``repair``: writes those again that a host gets only after it has opened the store.
- ``candidate``: follows the host, or becomes it.

Clients speak the protocol of the control socket, so they repeat calls after a failover as they do
for a file, and the next host recognises a repeated write by its operation id.

Calls are not queued in a table, because that would leave personal data on disk for erasures to
find.
"""
