"""Decisions that a single replica takes for the cluster: claims of tasks, and rights of budgets.

* ``decisions``: the base class that reads requests from registers and commits the answers.
* ``tasks``: the home of a task grants claims and ends leases (the rules are in ``replica.tasks``).
* ``task_queues``, ``task_index``: the order of waiting tasks; their lists and counts by state.
* ``task_homes``: which member is a task's home, and whether the members can keep such a task.
* ``rights``: moves the rights of a bounded counter to the replica that lacks them.
* ``stranded``: finds the rights that an evicted replica held, and how many of them it had spent.
* ``reclaiming``: takes those rights back under a cluster-wide lock, so that none is doubled.
* ``departure``: a member hands its writes and rights to another, and has itself evicted.

The package is pure: no sockets, clocks or randomness. It imports ``membership``, ``replica`` and
``crdt``.
"""
