"""The templates, with weights, from which random schedules are drawn.

A schedule whose steps are all refused, or that never has a conflict, finds nothing. So there are
few keys, on which replicas collide. Steps that conflicts need (partial delivery, acknowledgements,
garbage collection) are frequent. Steps after which little can happen (snapshots, restores,
evictions) are rare. ``explore.draw`` describes the placeholders of a template.

Some profile draws each operation of the schedule language that users or operators have, except
``lose`` and ``repair``, which have their own tests.
"""

from __future__ import annotations

from tests.specification.explore import Profile
from tests.specification.membership import Replica

DATA = (
    (6, "{at}: put k v{n}"),
    (2, "{at}: put k v{n} @s{n}"),
    (1, "{at}: replace k w{n} @s{n}"),
    (3, "{at}: read k @s{n}"),
    (1, "{at}: delete k"),
    (1, "{at}: delete k @s{n}"),
    (3, "{at}: add t e{n}"),
    (2, "{at}: discard t e{n}"),
    (4, "{at}: include r e1"),
    (1, "{at}: include r e2 @s{n}"),
    (4, "{at}: exclude r e1"),
    (1, "{at}: exclude r e1 @s{n}"),
    (1, "{at}: read r @s{n}"),
    (1, "{at}: enable f"),
    (1, "{at}: disable f"),
    (2, "{at}: allow g"),
    (2, "{at}: forbid g"),
    (6, "{at}: increment c {n}"),
    (2, "{at}: decrement c {n}"),
    (3, "{at}: reset c"),
    (3, "{at}: mint q {n}"),
    (4, "{at}: spend q {n}"),
    (3, "{at}: transfer q {peer} {n}"),
    (2, "{at}: append l v{n}"),
    (1, "{at}: strike l {peer}:{n}"),
    (3, "{at}: edit d"),
    (1, "{at}: erase d"),
    (3, "{at}: compact d"),
    (1, "{at}: clear k"),
    (1, "{at}: clear c"),
    (1, "{at}: clear r"),
    (2, "{at}: increment c {n}; put k x{n}; include r e1"),
    (1, "{at}: increment c 1; reset c; increment c 2"),
    (1, "{at}: exclude r e1; include r e1; exclude r e2"),
)
TRAFFIC = (
    (14, "{at}: deliver {peer} {peer}"),
    (6, "{at}: deliver {peer} {other}"),
    (8, "{at}: pull {peer}"),
    (16, "{at}: acknowledge {peer}"),
    (14, "{at}: collect"),
    (1, "{at}: backup"),
    (1, "{at}: trim"),
    (1, "{at}: snapshot {peer}"),
    (1, "{at}: snapshot {peer}*"),
)
FEW = (
    (3, "{at}: put k v{n}"),
    (1, "{at}: delete k"),
    (5, "{at}: increment c {n}"),
    (2, "{at}: reset c"),
    (3, "{at}: include r e1"),
    (3, "{at}: exclude r e1"),
    (2, "{at}: mint q {n}"),
    (2, "{at}: spend q {n}"),
    (1, "{at}: transfer q {peer} {n}"),
    (1, "{at}: append l v{n}"),
    (1, "{at}: strike l {other}:{n}"),
    (1, "{at}: edit d"),
    (1, "{at}: erase d"),
    (1, "{at}: increment c 2; put k x; reset c"),
)
CHANGES = (
    (1, "{new}: boot"),
    (1, "{new}: restore {peer}"),
    (1, "{new}: clone {peer}"),
    (1, "{new}: rejoin {peer}"),
    (6, "{at}: admit {peer}"),
    (3, "{at}: evict {other}"),
    (8, "{at}: promise"),
    (3, "{at}: rescue {other}"),
)
TRUSTED_VERBS = (
    *("put", "replace", "delete", "add", "discard", "include", "exclude"),
    *("enable", "disable", "allow", "forbid"),
)


def data(founders: str, kind: type[Replica] = Replica) -> Profile:
    """Return a profile with every datatype and fixed members."""
    return Profile(founders, DATA + TRAFFIC, kind=kind)


def trust(founders: str, kind: type[Replica] = Replica) -> Profile:
    """Return the same profile in a trust-ordered space, where each write draws its trust."""
    trusted = tuple(
        (weight, line + " trust={n}")
        if line.split()[1] in TRUSTED_VERBS and ";" not in line
        # A transaction's operations keep the default.
        else (weight, line)
        for weight, line in DATA
    )
    return Profile(founders, trusted + TRAFFIC, trust_ordered=True, kind=kind)


def members(founders: str, kind: type[Replica] = Replica) -> Profile:
    """Return a profile with few datatypes, whose members join, leave, are copied and restored."""
    return Profile(founders, FEW + TRAFFIC + CHANGES, kind=kind)
