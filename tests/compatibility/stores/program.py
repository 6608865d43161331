"""The program that fills a store. It runs with the code of a release.

``program.py RELEASE PHASE URL…`` writes what that release can, and prints some notes as JSON. The
first URL is that of the node which stays, and the second that of a node which is evicted.

| phase | runs | since |
|---|---|---|
| ``missed`` | on the store itself, before its node starts | 0.8.0 |
| ``before`` | at both nodes | |
| ``apart`` | at both nodes, while they cannot reach each other | 0.8.0 |
| ``healed`` | at both nodes, once they can again | 0.8.0 |
| ``after`` | after the eviction | |
| ``crash`` | likewise, and ends in the middle of a turn | 0.8.0 |
| ``threads`` | likewise, with LangGraph | 0.2.0 |
| ``sessions`` | likewise, with Google's ADK | 0.8.0 |
"""

from __future__ import annotations

import asyncio
import json
import operator
import os
import subprocess
import sys
from dataclasses import replace
from typing import Annotated, Any, TypedDict

import pycrdt

import crdtmem
from crdtmem import Observed, Policy, connect_sync
from tests.support.waiting import wait_until

YEAR_MS = 365 * 86_400_000
PATIENCE_MS = 120_000
RELEASE = sys.argv[1]
CARD = {"city": "Rome", "diet": "none", "trips": ["Rome"], "notes": "A.\nB.\nC.\n"}
LIST = "Buy tea.\nCall Bea.\nPay the rent.\n"


def since(release: str) -> bool:
    return [*map(int, RELEASE.split("."))] >= [*map(int, release.split("."))]


def regions(memory: Any) -> list[str]:
    return [*memory.call("status", ())["members"].values()]


def write_datatypes(memory: Any) -> dict[str, str]:
    space = memory.session(author="ada").space("values")
    then = space.register("city").set("Rome").context
    space.register("city").set("Oslo")
    space.put("mixed", {"list": [1, 2.5, None, True], "bytes": b"\x00\xff", "text": "größer 東京"})
    space.put("deleted", "was here")
    space.register("deleted").delete()
    space.register("lease").set("held", ttl_ms=YEAR_MS)
    if since("0.2.0"):
        space.register("lease").prolong(ttl_ms=2 * YEAR_MS)
    for colour in ("red", "blue"):
        space.multi_value("colours").set(colour, observed=Observed())
    space.flag("open").enable()
    space.flag("armed", disable_wins=True).enable()
    space.flag("armed", disable_wins=True).disable()
    space.counter("visits").increment(5)
    space.counter("visits").decrement(2)
    space.counter("starts", grow_only=True).increment(4)
    space.bounded_counter("tokens").mint(100)
    space.bounded_counter("tokens").consume(30)
    for handle in (space.set("tags"), space.set("guests", remove_wins=True)):
        for element in ("a", "b", "c"):
            handle.add(element)
        handle.remove("b")
    space.map("profile").set(("name",), "Ada")
    space.map("profile").apply(("trips",), "counter", "increment", 2)
    space.log("steps").extend(["search", "book"])
    with space.document("plan").edit() as document:
        document["text"] = pycrdt.Text("Take the night train.")
    if since("0.8.0"):
        space = memory.session(author="ada").space("visits")
        space.map("session").set("user", "ada", ttl_ms=YEAR_MS)
        space.map("session").set("cart", "tea", ttl_ms=2 * YEAR_MS)
        space.register("draft").set({"words": 1}, ttl_ms=YEAR_MS)
        space.update("draft", lambda draft: {**draft, "words": 2})
        with memory.session(author="ada").transaction(operation_id="order-17") as order:
            order.space("visits").counter("orders").increment()
            order.space("visits").tasks.add("send the order")
        space.log("pages").extend(["cart", "payment"])
        with memory.session(author="ada").transaction(operation_id="back-1") as back:
            back.space("visits").log("pages").pop()
        with memory.session(author="ada").transaction(operation_id="clear-1") as clear:
            clear.space("visits").delete("coupon")
        space.put("coupon", "given later")
    return {"then": str(then)}


