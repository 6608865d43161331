"""Words findings for a prompt: one line for each topic, with agents, regions and times.

Invariant: a line never shows one side of a disagreement alone, whatever the trust of the sides and
the budget. Long texts are shortened evenly, and a line that still does not fit is left out whole.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from crdtmem.api.facts.fact import Claim, Fact
from crdtmem.api.facts.prompt import BUDGET, Assembled, LeftOut
from crdtmem.api.facts.quoting import quoted_name, quoted_note, quoted_text
from crdtmem.api.facts.tokens import about_tokens
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.crdt.version_vector import Context

_MOST_SIDES: Final = 4
_MOST_AGENTS: Final = 3
_TEXT_CHARACTERS: Final = (4_000, 1_000, 300, 80)
"""The lengths that are tried for the texts of a line."""


def claims_of(facts: Iterable[Fact]) -> list[Claim]:
    """Return the claims of some facts: each is the finding of one agent."""
    return [claim for fact in facts for claim in fact.claims or (fact,)]


def persons_of(claims: Iterable[Claim]) -> list[str]:
    """Return the users from whose conversations some findings come."""
    return sorted({person for claim in claims for person in claim.about})


def prompt_of(
    groups: Sequence[Sequence[Fact]], budget_tokens: int, context: Context | None
) -> Assembled:
    """Return the lines that fit into a budget. Each group is a fact, followed by its rivals."""
    lines: list[str] = []
    shown: list[Sequence[Fact]] = []
    left_out: list[LeftOut] = []
    room, is_cut = budget_tokens, False
    for group in groups:
        # A long result of a tool must not hide the findings behind it.
        fair = room if group is groups[-1] else room // 2
        forms = [_line(group, length) for length in _TEXT_CHARACTERS]
        line = next((one for one in forms if about_tokens(f"{one}\n") <= fair), forms[-1])
        if (size := about_tokens(f"{line}\n")) > room:
            left_out += [LeftOut(fact.id, str(fact), BUDGET) for fact in group]
            continue
        is_cut = is_cut if lines else line != forms[0]
        lines.append(line)
        shown.append(group)
        room -= size
    text = "\n".join(lines)
    return Assembled(
        text,
        about_tokens(text),
        [group[0] for group in shown],
        context,
        skipped=len(left_out),
        cut=is_cut,
        quoted=[rival for group in shown for rival in group[1:]],
        left_out=left_out,
    )


def _line(group: Sequence[Fact], length: int) -> str:
    head = group[0]
    sides: dict[tuple[str | None, str], list[Claim]] = {}
    for fact in group:
        for claim in sorted(claims_of([fact]), key=lambda one: (one.trust, one.order))[::-1]:
            sides.setdefault((claim.subject, str(claim)), []).append(claim)
    first, *others = sides.values()
    notes = [_origin(first) + (", contested" if others else "")]
    for side in others[: _MOST_SIDES - 1]:
        said = _statement(side[0], length, with_topic=side[0].subject != head.subject)
        notes.append(f"contradicted by: {quoted_note(said)}, {_origin(side)}")
    if len(sides) > _MOST_SIDES:
        notes.append(f"and by {len(sides) - _MOST_SIDES} more")
    if others and not head.subject:
        notes.append(f"topic: {head.id}")
    return f"- {quoted_text(_statement(first[0], length, with_topic=True))} ({'; '.join(notes)})"


def _statement(claim: Claim, length: int, *, with_topic: bool) -> str:
    text = str(claim) if len(str(claim)) <= length else f"{str(claim)[:length]}…"
    return f"{claim.subject}: {text}" if with_topic and claim.subject else text


def _origin(agreeing: Sequence[Claim]) -> str:
    """Return the agents and regions of equal findings, and the time and source of the first."""
    names = [" in ".join(filter(None, (one.author, one.region))) for one in agreeing]
    agents = [*map(quoted_name, dict.fromkeys(names))]
    if len(agents) > _MOST_AGENTS:
        agents[_MOST_AGENTS:] = [f"{len(agents) - _MOST_AGENTS} more"]
    first = agreeing[0]
    parts = *agents, as_text(first.recorded_at_us)[:16], quoted_name(first.source or "")
    return ", ".join(filter(None, parts))
