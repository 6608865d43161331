"""Joins marked versions of one value. Every scalar and line of the result is that of a version.

A version that has seen a change and does not hold it has outdated it. Changes that nobody has
outdated are *live*. Different live changes of a part that cannot be divided are a clash: the latest
version leads, and each other one gets a contest.

Replicas must read alike, so any change of these rules, or of ``weaving`` and ``passages``, needs a
new ``stored.RULES``.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import count, groupby, permutations, repeat
from typing import Any, Final, NamedTuple

from crdtmem.crdt.codec import MAX_DEPTH
from crdtmem.crdt.edits.marking import marked
from crdtmem.crdt.edits.nodes import MOST_REJECTED, Long, Node, Run, add_runs, long, short
from crdtmem.crdt.edits.passages import is_json, read_passage
from crdtmem.crdt.edits.values import ABSENT, ID_NAMES, has_parts, is_same, label_of, members
from crdtmem.crdt.edits.versions import (
    Contest,
    Held,
    Member,
    Merged,
    Row,
    Side,
    Version,
    is_common,
    write_name,
)
from crdtmem.crdt.edits.weaving import with_twins_joined, woven

_TIME_OF_CHANGE: Final = re.compile(
    r"(last_?)?(created|updated|modified|edited|accessed)(_?(at|on|time))?", re.IGNORECASE
)
_FIRST_NEW_NUMBER: Final = -(1 << 30)
"""Lines that a merge adds count from here, apart from those that its write adds."""


class _Joined(NamedTuple):
    value: Any
    parts: Any
    contests: list[Contest]


def three_way(base: Any, earlier: Any, later: Any) -> tuple[Any, bool]:
    """Return two edits of a known base merged, and whether they clash; ``later`` leads."""
    merged = merge_edits(base, earlier, later)
    return merged.value, bool(merged.contests)


def merge_edits(base: Any, earlier: Any, later: Any) -> Merged:
    """Return the merge of two edits of a base, with writes that are named for this call alone."""
    origin, first, second, write = (write_name(number, number) for number in range(1, 5))
    if is_same(base, earlier) or is_same(earlier, later):
        return Merged(later, write)
    if is_same(base, later):
        return Merged(earlier, write)
    held = [
        Held(Version(own, {1: 1}), value, long(marked(base, origin, value, own, MAX_DEPTH)))
        for own, value in ((second, later), (first, earlier))
    ]
    return merge(held, write)


def merge(held: Sequence[Held], write: int) -> Merged:
    """Return the merge of versions, which come latest first; ``write`` names what it makes anew."""
    return _joined(_live(held, held), held, write, is_plain=False)


def chosen(leading: Merged, others: Sequence[Held]) -> Merged:
    """Return a part that leads as a whole over other versions, whose successors will clash too."""
    losers = [one for one in others if not is_same(one.value, leading.value)]
    contests = [*leading.contests, *[Contest(one.version, (), one.value) for one in losers]]
    node = leading.node
    if has_parts(leading.value):
        node = _rejecting(long(node), [one.node.changed for one in others])
    return Merged(leading.value, node, contests, losers, leading.leader)


def _rejecting(node: Long, writes: Sequence[int]) -> Node:
    if not writes:
        return short(*node)
    seal, *rejected = node.fence or (0,)
    return short(*node[:4], (seal, *sorted({*rejected, *writes})[-MOST_REJECTED:]))


def _part(
    held: Sequence[Held], lacking: Sequence[Version], write: int, *, is_plain: bool = False
) -> Merged | None:
    """Return the merge of a name or member that some versions may lack; ``None`` if removed."""
    left = [one for one in held if not any(other.sees(one.node.changed) for other in lacking)]
    if not left:
        return None
    live = _live(left, held)
    merged = _joined(live, held, write, is_plain=is_plain)
    # An edit outlives a concurrent removal.
    removers = [other for other in lacking if any(other.sees(one.node.born) for one in live)]
    removals = [Contest(other, (), ABSENT) for other in removers]
    return merged._replace(contests=[*merged.contests, *removals]) if removals else merged


def _live(left: Sequence[Held], held: Sequence[Held]) -> Sequence[Held]:
    """Return the changes that nobody has outdated; all, if versions chose different leaders."""
    return [
        one
        for one in left
        if not any(
            other.node.changed != one.node.changed and other.version.sees(one.node.changed)
            for other in held
        )
    ] or left


def _joined(live: Sequence[Held], held: Sequence[Held], write: int, *, is_plain: bool) -> Merged:
    first = live[0]
    is_equal = all(is_same(one.value, first.value) for one in live[1:])
    is_one_change = all(one.node.changed == first.node.changed for one in live)
    kind = type(first.value)
    is_divisible = not is_plain and all(type(o.value) is kind and has_parts(o.value) for o in live)
    if is_equal:
        # Whoever merges equal changes keeps the same one.
        first = min(live, key=lambda one: one.node.changed)
    # A version does not outdate the choice of a whole that it has not heard of.
    unheard = [w for one in held for w in one.node.fence[1:] if not first.version.sees(w)]
    leading = Merged(first.value, _rejecting(first.node, unheard), leader=first.version)
    if is_equal and (is_one_change or not is_divisible):
        return leading
    if is_divisible and not is_one_change and _are_comparable(live):
        joined = (_dicts if kind is dict else _sequences)(live, write)
        if joined is not None and (not is_equal or is_same(joined.value, first.value)):
            born = min(one.node.born for one in live)
            node = Long(born, write, live[0].node.inner, joined.parts, first.node.fence)
            return Merged(
                joined.value, _rejecting(node, unheard), () if is_equal else joined.contests
            )
    result = chosen(leading, [one for one in live if one is not first])
    return result._replace(node=leading.node) if is_plain else result


def _are_comparable(live: Sequence[Held]) -> bool:
    """Return whether no version holds members that another has sealed or rejected as a whole."""
    if not any(one.node.fence for one in live):
        return True
    for one, other in permutations(live, 2):
        seal, *rejected = one.node.fence or (0,)
        other_seal, *also_rejected = other.node.fence or (0,)
        if seal != other_seal or any(map(other.version.sees, {*rejected} - {*also_rejected})):
            return False
    return True


class _Rewrites:
    """Counts for each version the shared parts that it has kept, less those it has replaced."""

    def __init__(self, versions: Sequence[Version]) -> None:
        self._versions = versions
        self._balance = Counter[Version]()
        self.kept_by_all = 0

    def note(self, held: Sequence[Held], *, is_plain: bool, times: int = 1) -> None:
        if not is_common(held[0].node.born, self._versions):
            return
        keepers = [
            one.version
            for one in held
            if (not is_plain and has_parts(one.value))
            or any(v.sees(one.node.changed) for v in self._versions if v is not one.version)
        ]
        for version in self._versions:
            self._balance[version] += times if version in keepers else -times

    def has_any(self) -> bool:
        """Return whether a version has replaced most of the parts."""
        return min(self._balance.values(), default=0) + self.kept_by_all < 0


def _dicts(live: Sequence[Held], write: int) -> _Joined | None:
    """Return a dict merged name by name; ``None`` if the versions are different records."""
    joined, clashes = _Joined({}, {}, []), []
    rewrites = _Rewrites([one.version for one in live])
    first, alike = live[0], defaultdict[tuple[int, bool], list[str]](list)
    for name in sorted({name for one in live for name in one.value}):
        if (node := _shared_node(live, name)) is not None:
            value = joined.value[name] = first.value[name]
            if node != first.node.inner:
                joined.parts[name] = node
            if (is_divisible := has_parts(value)) or not _TIME_OF_CHANGE.fullmatch(name):
                alike[node, is_divisible].append(name)
            continue
        holders = [one for one in live if name in one.value]
        held = [Held(one.version, one.value[name], long(one.node.child(name))) for one in holders]
        merged = _part(held, [one.version for one in live if name not in one.value], write)
        if merged and _TIME_OF_CHANGE.fullmatch(name) and not any(has_parts(o.value) for o in held):
            merged = Merged(merged.value, merged.node)
        else:
            rewrites.note(held, is_plain=False)
        if merged is None:
            continue
        joined.value[name] = merged.value
        joined.contests.extend([contest.below(name) for contest in merged.contests])
        if merged.node != live[0].node.inner:
            joined.parts[name] = merged.node
        if merged.losers:
            clashes.append(name)
    for (node, _), names in alike.items():
        held = [Held(one.version, one.value[names[0]], long(node)) for one in live]
        rewrites.note(held, is_plain=False, times=len(names))
    are_unrelated = len({one.node.inner for one in live}) > 1
    if clashes and (are_unrelated or rewrites.has_any() or any(n in ID_NAMES for n in clashes)):
        return None
    return joined


def _shared_node(live: Sequence[Held], name: str) -> int | None:
    """Return the write from which all versions have a name unchanged, as most of a large dict."""
    value, node = live[0].value.get(name, ABSENT), live[0].node.child(name)
    if value is ABSENT or type(node) is not int:
        return None
    for one in live[1:]:
        if one.node.child(name) != node or not is_same(one.value.get(name, ABSENT), value):
            return None
    return node


def _sequences(live: Sequence[Held], write: int) -> _Joined | None:
    """Return a list or text merged member by member; ``None`` if only a whole makes sense."""
    is_text = type(live[0].value) is str
    versions = [one.version for one in live]
    sides = with_twins_joined([_side(one) for one in live], is_text=is_text)
    lead, ordered, contests = _order(live, sides, is_text=is_text)
    rows, rewrites = list[tuple[bool, Row]](), _Rewrites(versions)
    for key in woven([sides[lead], *sides[:lead], *sides[lead + 1 :]], is_text=is_text):
        held = [side[key] for side in sides if key in side]
        _, value, node = held[0]
        is_stable = len(held) == len(sides) and all(
            one.node == node and is_same(one.value, value) for one in held[1:]
        )
        if is_stable:
            rewrites.kept_by_all += value != ""
            rows.append((True, Row(key, held, Merged(value, short(*node)))))
            continue
        is_plain = label_of(value) is None
        lacking = [one for one, side in zip(versions, sides, strict=True) if key not in side]
        rows.append((False, Row(key, held, _part(held, lacking, write, is_plain=is_plain))))
        if value != "":
            rewrites.note(held, is_plain=is_plain)
    if rewrites.has_any() and any(row.merged and row.merged.losers for _, row in rows):
        return None
    read: list[Row] = []
    new_keys = zip(repeat(write), count(_FIRST_NEW_NUMBER))
    for is_stable, group in groupby(rows, key=lambda pair: pair[0]):
        passage = [row for _, row in group]
        if is_text and not is_stable:
            passage, more = read_passage(passage, versions, new_keys)
            contests += more
        read += passage
    joined = _assembled(read, ordered, contests, is_text=is_text)
    if is_text and all(is_json(one.value) for one in live) and not is_json(joined.value):
        return None
    return joined


def _side(one: Held) -> Side:
    values = members(one.value)
    pairs = zip(one.node.keyed(len(values)), values, strict=True)
    return {key: Held(one.version, value, node) for (key, node), value in pairs}


def _order(
    live: Sequence[Held], sides: Sequence[Side], *, is_text: bool
) -> tuple[int, int, list[Contest]]:
    """Return the side whose order is read, the write that made it, and the others' lost moves."""
    versions = [one.version for one in live]
    ordered = [one.node.runs(0)[0] for one in live]
    movers = [at for at, write in enumerate(ordered) if not is_common(write, versions)]
    lead = movers[0] if movers else 0
    contests = []
    for at in movers[1:]:
        if ordered[at] != live[at].node.inner:
            own = [key for key in sides[at] if key in sides[lead]]
            leading = [key for key in sides[lead] if key in sides[at]]
            for key, other in zip(own, leading, strict=True):
                if key != other:
                    value = sides[at][key].value
                    path = (Member(key, is_text),)
                    contests.append(Contest(versions[at], path, label_of(value) or value))
    return lead, ordered[lead], contests


def _assembled(
    rows: Sequence[Row], ordered: int, contests: list[Contest], *, is_text: bool
) -> _Joined:
    values, runs = [], list[Run]()
    for key, _, merged in rows:
        if merged is None:
            continue
        values.append(merged.value)
        # A twin is born with the member whose key it has taken.
        node = merged.node if merged.node == key[0] else short(key[0], *long(merged.node)[1:])
        add_runs(runs, [(node, key[1], 1)])
        if merged.contests:
            step = Member(key, is_text, label_of(merged.value))
            contests += [contest.below(step) for contest in merged.contests]
    return _Joined(
        "\n".join(values) if is_text else tuple(values), (ordered, tuple(runs)), contests
    )
