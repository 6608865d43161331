"""Fills a space with everything that the console has a page for."""

from __future__ import annotations

from typing import Any

from crdtmem import Policy
from crdtmem.crdt.version_vector import Observed


async def furnish(memory: Any, text: str, *labels: Any) -> None:
    """Write facts, values, files, events, tasks and conflicts, with ``text`` wherever one fits."""
    ada, bob = (
        memory.session(author=f"{name} {text}", about=text).space(*labels)
        for name in ("ada", "bob")
    )
    await ada.set_policy(Policy(quota_keys=1_000))
    await _facts(ada, bob, text)
    await _values(ada, bob, text)
    unmarked = memory.session(author=f"ada {text}").space(*labels)
    await unmarked.counter(text).increment()
    await unmarked.bounded_counter(text).mint(100)
    await unmarked.bounded_counter(text).consume(30)
    await _events(ada, bob, text)
    await _tasks(ada, text)


async def _facts(ada: Any, bob: Any, text: str) -> None:
    said = dict.fromkeys(("user", "agent", "session", "run", "source"), text)
    await ada.facts.add(text, tags=[text], metadata={text: text}, evidence=[text], **said)
    rome = await ada.facts.add(f"Lives in Rome {text}", user="eve")
    oslo = await bob.facts.add(f"Lives in Oslo {text}", user="eve")
    await bob.facts.of(user="eve").relate(oslo.id, "conflicts", rome.id, judge=text)


async def _values(ada: Any, bob: Any, text: str) -> None:
    await ada.put(text, {text: text})
    await bob.register(text).set(text, observed=Observed())
    await ada.map(text).set(text, 1)
    await bob.map(text).set(text, 2, observed=Observed())
    await ada.set(text).add(text)
    await ada.log(text).extend([text, b"\xff"])
    await ada.blob("scan").write(b"\0" * 10)
    await ada.files.write(f"notes/{text.replace('/', '')}.md", f"{text}\n")
    await ada.files.write("logo", b"\0")


async def _events(ada: Any, bob: Any, text: str) -> None:
    calls = ada.stream(text)
    basis = await ada.facts.of(user="eve").assemble("Where?", budget_tokens=200)
    call = await calls.publish({text: text}, kind="call", key=text, basis=basis)
    await bob.stream(text).publish(text, kind="approval", answers=call.dot, headers={text: text})
    await calls.publish(text.encode(), kind=text, key=text, undoes=call.dot)
    await calls.publish(text * 20, kind="call", key=text)
    group = await calls.subscribe(text, shared=True, consumer=text, max_attempts=1)
    first, *_ = await group.take()
    await group.fail(first, text, retry_ms=0)
    await group.close()


async def _tasks(ada: Any, text: str) -> None:
    for claims in (1, 3, 3, 3):
        await ada.tasks.add({text: text}, kind=text, max_claims=claims)
    await ada.tasks.release(await ada.tasks.claim(), text)
    await ada.tasks.done(await ada.tasks.claim(), text)
    await ada.tasks.claim(worker=text)
