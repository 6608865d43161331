"""The knowledge graph of MCP's reference memory server, kept as facts.

Its operations have the names, arguments and results of that server. An entity is the fact ``NAME
is_a TYPE``, an observation ``NAME observed TEXT``, a relation ``FROM TYPE TO``; a tag names the
kind. So recall, conflicts, history and ``crdtmem facts`` show the same memory.

Each operation is one transaction, and concurrent operations in other processes and regions lose
nothing: an observation outlives a concurrent deletion of its entity, whose type is then
``unknown``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any, Final, TypedDict

from crdtmem.api.facts import Fact, Facts, Remembered
from crdtmem.api.facts.claim_input import Said
from crdtmem.api.facts.graph_keys import (
    ENTITY,
    OBSERVATION,
    RELATION,
    entity_key,
    observation_key,
    relation_key,
)
from crdtmem.api.facts.linked import highest_trust, is_learned
from crdtmem.api.facts.two_places import facts_in
from crdtmem.api.facts.unforgotten import CONTINUED
from crdtmem.api.session import OpenTransaction, Session
from crdtmem.crdt.batch import SpaceName
from crdtmem.crdt.facts.turns import SPEAKERS
from crdtmem.crdt.facts.verdicts import SAME
from crdtmem.crdt.slices import sliced
from crdtmem.errors import InvalidValue, LimitExceeded, UnknownName
from crdtmem.learning.forgetting import TEXT_ONLY, forget
from crdtmem.replica.transaction import Options

_KINDS: Final = (ENTITY, OBSERVATION, RELATION)
_UNKNOWN: Final = "unknown"
_FACTS_AT_MOST: Final = 100_000
"""The most facts that one answer is made from."""

_WRITTEN_AT_MOST: Final = 5_000
"""The most facts that one transaction writes, and so the most that one call adds."""


class Entity(TypedDict):
    """An entity, with the names of the protocol."""

    name: str
    entityType: str
    observations: list[str]


Relation = TypedDict("Relation", {"from": str, "to": str, "relationType": str})
Relation.__doc__ = "A relation between two entities, with the names of the protocol."


class Graph(TypedDict):
    """Entities and relations, each in the order in which they were added."""

    entities: list[Entity]
    relations: list[Relation]


class KnowledgeGraph:
    """The graph in a space, or in the two places of a user, for one author.

    ``turns`` makes the operations of one server follow each other in the order of the calls.
    Without a user among the ``scopes`` it has the facts without a user, or those of ``everybody``.
    """

    def __init__(
        self,
        session: Session,
        spaces: Sequence[SpaceName],
        scopes: Mapping[str, str],
        turns: asyncio.Lock,
        *,
        everybody: bool = False,
    ) -> None:
        self._session = session
        self._spaces = spaces
        self._scopes = dict(scopes)
        self._turns = turns
        self._everybody = everybody

    def facts(self, opened: Session | OpenTransaction | None = None) -> Facts:
        """Return all facts that the graph's author may read and change."""
        facts = facts_in((opened or self._session).space(self._spaces[0]).facts, self._spaces)
        scoped = facts.of(**self._scopes) if self._scopes else facts
        return scoped._reaching(everybody=self._everybody)

    # ------------------------------------------------------------------ writing

    async def create_entities(self, entities: Sequence[Entity]) -> list[Entity]:
        """Add the entities whose names are new, with their observations; returns these."""
        _require_few(sum(1 + len(entity["observations"]) for entity in entities))
        async with self._turns:
            known = await self._entity_names(entity["name"] for entity in entities)
            added = [entity for entity in entities if entity["name"] not in known]
            async with self._session.transaction() as transaction:
                facts = self.facts(transaction)
                for entity in added:
                    key, kind = entity_key(entity["name"]), entity["entityType"]
                    await _add(facts, key, ENTITY, entity["name"], "is_a", kind)
                    for text in dict.fromkeys(entity["observations"]):
                        await _add_observation(facts, entity["name"], text)
        return [{**one, "observations": [*dict.fromkeys(one["observations"])]} for one in added]

    async def create_relations(self, relations: Sequence[Relation]) -> list[Relation]:
        """Add the relations that are new; returns these."""
        _require_few(len(relations))
        async with self._turns:
            wanted = {_relation_key(relation): relation for relation in relations}
            known = await self._keys_of(wanted, RELATION)
            added = [relation for key, relation in wanted.items() if key not in known]
            async with self._session.transaction() as transaction:
                facts = self.facts(transaction)
                for relation in added:
                    names = relation["from"], relation["relationType"], relation["to"]
                    await _add(facts, relation_key(*names), RELATION, *names)
        return added

    async def add_observations(self, observations: Sequence[Mapping[str, Any]]) -> list[Any]:
        """Add the new observations of entities that exist; returns these by entity.

        Raises ``UnknownName`` for an entity that does not exist, and then adds none.
        """
        _require_few(sum(len(item["contents"]) for item in observations))
        async with self._turns:
            names = [item["entityName"] for item in observations]
            known = await self._entity_names(names)
            for name in names:
                if name not in known:
                    raise await self._entity_missing(name)
            added: dict[str, None] = {}
            results: list[Any] = []
            async with self._session.transaction() as transaction:
                facts = self.facts(transaction)
                for item in observations:
                    name = item["entityName"]
                    keys = {observation_key(name, text): text for text in item["contents"]}
                    held = await self._keys_of(keys, OBSERVATION)
                    new = [key for key in keys if key not in held and key not in added]
                    added.update(dict.fromkeys(new))
                    for key in new:
                        await _add_observation(facts, name, keys[key])
                    texts = [keys[key] for key in new]
                    results.append({"entityName": name, "addedObservations": texts})
        return results

    async def delete_entities(self, names: Sequence[str]) -> None:
        """Delete entities with their observations, and the relations from and to them."""
        async with self._turns:
            await self._delete([fact.id for fact in await self._facts_about(names)])

    async def _entity_missing(self, name: str) -> UnknownName:
        """Return the error for an entity that does not exist in these scopes."""
        hint = "add it with create_entities, or look for its name with search_nodes"
        if not self._scopes:
            # A server without scopes shows the entities of other scopes, but adds to none of them.
            for fact in await self._facts_about([name]):
                if ENTITY in fact.tags and fact.scopes:
                    whose = ", ".join([f"{scope} {one!r}" for scope, one in fact.scopes.items()])
                    hint = f"it is only in the memories of {whose}; create_entities adds it for all"
        return UnknownName(f"Entity with name {name} not found", hint=hint)

    async def delete_observations(self, deletions: Sequence[Mapping[str, Any]]) -> None:
        """Delete observations; those that do not exist are passed over."""
        async with self._turns:
            keys = [
                observation_key(item["entityName"], text)
                for item in deletions
                for text in item["observations"]
            ]
            await self._delete(await self._ids_of(keys, OBSERVATION))

    async def delete_relations(self, relations: Sequence[Relation]) -> None:
        """Delete relations; those that do not exist are passed over."""
        async with self._turns:
            keys = [_relation_key(relation) for relation in relations]
            await self._delete(await self._ids_of(keys, RELATION))

    async def replace(self, fact_id: str, text: str) -> Remembered:
        """Replace a fact by a text in the form in which models see it; the graph changes with it.

        Raises ``InvalidValue`` for a text that does not fit the graph, and ``UnknownName`` if there
        is no such fact.
        """
        async with self._turns:
            fact = await self._require(fact_id)
            name = fact.subject or ""
            if OBSERVATION in fact.tags:
                return await self._replace_observation(
                    fact, text.removeprefix(observation_start(name))
                )
            if ENTITY in fact.tags:
                first = f"{name} is_a ".lstrip()
                if not text.startswith(first):
                    raise InvalidValue(
                        f"memory {fact_id} is the type of the entity {name!r:.80}",
                        hint=f"write '{first}TYPE', or use add_observations for anything else",
                    )
                return await self.facts().update(fact_id, object=text.removeprefix(first))
            if RELATION in fact.tags:
                raise InvalidValue(
                    f"memory {fact_id} is a relation of the knowledge graph",
                    hint="use delete_relations and create_relations",
                )
            said: Said = {"text": text}
            if fact.object is not None:
                # An object stays only with its own words.
                said["object"] = {str(one): one.object for one in fact._all_claims}.get(text)
            if fact.rivals:
                return await self.facts().resolve(fact_id, **said)
            return await self.facts().update(fact_id, **said)

    async def _replace_observation(self, fact: Fact, text: str) -> Remembered:
        """Put an observation in the place of another; its key, and so its id, follow its text."""
        if text == fact.object:
            return Remembered(fact.id, "noop", "it is already so")
        for place in await self.facts()._places_with(fact.id):
            async with self._session.transaction() as transaction:
                facts = transaction.space(place._space)._facts()
                own = facts.of(**fact.scopes) if fact.scopes else facts
                added = await _add_observation(own, fact.subject or "", text)
                if added.id != fact.id:
                    record = {"action": "delete", CONTINUED: added.id}
                    removal = facts._operation(fact.id, "delete", record, options=Options())
                    await facts._apply(removal)
        return Remembered(added.id, "update")

    async def forget(self, fact_id: str) -> Remembered:
        """Forget a fact. Raises ``InvalidValue`` for an entity, which has observations."""
        text_only, fact_id = fact_id.endswith(TEXT_ONLY), fact_id.removesuffix(TEXT_ONLY)
        async with self._turns:
            fact = await self._require(fact_id)
            if ENTITY in fact.tags:
                raise InvalidValue(
                    f"memory {fact_id} is the entity {fact.subject or ''!r:.80}",
                    hint="use delete_entities, which also deletes its observations and relations",
                )
            facts = self.facts()
            may_delete = highest_trust(fact) <= self._session.options.trust
            if may_delete and (fact.user or fact.source in SPEAKERS or is_learned(fact)):
                forgotten = await forget(facts, fact, text_only=text_only)
                if forgotten.choices:
                    return Remembered(fact_id, "noop", forgotten.next_steps())
                along = tuple([one.id for one in forgotten.along])
                return Remembered(fact_id, "delete", forgotten.next_steps(), linked=along)
            done = await facts.delete(fact_id)
            same = ", ".join([one.fact_id for one in fact.verdicts if one.relation == SAME])
            return replace(done, reason=done.reason or (same and f"its repetitions stay: {same}"))

    async def _require(self, fact_id: str) -> Fact:
        """Return the fact with an id; raises ``UnknownName`` if there is none in the scopes."""
        fact = await self.facts().get(fact_id)
        if fact is None:
            raise UnknownName(f"there is no memory {fact_id!r:.60}", hint="take an id from recall")
        return fact

    async def _delete(self, ids: Iterable[str]) -> None:
        """Delete facts, the newest first: an entity goes after its observations.

        Over 5,000 facts take several transactions.
        """
        parts = sliced([*dict.fromkeys(ids)][::-1], _WRITTEN_AT_MOST)
        for part, space in product(parts, self._spaces):
            async with self._session.transaction() as transaction:
                facts = self.facts(transaction)._with(space)
                for fact_id in part:
                    # Another process may have deleted it since it was found.
                    with suppress(UnknownName):
                        await facts.delete(fact_id)

    # ------------------------------------------------------------------ reading

    async def read_graph(self) -> Graph:
        """Return all entities and relations."""
        return _graph_of(await self._find({"tags": {"in": _KINDS}}))

    async def search_nodes(self, query: str) -> Graph:
        """Return the entities whose name, type or observations contain a text in any case.

        The relations from and to them are included.
        """
        said = {"OR": [{name: {"icontains": query}} for name in ("subject", "object")]}
        # The text comes first, since it rules out most facts.
        found = _graph_of(await self._find({**said, "tags": {"in": (ENTITY, OBSERVATION)}}))
        words = query.lower()
        names = [
            entity["name"]
            for entity in found["entities"]
            if any(
                words in text.lower()
                for text in (entity["name"], entity["entityType"], *entity["observations"])
            )
        ]
        return await self.open_nodes(names)

    async def open_nodes(self, names: Sequence[str]) -> Graph:
        """Return the named entities that exist, and the relations from and to them."""
        graph = _graph_of(await self._facts_about(names))
        wanted = {entity["name"] for entity in graph["entities"]}
        relations = [
            relation
            for relation in graph["relations"]
            if relation["from"] in wanted or relation["to"] in wanted
        ]
        return {"entities": graph["entities"], "relations": relations}

    async def _facts_about(self, names: Sequence[str]) -> list[Fact]:
        """Return the facts of the named entities, and the relations from and to them."""
        if not names:
            return []
        subject = {"subject": {"in": [name or None for name in names]}}
        related = {"tags": RELATION, "object": {"in": [*names]}}
        return await self._find({"tags": {"in": _KINDS}, "OR": [subject, related]})

    async def _find(self, where: Mapping[str, Any]) -> list[Fact]:
        """Return the facts that match, in the order in which they were added."""
        found: list[Fact] = []
        async for fact in self.facts().every(where=where):
            found.append(fact)
            if len(found) > _FACTS_AT_MOST:
                raise LimitExceeded(
                    f"an answer from over {_FACTS_AT_MOST:,} facts",
                    hint="use recall, or search_nodes with a rarer word",
                )
        return sorted(found, key=lambda fact: (fact.created_at_us or 0, fact.order))

    async def _entity_names(self, names: Iterable[str]) -> set[str]:
        """Return those of the names that are entities."""
        keys = {entity_key(name): name for name in names}
        return {keys[key] for key in await self._keys_of(keys, ENTITY)}

    async def _keys_of(self, keys: Iterable[str], kind: str) -> dict[str, Fact]:
        """Return the facts of one kind that exist, by their keys."""
        facts, keys = self.facts(), [*dict.fromkeys(keys)]
        found = await asyncio.gather(*(facts.get(key=key) for key in keys))
        return {
            key: fact
            for key, fact in zip(keys, found, strict=True)
            if fact is not None and kind in fact.tags
        }

    async def _ids_of(self, keys: Sequence[str], kind: str) -> list[str]:
        """Return the ids of the observations or relations with the content that keys stand for.

        A fact that ``crdtmem facts update`` has changed keeps the key of its first content.
        """
        held = await self._keys_of(keys, kind)
        found = {key: fact.id for key, fact in held.items() if _key_of(fact) == key}
        missing = {key for key in keys if key not in found}
        if missing:
            names = {key.partition("\0")[0] or None for key in missing}
            for fact in await self._find({"tags": kind, "subject": {"in": [*names]}}):
                if _key_of(fact) in missing:
                    found[fact.id] = fact.id
        return [*found.values()]


