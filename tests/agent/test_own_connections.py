"""Tests which parts of a model its copy shares. The adapters' tests use real clients."""

from __future__ import annotations

import gc
from functools import cached_property
from types import SimpleNamespace

from crdtmem.agent.own_connections import with_own_connections


class AsyncConnectionPool:
    def __init__(self):
        self._connections, self._requests, self._proxy = ["open"], ["waiting"], "proxy"


class Client:
    def __init__(self, closed):
        self.mounts, self.headers, self._closed = {"https": [AsyncConnectionPool()]}, {}, closed

    @cached_property
    def chat(self):
        return SimpleNamespace(client=self)

    def __del__(self):
        self._closed.append(True)


def test_copy_has_an_empty_pool_with_the_same_settings_and_shares_the_rest():
    model = SimpleNamespace(client=Client([]), settings={"a": 1})
    assert model.client.chat.client is model.client
    own = with_own_connections(model)
    (pool,), (original,) = own.client.chat.client.mounts["https"], model.client.mounts["https"]
    assert (pool._connections, pool._requests, pool._proxy) == ([], [], "proxy")
    assert (original._connections, original._requests) == (["open"], ["waiting"])
    assert own.settings is model.settings
    assert own.client.headers is model.client.headers


def test_model_without_a_pool_is_not_copied_although_it_has_a_cycle():
    model = SimpleNamespace(replies=[])
    model.replies.append(model)
    assert with_own_connections(model) is model


def test_client_closes_once_and_only_after_both_it_and_its_copy_have_gone():
    client = Client(closed := [])
    with_own_connections(client)
    own = with_own_connections(client)
    del client
    gc.collect(0)
    assert closed == []
    del own
    gc.collect()
    assert closed == [True]
