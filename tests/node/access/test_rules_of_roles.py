"""Every verb and route × every role × own and foreign spaces, out of the node's own tables."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any, Final

import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.policy import Policy
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import Forbidden
from crdtmem.node.access.grant import Grant, Role
from crdtmem.node.access.rules import RULES, admit
from crdtmem.node.access.tokens import write_key_file
from crdtmem.node.http.route_table import ROUTES
from tests.node.http.http_memory import HttpMemory
from tests.node.http.verb_asking import Case, by_client, outcome
from tests.node.http.verb_cases import all_cases, prepare
from tests.support.keyed import bearer, make_key
from tests.support.processes import crdtmem
from tests.support.serving import Served, run
from tests.support.waiting import eventually_answered

_WRITES: Final = {"commit"}
_ADMINS: Final = {"status", "members", "member_changes", "peers", "links"}
_OPERATORS: Final = {
    "verify", "backup", "checkpoint", "rescue_list", "rescue", "evict", "exclude", "rejoin",
    "keyring", "rotate", "leave", "api_keys", "create_api_key", "revoke_api_key", "audit",
    "regions", "retire",
    "invite", "erase", "erasures", "receipt", "stranded", "reclaim", "move_facts", "hand_over",
    "release", "load", "record", "check_erasure", "erasure_sources", "shard_records",
}  # fmt: skip
_OF_TEAM: Final = (("team", "notes"), ("team", "tasks"), ("team", "threads", "t", "-"))


def _is_allowed(case: Case, role: str, space: str) -> bool:
    """Tell what a user would expect of a key for one space, or for all if ``space`` is empty."""
    if case.verb in _OPERATORS:
        return role == "admin" and not space
    if case.verb in _ADMINS or (case.verb == "index" and case.body[1] != "status"):
        return role == "admin" and (case.verb in _ADMINS or space in ("", "team"))
    if case.verb in _WRITES and role == "read":
        return False
    if case.verb in ("is_upgraded", "founding", "time"):
        # Its space only selects the shard, and may lie above those of the key.
        return True
    if ("teams", "scouts") in _spaces_of(case):
        return not space
    return space in ("", "team") or not any(one in _OF_TEAM for one in _spaces_of(case))


def _spaces_of(case: Case) -> list[Any]:
    if case.verb == "commit":
        return [tuple(step[1]) for step in case.body[1][4]]
    return [tuple(part) for part in case.body[:1] if isinstance(part, list | tuple)]


def test_a_verb_without_a_rule_is_refused_to_every_key(tmp_path: Path) -> None:
    operator = Grant("00", Role.ADMIN, (), author="ada", kind="person", trust=0)
    with pytest.raises(Forbidden):
        admit(operator, "unheard", ())

    async def scene(served: Served) -> None:
        assert set(RULES) == set(served.face.handlers)

    run(tmp_path, scene)


@pytest.mark.slow
def test_alarms_which_name_members_are_shown_to_admins_alone(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        control = served.node.readiness()["control"]
        async with await connect(control) as owner:
            keys = {role: await make_key(owner, role) for role in ("read", "write", "admin")}

            async def alarms() -> Any:
                return (await owner.call("health", ()))["alarms"]

            await eventually_answered(alarms, "alarm of an isolated node")
        for role, made in keys.items():
            health = (await served.ask("GET", "/v1/health", None, bearer(made))).value
            assert health["reasons"] == ["the node is isolated"]
            assert bool(health["alarms"]) == (role == "admin")
            key_file = tmp_path / f"{role}.key"
            write_key_file(key_file, made["key"])
            where = ("--node", control, "--key-file", str(key_file))
            examined = await asyncio.to_thread(crdtmem, "doctor", "--json", *where)
            checks = {one["name"] for one in json.loads(examined.stdout)["checks"]}
            assert ("members" in checks) == (role == "admin")
            assert "readiness" in checks

    run(tmp_path, scene, isolated=True)


@pytest.mark.slow
@pytest.mark.parametrize("space", ["", "team", "elsewhere"])
@pytest.mark.parametrize("role", ["read", "write", "admin"])
def test_every_verb_is_answered_as_role_and_spaces_allow(
    role: str, space: str, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        await prepare(served)
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, role, *([space] if space else []))
        wrong = []
        status = {"replica": f"{served.node.memory.replica_id:016x}"}
        http = HttpMemory(served.base, key=made["key"], status=status)
        async with await connect(served.base, key=made["key"]) as client:
            for case in all_cases(tmp_path):
                wanted = case.refused if _is_allowed(case, role, space) else "forbidden"
                asked = {"websocket": by_client(client, case)}
                if case.over_http is not None:
                    asked["http"] = case.over_http(http)
                for way, answer in asked.items():
                    code, _ = await outcome(answer, case)
                    if code != wanted:
                        wrong.append((way, case.verb, case.body, code, wanted))
        await http.close()
        assert wrong == []

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db", mesh__plain_text=False)


def _path(path: str, space: str) -> str:
    names = {"space": space, "key": "zebra-key", "path": "zebra-file", "id": "0" * 32}
    names |= {"name": "zebra-name", "claim": "task", "group": "group", "consumer": "consumer"}
    for name, value in names.items():
        path = path.replace("{" + name + "}", value)
    assert "{" not in path
    return path


def test_no_route_is_answered_without_a_key_where_one_is_required(tmp_path: Path) -> None:
    key_file = tmp_path / "admin.key"
    write_key_file(key_file, f"crdtmem_{'0' * 16}_{'1' * 64}")

    async def scene(served: Served) -> None:
        for route in ROUTES:
            path = _path(route.path, "team")
            for headers in ({}, {"Authorization": f"Bearer crdtmem_{'0' * 16}_{'2' * 64}"}):
                answer = await served.ask(route.method, path, None, headers)
                assert (answer.status, answer.code) == (401, "unauthenticated"), route.path

    run(tmp_path, scene, http__require_key=True, http__admin_key_file=str(key_file))


@pytest.mark.slow
@pytest.mark.parametrize("role", ["read", "admin"])
def test_no_route_tells_a_key_of_foreign_spaces(role: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        foreign = memory.space("zebra-space")
        for value in ("zebra-one", "zebra-two"):
            await foreign.register("zebra-key").set(value, observed=Observed())
        await foreign.set_policy(Policy(quota_keys=1_000))
        await foreign.facts.add("zebra-fact")
        await memory.space("own").put("city", "Rome")
        async with await connect(served.node.readiness()["control"]) as owner:
            made = await make_key(owner, role, "own")
        for route in ROUTES:
            if route.method != "GET" or (route.streams and route.name != "export"):
                continue
            answers = []
            for space in ("zebra-space", "absent-space"):
                path = _path(route.path, space)
                answer = await served.ask("GET", path, None, bearer(made))
                # Some answers repeat the path that was asked for.
                told = str(answer.value).replace(path, "") if "{" in route.path else str(answer)
                assert "zebra" not in told, (route.path, told)
                answers.append((answer.status, told))
            if "{space}" in route.path:
                assert answers[0] == answers[1], route.path
                # Some ask for a query first, and say so whatever the space is.
                assert answers[0][0] in (400, 403), route.path

    run(tmp_path, scene)
