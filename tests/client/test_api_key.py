"""The API key of the environment applies to every client of a program, or the client is refused."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import AgentMemory, Shared, attach, attach_sync, connect, connect_sync
from crdtmem.client.client import Client
from crdtmem.errors import ConfigError, Forbidden, Unauthenticated
from crdtmem.testing import Regions
from tests.node.http.http_memory import path_of
from tests.support import inside
from tests.support.keyed import make_key
from tests.support.owner import owner_session
from tests.support.serving import run
from tests.support.shard_fleet import fleet_of

UNKNOWN_KEY = f"crdtmem_{0:016}_{0:064}"


def put(memory):
    return memory.space("memories").put("city", "Rome")


async def remember(memory):
    async with AgentMemory(memory) as agent:
        await agent.of("alice").aremember("I keep bees.")


def by_opening(opener):
    async def write(url):
        async with opener(url) as memory:
            await put(memory)

    return write


def by_blocking(opener):
    def write(url):
        with opener(url) as memory:
            put(memory)

    return lambda url: asyncio.to_thread(write, url)


async def by_unopened_client(url):
    client = Client(url)
    try:
        await put(client)
    finally:
        await client.close()


async def by_shared(url):
    async with Shared(url) as shared:
        await remember(shared)


STORE_DOORS = [remember, by_shared, by_opening(attach), by_blocking(attach_sync)]
DOORS = [*STORE_DOORS, by_opening(connect), by_blocking(connect_sync), by_unopened_client]


async def key_of(folder, *rights):
    async with connect(folder / "node.sock") as owner:
        return (await make_key(owner, *rights))["key"]


@pytest.mark.slow
@pytest.mark.parametrize("rights", [["read"], ["write", "other"]])
def test_key_applies_at_port_and_socket_through_every_door(tmp_path, monkeypatch, rights):
    async def scene(served):
        monkeypatch.setenv("CRDTMEM_KEY", await key_of(tmp_path, *rights))
        for url in (served.base, tmp_path / "node.sock"):
            for write in DOORS:
                with pytest.raises(Forbidden, match="CRDTMEM_KEY"):
                    await write(url)

    run(tmp_path, scene)


@pytest.mark.slow
def test_key_refuses_the_store_that_would_lead_to_its_node(tmp_path, monkeypatch):
    store = f"sqlite:///{tmp_path}/store.db"

    async def scene(_):
        monkeypatch.setenv("CRDTMEM_KEY", await key_of(tmp_path, "read"))
        for write in STORE_DOORS:
            with pytest.raises(ConfigError, match=r"without an API key.*CRDTMEM_KEY"):
                await write(store)

    run(tmp_path, scene, store=store)


@pytest.mark.slow
@pytest.mark.parametrize(("key", "error"), [("none", ConfigError), (UNKNOWN_KEY, Unauthenticated)])
def test_error_of_an_invalid_key_names_the_variable(tmp_path, monkeypatch, key, error):
    async def scene(served):
        monkeypatch.setenv("CRDTMEM_KEY", key)
        for url in (served.base, tmp_path / "node.sock"):
            with pytest.raises(error, match="CRDTMEM_KEY"):
                await remember(url)

    run(tmp_path, scene)


@pytest.mark.slow
def test_client_that_was_made_or_opened_under_the_key_is_never_the_owner(tmp_path, monkeypatch):
    async def scene(served):
        key, url = await key_of(tmp_path, "read"), served.base
        async with AgentMemory(url) as owners, Shared(url) as made_before:
            await owners.of("bob").aremember("I keep hens.")
            monkeypatch.setenv("CRDTMEM_KEY", key)
            with pytest.raises(Forbidden):
                await made_before.ask(put)
            # It must not share the open connection of the first adapter.
            with pytest.raises(Forbidden):
                await remember(url)
            async with Shared(url) as opened_after:
                monkeypatch.delenv("CRDTMEM_KEY")
                with pytest.raises(Forbidden):
                    await opened_after.ask(put)

    run(tmp_path, scene)


def test_key_is_not_sent_unencrypted_to_another_machine(monkeypatch):
    monkeypatch.setenv("CRDTMEM_KEY", UNKNOWN_KEY)
    with pytest.raises(ConfigError, match=r"unsealed.*CRDTMEM_KEY"):
        Client("http://memory.example:7480")  # It connects only at its first call.


@pytest.mark.slow
def test_simulated_regions_and_a_memory_in_ram_get_no_key(monkeypatch):
    monkeypatch.setenv("CRDTMEM_KEY", UNKNOWN_KEY)
    with Regions("eu") as regions, Shared("memory:") as volatile:
        regions.shared("eu").run(put)
        assert regions.sync("eu").space("memories").get("city") == "Rome"
        volatile.run(put)


@pytest.mark.slow
def test_node_does_not_use_the_key_of_its_shell_at_other_shards(monkeypatch):
    async def play():
        placed = {"": [0], "app": [0, 1]}
        async with fleet_of(placed, http__listen="127.0.0.1:0") as fleet:
            monkeypatch.setenv("CRDTMEM_KEY", UNKNOWN_KEY)
            node = fleet.nodes[0, "eu"]
            async with node._connect_to_all_shards() as own:
                await own.space(*fleet.tenant_on(1)).put("city", "Rome")
            url = node.readiness()["http"] + path_of(fleet.tenant_on(1), "keys")
            async with owner_session() as session, session.get(url) as answer:
                assert "city" in await answer.text()

    inside.run(play)
