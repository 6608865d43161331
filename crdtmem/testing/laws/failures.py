"""The failures of ``check_laws``, and the words in which they explain each law."""

from __future__ import annotations

from collections.abc import Sequence
from textwrap import fill
from typing import Final, Literal

type Kind = Literal["rule", "fact_rule", "merge", "resolver"]
"""The way in which crdtmem calls a function."""

type Law = Literal[
    "totality", "mutation", "determinism", "identity", "order", "repetition", "regrouping"
]
"""The name of a law."""

WIDTH: Final = 88

_STATEMENTS: Final[dict[Law, str]] = {
    "totality": "it must give a valid answer for all siblings",
    "mutation": "it must not change its arguments",
    "determinism": "the same siblings must give the same answer",
    "identity": "a single sibling must be returned unchanged",
    "order": "the answer must not depend on the order of the siblings",
    "repetition": "a sibling that comes twice must not change the answer",
    "regrouping": "merging some siblings first must not change the answer",
}

_OF_RULES: Final[dict[Law, str]] = {
    "totality": "the error ends the call of settle, and this and all later conflicts stay open. "
    "Return None for siblings that the rule cannot settle.",
    "mutation": "settle passes copies, but code that calls the rule with a conflict of its own "
    "goes on with siblings that nobody wrote.",
    "determinism": "the regions agree on one of the answers, but chance decides which. The other "
    "laws cannot be checked, so replace the rule's model, clock or random numbers by fixed ones.",
    "order": "siblings are sorted by the random ids of their replicas, so the regions agree on a "
    "value that depends on which node took which write. Break ties by the value or the time.",
    "repetition": "a write counts twice if an application repeats it, or if settlements overlap "
    "and the history is gone. For sums, use a counter.",
    "regrouping": "a region settles the siblings that it has, and a later one meets only that "
    "answer. So the value depends on when the partitions healed.",
}

_OF_MERGES: Final[dict[Law, str]] = {
    "totality": "the error reaches the code that merges these values.",
    "mutation": "the caller still holds the arguments. A view replays late events from its "
    "earlier states, which are then wrong.",
    "determinism": "regions that merge the same values get different results.",
    "order": "regions that receive the same values in different orders get different results.",
    "repetition": "a value that is delivered again, as after a retry, changes the result.",
    "regrouping": "the result depends on which values met first, and so on the network's timing.",
}

_OF_RESOLVERS: Final[dict[Law, str]] = {
    "totality": "reads of the key fail, or return a value that is not in its stored form.",
    "mutation": "a read changes the state of its replica, which then differs from all others.",
    "determinism": "replicas with equal states show different values.",
    "identity": "a reader gets another value than was written, although nothing conflicts.",
    "order": "the value depends on the random ids of the replicas that wrote the siblings.",
    "repetition": "a write that an application repeats at another node changes the value.",
    "regrouping": "a program that writes back what it has read changes what a later sibling "
    "leads to. Reads alone are not affected, since they resolve all siblings at once.",
}

_CONSEQUENCES: Final[dict[Kind, dict[Law, str]]] = {
    "rule": _OF_RULES,
    "fact_rule": _OF_RULES,
    "merge": _OF_MERGES,
    "resolver": _OF_RESOLVERS,
}

OPTIONAL: Final[tuple[Law, ...]] = ("order", "repetition", "regrouping", "mutation", "identity")
"""The laws that a check can skip. Without the others, answers cannot be compared."""


class LawBroken(AssertionError):
    """A function or model breaks a law. The message shows an example and the consequence."""

    law: str = ""
    """The name of the law, such as ``"order"``."""
    values: tuple[object, ...] = ()
    """The values of the siblings in the counterexample; for a model, their base comes first."""


class NothingChecked(AssertionError):
    """No example has put a law to the test, so the check says nothing about it."""


def explanation(name: str, kind: Kind, law: Law, evidence: Sequence[str]) -> str:
    """Return the message for a broken law, around the lines that show the counterexample."""
    lines = [f"{name} breaks the law of {law}: {_STATEMENTS[law]}."]
    lines += [f"  {line}" for line in evidence]
    lines.append(fill(f"In production, {_CONSEQUENCES[kind][law]}", WIDTH))
    if law in OPTIONAL:
        lines.append(f'If you accept that, pass skip=["{law}"].')
    return "\n".join(lines)
