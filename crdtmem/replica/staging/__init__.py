"""Staging: turns queued transactions into the deltas of the next commit.

The *general path* takes any transaction. ``apply_operation`` calls the datatype of each operation
with one of the ``views``. ``conditions`` checks conditions and the limit on siblings; the rules of
a stream are checked by its datatype.
``stage`` collects the deltas, and undoes them if the transaction is refused.
``quotas`` counts what a transaction adds, and ``log`` finds the last entry of a log for ``pop``.
``trust`` refuses the operations that would hide data of higher trust without superseding it.
``edits`` gives a changed dict, list or text its marks, also in bulk.
``erasures`` removes erased entries, and hands their prolongations over to the entries that stay.

Five *fast paths* stage the same deltas in less time. They take only writes without a condition and
without metadata of their own:

* ``single``: a transaction of one register write, without an operation id.
* ``put_group``: such writes, and single events, of many clients of a node, with or without
  operation ids, that arrive in one turn of the event loop.
* ``bulk.stage_puts``: consecutive register writes in one space (a ``PutRun``).
* ``bulk.stage_counts``: consecutive increments of counters in one space (a ``CountRun``).
* ``member_runs``: plain operations on registers, maps, sets, logs, counters and streams, in a
  transaction of over 32 operations or of one ``update`` or ``extend``. Only this path takes writes
  that expire.

``fast_paths`` is the one place that decides which of them the policy of a space allows. No path
passes the limit on siblings: ``single`` and ``put_group`` leave a key with siblings to a
``PutRun``, which is checked before it is staged, and ``member_runs`` leaves a table with siblings
to the general path. No path takes an event to which a rule applies. A write that a fast path does
not take is staged by a slower one.
"""
