"""Routes the writes of facts to users' spaces: see ``crdt.facts.user_spaces``.

Callers address the main space. Before a transaction is staged, ``route_facts`` gives each operation
on a fact the space for its new entries:

* A fact that has claims stays where they lie, in a user's space rather than in the main space.
* A new fact with a user goes to that user's space if the policy has ``facts_per_user``.
* Unless somebody has chosen that setting, it goes there too if that space has facts, or if it is
  the first fact of a user and comes from an agent: a turn, or a write with ``OWN_TABLE``.
* A claim never goes to the space of another user.

An operation that names a user's space itself is left as it is. If other tables hold entries of the
fact too, the operation works on a ``UnitedStage``: it sees all entries, and its deltas supersede
each of them in its own table. So conditions, trust and siblings behave as in one table. The same
stage hides a move (``crdt.facts.moves``) from the operation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, cast

from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.datatypes.codes import FACT
from crdtmem.crdt.datatypes.fact import CLAIM
from crdtmem.crdt.entries import Field, Slot, as_siblings
from crdtmem.crdt.facts.moves import BESIDE_WRITE, MOVING, as_if_unmoved, first_dot, has_copies
from crdtmem.crdt.facts.turns import ASSISTANT_TURN, OWN_TABLE, USER_TURN
from crdtmem.crdt.facts.user_spaces import main_space_of, user_space
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.slices import finish
from crdtmem.crdt.table import Overlay, Table
from crdtmem.errors import InvalidValue
from crdtmem.replica.facts.index import FactIndex
from crdtmem.replica.facts.users import Place, UserSpaces, united
from crdtmem.replica.staging.stage import TransactionStage
from crdtmem.replica.transaction import OVERWRITTEN, Operation, Transaction

_TURNS: Final = (USER_TURN, ASSISTANT_TURN)

_UNITED_INTERNALS: Final = frozenset({"_collect", "_remove"})
"""The internal operations that depend on other entries of the fact than those they remove."""


def route_facts(
    transaction: Transaction,
    facts: FactIndex,
    overlay: Overlay,
    policy_of: Callable[[SpaceName], Policy],
) -> None:
    """Address each operation on a fact to the space that gets its new entries."""
    users = facts.users
    for index, step in enumerate(transaction.steps):
        if step.datatype != FACT or type(step) is not Operation or step.name.startswith("_"):
            continue
        space = main_space = main_space_of(step.space)
        if step.space != main_space:
            space = step.space
        else:
            policy = policy_of(main_space)
            is_on = policy.facts_per_user or (
                "facts_per_user" not in policy.chosen and _has_own_table(step, facts, overlay)
            )
            if is_on or users.of(main_space):
                space = _target(step, users, overlay, is_on=is_on)
        if space == main_space:
            continue
        users.note_staged(space, step.key)
        if space != step.space:
            routed = Operation(space, FACT, step.key, step.name, step.arguments, step.options)
            # Steps that were gathered before still name the main space.
            transaction.steps[index], transaction.gathered = routed, None


def _has_own_table(step: Operation, facts: FactIndex, overlay: Overlay) -> bool:
    """Return whether the user of an operation's claim has a table, or gets one with this claim."""
    claim = claim_of(step)
    if claim is None or type(user := claim.get("user")) is not str:
        return False
    if facts.users.of(step.space):
        table = overlay.state.find(user_space(step.space, user), FACT)
        if table is not None and table.size:
            return True
    labels = step.arguments[-1].get("metadata") if type(step.arguments[-1]) is dict else None
    is_of_agent = claim.get("source") in _TURNS or (type(labels) is dict and OWN_TABLE in labels)
    return is_of_agent and not facts.may_have_user(step.space, user)


def _target(step: Operation, users: UserSpaces, overlay: Overlay, *, is_on: bool) -> SpaceName:
    """Return the space for the new entries of an operation that names a main space."""
    main_space, claim = step.space, claim_of(step)
    if claim is None:
        finish(users.catch_up(main_space))
    else:
        # The claim names its user's space, so the write need not wait for the whole locator.
        users.tries_catching_up(main_space)
    own = _space_of(claim, main_space)
    staged = users.staged(main_space, step.key)
    claimed = [
        table.space
        for table in _tables(overlay, [*own, *users.candidates(main_space, step.key), main_space])
        if overlay.slot(table, step.key, CLAIM)
    ]
    if claim is None:
        return next(iter([*claimed, *staged]), main_space)
    if own and (own[0] in claimed or (is_on and not claimed)):
        return own[0]
    return main_space


def claim_of(step: Operation) -> dict[Any, Any] | None:
    """Return the claim that an operation writes, which is not checked yet."""
    name, arguments = step.name, step.arguments
    if name == OVERWRITTEN and arguments:
        name, arguments = arguments[0], arguments[1:]
    changes = arguments[0] if name == "write" and arguments else None
    claim = changes.get(CLAIM) if type(changes) is dict else None
    return claim if type(claim) is dict else None


