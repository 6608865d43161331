"""The stored form of facts, and the rules for reading it; the datatype is ``crdt.datatypes.fact``.

- ``fact_ids`` derives ids, ``turns`` marks messages, and ``verdicts`` relates two facts.
- ``findings``, ``votes``, ``sides`` and ``tally`` decide the leader of a team's topic.
- ``user_spaces`` and ``user_groups`` place a user's facts, and ``moves`` marks those on their way.
"""
