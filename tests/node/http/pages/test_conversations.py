"""An answer leads to its prompt, a fact to its turn, and the page of a user to all of them."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from crdtmem import AgentMemory, ModelExtractor, Policy
from crdtmem.client.client import connect
from crdtmem.crdt.facts.turns import ASKED
from crdtmem.crdt.version_vector import Observed
from crdtmem.errors import HistoryGap
from crdtmem.node.http.pages.parts import path_to
from crdtmem.node.http.pages.visit import Visit
from simulations.desk.checkpoints import message, put_checkpoint
from tests.node.http.pages.page_reader import Page, finished, look
from tests.node.http.pages.told import by_text
from tests.support import inside
from tests.support.keyed import bearer, make_key
from tests.support.owner import owner_session
from tests.support.serving import Served, run
from tests.support.shard_fleet import fleet_of


def _model(_: str, question: str) -> str:
    asked = json.loads(question)
    text = asked["user"].replace("I moved to", "The user lives in")
    fact = {"quote": "I moved", "text": text, "replaces": [*asked["known"]]}
    return json.dumps({"facts": [fact] if "moved" in asked["user"] else []})


async def _chat(memory: Any, **options: Any) -> str:
    """Let Ada move twice and ask; return the prompt of the last answer."""
    async with AgentMemory(memory, ModelExtractor.using(_model, "rule"), **options) as agent:
        for town in ("Rome", "Oslo"):
            await agent.of("ada", "monday").abefore(f"I moved to {town}.")
            assert await agent.await_learning()
        await agent.of("ada", "monday").aafter("Noted.")
        memories = await agent.of("ada", "friday").abefore("Do I live in Rome?")
        await agent.of("ada", "friday").aafter("No, in Oslo. Anything else?", memories)
    return " ".join(memories.prompt.text.splitlines())


async def _follow(served: Served, page: Page, *names: str) -> Page:
    for name in names:
        page = await look(served, page.links[name].partition("#")[0])
    return page


@pytest.mark.slow
@pytest.mark.parametrize("per_user", [False, True])
def test_user_leads_to_turns_and_prompts_until_the_erasure(per_user: bool, tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await memory.space("memories").set_policy(Policy(facts_per_user=per_user))
        prompt = await _chat(memory)
        user = await look(served, "/users?name=ada")
        monday = await _follow(served, user, "The user lives in Rome.", "I moved to Rome.")
        said = ("moved to Rome.", "Learned: The user lives in Rome.", "moved to Oslo.", "Noted.")
        assert sorted(said, key=monday.text.index) == [*said]
        assert "No prompt is recorded" in (await _follow(served, monday, "The prompt")).text
        await memory.space("memories").facts.of(user="ada", session="monday").delete_all()
        friday = await _follow(served, user, "friday")
        shown = await _follow(served, friday, "The prompt")
        assert "Rome" in prompt
        assert prompt in shown.text
        assert "A reconstruction from all recorded facts" in shown.text
        asked = await _follow(served, shown, "Ask as of that moment")
        assert asked.fields["words"] == "Do I live in Rome?"
        assert "The user lives in Oslo." in asked.text
        await memory.erase("ada", reason="asked")
        for path in (friday.links["The prompt"], user.links["friday"], "/users?name=ada"):
            assert "Oslo" not in (await look(served, path.partition("#")[0])).text

    run(tmp_path, scene)


def test_prompt_says_when_it_is_not_the_original(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        facts, calls = memory.space("s").facts.of(user="ada"), memory.space("s").stream("calls")
        await facts.add("Ada likes tea, " + "and rain, " * 20)

        async def page_of(**based: Any) -> str:
            dot = (await calls.publish("Tea.", key="run", **based)).dot
            return path_to("prompts", ("s",), stream="calls", dot=dot)

        async def says(path: str, *texts: str) -> None:
            shown = (await look(served, path)).text
            assert all(text in shown for text in texts), shown

        await says(await page_of(), "No prompt is recorded")
        odd = {"basis": {"context": "odd", "facts": [""], "events": ["1"]}}
        await says(await page_of(headers=odd), "It lacks 1 fact", "It lacks 1 event")
        await says(await page_of(basis=await facts.recall("tea")), "A reconstruction", "likes tea")
        cut = await facts.assemble("tea", budget_tokens=20)
        await says(await page_of(basis=cut), "its budget shortened a line")
        events = (await calls.read(last=2)).events
        whole = await page_of(basis=await facts.assemble("tea", budget_tokens=500, events=events))
        await says(whole, "from all recorded facts", "- Tea. (")
        with monkeypatch.context() as patched:

            def gone(*_: Any, **__: Any) -> None:
                raise HistoryGap("the history begins later")

            patched.setattr("crdtmem.api.streams.audit.PastFacts.get", gone)
            await says(whole, "history no longer shows that moment")
        await memory.erase("ada", reason="asked")
        await says(whole, "incomplete", "It lacks 1 fact")
        assert "likes tea" not in (await look(served, whole)).text
        await calls.cut(await calls.end())
        await says(whole, "This answer is not here")

    run(tmp_path, scene)


def test_fact_leads_to_its_turn_far_back_in_a_conversation(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("s").facts.of(user="ada", session="may")
        turns = [await facts.add(f"Turn {number}.") for number in range(40)]
        gone = await facts.add("Forgotten.")
        fact = await facts.add("Learned.", evidence=[f"fact:{turns[2].id}", f"fact:{gone.id}"])
        await facts.delete(gone.id)
        shown = await look(served, f"/facts/s/{fact.id}")
        assert "does not hold, or no longer" in shown.text
        early = await _follow(served, shown, "Turn 2.")
        assert "Turn 2. Learned: Learned." in early.text
        latest = await _follow(served, early, "Latest turns")
        rest = await _follow(served, latest, "Earlier turns")
        assert [(latest.text + rest.text).count(f"Turn {n}.") for n in range(40)] == [1] * 40

    run(tmp_path, scene)


def test_user_has_conflicts_and_threads_in_the_spaces_of_the_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        ada = memory.session(about="ada")
        facts = ada.space("team").facts.of(user="ada")
        rome, oslo = await facts.add("Lives in Rome"), await facts.add("Lives in Oslo")
        await facts.relate(oslo.id, "conflicts", rome.id)
        await memory.space("team").facts.add("Bob likes rain", user="bob")
        await ada.space("crm").map("card").set("plan", "gold")
        await memory.space("crm").map("card").set("plan", "free", observed=Observed())
        await put_checkpoint(ada, "checkpoints", "trip", 1, messages=[message("human", "Hello")])
        with monkeypatch.context() as patched:
            patched.delattr("crdtmem.runtime.subjects.requests.archived_events")
            user = await look(served, "/users?name=ada")
        assert user.text.count("Settle…") == 2
        assert "gold or free" in user.text
        assert "Bob" not in user.text
        assert "Hello" in (await _follow(served, user, "trip")).text
        assert "Erase for good" in (await _follow(served, user, "Erase…")).text
        assert b"Lives in Rome" in (await served.ask("GET", user.links["Export"])).value
        async with await connect(served.node.readiness()["control"]) as owner:
            reader = bearer(await make_key(owner, "read", "team"))
        text = Page((await finished(served, "/users?name=ada", **reader)).value).text
        assert "Lives in Oslo or Lives in Rome" in text
        assert [word for word in ("gold", "trip", "Erase…", "Settle…") if word in text] == []
        assert (await finished(served, "/users?name=ada&space=crm", **reader)).status == 403

    run(tmp_path, scene)


def test_page_of_a_user_reads_only_the_latest_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    items, counts = Visit.items, []

    async def counted(*arguments: Any) -> Any:
        found, end = await items(*arguments)
        counts.append(len(found))
        return found, end

    async def scene(served: Served) -> None:
        space = served.node.memory.session(about="ada").space("crm")
        await space.put_many({f"visit {number}": number for number in range(300)})
        await space.register("visit 0").set("cancelled", observed=Observed())
        text = (await look(served, "/users?name=ada")).text
        assert "cancelled" in text
        assert "only the latest 100 were checked" in text
        assert counts == [102]

    monkeypatch.setattr(Visit, "items", counted)
    run(tmp_path, scene)


@pytest.mark.slow
def test_node_shows_the_user_of_another_shard() -> None:
    async def scene() -> None:
        place = {"": [0], "memories": 1, "checkpoints": 1}
        async with (
            fleet_of(place, http__listen="127.0.0.1:0") as fleet,
            owner_session() as session,
        ):
            client, served = await fleet.client(), Served(fleet.nodes[0, "eu"], session)
            prompt = await _chat(client)
            await client.space("near").facts.add("Ada likes tea.", user="ada")
            said = [message("human", "Hello")]
            await put_checkpoint(client.session(about="ada"), "checkpoints", "t", 1, messages=said)
            user = await look(served, "/users?name=ada")
            assert "Ada likes tea." in user.text
            assert prompt in (await _follow(served, user, "friday", "The prompt")).text
            assert "Hello" in (await _follow(served, user, "t")).text
            assert "t" in (await look(served, "/conversations/checkpoints")).links
            own = (await look(served, "/shard/0/users?name=ada")).text
            assert [word for word in ("Oslo", "Erase…") if word in own] == []

    inside.run(scene)


def test_earlier_turns_are_shown_while_a_peers_clock_is_ahead(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        memory.engine.replica.clock.receive(memory.now_us() + 60_000_000)
        facts = memory.space("s").facts.of(user="ada", session="may")
        turns = [await facts.add(f"Turn {number}.", source="turn:user") for number in range(30)]
        for name, scopes in (("prompts", {}), ("conversations", facts.scopes)):
            page = await look(served, path_to(name, ("s",), turn=turns[2].id, **scopes))
            assert "Turn 1." in page.text

    run(tmp_path, scene)


def test_late_answer_is_paired_with_the_message_that_it_names(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory, path = served.node.memory, "/conversations/memories?user=ada&session=may"
        async with AgentMemory(memory) as agent:
            chat = agent.of("ada", "may")
            slow = await chat.abefore("Write the report.")
            await chat.aafter("It is noon.", await chat.abefore("What time is it?"))
            await chat.aafter("Sales are up.", slow)
            await chat.aafter("You are welcome.", await chat.abefore("Thanks."))
        facts = memory.space("memories").facts.of(user="ada")
        turns, text = await by_text(facts), (await look(served, path)).text
        assert "In answer to Write the report. Sales are up." in text
        assert "In answer to What time is it? It is noon." in text
        assert "In answer to Thanks." not in text
        prompt = f"/prompts/memories?turn={turns['Sales are up.'].id}"
        shown = await look(served, prompt)
        assert ("Write the report." in shown.text, "What time" in shown.text) == (True, False)
        asked = await _follow(served, shown, "Ask as of that moment")
        assert asked.fields["words"] == "Write the report."
        await facts.delete(turns["Write the report."].id, linked=False)
        assert "no longer here Sales are up." in (await look(served, path)).text
        assert "What time" not in (await look(served, prompt)).text

    run(tmp_path, scene)


def test_answer_that_names_no_message_is_paired_by_its_place(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("s").facts.of(user="ada", session="may")
        for text in ("Write the report.", "What time is it?"):
            await facts.add(text, source="turn:user")
        answer = await facts.add("It is noon.", source="turn:assistant")
        talk = await look(served, "/conversations/s?user=ada&session=may")
        assert "In answer to" not in talk.text
        text = (await look(served, f"/prompts/s?turn={answer.id}")).text
        assert ("What time is it?" in text, "report" in text) == (True, False)

    run(tmp_path, scene)


def test_answer_is_not_paired_with_the_message_of_another_user(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        facts = served.node.memory.space("s").facts
        foreign = await facts.add("Bob's secret.", user="bob", session="may", source="turn:user")
        answer = await facts.of(user="ada", session="may").add(
            "Noted.", source="turn:assistant", metadata={ASKED: foreign.id}
        )
        for path in ("/conversations/s?user=ada&session=may", f"/prompts/s?turn={answer.id}"):
            text = (await look(served, path)).text
            assert ("Noted." in text, "secret" in text) == (True, False)

    run(tmp_path, scene)


@pytest.mark.slow
def test_cut_answer_keeps_its_page_its_place_and_its_prompt(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        facts = memory.space("memories").facts.of(user="ada")
        ill = await facts.add("The user has epilepsy.", kind="always")
        await facts.add("The user owns a red canoe.", kind="always")
        async with AgentMemory(memory) as agent:
            chat = agent.of("ada", "may")
            for number in range(30):
                told = " Mind your epilepsy." * (number in (1, 2, 28))
                await chat.aafter(f"Answer {number}.{told}", await chat.abefore(f"Ask {number}."))
        await facts.delete(ill.id)
        pages = [await look(served, "/conversations/memories?user=ada&session=may")]
        while "Earlier turns" in pages[0].links:
            pages.insert(0, await _follow(served, pages[0], "Earlier turns"))
        shown = " ".join([one.text for one in pages])
        said = [f"{word} {number}." for number in range(30) for word in ("Ask", "Answer")]
        assert (len(pages), "epilepsy" in shown) == (3, False)
        assert re.findall(r"(?<!to )(?:Ask|Answer) \d+\.", shown) == said
        cut = (await by_text(facts))["Answer 1."]
        assert "red canoe" in (await look(served, f"/prompts/memories?turn={cut.id}")).text
        own = await look(served, f"/conversations/memories?user=ada&session=may&turn={cut.id}")
        assert re.findall(r"(?:Ask|Answer) \d+\.", own.text) == said[:4]
        wrong = await served.ask("GET", "/conversations/memories?user=ada&session=may&cursor=x")
        assert wrong.code == "invalid_token"

    run(tmp_path, scene)
