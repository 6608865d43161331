"""Runs the engine: carries out the effects that ``engine`` returns, with a store and a clock.

- ``executor`` orders the work; ``asyncio_runtime`` runs it on an event loop.
- ``recovery`` opens a store; ``checkpoints`` and ``history_expiry`` keep it small.
- ``streams`` reads and cuts streams; ``subjects`` erases a person.
- ``change_feed`` and ``shared_changes`` deliver changes to readers.
- ``maintenance``, ``replica_id_change``, ``rescue_writes`` and ``stranded_rights`` repair a replica
  and handle the consequences of an eviction; ``rescuer`` starts a rescue without an operator.
- ``lost_erasures`` repeats the erasures that a database failover or a quarantine has undone.
- ``admission``, ``memory_pressure`` and ``process_tuning`` keep a process within its limits.

Imports ``engine``, ``store`` and their imports.
"""
