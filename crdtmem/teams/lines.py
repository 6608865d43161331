"""Words a topic for a prompt: one line with its sides, and their agents, regions and times.

Invariant: a line never shows one side of a disagreement alone, whatever the trust of the sides and
the budget. Long texts are shortened evenly, around the places at which they differ.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from crdtmem.api.facts.quoting import quoted_name, quoted_note, quoted_text
from crdtmem.crdt.facts.findings import SETTLED
from crdtmem.crdt.facts.sides import FIRST_SIDES
from crdtmem.crdt.text.counted import counted
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.teams.topic import Finding, Topic, count_agents

STANDING_RULE: Final = "Standing rule: "
"""The beginning of a rule's line. All other lines begin with a dash, so no text can imitate it."""

TEXT_CHARACTERS: Final = (4_001, 1_000, 300, 80)
"""The lengths that are tried for the texts of a line."""

_MOST_AGENTS: Final = 3
_MOST_SPELLINGS: Final = 3
_MOST_EVIDENCE: Final = 3
_EVIDENCE_CHARACTERS: Final = 300


def first_sides(topic: Topic) -> range:
    """Return the positions of the sides that a prompt shows."""
    return range(min(len(topic.sides), FIRST_SIDES))


def line_of(topic: Topic, length: int = TEXT_CHARACTERS[0]) -> str:
    """Return the line of a topic in a prompt, with texts of at most a length."""
    if length not in topic.lines:
        topic.lines[length] = worded(topic, length, first_sides(topic))
    return topic.lines[length]


def worded(topic: Topic, length: int, shown: Sequence[int], *, cites: bool = False) -> str:
    """Return a line with some sides, beginning with the leader; ``cites`` adds their evidence."""
    findings = {at: topic.findings[at] for at in shown}
    if topic.rule is not None:
        findings[0] = [one for one in findings[0] if one.order[1] == topic.rule.entry[0]]
    subject, texts = findings[0][0].subject, [str(side[0]) for side in findings.values()]
    statements, notes = [], []
    for at, side in findings.items():
        # Half of a rule may say the opposite of the whole.
        is_whole = topic.rule is not None and not at
        text = str(side[0]) if is_whole else _cut(str(side[0]), texts, length)
        has_topic = side[0].subject and (not at or side[0].subject != subject)
        statements.append(f"{side[0].subject}: {text}" if has_topic else text)
        origin = _origin(topic, side) + (", contested" if not at and topic.is_contested else "")
        notes.append(
            f"{_label(topic, side[0])}: {quoted_note(statements[-1])}, {origin}" if at else origin
        )
        notes += _details(side, length, cites=cites)
    if rest := [side for at, side in enumerate(topic.sides) if at not in findings]:
        age = "earlier" if all(side.is_earlier for side in rest) else "more"
        found = counted(sum(len(side.votes) for side in rest), "finding")
        notes.append(f"and {counted(len(rest), f'{age} side')} with {found}")
    if topic.is_contested and not topic.name:
        notes.append(f"topic: {topic.id}")
    start = "- " if topic.rule is None else STANDING_RULE
    return f"{start}{quoted_text(statements[0])} ({'; '.join(notes)})"


def _label(topic: Topic, finding: Finding) -> str:
    """Return the relation of a side to the leader. Of many sides, some may agree in other words."""
    if finding.earlier:
        return "earlier"
    is_pair = sum(not side.is_earlier for side in topic.sides) == 2
    return "contradicted by" if is_pair or topic.claimed[1:] else "also said"


def _shared_length(one: str, other: str) -> int:
    """Return the number of characters with which both texts begin."""
    differing = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, min(len(one), len(other)))


def _cut(text: str, others: Sequence[str], length: int) -> str:
    """Return a text, or its parts around the first and last place where another text leaves it."""
    if len(text) <= length:
        return text
    forks = [_shared_length(text, one) for one in others if one != text] or [0]
    places = [min(forks)] if max(forks) - min(forks) < length // 3 else [min(forks), max(forks)]
    size, cut, end = length // len(places), "", 0
    for place in places:
        start = max(end, min(place - size // 2, len(text) - size))
        cut += "…" * (start > end) + text[start : start + size]
        end = start + size
    return cut + "…" * (end < len(text))


def _origin(topic: Topic, side: Sequence[Finding]) -> str:
    """Return the count and the names of a side's agents, and the time and source of the first."""
    first, counted_side = side[0], topic.sides[side[0].side]
    # Several regions may have settled alike, which adds no support.
    settlers = [one for one in side if one.source == SETTLED]
    names = [*dict.fromkeys(agent_text(one) for one in side if one not in settlers[1:])]
    parts, agents = [*map(quoted_name, names[:_MOST_AGENTS])], count_agents(counted_side)
    least = "at least " if topic.is_partial else ""
    if names[_MOST_AGENTS:]:
        parts[1:] = [f"{least}{counted(agents, 'agent')} in all"]
    elif least and (topic.is_contested or settlers) and not first.earlier:
        parts.append("perhaps others")
    found = len({(one.voter, one.id) for one in counted_side.votes if not one.is_settlement})
    if found > len(names) and len(side) > 1:
        parts.append(least + counted(found, "finding"))
    parts += as_text(first.recorded_at_us)[:16], quoted_name((settlers or side)[0].source or "")
    return ", ".join(filter(None, parts))


def agent_text(finding: Finding) -> str:
    """Return the agent and the region of a finding, and the author if that has another name."""
    text = " in ".join(filter(None, (finding.finder, finding.region)))
    return text if finding.author in ("", finding.finder) else f"{text} via {finding.author}"


def _details(side: Sequence[Finding], length: int, *, cites: bool) -> list[str]:
    """Return the notes on a side's other spellings, since case may matter, and on its evidence."""
    first, *others = dict.fromkeys([str(one).removesuffix(".") for one in side])
    notes = [
        f"also written: {quoted_note(_cut(one, [first], length))}"
        for one in others[: _MOST_SPELLINGS - 1]
    ]
    # The evidence of a settlement is the dots of its findings, which tell a model nothing.
    sources = [one for one in side if cites and one.source != SETTLED]
    evidence = [*dict.fromkeys(cited for one in sources for cited in one.evidence)]
    shown = [_cut(one, (), max(length, _EVIDENCE_CHARACTERS)) for one in evidence[:_MOST_EVIDENCE]]
    return notes + [f"evidence: {quoted_note(one)}" for one in shown]
