"""Decides what a new statement does to the facts: add, update, delete, or nothing.

A *policy* gets the proposal and the facts that it may refer to, and returns one of these four
actions (the names are mem0's) for one of them. It may be slow: its decision is written on the
condition that those facts have not changed, else it is asked again. The default policy is a few
rules without a model. The decision, its author and its context are stored with the fact.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Protocol

from crdtmem.api.facts.fact import Claim, Fact, is_ahead
from crdtmem.crdt.datatypes.fact import SAME_FACT, repeats
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidValue
from crdtmem.replica.transaction import Options

Action = Literal["add", "update", "delete", "noop"]
_ACTIONS: Final = ("add", "update", "delete", "noop")


@dataclass(frozen=True, slots=True, kw_only=True)
class Proposal:
    """A new statement, for which a ``DecisionPolicy`` is to decide what it does."""

    id: str
    """The id that the fact gets if it is added; without a key, no other statement has it."""
    claim: dict[str, Any]
    """The stated fields, named as in ``Claim``; without text and object if it retracts the fact."""
    changes: dict[str, Any] = field(default_factory=dict)
    """The tags and metadata to write with it."""
    options: Options = field(default_factory=Options)
    """Its confidence, evidence and expiry, in the form in which they are written."""
    weak: frozenset[str] = frozenset()
    """The ids of the weak hits among the similar facts, for a policy with ``weak_hits = True``."""

    @property
    def retracts(self) -> bool:
        """Whether the claim says that the fact no longer holds."""
        return "text" not in self.claim and "object" not in self.claim


@dataclass(frozen=True, slots=True)
class Decision:
    """The answer of a ``DecisionPolicy``, which is stored with the fact.

    Raises ``InvalidValue`` for an unknown action or an empty id.
    """

    action: Action
    """``"add"``, ``"update"``, ``"delete"`` or ``"noop"``."""
    id: str
    """The fact that it applies to: the proposal's id to add one, else that of a held fact."""
    reason: str = ""
    """A short explanation, for people."""

    def __post_init__(self) -> None:
        if self.action not in _ACTIONS or type(self.id) is not str or not self.id:
            raise InvalidValue(
                f"the decision {self.action!r:.20} for the fact {self.id!r:.60} "
                "cannot be carried out",
                hint=f"return one of {', '.join(_ACTIONS)}, with the id of a fact",
            )


class DecisionPolicy(Protocol):
    """Decides whether a new statement adds, updates or deletes a fact, such as by asking a model.

    ```python
    class OneFactPerTopic:
        name, version, similar = "one_per_topic", 1, 3

        async def decide(self, proposal, held):
            if held:
                return Decision("update", held[0].id, "it is on the same topic")
            return Decision("add", proposal.id)


    facts = memory.space("team").facts.of(user="alice").decided_by(OneFactPerTopic())
    await facts.add("Alice likes tea.")
    ```

    With an attribute ``similar = N`` the policy is also shown up to N facts that ``Facts.recall``
    finds for the proposal's text, except in a transaction. If the chosen fact changes before the
    decision is written, the policy is asked again, eight times at most.

    Weak hits may be unrelated, so they are left out. A policy that compares the texts itself gets
    them with the attribute ``weak_hits = True``; ``proposal.weak`` then names them.
    """

    name: str
    """The name that is stored with each decision."""
    version: int
    """The version that is stored with each decision."""

    async def decide(self, proposal: Proposal, held: Sequence[Fact]) -> Decision:
        """Return what the proposal does.

        ``held`` are the existing facts that it may refer to: the one with the proposal's id, if
        there is one, and then the similar ones, the best match first.
        """


class SameFact:
    """The default policy: statements with the same id are one fact, and the last one holds."""

    name = SAME_FACT
    version = 1

    async def decide(self, proposal: Proposal, held: Sequence[Fact]) -> Decision:
        """Add the fact, update it if it states something else, or delete it if it is retracted."""
        same = next((fact for fact in held if fact.id == proposal.id), None)
        if same is None:
            if proposal.retracts:
                return Decision("noop", proposal.id, "there is no such fact")
            return Decision("add", proposal.id)
        if proposal.retracts:
            return Decision("delete", same.id, "it was retracted")
        if repeated_claims(same, proposal.claim):
            return Decision("noop", same.id, "it is already known")
        return Decision("update", same.id, "it states something else")


DEFAULT_POLICY: Final = SameFact()


def repeated_claims(fact: Fact, claim: Mapping[str, Any]) -> list[Claim]:
    """Return the claims that a statement repeats: the shown one, then by trust and time.

    A statement without a date is about the present, so it repeats no claim of another time.
    """
    others = sorted(fact.claims, key=lambda held: (held.trust, held.recorded_at_us), reverse=True)
    known = [held for held in (fact, *others) if repeats(claim, held.as_value())]
    if "valid_at_us" in claim:
        return known
    competing = fact._all_claims if fact.contested else (fact,)
    begun = [held for held in competing if not is_ahead(held, claim.get("created_at_us", 0))]
    last_us = max(filter(None, [held.valid_at_us for held in begun]), default=None)
    dates = (last_us, None) if fact.contested else (last_us,)
    return [held for held in known if held.valid_at_us in dates]


def record_of(
    decision: Decision, policy: DecisionPolicy, held: Sequence[Fact], context: Context
) -> Mapping[str, Any] | None:
    """Return the record of a decision to store with the fact.

    Returns ``None`` if the default policy added a new fact.
    """
    if not held and policy is DEFAULT_POLICY:
        return None
    record: dict[str, Any] = {
        "action": decision.action,
        "policy": f"{policy.name}@{policy.version}",
        "context": str(context),
    }
    if decision.reason:
        record["reason"] = decision.reason
    if held:
        record["inputs"] = [f"{fact.id} {fact.dot}" for fact in held]
    return record
