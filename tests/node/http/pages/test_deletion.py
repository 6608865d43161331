"""A person deletes a fact on a page, which takes what its preview showed and nothing else."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem import Policy
from crdtmem.api.facts import Facts
from crdtmem.client.client import connect
from crdtmem.crdt.facts.turns import learned_key
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.errors import HistoryGap
from crdtmem.node.http.pages.parts import path_to
from tests.node.http.pages.crawler import fetcher
from tests.node.http.pages.page_reader import Page, look, press
from tests.node.http.pages.told import by_text, tell
from tests.support import inside
from tests.support.keyed import bearer, make_key
from tests.support.owner import owner_session
from tests.support.serving import Served, run
from tests.support.shard_fleet import fleet_of
from tests.support.waiting import eventually

_PARROT = "The user keeps a parrot."
_HOME = "The user lives in Rome."


async def _confirm(served: Served, path: str, preview: Page, **headers: str) -> str:
    """Send the form of a preview, and return the address that it leads to."""
    answer = await press(served, path.partition("?")[0], preview.fields, **headers)
    assert answer.status == 303, answer
    return str(answer.headers["location"])


async def _recorded(served: Served, result: str) -> Any:
    def found() -> Any:
        records = served.node.audit.latest(9, "console: delete")
        return next((one for one in records if one.get("result") == result), None)

    return await eventually(found, f"record with the result {result}")


@pytest.mark.sampled
@pytest.mark.parametrize("per_user", [False, True])
def test_deletion_takes_the_memories_of_its_preview(per_user: bool, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await memory.space("memories").set_policy(Policy(facts_per_user=per_user))
        await tell(memory, "I keep a parrot.", "How nice.", "I moved to Rome.", "Noted.")
        await tell(memory, "I keep a parrot.", "So does Ada.", user="bob")
        facts = memory.space("memories").facts.of(user="ada")
        await facts.add("Buys food for a parrot.")
        shown = f"/facts/memories/{(await by_text(facts))[_PARROT].id}"
        path = (await look(served, shown)).links["Delete…"]
        preview = await look(served, path)
        going, staying = preview.text.split("Deleted with it")[1].split("although they mention it")
        assert ("I keep a parrot." in going, "How nice." in going) == (True, True)
        assert "Buys food for a parrot." in staying
        assert "Delete this fact and 2 other memories" in preview.text
        assert await _confirm(served, path, preview) == shown
        left = {"I moved to Rome.", "Noted.", _HOME, "Buys food for a parrot."}
        assert (await by_text(facts)).keys() == left
        assert len(await by_text(memory.space("memories").facts.of(user="bob"))) == 3
        assert (await _recorded(served, "done"))["details"] == "space memories"
        assert await _confirm(served, path, preview) == shown
        await _recorded(served, "already gone")

    run(tmp_path, scene)


@pytest.mark.slow
def test_deletion_that_would_take_more_leads_to_a_new_preview(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        facts = memory.space("memories").facts.of(user="ada")
        await tell(memory, "I keep a parrot.", "How nice.")
        path = f"/facts/memories/{(await by_text(facts))[_PARROT].id}/delete"
        preview = await look(served, path)
        await facts.of(session="monday").add("What is its name?", source="turn:assistant")
        again = await look(served, await _confirm(served, path, preview))
        assert "Nothing was deleted" in again.text
        assert "What is its name?" in again.text
        held = await by_text(facts)
        assert len(held) == 4
        await _recorded(served, "preview changed")
        await facts.delete(held["What is its name?"].id, linked=False)
        await _confirm(served, path, again)
        assert await by_text(facts) == {}

    run(tmp_path, scene)


def test_later_answers_lose_only_the_sentences_of_the_preview(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, repeated = served.node.memory, "You keep a parrot, so stay at home."
        facts = memory.space("memories").facts.of(user="ada")
        await tell(memory, "I keep a parrot.", "How nice.", "Plans?", f"It rains. {repeated}")
        path = f"/facts/memories/{(await by_text(facts))[_PARROT].id}/delete"
        preview = await look(served, path)
        assert f"repeat it. {repeated} What stays: It rains." in preview.text
        await tell(memory, "My pet?", "You keep a parrot.")
        again = await look(served, await _confirm(served, path, preview))
        assert "You keep a parrot. Nothing stays, so the answer is deleted." in again.text
        assert "and cut 2 answers" in again.text
        await _confirm(served, path, again)
        assert (await by_text(facts)).keys() == {"Plans?", "It rains.", "My pet?"}

    run(tmp_path, scene)


def test_fact_that_changed_after_the_preview_is_not_deleted(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts
        name = (await facts.add("Ann is in Rome")).id
        path = f"/facts/team/{name}/delete"
        preview = await look(served, path)
        await facts.update(name, text="Ann is in Oslo")
        assert "Ann is in Oslo" in (await look(served, await _confirm(served, path, preview))).text
        assert await facts.get(name) is not None

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize("choice", ["Delete this fact…", "Delete only the message…"])
def test_message_with_several_facts_asks_what_should_go(choice: str, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, said = served.node.memory, "I moved to Rome. I keep a parrot."
        facts = memory.space("memories").facts.of(user="ada")
        await tell(memory, said, "Noted.")
        path = f"/facts/memories/{(await by_text(facts))[said].id}/delete"
        asking = await look(served, path)
        assert (asking.buttons, _HOME in asking.text, _PARROT in asking.text) == ({}, True, True)
        assert (await press(served, path, {"previewed": ""})).headers["location"].startswith(path)
        assert len(await by_text(facts)) == 4
        await _confirm(served, asking.links[choice], await look(served, asking.links[choice]))
        assert (await by_text(facts)).keys() == ({_HOME} if "fact" in choice else {_HOME, _PARROT})

    run(tmp_path, scene)


def test_deletion_needs_the_role_and_the_trust(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.session(author="boss", trust=5).space("team").facts
        name = (await facts.add("Ann is in Rome")).id
        async with await connect(served.node.readiness()["control"]) as owner:
            reader = bearer(await make_key(owner, "read", "team"))
            low, high = [bearer(await make_key(owner, "write", "team", trust=n)) for n in (0, 5)]
        shown, path = f"/facts/team/{name}", f"/facts/team/{name}/delete"
        assert "Delete…" not in Page(await fetcher(served, **reader)(shown)).links
        assert (await served.ask("GET", path, headers=reader)).status == 403
        refusing = Page(await fetcher(served, **low)(f"{path}?trust=5"))
        assert "trust of 5, so it cannot be deleted with a trust of 0" in refusing.text
        assert [*refusing.buttons] == ["Preview again"]
        preview = Page(await fetcher(served, **high)(f"{path}?trust=5"))
        for headers in (reader, {"Origin": "http://elsewhere.test"}):
            assert (await press(served, path, preview.fields, **headers)).status == 403
        assert (await _confirm(served, path, preview, **low)).endswith("changed=true")
        assert await facts.get(name) is not None
        await _confirm(served, path, preview, **high)
        assert await facts.get(name) is None

    run(tmp_path, scene)


def _learn(facts: Facts, text: str, turn_id: str) -> Any:
    return facts.add(text, key=learned_key(turn_id, 0), evidence=[f"fact:{turn_id}"])


def test_linked_message_of_higher_trust_stays_as_previewed(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        trusted = memory.session(trust=5).space("team").facts.of(user="ada", session="may")
        turn = await trusted.add("I keep a parrot.", source="turn:user")
        facts = memory.space("team").facts.of(user="ada")
        name = (await _learn(facts, _PARROT, turn.id)).id
        path = f"/facts/team/{name}/delete"
        preview = await look(served, path)
        assert "I keep a parrot." in preview.text.split("Kept for their higher trust")[1]
        raised = await press(served, path, {**preview.fields, "trust": "5"})
        assert raised.headers["location"] == f"{path}?trust=5&changed=true"
        await _confirm(served, path, preview)
        assert [*await by_text(facts)] == ["I keep a parrot."]

    run(tmp_path, scene)


@pytest.mark.sampled
@pytest.mark.parametrize("known_by", ["marker", "history", "history of a purge"])
def test_link_to_a_deleted_fact_says_when_it_was_deleted(
    known_by: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def without_history(*_: Any, **__: Any) -> None:
        raise HistoryGap("the history begins later")

    async def scene(served: Served) -> None:
        memory = served.node.memory
        facts = memory.session(about="ada").space("team").facts
        facts = facts if known_by == "history" else facts.of(user="ada")
        name, before = (await facts.add(_PARROT)).id, memory.now_us()
        path = f"/facts/team/{name}"
        await (facts.delete_all() if "purge" in known_by else facts.delete(name))
        if known_by == "marker":
            monkeypatch.setattr(Facts, "history", without_history)
        minutes = {as_text(one)[:16].replace("T", " ") for one in (before, memory.now_us())}
        for address in (path, f"{path}/delete", f"{path}/correct"):
            text = (await look(served, address)).text
            assert any(f"was deleted on {minute} UTC" in text for minute in minutes)
            assert "parrot" not in text
        await memory.erase("ada", reason="asked")
        assert "was deleted on" not in (await look(served, path, 404)).text

    run(tmp_path, scene)


@pytest.mark.slow
def test_spread_user_of_another_shard_is_corrected_and_deleted() -> None:
    async def scene() -> None:
        async with (
            fleet_of({"": [0], "app": 1}, http__listen="127.0.0.1:0") as fleet,
            owner_session() as session,
        ):
            client, served = await fleet.client(), Served(fleet.nodes[0, "eu"], session)
            spread = client.space("app").spread_facts
            facts = spread.of(user="ada")
            turn = await facts.of(session="may").add("I keep a carrot.", source="turn:user")
            fact = await _learn(facts, "The user keeps a carrot.", turn.id)
            shown = path_to("facts", spread.group_of("ada"), fact.id)
            links = (await look(served, shown)).links
            fields = {**(await look(served, links["Correct…"])).fields, "text": _PARROT}
            assert (await press(served, links["Correct…"], fields)).status == 303
            assert str(await facts.get(fact.id)) == _PARROT
            await _confirm(served, links["Delete…"], await look(served, links["Delete…"]))
            assert await by_text(facts) == {}
            assert "was deleted on" in (await look(served, shown)).text

    inside.run(scene)
