"""Erasure of a subject (a person) in a running replica.

``replica.subjects`` removes the entries from the state. This package does what needs the store:

- ``requests``: searches for a subject, and writes the record of an erasure.
- ``places``, ``names``: the places that an erasure removes, and those that it renames.
- ``shared_values``: refuses an erasure that would delete a value which is also the data of others.
- ``similar_names``: finds the ids like that of an erasure which finds nothing.
- ``copy_search``: the copies of entries that a search for words has found.
- ``unmarked``, ``logged_entries``: a person's entries that lack the mark, in state and log.
- ``old_forms``: stored copies that do not name their subject, and the erasures that missed them.
- ``log_survey``: finds the erased entries in the log, overwritten versions included.
- ``scrub``, ``archive``: remove the bytes from the store and from the archive of streams.
- ``closing``: finishes the erasures of a memory that is being closed.
- ``waits``: records why a member cannot finish an erasure.
- ``receipts``: builds and checks the signed proof.
- ``export``: the filter that limits an export to one subject.
"""
