"""A client sends each verb to the shards that the verb's declaration names."""

from __future__ import annotations

import pytest

from crdtmem import WrongShard
from crdtmem.api.wire.values import SPACE, decode_context, encode_context
from crdtmem.api.wire.verbs import SPACE_OR_ALL, VERBS, Access, Merge, Routing, Verb
from crdtmem.client.cluster_client import ClusterClient
from tests.support.inside import run
from tests.support.shard_fleet import fleet_of

TWO = {"": [0], "app": [0, 1]}


def _fits(verb: Verb) -> bool:
    """Return whether a verb's routing agrees with the beginning of its body, and its access."""
    first = verb.parts[0].form if verb.parts else None
    if first is SPACE:
        return verb.routing is Routing.SPACE
    if verb.own_spaces or verb.access in (Access.PLACE, Access.SPACE):
        return False
    if first is SPACE_OR_ALL:
        return verb.routing is Routing.SPACE_OR_NODE or isinstance(verb.routing, Merge)
    if verb.access is Access.COMMIT:
        return verb.routing is Routing.TENANT
    lists_spaces = verb.access in (Access.LISTING, Access.INDEX, Access.PREFIX)
    return isinstance(verb.routing, Merge) or (verb.routing is Routing.NODE and not lists_spaces)


def test_routing_of_each_verb_fits_its_body() -> None:
    assert [verb.name for verb in VERBS.values() if not _fits(verb)] == []
    declared = {one for verb in VERBS.values() for one in (verb.routing, verb.own_spaces)}
    assert declared == {*Routing, *Merge, None}


def test_plain_call_is_merged_like_the_method_of_its_verb() -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            memory = await fleet.client()
            for shard in range(2):
                await memory.session(about="ada").space(*fleet.tenant_on(shard)).put("city", shard)
            written = memory.seen
            assert written <= decode_context(await memory.call("context", ()))
            assert written <= decode_context(
                await memory.call("moment", (memory.now_us(), None, None))
            )
            body = tuple(encode_context(written)), 1_000
            assert written <= decode_context(await memory.call("wait", body))
            identity = await memory.call("erase", ("ada", "asked", "", (), False, ("Ada",)))
            for shard in range(2):
                assert await memory.space(*fleet.tenant_on(shard)).get("city") is None
            assert len((await memory.call("receipt", (identity, "")))["by_shard"]) == 2
            assert await memory.call("erasures_digest", ()) == await memory.erasures_digest()

    run(play)


def test_one_shard_never_answers_a_plain_request_about_all() -> None:
    async def play() -> None:
        async with fleet_of(TWO) as fleet:
            memory, other = await fleet.client(), fleet.tenant_on(1)
            await memory.space(*other).put("city", "Rome")
            with pytest.raises(WrongShard, match="concerns all shards"):
                await memory.events("export", (None,))
            with pytest.raises(WrongShard, match="concerns all shards"):
                await memory.call("conflicts", (None,))
            async with await memory.events("export", (other,)) as parts:
                assert [record async for part in parts for record in part]
            # A client that knows no shards is refused, and is not told that nothing was to move.
            with pytest.raises(WrongShard, match="shard 1"):
                await ClusterClient(memory.nodes, retry=True).move_facts(other, dry_run=True)

    run(play)


@pytest.mark.slow
def test_selection_covers_all_shards_if_the_client_meets_them_during_the_call() -> None:
    async def play() -> None:
        async with fleet_of(None) as fleet:
            await fleet.start(0)
            selecting, counting = await fleet.client(), await fleet.client()
            await fleet.stop(0)
            fleet.write_file({"": [0]}, {0: fleet.site(0, ["eu"])})
            await fleet.start_all()
            await fleet.split(0, 1)
            writer = await fleet.client()
            owner = fleet.map.placement.owner
            assert {owner((f"t{number}",)) for number in range(10)} == {0, 1}
            for number in range(10):
                await writer.space(f"t{number}").put("city", number)
            assert len(await selecting.select()) == await counting.count() == 10

    run(play)
