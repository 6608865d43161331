"""Finds the stored form of the spaces and keys that callers name.

Composed and decomposed accents are one name to a user: see ``crdt.text.spelling``. Reads look a
name up as given, then in its other forms. A local write is addressed before it is finalized, so it
reaches the name that exists; writes of other replicas keep their form. ASCII names cost one check.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import lru_cache
from typing import Any

from crdtmem.crdt.batch import SpaceKey, SpaceName
from crdtmem.crdt.datatypes.fact import CLAIM, SCOPES, FactType
from crdtmem.crdt.entries import ORIGIN
from crdtmem.crdt.policy import SYSTEM_SPACE, policy_key, policy_space
from crdtmem.crdt.table import State
from crdtmem.crdt.text.spelling import held_form, other_forms
from crdtmem.replica.derived_state import Policies
from crdtmem.replica.facts.index import FactIndex
from crdtmem.replica.transaction import Operation, PutRun, Transaction


def forms_of_place(space: SpaceName, key: str) -> Iterator[SpaceKey]:
    """Yield space and key as given, then in every other form."""
    for name in (space, *other_forms(space)):
        for text in (key, *other_forms(key)):
            yield name, text


class HeldNames:
    """The names of one replica's spaces and keys."""

    def __init__(self, state: State, policies: Policies, facts: FactIndex) -> None:
        self._state = state
        self._facts = facts
        self._policies = policies

    def space(self, space: SpaceName) -> SpaceName:
        """Return the stored form of a space's name, or the given form if no form is stored."""
        return held_form(space, self._holds)

    def _holds(self, space: SpaceName) -> bool:
        if self._policies.has_own(space) or self._facts.users.hold_facts(space):
            return True
        tables = (self._state.find(space, code) for code in self._state.shapes)
        return any(table is not None and table.size for table in tables)

    def is_held(self, space: SpaceName) -> bool:
        """Return whether a space has entries or a policy, under any form of its name."""
        return self._holds(self.space(space))

    def held_among(self, spaces: Iterable[SpaceName]) -> list[SpaceName]:
        """Return the held spaces among some, at little cost for those that never had an entry."""
        known, users = self._state.in_space, self._facts.users
        return [
            space
            for space in spaces
            if (space in known or users.include(space) or not "".join(space).isascii())
            and self.is_held(space)
        ]

    def key(self, space: SpaceName, datatype: int, key: str) -> str:
        """Return the stored form of a key, or the given form if no form is stored."""
        users = self._facts.users
        if datatype == FactType.code and users.of(space):
            return held_form(key, lambda form: bool(users.holders(space, form)))
        table = self._state.find(space, datatype)
        return key if table is None else held_form(key, table.slots.__contains__)

    def address(self, transaction: Transaction, first: int = 0, count: int | None = None) -> None:
        """Replace the names in the steps of a transaction, or in some, by their stored forms."""
        end = None if count is None else first + count
        for index, step in enumerate(transaction.steps[first:end], first):
            if _is_ascii(step):
                continue
            if not _is_name(step.space) or _repeats(step):
                # Finalizing refuses a malformed name; a repeated write keeps the names of its
                # origin.
                continue
            space = self.space(step.space)
            if isinstance(step, PutRun):
                step.space = space
                if set(map(type, step.keys)) != {str} or not "".join(step.keys).isascii():
                    step.rename([self._key_of(space, step.datatype, key) for key in step.keys])
                continue
            key = self._key_of(space, step.datatype, step.key)
            if space == SYSTEM_SPACE:
                key = self._policy_key(key)
            arguments = step.arguments
            if step.datatype == FactType.code and step.name == "write":
                arguments = self._with_scopes(space, arguments)
            if space != step.space or key != step.key or arguments is not step.arguments:
                transaction.steps[index] = replace(step, space=space, key=key, arguments=arguments)

    def _with_scopes(self, space: SpaceName, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return the arguments of a fact's write with its scopes in their stored form."""
        others = _other_scopes(arguments)
        if not others:
            return arguments
        changes = arguments[0]
        user = changes[CLAIM].get("user")
        held = {name: self._facts.form_of(space, name, one, user) for name, one in others.items()}
        return ({**changes, CLAIM: {**changes[CLAIM], **held}}, *arguments[1:])

    def _key_of(self, space: SpaceName, datatype: int, key: str) -> str:
        return self.key(space, datatype, key) if type(key) is str else key

    def _policy_key(self, key: str) -> str:
        """Return the key of a space's policy, with the space in its stored form."""
        space = None if key.isascii() else policy_space(key)
        return key if space is None or not _is_name(space) else policy_key(self.space(space))


def _is_ascii(step: PutRun | Operation) -> bool:
    """Return whether a step has ASCII names only, which have no other form."""
    try:
        if not _is_ascii_space(step.space):
            return False
        if isinstance(step, PutRun):
            return "".join(step.keys).isascii()
        return step.key.isascii() and (
            step.datatype != FactType.code or not _other_scopes(step.arguments)
        )
    except AttributeError, TypeError:
        # Finalizing refuses a name that is no text.
        return False


def _other_scopes(arguments: tuple[Any, ...]) -> dict[str, str]:
    """Return the scopes of a fact's write that may have several Unicode forms."""
    changes = arguments[0] if arguments else None
    claim = changes.get(CLAIM) if type(changes) is dict else None
    if type(claim) is not dict:
        return {}
    return {
        name: scope
        for name in SCOPES
        if type(scope := claim.get(name)) is str and not scope.isascii()
    }


@lru_cache(maxsize=1_024)
def _is_ascii_space(space: SpaceName) -> bool:
    return "".join(space).isascii()


def _repeats(step: PutRun | Operation) -> bool:
    """Return whether a step repeats an exported or rescued write."""
    options = step.options if isinstance(step, Operation) else None
    return options is not None and ORIGIN in options.metadata


def _is_name(space: object) -> bool:
    return type(space) is tuple and set(map(type, space)) == {str}