def write_facts(memory: Any) -> None:
    alice = memory.session(author="ada").space("facts").facts.of(user="alice")
    alice.add("Alice likes tea.", tags=["drink"], metadata={"page": 7})
    memory.session(author="bea").space("facts").facts.of(user="alice").add("Alice likes tea.")
    alice.set("alice", "lives_in", "Bergen")
    alice.set("alice", "lives_in", "Turin")
    alice.delete(alice.add("Alice owns a boat.").id)
    if since("0.4.0"):
        bob = memory.space("facts").facts.of(user="bob")
        old, new = bob.add("Bob drives a van."), bob.add("Bob has sold his van.")
        bob.relate(new.id, "replaces", old.id)
        # One fact lies in the main space, one is moved, and one begins in its user's space.
        for name in ("users", "moved"):
            space = memory.space(name)
            space.facts.of(user="alice").add("Alice cannot eat nuts.")
            space.set_policy(Policy(facts_per_user=True))
            space.facts.of(user="alice").add("Alice speaks Welsh.")
            space.facts.of(user="bob").add("Bob plays chess.")
        memory.call("move_facts", (("moved",), False), wait_ms=PATIENCE_MS)


def write_policies(memory: Any) -> None:
    memory.space("kept").set_policy(Policy("keep_all", quota_keys=50))
    memory.space("kept", "ward").put("bed", 1)
    memory.space("trusted").set_policy(Policy(trust_ordered=True))
    for trust, price in ((5, "checked"), (0, "rumour")):
        writer = memory.session(author=price, trust=trust)
        writer.space("trusted").register("price").set(price, observed=Observed())
    if since("0.2.0"):
        memory.space("merged").set_policy(Policy("merge", history_days=90))
    if since("0.3.0"):
        memory.space("alone").set_policy(Policy("keep_all", below=False))
        memory.space("alone", "ward").put("bed", 2)
    if since("0.5.0"):
        memory.space("work").set_policy(Policy(task_handover=True, tasks_hours=720))


def write_ancestors(memory: Any) -> None:
    """Write the values, files and policies that both regions then change."""
    space = memory.session(author="ada").space("edits")
    space.put_many({"card": CARD, "contested": CARD})
    space.files.write("list.md", "Buy tea.\nCall Bea.\n")
    space.files.write("list.md", LIST)
    space.files.write("time.md", "Meet at nine.\n")
    space.files.write("draft.md", "One.\n")
    space.files.write("draft.md", "One.\nTwo.\n")
    space.files.rename("draft.md", "final.md")
    memory.space("choices").set_policy(Policy(quota_entries=900))
    memory.space("choices", "unlimited").set_policy(Policy(quota_keys=None))
    memory.space("choices", "withdrawn").set_policy(Policy("keep_all"))
    memory.space("choices", "withdrawn").set_policy(Policy())


def write_apart(memory: Any, other: Any) -> None:
    """Change the same keys in two regions that cannot reach each other. ``other`` writes later."""
    here, there = (node.session(author=name) for node, name in ((memory, "ada"), (other, "bea")))
    space = here.space("edits")
    space.put("card", CARD | {"diet": "vegan", "trips": ["Rome", "Kiel"], "notes": "A!\nB.\nC.\n"})
    space.put("contested", CARD | {"city": "Bern", "diet": "vegan"})
    space.files.write("list.md", LIST.replace("tea", "green tea"))
    space.files.write("time.md", "Meet at ten.\n")
    here.space("choices").set_policy(Policy(quota_keys=70))
    space = there.space("edits")
    space.put("card", CARD | {"city": "Oslo", "trips": ["Faro", "Rome"], "notes": "A.\nB.\nC!\n"})
    space.put("contested", CARD | {"city": "Oslo"})
    space.files.write("list.md", LIST + "Water the roses.\n")
    space.files.write("time.md", "Meet at noon.\n")
    there.space("choices").set_policy(Policy(history_days=400))
    for session, parcel in ((here, "small"), (there, "large")):
        with session.transaction(operation_id="pay-1") as retried:
            retried.space("visits").counter("paid").increment(40)
        with session.transaction(operation_id="ship-1") as rival:
            rival.space("visits").counter(parcel).increment()


