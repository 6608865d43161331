"""What was begun with an API key ends with it: claims, parked writes and invitations."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import ConditionFailed, Unauthenticated
from crdtmem.node.peers.invitations import Invitation, redeem
from crdtmem.replica.tasks import new_request
from gossip.wire.node_keys import NodeKey
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run, serving
from tests.support.waiting import eventually, eventually_answered

_LONG_MS = 3_600_000


async def _claims(served: Served, count: int) -> None:
    """Wait until so many claims are written."""
    requests = served.node.memory.space("team", "tasks")

    async def are_written() -> bool:
        return len([key for key in await requests.keys() if key.startswith("request/")]) >= count

    await eventually_answered(are_written, f"{count} claims")


async def _assert_first_claim_gets_the_task(served: Served) -> None:
    tasks = served.node.memory.space("team").tasks
    await tasks.add("secret")
    task = await tasks.claim(worker="bob", timeout_ms=30_000)
    assert task is not None
    assert (task.worker, task.number) == ("bob", 1)


def test_claims_of_a_revoked_key_take_no_task_at_any_door(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        control = served.node.readiness()["control"]
        async with await connect(control) as owner:
            made = await make_key(owner, "write", "team")
            clients = [await connect(door, key=made["key"]) for door in (control, served.base)]
            claims = [one.space("team").tasks.claim(timeout_ms=_LONG_MS) for one in clients]
            waiting = asyncio.gather(*claims, return_exceptions=True)
            headers = {**bearer(made), "X-Timeout-Ms": str(_LONG_MS)}
            asked = asyncio.create_task(
                served.ask("POST", "/v1/spaces/team/tasks/claim", {}, headers)
            )
            await _claims(served, 3)
            await owner.call("revoke_api_key", (made["id"],))
            # At once: the connections are still open.
            await _assert_first_claim_gets_the_task(served)
            assert (await asked).code == "unauthenticated"
            assert [type(error) for error in await waiting] == [Unauthenticated] * 2
            for client in clients:
                await client.close()

    run(tmp_path, scene)


def test_claim_that_was_left_behind_ends_with_its_key_after_a_restart(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/store.db"

    async def play() -> None:
        async with serving(tmp_path, store=store) as served:
            async with await connect(served.node.readiness()["control"]) as owner:
                made = await make_key(owner, "write", "team")
            claim = new_request("claim", served.node.memory.replica_id, for_ms=_LONG_MS)
            async with await connect(served.base, key=made["key"]) as client:
                requests = client.space("team", "tasks")
                await requests.put("request/1", claim)
                await requests.put("request/2", {**claim, "key": "another"}, ttl_ms=_LONG_MS)
            path = "/v1/spaces/team,tasks/register/request%2F3"
            await served.good("PUT", path, {"value": claim}, **bearer(made))
            held = await served.node.memory.space("team", "tasks").get_many(
                [f"request/{number}" for number in (1, 2, 3)]
            )
            assert [request["key"] for request in held] == [made["id"]] * 3
        async with serving(tmp_path, store=store) as served:
            async with await connect(served.node.readiness()["control"]) as owner:
                await owner.call("revoke_api_key", (made["id"],))
            await _assert_first_claim_gets_the_task(served)

    asyncio.run(play())


@pytest.mark.parametrize("durability", ["local", "majority"])
def test_parked_write_of_a_revoked_key_is_not_committed(tmp_path: Path, durability: str) -> None:
    async def scene(served: Served) -> None:
        memory, ahead = served.node.memory, 20
        team = memory.space("team")
        async with await connect(served.node.readiness()["control"]) as owner:
            leaked, kept = [await make_key(owner, "write", "team") for _ in range(2)]
            reached = memory.engine.state.vector[memory.replica_id]
            waits = {
                "X-Context": str(Context({memory.replica_id: reached + ahead})),
                "X-Timeout-Ms": str(_LONG_MS), "X-Durability": durability,
            }  # fmt: skip
            asked = asyncio.gather(*[
                served.ask("PUT", f"/v1/spaces/team/register/{name}", {"value": 1},
                           {**waits, **bearer(made)})
                for name, made in (("leaked", leaked), ("kept", kept))
            ])  # fmt: skip
            await eventually(lambda: len(memory.engine.replica._waiting) == 2, "parked writes")
            await owner.call("revoke_api_key", (leaked["id"],))
        for number in range(ahead):
            await team.put("other", number)
        assert [answer.status for answer in await asked] == [401, 200]
        assert await team.keys() == ["kept", "other"]

    run(tmp_path, scene)


def test_write_under_way_at_a_revocation_is_not_said_to_have_changed_nothing(
    tmp_path: Path,
) -> None:
    async def scene(served: Served) -> None:
        memory, control = served.node.memory, served.node.readiness()["control"]
        async with await connect(control) as owner:
            made = await make_key(owner, "write", "team")
            async with await connect(control, key=made["key"]) as client:
                ahead = Context({memory.replica_id: 10_000})
                session = client.session(after=ahead, timeout_ms=_LONG_MS)
                write = asyncio.ensure_future(session.space("team").put("key", 1))
                await eventually(lambda: memory.engine.replica._waiting, "a waiting write")
                await owner.call("revoke_api_key", (made["id"],))
                with pytest.raises(Unauthenticated) as ended:
                    await write
                assert "may or may not" in ended.value.state_left

    run(tmp_path, scene)


async def _invite(served: Served, made: Any = None) -> Invitation:
    headers = {} if made is None else bearer(made)
    return Invitation.parse((await served.good("POST", "/v1/admin/invite", {}, **headers))["line"])


async def _is_granted(invitation: Invitation) -> bool:
    try:
        await redeem(invitation, NodeKey(b"1" * 32), "home", "laptop")
    except ConditionFailed as error:
        refusal = error.message
    else:
        return True
    assert "has ended with" in refusal
    return False


@pytest.mark.parametrize("descendants", [False, True])
def test_invitation_ends_with_the_key_that_made_it(tmp_path: Path, descendants: bool) -> None:
    async def scene(served: Served) -> None:
        async with await connect(served.node.readiness()["control"]) as owner:
            leaked = await make_key(owner, "admin")
            async with await connect(served.base, key=leaked["key"]) as thief:
                child = await make_key(thief, "admin")
            invited = [await _invite(served, made) for made in (leaked, leaked, child, None)]
            # Its user may repeat the question, and would get the ring of that time.
            assert await _is_granted(invited[0])
            await owner.call("revoke_api_key", (leaked["id"], descendants))
        assert [await _is_granted(one) for one in invited] == [False, False, not descendants, True]

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db", mesh__plain_text=False)


def test_invitation_outlasts_a_rotation_and_ends_with_a_ring_that_is_given_up(
    tmp_path: Path,
) -> None:
    async def scene(served: Served) -> None:
        async def change(action: str, **body: Any) -> Any:
            return await served.good("POST", f"/v1/admin/keyring/{action}", body)

        invitation = await _invite(served)
        ring = await change("install")
        await change("use", key=ring["key"])
        await change("remove", key=next(one["key"] for one in ring["keys"] if one["primary"]))
        assert await _is_granted(invitation)
        await change("exchange")
        assert not await _is_granted(invitation)
        assert await _is_granted(await _invite(served))

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db", mesh__plain_text=False)
