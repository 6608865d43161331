"""A route that writes because of an entry keeps the persons of that entry, and of ``X-About``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from crdtmem.crdt.version_vector import Observed
from tests.support.serving import Served, run


async def _persons(served: Served, word: str) -> set[str]:
    """Return the persons of the entries that hold a word."""
    found = await served.node.memory.mentions(word)
    assert found, f"no entry holds {word}"
    return {person for mention in found for person in mention.about}


async def _submit(
    served: Served, path: str, about: str = "carol", status: int = 303, **fields: Any
) -> None:
    headers = {
        "Origin": served.base, "Content-Type": "application/x-www-form-urlencoded",
        "X-About": about,
    }  # fmt: skip
    data = urlencode({"once": "1", **fields})
    async with served.session.post(
        served.base + path, data=data, headers=headers, allow_redirects=False
    ) as answer:
        assert answer.status == status, await answer.text()


@pytest.mark.parametrize("datatype", ["register", "map"])
@pytest.mark.parametrize(
    ("field", "persons"), [("chosen", {"alice"}), ("written", {"alice", "bob"})]
)
def test_settled_value_is_about_the_persons_of_what_it_settles(
    tmp_path: Path, datatype: str, field: str, persons: set[str]
) -> None:
    path = f"/v1/spaces/team/{datatype}/city"
    setting = {"operation": "set", **({"path": ["home"]} if datatype == "map" else {})}

    async def scene(served: Served) -> None:
        for person, city in (("alice", "Rome"), ("bob", "Oslo")):
            blind = {**setting, "value": city, "observed": str(Observed())}
            await served.good("POST", path, blind, X_About=person)
        observed = (await served.good("GET", path))["observed"]
        (conflict,) = await served.node.memory.conflicts()
        (rome,) = [side["dot"] for side in conflict.siblings if side["value"] == "Rome"]
        answer = rome if field == "chosen" else "Bern"
        form = {field: answer, "observed": observed, "member": json.dumps(conflict.path)}
        page = f"/conflicts/team/city?datatype={datatype}"
        # The erasure of a further person would delete what the others have written.
        await _submit(served, page, about="carol", status=400, **form)
        await _submit(served, page, about="", **form)
        assert await _persons(served, "Rome" if field == "chosen" else "Bern") == persons

    run(tmp_path, scene, store=f"sqlite:///{tmp_path}/store.db")


def test_fact_that_a_page_settles_stays_about_its_persons(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts
        added = await facts.add("Lives in Rome", about=["alice"])
        observed = str((await facts.get(added.id)).observed)
        await _submit(served, f"/facts/team/{added.id}", text="Lives in Oslo", observed=observed)
        assert await _persons(served, "Oslo") == {"alice", "carol"}

    run(tmp_path, scene)


def test_memory_of_mem0_stays_about_its_persons_through_changes(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        body = {"messages": [{"content": "Lives in Rome"}], "user_id": "alice"}
        added = await served.good("POST", "/mem0/v3/memories/add/", body, X_About="bob")
        assert await _persons(served, "Rome") == {"alice", "bob"}
        identity = added["results"][0]["id"]
        path = f"/mem0/v1/memories/{identity}/"
        await served.good("PUT", path, {"text": "Lives in Oslo"}, X_About="carol")
        assert await _persons(served, "Oslo") == {"alice", "bob", "carol"}
        said = {"memory_id": identity, "feedback": "NEGATIVE", "feedback_reason": "Bern"}
        await served.good("POST", "/mem0/v1/feedback/", said)
        await served.node.memory.erase("alice", reason="asked")
        assert not await served.node.memory.mentions("Bern")

    run(tmp_path, scene)


def test_each_part_of_a_blob_is_about_the_person_of_its_upload(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        data, path = b"Rome " * 300_000, "/v1/spaces/team/blob/scan"
        await served.ask("PUT", path, data=data, headers={"X-About": "alice"})
        assert len(await served.node.memory.mentions(about="alice")) > 1
        await served.node.memory.erase("alice", reason="asked")
        assert not await served.node.memory.space("team").keys()

    run(tmp_path, scene)


def test_erasure_over_http_takes_the_places_that_a_search_found(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        await served.node.memory.space("team").put("note", "alice called")
        (found,) = await served.node.memory.mentions("alice")
        place = {"space": ["team"], "datatype": "register", "key": "note", "dot": found.dot}
        body = {"subject": "alice", "reason": "asked", "places": [place]}
        await served.good("POST", "/v1/admin/erase", body)
        assert await served.node.memory.space("team").get("note") is None

    run(tmp_path, scene)
