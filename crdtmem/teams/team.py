"""Defines ``Team``: the name of a team of agents, and the program's choices for it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from dataclasses import KW_ONLY, dataclass

from crdtmem.api.facts import Fact
from crdtmem.api.facts.claim_input import Said
from crdtmem.api.facts.judging import PairJudge
from crdtmem.api.places import space_name
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.findings import TEAMS, is_team_name
from crdtmem.errors import InvalidValue

Rule = Callable[[Fact], Awaitable[Said | None] | Said | None]
"""Returns the fields that hold in place of a contested finding, or ``None`` to leave it open."""


@dataclass(frozen=True, slots=True)
class Team:
    """A team whose agents share their findings: pass it as ``team`` to ``AgentMemory``.

    Programs that use the same name see the same findings. The other fields apply to this program.

    Raises ``InvalidValue`` for a field of the wrong type or range. ``docs/teams.md`` describes how
    findings are shared, ordered and settled.
    """

    name: str
    """The name of the team, without a slash."""
    _: KW_ONLY
    learn_from: Collection[str] = ()
    """The names of the tools whose results become findings."""
    ttl_ms: int | None = None
    """The time after which a finding expires; by default it stays."""
    share: float = 0.4
    """The findings' part of ``budget_tokens`` beside a user's memories; alone they get all."""
    settlers: Collection[str] = ()
    """The names of the agents that may settle a contested finding."""
    from_users: bool = False
    """Whether a conversation with a user may add findings, which other users' agents then read."""
    rule: Rule | None = None
    """Settles contested findings in the background, with a ``Finding`` for each vote."""
    judge: PairJudge | None = None
    """Compares findings of different topics in place of the extractor, such as a ``ModelJudge``."""
    handover_ms: int = 2_000
    """How long a prompt waits for the writes that a hand-over's token names."""
    half_life_ms: int | None = None
    """The age at which a finding weighs half as much as the newest; by default an hour.

    It is stored with this program's findings, and so counts for every reader of their topics.
    """
    by_record: bool = True
    """Whether to weigh each agent by how often it has agreed with the others on other topics."""

    def __post_init__(self) -> None:
        self._require("name", is_team_name(self.name), "a non-empty text without a slash")
        space_name(self.space)
        for field in ("learn_from", "settlers"):
            names = getattr(self, field)
            is_list = isinstance(names, Collection) and not isinstance(names, str)
            are_names = is_list and all(isinstance(one, str) for one in names)
            self._require(field, are_names, "a list of names")
            object.__setattr__(self, field, tuple(names))
        given = [one for one in ("ttl_ms", "half_life_ms") if getattr(self, one) is not None]
        for field in ("handover_ms", *given):
            value = getattr(self, field)
            self._require(field, type(value) is int and value > 0, "a whole number above 0")
        is_share = isinstance(self.share, float) and 0 < self.share < 1
        self._require("share", is_share, "a number above 0 and below 1")
        for field in ("from_users", "by_record"):
            self._require(field, isinstance(getattr(self, field), bool), "True or False")
        for field in ("rule", "judge"):
            value = getattr(self, field)
            self._require(field, value is None or callable(value), "a function")

    def _require(self, field: str, is_valid: bool, wanted: str) -> None:
        if not is_valid:
            raise InvalidValue(
                f"a team's {field} must be {wanted}, not {getattr(self, field)!r:.60}",
                hint=f"pass {wanted}",
            )

    @property
    def space(self) -> SpaceName:
        """The labels of the space that holds the findings: ``("teams", name)``."""
        return TEAMS, self.name


def team_of(given: Team | str) -> Team:
    """Return a team, or the team of a name with the default options."""
    return given if isinstance(given, Team) else Team(given)