def write_healed(memory: Any, other: Any) -> None:
    """Leave a stub of the clash. No file is read, since that would store its merge."""
    memory.wait_for(other.joined(), timeout_ms=PATIENCE_MS)
    space = memory.session(author="cy").space("edits")
    space.put("contested", space.get("contested") | {"seat": "12A"})
    wait_until(lambda: memory.space("visits").counter("paid").get() == 40, "one count of a retry")
    other.wait_for(memory.joined(), timeout_ms=PATIENCE_MS)
    memory.wait_for(other.joined(), timeout_ms=PATIENCE_MS)


def write_streams(memory: Any) -> None:
    space = memory.session(author="ada", about="alice").space("chat")
    schema = {"type": "object", "required": ["day"], "properties": {"day": {"format": "date"}}}
    memory.space("chat").stream("orders").rule("*", version=1, schema=schema)
    space.stream("orders").publish({"day": "2026-03-01"}, kind="order", key="o1")
    facts = space.facts.of(user="alice")
    for number in range(6):
        facts.add(f"Alice stayed in hotel {number}.", key=f"hotel {number}")
    basis = facts.recall("Which hotel did Alice stay in?", count=6)
    for text in ("Booked.", "Booked again."):
        space.stream("answers").publish(text, kind="answer", key="alice", basis=basis)


def write_tasks(memory: Any) -> None:
    tasks = memory.space("work").tasks
    tasks.add("mow", kind="garden")
    tasks.done(tasks.claim(worker="pod-1"), "mown")
    tasks.add("paint")
    if since("0.4.0"):
        tasks.add("prune", delay_ms=YEAR_MS, priority=3, key="trees")


def write_erasure(memory: Any) -> None:
    space = memory.session(author="ada", about="mira").space("chat")
    space.put("address", "mira-secret street")
    space.facts.of(user="mira").add("The mira-secret is out.")
    space.stream("answers").publish("mira-secret answer", key="other")
    memory.erase("mira", reason="asked")
    wait_until(lambda: memory.erasures()[0]["complete"], "the erasure")


async def write_missed_erasure(store_url: str) -> dict[str, str]:
    """Take an erasure late, after its person has returned, so that its record spares new data.

    Only a shard that was restored, or a database that has failed over, gets there. So this calls
    the function that both of them call.
    """
    from crdtmem.crdt.subjects import ERASURE, SECRET_BYTES, erasure_of, record_value
    from crdtmem.runtime.subjects.copied_erasures import copy_erasures

    async with crdtmem.Memory.open(store_url, region="eu") as memory:
        space = memory.session(about="noor").space("returned")
        await space.put("old address", "noor-secret lane")
        (old,) = await memory.mentions(about="noor")
        await space.put("new address", "Harbour Road")
        record = record_value(os.urandom(SECRET_BYTES), "noor", (), "missed", "dpo", old.time_us)
        erasure = erasure_of(ERASURE + os.urandom(SECRET_BYTES).hex(), 1, record)
        assert not await copy_erasures(memory.runtime, memory.slicer, [erasure])
    return {"missed": erasure.id}


def write_turns(url: str) -> None:
    def model(_: str, question: str) -> str:
        asked = json.loads(question)
        city = asked["user"].split()[-1].rstrip(".")
        homes = [int(number) for number, text in asked["known"].items() if "lives in" in text]
        fact = {"quote": city, "text": f"The user lives in {city}.", "replaces": homes}
        return json.dumps({"facts": [fact]})

    extractor = crdtmem.ModelExtractor.using(model, "scripted")
    with crdtmem.AgentMemory(url, extractor, timeout_ms=PATIENCE_MS) as agent:
        for talk, text in (("may", "I live in Lyon."), ("june", "I moved to Graz.")):
            chat = agent.of("carol", talk)
            chat.after(f"Noted in {talk}.", chat.before(text))
            assert agent.wait_for_learning()


def write_ended_turns(url: str) -> None:
    """Write a turn that forgets a memory, a rejected turn, and a paused one."""
    with crdtmem.AgentMemory(url, space="turns", timeout_ms=PATIENCE_MS) as agent:
        chat = agent.of("dora", "may")
        chat.after("Noted.", chat.before("My locker code is 4711."))
        chat.after("Your locker code is 4711. Have a good day.", chat.before("Which code is it?"))
        with chat.turn("Forget my locker code.") as turn:
            code = id_of(url, "dora", "My locker code is 4711.")
            turn.call_tool("forget", {"memory_id": code, "request": "Forget my locker code."})
            turn.finish("I have forgotten it.")
        with agent.of("dora", "june").turn("Say something rude.") as turn:
            turn.reject()
        with agent.of("dora", "july").turn("Book the dear hotel.") as turn:
            turn.pause()


