"""``status``, ``doctor`` and the console note other languages, versions and models."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from crdtmem.api.recall_notes import ranking_notes
from crdtmem.node.handlers.cluster import members_of
from tests.node.http.pages.page_reader import look
from tests.product_model.doors.command import run_command
from tests.support import inside
from tests.support.serving import Served, run, serving
from tests.support.waiting import eventually

GERMAN = ("Wohnt in Bremen", "Isst kein Brot", "Fährt mit dem Zug", "Hat eine Katze")


async def notes_of(command: str, served: Served) -> list[str]:
    socket = served.node.readiness()["control"]
    (printed,) = await asyncio.to_thread(run_command, command, node=socket)
    return printed.get("notes", [])


@pytest.mark.sampled
@pytest.mark.parametrize(
    "model", ["static", pytest.param("sentences", marks=pytest.mark.slow), "hashed"]
)
def test_doctor_and_console_name_the_setting_if_the_model_lacks_the_language(
    model: str, tmp_path: Path
) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await eventually(lambda: served.node.health.catch_up.done, "readiness")
        await memory.space("lab").facts.of(user="ada").add("The lab is closed.")
        for text in GERMAN:
            await memory.space("team").facts.of(user="ada").add(text)
        notes = await notes_of("doctor", served)
        assert len(notes) == (model != "hashed")
        for note in notes:
            assert all(one in note for one in ("of team seem", model, 'l = "multilingual"'))
            for path in ("/", "/spaces/team", "/recall/team"):
                assert note in (await look(served, path, scripts=int(path == "/"))).text
        assert "multilingual" not in (await look(served, "/spaces/lab")).text

    run(tmp_path, scene, recall__model=model)


def test_members_with_two_models_note_that_rankings_may_differ(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        (folder := tmp_path / "other").mkdir()
        other = {"join": served.node.peers.address, "node_name": "other", "recall__model": "hashed"}
        assert await notes_of("status", served) == []
        async with serving(folder, **other):
            (note,) = await eventually(lambda: ranking_notes(members_of(served.node)), "the note")
            assert "rankings of recall may differ" in note
            assert "/other; static at" in note
            assert await notes_of("status", served) == [note]
            assert note in (await look(served, "/cluster", scripts=1)).text

    run(tmp_path, scene)


def test_unknown_versions_and_former_members_make_no_note() -> None:
    here = {"node": "eu/a", "replica": "1", "member": True, "version": "1.1.0", "model": "static"}
    older = {"node": "us/b", "replica": "2", "member": True, "version": "1.0.0"}
    for change in ({"version": ""}, {"member": False}, {"replaced_by": "3"}):
        assert ranking_notes([here, older | change]) == []
    (note,) = ranking_notes([here, older])
    assert "1.0.0 at us/b; 1.1.0 at eu/a (upgrade" in note


def test_model_is_not_announced_where_the_profile_has_no_room(tmp_path: Path) -> None:
    async def scene() -> None:
        given = {"mesh__constants": "profile_bytes=128", "recall__model": "m" * 64}
        given |= {"recall__url": "http://127.0.0.1:1", "recall__dimensions": 8}
        async with inside.started(inside.settings_of(tmp_path, "n0", **given)) as node:
            assert node.meshing.mesh.me.profile.extra == b""

    inside.run(scene)
