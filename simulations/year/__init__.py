"""A year in the life of three nodes, in virtual time: ``python -m simulations year``.

Each day, clients write tasks, facts, values and events at a steady size of live data. Persons are
erased, nodes are away, crash, are restored from backups, and are replaced in turn. The hours
without work are skipped, as if all machines were suspended. The run fails unless:

- ``past``: every member reads every recorded moment within the retention as it was, and has no gap.
- ``expiry``: no disk has a text that was overwritten before the retention, or that was erased.
- ``store``: every store passes its verification.
- ``level``: disks and tables are no larger in the last third than in the one before, apart from
  the records that each replica id leaves of itself and of each erasure.

``cluster`` has the nodes and their accidents, ``past`` the first three checks, and ``run`` the
calendar and the last check.
"""
