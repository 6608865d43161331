"""Streams in a running replica.

- ``reader``: reads events from the store or the archive, and wakes readers that wait for events.
- ``read_ahead``: reads the next page of a replay before it is asked for.
- ``retention``: cuts streams as their policies say, and archives or deletes the events.

The table of events and the archive are in ``store.streams``.
"""
