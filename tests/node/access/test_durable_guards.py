"""Durable Streams keep the rates of keys, the limits of a node, and the rules of a stream."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from crdtmem.client.client import connect
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run

_TEXT: Final = {"Content-Type": "text/plain"}
_JSON: Final = {"Content-Type": "application/json"}
_ORDERS, _DRAFTS = "/streams/team/orders", "/streams/team/drafts"
_FORK: Final = {"Stream-Forked-From": _DRAFTS}


async def _key(served: Served, **more: Any) -> dict[str, str]:
    async with await connect(served.node.readiness()["control"]) as owner:
        return bearer(await make_key(owner, "write", "team", **more))


async def _held(served: Served, name: str) -> Any:
    return (await served.good("GET", f"/v1/spaces/team/stream/{name}"))["value"]


def test_long_value_counts_against_the_rate_and_a_refused_one_is_not_written(
    tmp_path: Path,
) -> None:
    long = list(range(5_000))

    async def scene(served: Served) -> None:
        await served.ask("PUT", _ORDERS, headers=_JSON)
        for path, body, accepted in (
            (_ORDERS, [long], 204),
            ("/v1/spaces/team/log/calls", {"operation": "append", "value": long}, 200),
        ):
            slow = await _key(served, rate_bytes=10)
            answers = [await served.ask("POST", path, body, slow) for _ in range(2)]
            assert [answer.status for answer in answers] == [accepted, 429]
        assert (await served.ask("GET", _ORDERS)).value == [long]
        assert await served.node.memory.space("team").log("calls").get() == [long]

    run(tmp_path, scene)


def test_fork_and_its_deletion_change_their_sources_whole_or_not_at_all(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.ask("PUT", _DRAFTS, [1])
        before = await _held(served, "drafts")
        too_large = await served.ask("PUT", _ORDERS, ["x" * 1_100_000], _FORK)
        assert (too_large.status, too_large.value["state_left"]) == (413, "nothing was changed")
        assert await _held(served, "drafts") == before
        # Each of these keys can write one transaction.
        forking = {**_JSON, **_FORK, **await _key(served, rate_bytes=1)}
        assert (await served.ask("PUT", _ORDERS, headers=forking)).status == 201
        assert (await served.ask("DELETE", _DRAFTS)).status == 204
        deleting = await _key(served, rate_bytes=1)
        assert (await served.ask("DELETE", _ORDERS, headers=deleting)).status == 204
        assert not await _held(served, "drafts")

    run(tmp_path, scene)


def test_append_of_more_messages_than_a_transaction_holds_is_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.ask("PUT", _ORDERS, headers=_JSON)
        refused = await served.ask("POST", _ORDERS, [0] * 10_001)
        assert (refused.status, "10001 messages" in refused.value["detail"]) == (413, True)
        assert (await served.ask("GET", _ORDERS)).value == []

    run(tmp_path, scene)


def test_stream_whose_type_has_a_tab_is_read_and_deleted(tmp_path: Path) -> None:
    kind = "text/plain;\tcharset=utf-8"

    async def scene(served: Served) -> None:
        made = await served.ask("PUT", _ORDERS, data=b"tea", headers={"Content-Type": kind})
        read = await served.ask("GET", _ORDERS)
        assert (made.status, read.value, read.headers["content-type"]) == (201, b"tea", kind)
        assert (await served.ask("DELETE", _ORDERS)).status == 204
        wire = await served.wire()
        wire.send(b"PUT %b HTTP/1.1\r\nHost: localhost\r\n" % _DRAFTS.encode())
        wire.send(b"Content-Type: text/\xff\r\n\r\n")
        assert (await wire.answer())[0] == 400
        await wire.close()
        assert not await _held(served, "drafts")

    run(tmp_path, scene)


def test_fork_into_a_stream_with_a_rule_needs_its_authors_for_text_and_fork(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        orders = served.node.memory.space("team").stream("orders")
        await orders.rule("*", version=1, authors=["ada"])
        ada, eve = await _key(served), await _key(served, author="eve")
        await served.ask("PUT", _ORDERS, data=b"first", headers={**_TEXT, **ada})
        await served.ask("DELETE", _ORDERS, headers=eve)
        assert (await served.ask("PUT", _ORDERS, data=b"x", headers={**_TEXT, **eve})).status == 403
        made = await served.ask("PUT", _DRAFTS, data=b"of ada", headers={**_TEXT, **ada})
        await served.ask("POST", _DRAFTS, data=b"of eve", headers={**_TEXT, **eve})
        of_ada = {**_TEXT, **_FORK, "Stream-Fork-Offset": made.headers["stream-next-offset"]}
        with_part_of_eve = {**of_ada, "Stream-Fork-Sub-Offset": "2"}
        for headers in ({**_TEXT, **_FORK, **ada}, {**with_part_of_eve, **ada}, {**of_ada, **eve}):
            assert (await served.ask("PUT", _ORDERS, headers=headers)).status == 403
        assert (await served.ask("PUT", _ORDERS, headers={**of_ada, **ada})).status == 201
        assert (await served.ask("GET", _ORDERS)).value == b"of ada"

    run(tmp_path, scene)


def test_rule_filters_and_masks_what_a_stream_inherits_by_its_attribute(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        orders = served.node.memory.space("team").stream("orders")
        await orders.rule("*", version=1, authors=["ada"], masked=["pin"])
        ada, eve = await _key(served), await _key(served, author="eve")
        await served.ask("PUT", _ORDERS, [], ada)
        await served.ask("PUT", _DRAFTS, [{"pin": 1}], ada)
        end = (await served.ask("POST", _DRAFTS, ["of eve"], eve)).headers["x-context"]
        setting = {"operation": "set", "name": "fork", "value": [None, [["drafts", end]]]}
        await served.good("POST", "/v1/spaces/team/stream/orders", setting, **eve)
        assert (await served.ask("GET", _ORDERS)).value == [{"pin": "***"}]

    run(tmp_path, scene)


def test_copied_part_of_a_fork_is_about_the_persons_of_its_event(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.ask("PUT", _DRAFTS, data=b"tea for two", headers={**_TEXT, "X-About": "alice"})
        part = {"Stream-Fork-Offset": "-1", "Stream-Fork-Sub-Offset": "3", "X-About": "bob"}
        await served.ask("PUT", _ORDERS, data=b"!", headers={**_TEXT, **_FORK, **part})
        read = await served.node.memory.space("team").stream("orders").read()
        assert [(event.value, event.about) for event in read.events] == [
            (b"tea", ("alice", "bob")),
            (b"!", ("bob",)),
        ]

    run(tmp_path, scene)


def test_erasure_of_the_person_of_a_deletion_brings_no_content_back(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.ask("PUT", _ORDERS, data=json.dumps(["old"]).encode(), headers=_JSON)
        await served.ask("DELETE", _ORDERS, headers={"X-About": "alice"})
        await served.ask("PUT", _ORDERS, ["new"])
        await served.node.memory.erase("alice", reason="asked")
        assert (await served.ask("GET", _ORDERS)).value == ["new"]

    run(tmp_path, scene)
