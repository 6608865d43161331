"""The workload of clients that edit the same records and texts."""

from __future__ import annotations

from random import Random
from typing import Any, Final

from simulations.edit_steps import FIELDS
from simulations.workloads.base import Drawing, drawn

_VALUES: Final = (("register", "record"), ("register", "text"), ("map", "record"))
_ROUND: Final = 80
"""After so many steps, the clients turn to new keys."""


@drawn("edits of shared records and texts, by a put of what was read or with a base")
def edits(random: Random, number: int, _machines: int) -> Drawing:
    """Edit the fields, items and lines of three values: two registers, and a member of a map.

    A merge can lose an edit, repeat one, or hide a clash. Every written word is unique, so each can
    be traced to its step. The values of a round are created halfway through the round before it, so
    that most nodes hold them in time. Every second round sets few fields, and so has few clashes,
    but shifts the items of records as a window.
    """
    turn, at = divmod(number, _ROUND)
    if number < len(_VALUES):
        return "revise", {**_place(0, at), "edit": ["create"]}
    if 0 <= at - _ROUND // 2 < len(_VALUES):
        return "revise", {**_place(turn + 1, at - _ROUND // 2), "edit": ["create"]}
    place = _place(turn, random.randrange(len(_VALUES)))
    if random.random() < 0.1:
        return "read", place
    edit: list[Any]
    if random.random() < (0.1 if turn % 2 else 0.5):
        edit = ["set", random.choice(FIELDS), f"w{number}"]
    elif random.random() < 0.7:
        edit = ["add", random.randrange(60), f"w{number}"]
        if turn % 2 and place["shape"] == "record" and edit[1] % 3 == 0:
            edit = ["shift", edit[2]]
    else:
        edit = ["remove", random.randrange(60)]
    manner = {"base": random.random() < 0.5, "patience_ms": random.choice((300, 10_000))}
    return "revise", {**place, "edit": edit, **manner}


def _place(turn: int, value: int) -> dict[str, Any]:
    datatype, shape = _VALUES[value]
    key = f"{shape}{turn}"
    return {"space": ["edits"], "datatype": datatype, "key": key, "shape": shape, "retries": 2}
