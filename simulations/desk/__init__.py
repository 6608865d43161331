"""A support desk on real nodes, which runs through accidents and is checked against its own ledger.

- ``app`` is the application, and ``staff`` runs its jobs on the three nodes of ``regions``.
- ``accidents`` kills, suspends, replaces and restores nodes and thins links, beside admin tasks.
- ``bridges`` connects the nodes with a PostgreSQL ``database``, and ``copies`` reads both sides.
- ``ledger`` records every call with its outcome, and ``holdings`` reads what a node has at the end.
- ``checks`` compares the two, and ``findings`` says which errors and faults are expected.
- ``memory_trend`` looks for a leak in the one node that runs as ``watched_node``.
- ``run`` puts these together for ``command``.
"""
