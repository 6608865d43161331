"""A client sends a request again only if the second one does no more than the first."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Unreachable, connect
from crdtmem.api.wire.verbs import NOT_RESENT, VERBS, Access
from crdtmem.client.connection import NodeConnection
from tests.support.inside import run, settings_of, started
from tests.support.keyed import make_key

_RESENT = {
    "it has an operation id": "commit turn erase",
    "a repetition leads to the same state": (
        "index backup checkpoint move_facts evict exclude hand_over release revoke_api_key"
    ),
    "a repetition only adds a line to the audit log": "record",
    "it changes nothing": (
        "status members member_changes peers links regions keyring rescue_list verify stranded "
        "shard_records load api_keys check_erasure erasure_sources receipt erasures audit"
    ),
}


def test_every_verb_that_may_change_something_is_safe_to_resend_or_is_not_resent() -> None:
    changing = Access.COMMIT, Access.INDEX, Access.ADMIN, Access.OPERATOR
    names = ["turn", *[name for name, verb in VERBS.items() if verb.access in changing]]
    assert sorted(names) == sorted([*NOT_RESENT, *" ".join(_RESENT.values()).split()])


@pytest.mark.parametrize(("verb", "attempts"), [("create_api_key", 1), ("status", 2)])
def test_lost_request_is_resent_only_if_that_is_safe(
    verb: str, attempts: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def losing(connection: NodeConnection, asked: str, *given: Any) -> Any:
        answer = await call(connection, asked, *given)
        if asked == verb:
            sent.append(asked)
            if len(sent) == 1:
                await connection.close(Unreachable("cut"))
                raise Unreachable("the answer was lost")
        return answer

    async def scenario() -> None:
        async with (
            started(settings_of(tmp_path, "a")) as node,
            connect(node.readiness()["control"]) as client,
        ):
            monkeypatch.setattr(NodeConnection, "call", losing)
            with suppress(Unreachable):
                await (client.call(verb, ()) if verb == "status" else make_key(client))

    call, sent = NodeConnection.call, list[str]()
    run(scenario)
    assert len(sent) == attempts