def crash_in_a_turn(url: str) -> None:
    """End the process while a guard may still reject the turn, which leaves its hold."""
    agent = crdtmem.AgentMemory(url, space="turns", timeout_ms=PATIENCE_MS)
    chat = agent.of("emil", "may")
    chat.remember("Emil keeps bees.")
    chat.remember("Emil keeps goats.")
    with chat.turn("Forget the bees. I keep hens.") as turn:
        bees = id_of(url, "emil", "Emil keeps bees.")
        turn.call_tool("forget", {"memory_id": bees, "request": "Forget the bees."})
        turn.call_tool("remember", "Emil keeps hens.")
        os._exit(0)


def id_of(url: str, user: str, text: str) -> str:
    with connect_sync(url, timeout_ms=PATIENCE_MS) as memory:
        facts = memory.space("turns").facts.of(user=user).get_all()
        return next(str(fact.id) for fact in facts if fact.text == text)


def write_settlement(url: str) -> None:
    team = crdtmem.Team("pilots", settlers=["tower"])
    with crdtmem.AgentMemory(url, team=team, timeout_ms=PATIENCE_MS) as agent:
        for author, runway in (("ann", "north"), ("ben", "north"), ("cy", "south")):
            agent.of(author=author).share(runway, topic="open runway")
        agent.of(author="tower").settle("south", topic="open runway")


def write_findings(urls: list[str]) -> None:
    for url, author, gate in (
        (urls[0], "ann", "B12"),
        (urls[1], "ben", "B12"),
        (urls[0], "cy", "A7"),
    ):
        with crdtmem.AgentMemory(url, team="scouts", timeout_ms=PATIENCE_MS) as agent:
            agent.of(author=author).share(gate, topic="gate of flight 88")


class Trip(TypedDict, total=False):
    said: Annotated[list[str], operator.add]
    results: dict[str, Any]


def write_threads(memory: Any, url: str) -> None:
    from langgraph.graph import START, StateGraph

    from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore

    alice = memory.space("facts").facts.of(user="alice")
    fact, hit = alice.search("tea").facts[0], alice.recall("tea").hits[0]
    # The fact of a hit has a context, which LangGraph cannot store before 0.5.0.
    results = {"fact": fact, "hit": hit if since("0.5.0") else replace(hit, fact=fact)}
    if since("0.3.0"):
        results["task"] = memory.space("work").tasks.list("done")[0]
        results["event"] = memory.space("chat").stream("orders").read().events[0]
    threads = {"trip": {}} | ({"once": {"store_once": True}} if since("0.5.0") else {})
    builder = StateGraph(Trip).add_node("answer", lambda _: {"said": ["ok"], "results": results})
    builder.add_edge(START, "answer")
    types = {"types": [crdtmem.Claim, *map(type, results.values())]} if since("0.3.0") else {}
    with crdtmem.Shared(url) as shared:
        CrdtStore(shared).put(("users", "ada"), "home", {"city": "Oslo"})
        for thread, options in threads.items():
            graph = builder.compile(checkpointer=CrdtSaver(shared, **types, **options))
            for text in ("one", "two"):
                graph.invoke({"said": [text * 200]}, {"configurable": {"thread_id": thread}})


def write_branches(url: str) -> None:
    """Write threads with two leaves, a join, a deletion and a second generation, and an item."""
    from langgraph.graph import START, StateGraph

    from crdtmem.integrations.langgraph import CrdtSaver, CrdtStore

    def say(saver: Any, thread: str, text: str) -> None:
        builder = StateGraph(Trip).add_node("answer", lambda _: {"said": ["ok"]})
        graph = builder.add_edge(START, "answer").compile(checkpointer=saver)
        graph.invoke({"said": [text]}, {"configurable": {"thread_id": thread}})

    with crdtmem.Shared(url) as shared, crdtmem.Shared(url) as second_worker:

        class OvertakenSaver(CrdtSaver):
            """Lets another worker run between the load of a thread and its next checkpoint."""

            def get_tuple(self, config: Any) -> Any:
                loaded = super().get_tuple(config)
                say(CrdtSaver(second_worker), config["configurable"]["thread_id"], "left")
                return loaded

        saver = CrdtSaver(shared)
        for thread in ("forked", "joined", "deleted", "reused"):
            say(saver, thread, "first")
        for thread in ("forked", "joined"):
            say(OvertakenSaver(shared), thread, "right")
        say(saver, "joined", "both")
        for thread in ("deleted", "reused"):
            saver.delete_thread(thread)
        say(saver, "reused", "anew")
        item = {"title": "Night trains", "code": "harbour"}
        CrdtStore(shared).put(("articles",), "trains", item, index=["title"])


