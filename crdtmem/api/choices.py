"""Settles one listed conflict by a choice that is plain data, as HTTP, commands and MCP send it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from crdtmem.api.value_settler import ValueSettler
from crdtmem.crdt.edits import ABSENT, PartPath
from crdtmem.errors import ConditionFailed, InvalidValue

if TYPE_CHECKING:
    from crdtmem.api.space import Space
    from crdtmem.replica.read_results import Conflict
    from crdtmem.replica.transaction import Committed, Operation


@dataclass(frozen=True, slots=True)
class Choice:
    """The values of some contested parts, and the sibling that decides all others.

    ``side`` is its dot, or an author or region that only it has. Without one, the other parts stay
    as they are read. A ``whole`` value replaces the merged edits too.
    """

    side: str | None = None
    parts: Mapping[PartPath, Any] = field(default_factory=dict)
    whole: Any = ABSENT

    def __post_init__(self) -> None:
        if self.side is None and not self.parts and self.whole is ABSENT:
            raise InvalidValue("nothing is decided", hint="name a side, or some contested parts")

    def answer(self, conflict: Conflict) -> Any:
        """Return the whole value that this choice makes of a conflict."""
        if self.whole is not ABSENT:
            return self.whole
        if self.side is None:
            return conflict.answer(self.parts)
        at = self._place_of_side(conflict.siblings)
        if not self.parts:
            return conflict.siblings[at]["value"]
        of_side = {path: values[at] for path, values in conflict.parts.items()}
        return conflict.answer({**of_side, **self.parts})

    def _place_of_side(self, siblings: Sequence[Mapping[str, Any]]) -> int:
        for name in ("dot", "author", "region"):
            places = [at for at, sibling in enumerate(siblings) if sibling[name] == self.side]
            if places:
                break
        if len(places) == 1:
            return places[0]
        sides = [
            f"{side['dot']} by {side['author'] or '-'} in {side['region']}" for side in siblings
        ]
        raise InvalidValue(
            f"{self.side!r:.60} names {len(places) or 'none'} of the siblings",
            hint=f"name one by its dot: {', '.join(sides)}",
        )


def _settler(space: Space[Any], committed: list[Committed], prefix: str = "") -> ValueSettler:
    """Return a settler without a rule of its own, which notes its commits in ``committed``."""

    async def commit(operations: Iterable[Operation], **options: Any) -> Committed:
        assert space._commit is not None
        committed.append(await space._commit(operations, **options))
        return committed[-1]

    return ValueSettler(space._backend, space.name, space._trust, lambda _: None, commit, prefix)


async def conflicts_to_settle(space: Space[Any]) -> list[Conflict]:
    """Return the conflicts that ``settle_by_choice`` can settle: those of values and files."""
    return await _settler(space, []).listed()


def select_conflict(
    conflicts: Iterable[Conflict],
    key: str,
    *,
    dots: Collection[str] = (),
    member: Sequence[str] = (),
) -> Conflict:
    """Return the conflict at a key or a file's path, which has the ``dots`` if any are given.

    Raises ``ConditionFailed`` if there is none, and ``InvalidValue`` if there are several.
    """
    matches = [
        conflict
        for conflict in conflicts
        if key in (conflict.key, conflict.file)
        and (not member or conflict.path == tuple(member))
        and (not dots or {*dots} == {sibling["dot"] for sibling in conflict.siblings})
    ]
    if not matches:
        raise ConditionFailed(
            f"{key!r:.80} has no {'such ' * bool(dots or member)}conflict of a value or file",
            hint="list the conflicts again, since it may have been changed or settled",
        )
    if len(matches) > 1:
        raise InvalidValue(
            f"{key!r:.80} has {len(matches)} conflicts",
            hint="name the member of the map, or the dots of the conflict's siblings",
        )
    return matches[0]


async def settle_by_choice(space: Space[Any], conflict: Conflict, choice: Choice) -> Committed:
    """Settle a listed conflict; raises ``ConditionFailed`` if it has changed since."""
    committed: list[Committed] = []
    # A list shows a long file by its hash, which names a whole side but has no parts.
    await _settler(space, committed).decide(
        conflict, lambda whole: choice.answer(whole if choice.parts else conflict)
    )
    return committed[-1]
