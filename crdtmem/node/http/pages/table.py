"""The table of the console's routes."""

from __future__ import annotations

from typing import Final

from crdtmem.node.http.pages import (
    access,
    activity,
    ask,
    budgets,
    cluster,
    conflicts,
    conversations,
    correction,
    deletion,
    facts,
    spaces,
    streams,
    subjects,
    tasks,
    threads,
    users,
    values,
)

_TOPICS: Final = (
    cluster, spaces, facts, values, streams, tasks, budgets, conflicts, activity, access, subjects,
    conversations, threads, users, correction, deletion, ask,
)  # fmt: skip

PAGE_ROUTES: Final = tuple([route for topic in _TOPICS for route in topic.ROUTES])
