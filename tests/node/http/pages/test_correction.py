"""A person corrects a fact on a page, which first shows the memories that this concerns."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crdtmem.client.client import connect
from crdtmem.crdt.version_vector import Observed
from tests.node.http.pages.crawler import fetcher
from tests.node.http.pages.page_reader import Page, look, press
from tests.node.http.pages.told import by_text, tell
from tests.support.keyed import bearer, make_key
from tests.support.serving import Served, run
from tests.support.waiting import eventually


async def _send(served: Served, fact_id: str, **typed: str) -> Any:
    path = f"/facts/team/{fact_id}/correct"
    return await press(served, path, {**(await look(served, path)).fields, **typed})


@pytest.mark.slow
def test_correction_outdates_the_memories_that_its_preview_lists(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await tell(memory, "I moved to Rome.", "Noted.", "I moved to Olso.", "Fine.")
        facts = memory.space("memories").facts.of(user="ada")
        wrong = (await by_text(facts))["The user lives in Olso."]
        path = (await look(served, f"/facts/memories/{wrong.id}")).links["Correct…"]
        preview = await look(served, path)
        assert "will be shown as outdated. I moved to Olso." in preview.text
        assert "They stay outdated. The user lives in Rome." in preview.text
        assert preview.fields["text"] == "The user lives in Olso."
        fields = {**preview.fields, "text": "The user lives in Oslo.\r\n", "author": "eve"}
        for _ in range(2):
            answer = await press(served, path, fields)
            assert answer.headers["location"] == f"/facts/memories/{wrong.id}"
        now = await by_text(facts)
        right = now["The user lives in Oslo."]
        assert (right.id, right.author, right.contested) == (wrong.id, "eve", False)
        assert [*now["The user lives in Rome."].replaced_by] == [wrong.id]
        talk = await look(served, "/conversations/memories?user=ada&session=monday")
        assert "outdated I moved to Olso." in talk.text

    run(tmp_path, scene)


def test_correction_needs_the_role_and_the_trust_and_is_recorded(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.session(author="boss", trust=5).space("team").facts
        name = (await facts.add("Ann is in Rome")).id
        async with await connect(served.node.readiness()["control"]) as owner:
            reader = await make_key(owner, "read", "team")
            low, high = [await make_key(owner, "write", "team", trust=one) for one in (0, 5)]
        shown, path = f"/facts/team/{name}", f"/facts/team/{name}/correct"
        assert "Correct…" not in Page(await fetcher(served, **bearer(reader))(shown)).links
        assert (await served.ask("GET", path, headers=bearer(reader))).status == 403
        preview = Page(await fetcher(served, **bearer(high))(path))
        assert "Your trust must be at least 5." in preview.text
        fields = {**preview.fields, "text": "Ann is in Oslo", "trust": "5"}
        assert (await press(served, path, fields, **bearer(reader))).status == 403
        assert (await press(served, path, fields, Origin="http://elsewhere.test")).status == 403
        assert (await press(served, path, fields, **bearer(low))).code == "condition_failed"
        assert str(await facts.get(name)) == "Ann is in Rome"
        assert (await press(served, path, fields, **bearer(high))).status == 303
        fact = await facts.get(name)
        assert (str(fact), fact.trust, fact.author) == ("Ann is in Oslo", 5, high["author"])

        def done() -> Any:
            records = served.node.audit.latest(9, "console: correct")
            return [(one["key"], one["details"]) for one in records if one.get("result") == "done"]

        assert await eventually(done, "record") == [(high["id"], "space team")]

    run(tmp_path, scene)


def test_correction_is_refused_after_the_fact_has_changed(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts
        name = (await facts.add("Ann is in Rome")).id
        path = f"/facts/team/{name}/correct"
        fields = {**(await look(served, path)).fields, "text": "Ann is in Oslo"}
        await facts.update(name, text="Ann is in Bern")
        assert (await press(served, path, fields)).code == "condition_failed"
        assert str(await facts.get(name)) == "Ann is in Bern"
        await facts.delete(name)
        assert (await press(served, path, fields)).code == "unknown_name"
        assert await facts.get(name) is None

    run(tmp_path, scene)


def test_empty_or_unchanged_correction_is_refused(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts
        name = (await facts.add("Rome\nOslo")).id
        for text in (" ", "Rome\r\nOslo"):
            assert (await _send(served, name, text=text)).code == "invalid_value"

    run(tmp_path, scene)


@pytest.mark.parametrize(
    ("old", "typed", "new"), [(41, "42", 42), ("10115", "10117", "10117"), ([1], "[1, 2]", [1, 2])]
)
def test_triple_keeps_the_type_of_its_value(old: Any, typed: str, new: Any, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts
        name = (await facts.set("ann", "number", old)).id
        assert "text" not in (await look(served, f"/facts/team/{name}/correct")).fields
        assert (await _send(served, name, object=typed)).status == 303
        fact = await facts.get(name)
        assert (fact.text, fact.predicate, fact.object) == (None, "number", new)

    run(tmp_path, scene)


def test_triple_with_a_text_is_corrected_in_both(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts
        name = (await facts.set("ann", "is_in", "Rome", text="Ann is in Rome")).id
        assert (await _send(served, name, text="Ann is in Oslo", object="Oslo")).status == 303
        fact = await facts.get(name)
        assert (fact.text, fact.object) == ("Ann is in Oslo", "Oslo")

    run(tmp_path, scene)


@pytest.mark.parametrize("typed", [{}, {"object": "Bern"}])
def test_correction_settles_the_claims_that_it_lists(typed: dict[str, str], tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        ada, facts = [memory.session(author=one).space("team").facts for one in ("ada", "bob")]
        name = (await ada.set("ann", "is_in", "Rome")).id
        await facts.resolve(name, expect=Observed(()), object="Oslo")
        before = await facts.get(name)
        assert before.contested
        listed = (await look(served, f"/facts/team/{name}/correct")).text.split("it settles")[1]
        assert ("is_in Rome" in listed, "is_in Oslo" in listed) == (True, True)
        assert (await _send(served, name, **typed)).status == 303
        fact = await facts.get(name)
        assert (fact.object, fact.contested) == (typed.get("object", before.object), False)

    run(tmp_path, scene)


def test_correction_leaves_the_rivals_and_repetitions_that_it_lists(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts
        texts = "Ann is in Rome", "Ann is in Oslo", "Ann stays in Rome"
        name, rival, same = [(await facts.add(one)).id for one in texts]
        await facts.relate(name, "conflicts", rival)
        await facts.relate(name, "same", same)
        text = (await look(served, f"/facts/team/{name}/correct")).text
        assert "until they are judged again. Ann is in Oslo" in text
        assert "correct or delete them too. Ann stays in Rome" in text
        assert (await _send(served, name, text="Ann is in Bern")).status == 303
        assert not (await facts.get(name)).rivals
        assert (await by_text(facts)).keys() == {"Ann is in Bern", *texts[1:]}

    run(tmp_path, scene)


def test_message_can_be_deleted_but_not_corrected(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("team").facts.of(user="ada", session="may")
        turn = await facts.get((await facts.add("Hello.", source="turn:user")).id)
        links = (await look(served, f"/facts/team/{turn.id}")).links
        assert ("Delete…" in links, "Correct…" in links) == (True, False)
        path = f"/facts/team/{turn.id}/correct"
        fields = {"text": "Bye.", "observed": str(turn.observed), "once": "1"}
        assert (await press(served, path, fields)).code == "condition_failed"
        assert str(await facts.get(turn.id)) == "Hello."

    run(tmp_path, scene)
