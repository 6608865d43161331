"""Carries out one erasure on all shards, with what no shard can find by itself.

- All shards are asked first whether they would refuse, and whether any of them knows the person.
- After a split or an import, a fact may cite an entry of another shard as its evidence. So with
  ``derived``, the shards first exchange the names of all that will go, until no new name appears.
  Nothing is erased before that: an erased entry can no longer be traced.
- Until a split has ended, both of its shards hold the tenants of both. Each of them then gets the
  places of the other too. No further shard gets a place, whose names may be resident.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from crdtmem.api.shards.answers import shards_text
from crdtmem.api.wire.verbs import MOST_NAMES
from crdtmem.client.cluster_client import ShardClient
from crdtmem.client.router import Router, all_shards
from crdtmem.crdt.shard_map import ShardMap
from crdtmem.crdt.slices import sliced
from crdtmem.crdt.subjects import refuse_mistaken_name
from crdtmem.errors import CrdtmemError, LimitExceeded, UnknownName, Unreachable


class RoutedErasure:
    """The erasure of a subject, and of ``places``: mentions in their form on the wire."""

    def __init__(
        self, router: Router, subject: str, places: Sequence[Any], *, keep_doubtful: bool = False
    ) -> None:
        self._options = (True,) if keep_doubtful else ()
        self._router, self._subject, self._places = router, subject, list(places)
        # Names of erased entries, among which are all that a fact of another shard cites.
        self._cited: set[str] = set()
        # The names of all erased entries, and the map under which they were traced.
        self._traced: tuple[set[str], ShardMap | None] = set(), None

    async def check(self) -> None:
        """Raise what would refuse the erasure, before any shard has carried it out."""

        async def similar_ids(client: ShardClient) -> Any:
            with suppress(UnknownName):  # A node of 0.8.0 lacks the verb, and may know the person.
                return await client.answer("check_erasure", self._subject)

        with suppress(Unreachable):  # So may a shard that is away, which must not hold up the rest.
            answers = (await self._router.each(all_shards, similar_ids)).values()
            if None not in answers and not self._options:
                refuse_mistaken_name(self._subject, set[str]().union(*answers))

    async def run(
        self, identity: str, reason: str, by: str, derived: bool, replaced: Iterable[str]
    ) -> None:
        """Erase at every shard that answers. Raises ``Unreachable``, which names the others.

        Any other error says which shards have erased.
        """
        names, done = tuple(replaced), set[int]()

        async def erase(client: ShardClient) -> None:
            places = await self._held_places(client)
            cited = tuple(self._cited_names())
            body = self._subject, reason, by, places, derived, names, identity, cited
            # A shard that is restored then learns from this one that it has lost some places.
            has_places_elsewhere = bool(self._places) and not places
            try:
                await client.answer("erase", *body, has_places_elsewhere, *self._options)
            except UnknownName as error:
                # With this detail, a node of 0.8.0 has erased.
                if "similar" not in error.details:
                    raise
            assert client.nodes.shard is not None
            done.add(client.nodes.shard)

        if derived:
            await self._trace_evidence()
        try:
            await self._router.each(all_shards, erase)
        except Unreachable as error:
            raise Unreachable(
                f"the erasure {identity} has not reached every shard: {error.message}",
                hint="erase the person again once all shards are back",
                **error.details,
            ) from error
        except CrdtmemError as error:
            if done:
                error.state_left = f"the erasure {identity} is done on {shards_text(sorted(done))}"
                error.message = f"{error.state_left}; on another shard, {error.message}"
            raise

    async def _held_places(self, client: ShardClient) -> list[Any]:
        """Return the places whose tenants a shard owns, or has not yet dropped after a split."""
        owner = (await self._router.current_map()).placement.owner
        owners, held = [owner(tuple(place[0])) for place in self._places], {client.nodes.shard}
        if not held.issuperset(owners):
            split = (await client.call("status", (True,)))["shard"]["split"]
            if split and not split["dropped"]:
                held |= {split["to"], split.get("from")}
        return [place for place, at in zip(self._places, owners, strict=False) if at in held]

    # ------------------------------------------------------------------ derived facts

    def _cited_names(self) -> set[str]:
        """Return the names to erase by: all of them, if a split may have parted further facts."""
        names, before = self._traced
        now = self._router.map
        return names if before and now and now.version > before.version else self._cited

    async def _trace_evidence(self) -> None:
        """Find the erased entries that facts of other shards cite, transitively."""
        try:
            found = await self._router.each(all_shards, self._first_names)
            known = set[str]().union(*found.values())
            # By shard: the names that it has yet to search for. It has searched for its own.
            news = {number: known - own for number, own in found.items()}
            while any(news.values()):
                found = await self._router.each(
                    all_shards, partial(self._citing_names, news, known)
                )
                new = set[str]().union(*found.values()) - known
                news, known = {number: new - own for number, own in found.items()}, known | new
            self._traced = known, self._router.map
        except Unreachable as error:
            raise Unreachable(
                f"nothing was erased, since derived facts may lie on any shard: {error.message}",
                hint="erase the person once all shards are back, or now without the derived facts",
                **error.details,
            ) from error
        if len(self._cited) > MOST_NAMES:
            raise LimitExceeded(
                f"nothing was erased: facts of other shards cite some of {len(self._cited)} "
                f"entries, and an erasure passes on at most {MOST_NAMES}",
                hint="pass those facts as places: `mentions(based_on=…)` finds them",
            )

    async def _first_names(self, client: ShardClient) -> set[str]:
        return await self._names(client, self._subject, await self._held_places(client), ())

    async def _citing_names(
        self, news: dict[int, set[str]], known: set[str], client: ShardClient
    ) -> set[str]:
        """Return the names of a shard's facts that cite its news; all is news to a new shard."""
        assert client.nodes.shard is not None
        found: set[str] = set()
        for some in sliced(sorted(news.get(client.nodes.shard, known)), MOST_NAMES):
            if names := await self._names(client, "", [], some):
                self._cited.update(some)
                found |= names
        return found

    async def _names(
        self, client: ShardClient, subject: str, places: list[Any], sources: Sequence[str]
    ) -> set[str]:
        """Return the names of all that an erasure with ``derived`` would remove from a shard."""
        return set((await client.items("erasure_sources", subject, places, sources))[0])
