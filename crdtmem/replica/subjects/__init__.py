"""Erasure of a subject (a person) in a replica's state. ``crdt.subjects`` defines an erasure.

* ``erased``: knows the erasures, and decides whether one of them concerns an entry.
* ``eraser``: searches the state after each new erasure, and queues the removals.
* ``exemptions``: spares newcomers the records of erasures that were complete before they joined.
* ``index``: finds the entries of a subject without reading those of other subjects.
* ``derived_writes``: refuses a write, such as a task's result, whose source was erased meanwhile.
* ``stale_writes``: refuses a write whose data was read before an erasure.
* ``mentions``: searches for entries by subject, author or words, to show what could be erased.
* ``copies``: finds the results of tasks in the log.
* ``store_items``: decides whether an unmarked item of a LangGraph store is a person's.
* ``session_items``: finds a person's unmarked items in the sessions of the OpenAI Agents SDK.
* ``unmarked``: finds a person's entries that lack the mark.
* ``old_forms``: finds stored copies of a subject's entries that do not name the subject.

``runtime.subjects`` takes the requests, and removes the bytes from logs, checkpoints and archives.
"""
