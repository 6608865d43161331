"""``Memory``: a replica in the caller's process, which a node's handlers also call.

``memory`` has the class. ``writes`` has the steps of a commit, and ``reads`` the calls that a node
restricts to the spaces of an API key, or answers in parts. ``full_node`` decides which writes a
node takes at its limit of RAM, by their ``growth``. ``team_reads`` finds the topics for a team's
prompt. ``sweeper`` completes the deletions of memories and prepares their expiry, by one ``sweep``
for each. ``only_copies`` guards evictions.
"""