def _space_of(claim: dict[Any, Any] | None, main_space: SpaceName) -> list[SpaceName]:
    """Return the space of a claim's user, in a list that is empty without a user."""
    user = None if claim is None else claim.get("user")
    return [user_space(main_space, user)] if type(user) is str else []


def _tables(overlay: Overlay, spaces: Sequence[SpaceName]) -> list[Table]:
    found = [overlay.state.find(space, FACT) for space in dict.fromkeys(spaces)]
    return [table for table in found if table is not None]


def stage_of_fact(stage: TransactionStage, step: Operation) -> TransactionStage | None:
    """Return the stage on which an operation sees its whole fact.

    Returns ``None`` for a collection that has to be skipped, because the claim that keeps the
    labels may lie in a space that the locator has not read yet. Raises ``InvalidValue`` for a claim
    in the space of another user.
    """
    users = stage.users
    if users is None or not users.include(step.space):
        return stage
    main_space = main_space_of(step.space)
    if step.name.startswith("_") and step.name not in _UNITED_INTERNALS:
        return stage
    if (
        step.name == "_collect"
        and step.space == main_space
        and not users.tries_catching_up(main_space)
    ):
        return None
    claim, key, overlay = claim_of(step), step.key, stage.overlay
    own = _space_of(claim, main_space)
    if claim is not None and step.space not in (main_space, *own):
        raise InvalidValue(
            "this space holds the facts of another user", hint="write to the space above it"
        )
    # A copy that this flight has joined or written is not in the locator yet.
    in_main = as_siblings(overlay.slot(overlay.state.table(main_space, FACT), key, CLAIM))
    own += [space for entry in in_main for space in _space_of(entry[1], main_space)]
    spaces = [
        step.space,
        main_space,
        *own,
        *users.candidates(main_space, key),
        *users.staged(main_space, key),
    ]
    places = {table: staged_place(overlay, table, key) for table in _tables(overlay, spaces)}
    tables = [table for table, place in places.items() if place]
    if all(table.space == step.space and not has_copies(places[table]) for table in tables):
        return stage
    whole = UnitedStage(stage, tables, as_stored=step.name in _UNITED_INTERNALS)
    return cast("TransactionStage", whole)


def staged_place(overlay: Overlay, table: Table, key: str) -> Place:
    """Return the fields of a fact in one table, staged changes included."""
    over, base = overlay.fields(table, key)
    return {field: slot for field, slot in {**base, **over}.items() if slot}


class _UnitedOverlay:
    """An overlay on which a table shows the entries that some tables have together."""

    def __init__(self, overlay: Overlay, tables: Sequence[Table], *, as_stored: bool) -> None:
        self.state = overlay.state
        self._overlay = overlay
        self._tables = tables
        self._as_stored = as_stored

    def _united(self, table: Table, place_in: Callable[[Table], Place]) -> Place:
        place = united(map(place_in, dict.fromkeys((table, *self._tables)))) or {}
        return place if self._as_stored else as_if_unmoved(place)

    def fields(self, table: Table, key: str) -> tuple[Place, Place]:
        """Return no staged fields, and all fields of the fact as if they were published."""
        return {}, self._united(table, lambda one: staged_place(self._overlay, one, key))

    def slot(self, table: Table, key: str, field: Field | None = None) -> Slot | None:
        """Return the entries of a field in all tables."""

        def place_in(one: Table) -> Place:
            slots = {name: self._overlay.slot(one, key, name) for name in (field, MOVING)}
            return {name: slot for name, slot in slots.items() if slot}

        return self._united(table, place_in).get(field)


class UnitedStage:
    """The stage of a transaction, for one operation on a fact that is moved, or in several tables.

    ``tables`` hold the entries of the fact. The operation sees copies as their originals, and no
    pending ones, unless it is upkeep that needs the entries ``as_stored``.
    """

    def __init__(
        self, stage: TransactionStage, tables: Sequence[Table], *, as_stored: bool
    ) -> None:
        self.overlay = _UnitedOverlay(stage.overlay, tables, as_stored=as_stored)
        self._stage = stage
        self._tables = tables

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stage, name)

    def append(
        self, table: Table, key: str, field: Field | None, value: Any, superseded: Any, options: Any
    ) -> int:
        """Stage the delta that a fact in one table would get, after the removals that it implies.

        These take the superseded entries out of other tables, and their copies out of all. Pending
        copies go too, because another member may settle the fact concurrently, and keep them.
        """
        stage = self._stage
        held = {one: as_siblings(stage.overlay.slot(one, key, field)) for one in self._tables}
        copies = {entry[0]: first_dot(entry) for entries in held.values() for entry in entries}
        named = tuple(dict.fromkeys([copies.get(dot, dot) for dot in superseded]))
        for one, entries in held.items():
            dots = [dot for dot, _, _ in entries if copies[dot] in named]
            if beside := tuple([dot for dot in dots if one is not table or dot not in named]):
                stage.append(one, key, field, None, beside, (True, BESIDE_WRITE))
        return stage.append(
            table, key, field, value, named, (True, BESIDE_WRITE) if field == MOVING else options
        )
