"""The data of streams. The datatype that writes it is ``crdt.datatypes.stream``.

* ``fields``: the names under which the state holds a stream's events, cuts, groups and attributes.
* ``event``: an event as readers get it, and the row in which a store keeps it.
* ``publication``: the value that the state holds for an event.
* ``groups``: the buckets and leases of a consumer group, and the changes that consumers ask for.
* ``consumer``: what one consumer of a shared group reads, hands out and writes.
* ``rules``: checks an event against the rule for its kind: authors, JSON Schema and masked fields.
* ``lifetime``: when a stream of the Durable Streams protocol has ended and may be deleted.
* ``summary``: the register in which a space keeps the summary of a stream.
"""
