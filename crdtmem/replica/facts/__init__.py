"""The index by which a replica finds facts by scope and by filter.

* ``rows``: keeps the ids of the facts of each user, agent, session, run, subject and predicate.
* ``index``: answers queries from these rows, page by page and newest first.
* ``views``: shows single facts to a query.
* ``users``: finds the facts of a space in its users' spaces, by id with the ``locator``.
* ``everybody``: searches all users' spaces without unpacking them.
* ``listings``: lists the ids and the conflicts of all these facts.
"""
