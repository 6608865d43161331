"""The findings that a team of agents shares: facts and a stream in one space per team.

``team`` has the options, and ``findings`` the reads and writes. ``lines`` words a prompt,
``answers`` records which findings an answer was given, and ``handover`` passes a context on.
``arbiter`` finds and settles disagreements in the background.
"""

from __future__ import annotations

__all__: list[str] = []
