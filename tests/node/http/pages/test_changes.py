"""A change by a page needs its role, asks first, and is in the audit log."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import Policy
from crdtmem.client.client import connect
from crdtmem.crdt.version_vector import Observed
from tests.node.http.pages.crawler import fetcher
from tests.node.http.pages.furnished import furnish
from tests.node.http.pages.page_reader import Page, look, press
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run
from tests.support.waiting import eventually, eventually_answered


async def _key(served: Served, role: str, *spaces: str, **more: Any) -> Any:
    async with await connect(served.node.readiness()["control"]) as owner:
        return await make_key(owner, role, *spaces, **more)


async def _recorded(served: Served, action: str, result: str = "done") -> dict[str, Any]:
    def found() -> Any:
        records = served.node.audit.latest(10, action)
        return next((one for one in records if one.get("result") == result), None)

    return await eventually(found, f"record of {action}")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("state", "do", "after"), [("failed", "retry", "waiting"), ("waiting", "cancel", "cancelled")]
)
def test_task_is_changed_after_a_question(state: str, do: str, after: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, "mail", "team")
        tasks = served.node.memory.space("team").tasks
        (task,) = await tasks.list(state)
        path = f"/tasks/team/{task.id}"
        listed = await look(served, f"/tasks/team?state={state}")
        asking = await look(served, listed.links[f"{do.capitalize()}…"])
        assert f"{do.capitalize()} this task?" in asking.text
        reader, admin = [await _key(served, role, "team") for role in ("read", "admin")]
        assert (await press(served, path, asking.fields, **bearer(reader))).status == 403
        assert (await tasks.get(task.id)).state == state
        assert (await press(served, path, asking.fields, **bearer(admin))).status == 303
        assert (await tasks.get(task.id)).state == after
        record = await _recorded(served, f"console: {do} task")
        assert (record["key"], record["details"]) == (admin["id"], "space team")
        assert (await press(served, "/tasks/team/none", {"do": do})).code == "condition_failed"
        await _recorded(served, f"console: {do} task", "condition_failed")

    run(tmp_path, scene)


@pytest.mark.slow
def test_settlements_are_recorded_without_their_keys(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await furnish(served.node.memory, "alice", "team")
        reader = bearer(await _key(served, "read", "team"))
        while paths := [one for one in (await look(served, "/conflicts")).hrefs if "/team/" in one]:
            page = await look(served, paths[0])
            assert "Settle this?" in page.text
            choice = "claim" if paths[0].startswith("/facts/") else "chosen"
            fields = {**page.fields, choice: page.radios[0]}
            fields = {name: value for name, value in fields.items() if name != "other"}
            fields["observed"] = page.first_fields["observed"]
            assert (await press(served, paths[0], fields, **reader)).status == 403
            assert (await press(served, paths[0], fields)).status == 303
        await eventually(
            lambda: len(served.node.audit.latest(9, "console: settle")) == 3, "records"
        )
        assert (await _recorded(served, "console: settle"))["details"] == "space team"
        assert "console: settle" in (await look(served, "/access/audit?words=SETTLE")).text

    run(tmp_path, scene)


@pytest.mark.parametrize("by_verdict", [False, True])
def test_settlement_with_too_little_trust_says_that_the_conflict_is_open(
    by_verdict: bool, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        space = served.node.memory.session(author="boss", trust=5).space("team")
        if by_verdict:
            first, second = [await space.facts.add(f"Ann is in {one}") for one in ("Rome", "Oslo")]
            await space.facts.relate(first.id, "conflicts", second.id)
        else:
            first = await space.facts.set("ann", "is_in", "Rome")
            other = served.node.memory.session(author="bob").space("team")
            await other.facts.set("ann", "is_in", "Oslo")
        path = f"/facts/team/{first.id}"
        for trust, result in ((0, "still open"), (5, "done")):
            key = bearer(await _key(served, "write", "team", trust=trust))
            page = Page(await fetcher(served, **key)(path))
            assert f"at most {trust} with this key" in page.text
            field = "text" if by_verdict else "object"
            fields = {"observed": page.first_fields["observed"], "once": result, field: "Bern"}
            answer = await press(served, path, {**fields, "trust": "5"}, **key)
            after = await look(served, answer.headers["location"])
            assert ("conflict is still open" in after.text) == (result != "done")
            assert bool(await space.facts.conflicts(everybody=True)) == (result != "done")
            await _recorded(served, "console: settle", result)

    run(tmp_path, scene)


def test_values_of_higher_trust_outlast_a_settlement_and_the_page_says_so(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, path = served.node.memory, "/conflicts/team/city"
        await memory.space("team").set_policy(Policy(trust_ordered=True))
        for author, city in (("ada", "Rome"), ("bob", "Oslo")):
            city_of = memory.session(author=author, trust=5).space("team").register("city")
            await city_of.set(city, observed=Observed(()))
        for trust, result in ((0, "still open"), (5, "done")):
            fields = {**(await look(served, path)).fields, "written": "Bern", "chosen": ""}
            answer = await press(served, path, {**fields, "trust": str(trust)})
            after = await look(served, answer.headers["location"])
            assert ("conflict is still open" in after.text) == (result != "done")
            await _recorded(served, "console: settle", result)
        assert await memory.space("team").get("city") == "Bern"

    run(tmp_path, scene)


def test_key_shows_its_last_use_and_is_revoked_by_an_operator(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        key = await _key(served, "admin", "team", name="mailroom")
        page = await look(served, "/access")
        assert "not seen never" in page.text
        await served.good("PUT", "/v1/spaces/team/register/city", {"value": 1}, **bearer(key))
        assert "not seen never" not in (await look(served, "/access")).text
        asking = await look(served, page.links["Revoke…"])
        assert "Revoke this key?" in asking.text
        assert (await press(served, "/access/revoke", asking.fields, **bearer(key))).status == 403
        assert (await press(served, "/access/revoke", asking.fields)).status == 303
        assert (await served.ask("GET", "/spaces", headers=bearer(key))).status == 401
        assert (await _recorded(served, "revoke key"))["details"] == key["id"]
        assert "Revoke…" not in (await look(served, "/access")).links

    run(tmp_path, scene)


def test_verdict_compatible_is_listed_and_overruled(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts.of(user="eve")
        rome, oslo = await facts.add("Lives in Rome"), await facts.add("Lives in Oslo")
        await facts.relate(oslo.id, "compatible", rome.id)
        path = f"/facts/team/{oslo.id}"
        page = await look(served, path)
        assert "1 compatible fact This fact is compatible with Lives in Rome" in page.text
        assert (await press(served, path, {**page.fields, "relation": "replaces"})).status == 303
        assert (await facts.verdict(oslo.id, rome.id)).relation == "replaces"
        page = await look(served, path)
        assert "compatible fact" not in page.text
        assert (await press(served, path, {**page.fields, "relation": "compatible"})).status == 303
        assert "1 compatible fact" in (await look(served, path)).text

    run(tmp_path, scene)


def test_fact_is_marked_over_http_and_unmarked_on_its_page(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        route, body = "/v1/spaces/team/facts", {"text": "No nuts", "user": "eve", "kind": "always"}
        name = (await served.ask("POST", route, body, {"X-Trust": "2"})).value["id"]
        assert (await served.ask("GET", f"{route}/{name}")).value["kind"] == "always"
        assert "No nuts" in (await look(served, "/facts/team?kind=always")).text
        path = f"/facts/team/{name}"
        fields = {**(await look(served, path)).fields, "mark": "none"}
        assert (await press(served, path, fields)).code == "condition_failed"
        assert (await press(served, path, {**fields, "trust": "2"})).status == 303
        assert "No nuts" not in (await look(served, "/facts/team?kind=always")).text

    run(tmp_path, scene)


def test_erasure_of_a_misspelt_name_names_the_id_and_is_never_green(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, path = served.node.memory, "/persons/erase"
        await memory.session(about="alice").space("team").put("city", "Oslo")
        fields = (await look(served, f"{path}?name=Alice")).fields
        answer = await press(served, path, {**fields, "reason": "asked", "repeated": "Alice"})
        assert (answer.code, await memory.erasures()) == ("unknown_name", [])
        confirmed = {"reason": "asked", "repeated": "Alice", "keep_doubtful": "true"}
        assert (await press(served, path, fields | confirmed)).status == 303

        async def is_complete() -> bool:
            return bool((await memory.erasures())[0]["complete"])

        await eventually_answered(is_complete, "end of the erasure")
        text = (await look(served, "/persons")).text
        assert ("found nothing" in text, "erased everywhere" in text) == (True, False)

    run(tmp_path, scene)


@pytest.mark.slow
def test_erasure_with_doubtful_items_is_green_only_after_a_decision(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, path = served.node.memory, "/persons/erase"
        await memory.session(about="42").space("team").put("city", "Oslo")
        await memory.space("store", "products").put("42", {"name": "kettle"})
        await memory.space("store", "notes", "42").put("diet", {"text": "vegan"})

        async def erase(preview: Page, **decision: str) -> str:
            fields = {**preview.fields, "reason": "asked", "repeated": "42", **decision}
            assert (await press(served, path, fields)).status == 303
            await eventually_answered(is_signed, "signature of the node")
            return (await look(served, "/persons")).text

        async def is_signed() -> bool:
            return all(one["members"][0]["erased_us"] for one in await memory.erasures())

        preview = await look(served, f"{path}?name=42")
        assert "2 unmarked store items" in preview.text
        assert "kettle" in (await look(served, preview.links["List them"])).text
        assert "erased everywhere" not in await erase(preview)
        preview = await look(served, f"{path}?name=42&words=items:42+in+store/notes")
        assert "1 unmarked store item," in preview.text
        assert "not complete" not in await erase(preview, keep_doubtful="true")
        assert all(one["complete"] for one in await memory.erasures())
        assert await memory.space("store", "products").get("42") == {"name": "kettle"}
        assert await memory.space("store", "notes", "42").get("diet") is None

    run(tmp_path, scene)


def test_erasure_removes_what_its_preview_showed_and_nothing_else(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, path = served.node.memory, "/persons/erase"
        await memory.session(about="alice").space("team").put("city", "Oslo")
        await memory.space("team").put_many({"t1": "Miller called", "menu": "soup"})
        found = await look(served, "/persons?name=alice")
        assert b"Oslo" in (await served.ask("GET", found.links["Export"])).value
        assert "Erase 1 entry from" in (await look(served, found.links["Erase…"])).text

        async def previewed() -> dict[str, str]:
            page = await look(served, f"{path}?name=alice&words=miller")
            assert "Miller called" in page.text
            return {**page.fields, "reason": "asked", "repeated": "alice"}

        fields = await previewed()
        admin = bearer(await _key(served, "admin", "team"))
        assert (await press(served, path, fields, **admin)).status == 403
        assert (await press(served, path, {**fields, "repeated": "bob"})).code == "invalid_value"
        for reason in (" ", "Alice asked", "mail of MILLER"):
            assert (await press(served, path, {**fields, "reason": reason})).code == "invalid_value"
        for by in ("ALICE", "Ms Miller"):
            assert (await press(served, path, {**fields, "requested_by": by})).status == 400
        found = await look(served, "/persons?name=alice&words=miller")
        exported = (await served.ask("GET", found.links["Export"])).value
        assert [one in exported for one in (b"Oslo", b"Miller", b"soup")] == [True, True, False]
        await memory.space("team").put("t2", "Miller wrote")
        assert (await press(served, path, fields)).code == "condition_failed"
        assert await memory.erasures() == []
        assert (await press(served, path, await previewed())).status == 303
        assert await memory.space("team").keys() == ["menu"]
        await _recorded(served, "erase")

        async def is_complete() -> bool:
            return "bytes erased everywhere" in (await look(served, "/persons")).text

        await eventually_answered(is_complete, "end of the erasure")

    run(tmp_path, scene)
