"""The findings that a team of agents shares: facts and a stream in one space per team.

``team`` has the options, and ``findings`` the calls that every interface makes. ``replacing``
decides which claims a finding supersedes. ``topic_reader`` reads a ``topic`` with its sides,
``prompts`` chooses topics, and ``lines`` words them. ``answers`` records which findings an answer
was given, and ``handover`` passes a context on. ``arbiter`` runs the judge and the ``rules``.
"""