def observation_start(name: str | None) -> str:
    """Return what precedes an observation where it is shown without its entity."""
    return f"{name}: " if name else ""


def _require_few(count: int) -> None:
    """Raise ``LimitExceeded`` for a call that would add too many facts."""
    if count > _WRITTEN_AT_MOST:
        raise LimitExceeded(
            f"{count:,} entities, observations or relations in one call",
            hint=f"add up to {_WRITTEN_AT_MOST:,} at a time",
        )


def _relation_key(relation: Relation) -> str:
    return relation_key(relation["from"], relation["relationType"], relation["to"])


def _key_of(fact: Fact) -> str:
    """Return the key that the present content of an observation or relation would have."""
    name, value = fact.subject or "", fact.object if type(fact.object) is str else ""
    if OBSERVATION in fact.tags:
        return observation_key(name, value)
    return _relation_key({"from": name, "relationType": fact.predicate or "", "to": value})


async def _add(
    facts: Facts, key: str, kind: str, subject: str, predicate: str, value: str
) -> Remembered:
    return await facts.add(
        key=key, subject=subject or None, predicate=predicate or None, object=value, tags=[kind]
    )


async def _add_observation(facts: Facts, name: str, text: str) -> Remembered:
    return await _add(facts, observation_key(name, text), OBSERVATION, name, "observed", text)


def _graph_of(facts: Iterable[Fact]) -> Graph:
    """Return the graph that facts describe; ``facts`` are in the order of the result."""
    types: dict[str, str] = {}
    observations: dict[str, list[str]] = {}
    relations: list[Relation] = []
    for fact in facts:
        name, value = fact.subject or "", fact.object
        if type(value) is not str:
            continue
        if ENTITY in fact.tags:
            types[name] = value
        elif OBSERVATION in fact.tags:
            observations.setdefault(name, []).append(value)
        else:
            relations.append({"from": name, "to": value, "relationType": fact.predicate or ""})
    entities: list[Entity] = [
        {
            "name": name,
            "entityType": types.get(name, _UNKNOWN),
            "observations": observations.get(name, []),
        }
        for name in {**types, **observations}
    ]
    return {"entities": entities, "relations": relations}