async def write_sessions(url: str) -> None:
    from google.adk.events import Event, EventActions
    from google.genai.types import UserContent

    from crdtmem.integrations.adk import CrdtSessionService

    with crdtmem.Shared(url) as shared:
        service = CrdtSessionService(shared)
        state = {"step": 0, "user:cart": [], "app:currency": "EUR"}
        names = {"app_name": "shop", "user_id": "finn", "session_id": "may"}
        session = await service.create_session(**names, state=state)
        for step, item in enumerate(("tea", "milk"), 1):
            changes = {"step": step, "user:cart": [*session.state["user:cart"], item]}
            actions = EventActions(state_delta=changes)
            event = Event(author="user", content=UserContent(item), actions=actions)
            await service.append_event(session, event)


def before(memory: Any, other: Any, urls: list[str]) -> dict[str, str]:
    """Write while the second node is a member."""
    other.space("values").put("of the evicted", "stays")
    other.space("values").bounded_counter("stranded").mint(10)
    other.space("values").bounded_counter("stranded").consume(3)
    memory.wait_for(other.joined(), timeout_ms=PATIENCE_MS)
    wait_until(lambda: "us" in regions(memory), "the change of members")
    notes = write_datatypes(memory)
    write_policies(memory)
    write_facts(memory)
    if since("0.3.0"):
        write_erasure(memory)
    if since("0.6.0"):
        write_findings(urls)
    if since("0.8.0"):
        write_ancestors(memory)
        other.wait_for(memory.joined(), timeout_ms=PATIENCE_MS)
    memory.wait_for(other.joined(), timeout_ms=PATIENCE_MS)
    return notes


def after(memory: Any, url: str) -> None:
    """Write once the second member is evicted, behind a checkpoint."""
    wait_until(lambda: "us" not in regions(memory), "the change of members")
    if since("0.2.0"):
        memory.call("checkpoint", ())
    else:
        # Only the growth of the log starts a checkpoint.
        memory.space("values").put("filler", bytes(70_000))
        verify = [sys.executable, "-P", "-m", "crdtmem", "verify", "--json", "--node", url]
        wait_until(lambda: json.loads(subprocess.check_output(verify))["chunks"], "the checkpoint")
    if since("0.3.0"):
        write_streams(memory)
        write_tasks(memory)
    if since("0.5.0"):
        write_turns(url)
    if since("0.8.0"):
        write_ended_turns(url)
        write_settlement(url)
    memory.space("values").put("last", RELEASE)


def at_both_nodes(phase: str, urls: list[str]) -> dict[str, str] | None:
    with (
        connect_sync(urls[0], timeout_ms=PATIENCE_MS) as memory,
        connect_sync(urls[1], timeout_ms=PATIENCE_MS) as other,
    ):
        if phase == "before":
            return before(memory, other, urls)
        {"apart": write_apart, "healed": write_healed}[phase](memory, other)
        return None


def main(phase: str, url: str, *other_urls: str) -> None:
    notes = None
    match phase:
        case "missed":
            notes = asyncio.run(write_missed_erasure(url))
        case "after":
            with connect_sync(url, timeout_ms=PATIENCE_MS) as memory:
                after(memory, url)
        case "crash":
            crash_in_a_turn(url)
        case "threads":
            with connect_sync(url, timeout_ms=PATIENCE_MS) as memory:
                write_threads(memory, url)
            if since("0.8.0"):
                write_branches(url)
        case "sessions":
            asyncio.run(write_sessions(url))
        case _:
            notes = at_both_nodes(phase, [url, *other_urls])
    print(json.dumps(notes))


if __name__ == "__main__":
    main(*sys.argv[2:])
