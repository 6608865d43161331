"""The accidents of nodes, and the administrative tasks that run at the other nodes meanwhile.

One node is disturbed at a time. Each function of ``NODE_ACCIDENTS`` leaves its node running again.
Each of ``ADMIN_TASKS`` works at the healthy regions, and gets a task that ends when the third
region is back.
"""

from __future__ import annotations

import asyncio
import dataclasses
import signal
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from random import Random
from typing import Final

from crdtmem import Committed, CrdtmemError, HistoryGap, InvalidValue, Unauthenticated
from crdtmem.api.shards.answers import own_parts
from crdtmem.cli.demo.cluster import REGIONS, until
from simulations.desk.app import SPACE, TOPICS, Desk, user_of
from simulations.desk.console import OF_CUSTOMERS, UNKNOWN_USER
from simulations.desk.holdings import answers_about, imported_rows
from simulations.desk.ledger import ErasedCustomer, Ledger, PlantedWrites
from simulations.desk.regions import PATIENCE_S, Regions
from simulations.desk.staff import Staff
from simulations.desk.threads import shows_messages, thread_path, write_thread
from simulations.errors import SafetyViolation

PLANTED_COUNT: Final = 1_000_000
"""What the author to be undone adds to the counter: more than all agents together."""

QUESTION: Final = TOPICS["budget"][0]
_AFTER_REVOCATION_S: Final = 10
"""How long a request may outlast the revocation of its key."""

_SCAN_BYTES: Final = 1_000_000
_PATIENCE_MS: Final = int(PATIENCE_S * 1_000)


@dataclass(slots=True)
class Scene:
    """The context passed to each accident (injected fault); it disturbs the node of ``region``."""

    regions: Regions
    staff: Staff
    ledger: Ledger
    chance: Random
    region: str
    down_s: float
    """How long a killed or suspended node stays away, or a scan takes on thin links."""

    @property
    def healthy_regions(self) -> list[str]:
        """The other two regions, in a random order."""
        return self.chance.sample([one for one in REGIONS if one != self.region], 2)


# ------------------------------------------------------------------ nodes


async def kill(scene: Scene) -> None:
    """Kill a node twice, and start it again on its store: first with another embedding model."""
    for model in ("hashed", "static"):
        await asyncio.sleep(scene.down_s / 4)
        await scene.regions.end(scene.region, signal.SIGKILL)
        await asyncio.sleep(scene.down_s / 4)
        scene.regions.models[scene.region] = model
        await scene.regions.start_node(scene.region)


async def suspend(scene: Scene) -> None:
    """Stop a node's process with all its connections open, and let it go on.

    Meanwhile a client publishes an event there, and repeats that at another node. That seldom
    leaves two copies, so just before, another event goes to two nodes at once.
    """
    staff, others = scene.staff, scene.healthy_regions
    async with staff.desk("admin", [scene.region, *others]) as desk:
        async with staff.desk("admin", others[:1]) as far:
            name = f"notice-{time.time_ns()}"
            await asyncio.gather(_publish_notice(desk, name), _publish_notice(far, name))
        scene.regions.send(scene.region, signal.SIGSTOP)
        publishing = asyncio.create_task(_publish_notice(desk, f"{name}-repeated"))
        await asyncio.sleep(scene.down_s)
        scene.regions.send(scene.region, signal.SIGCONT)
        await publishing


async def _publish_notice(desk: Desk, name: str) -> None:
    """Publish an event with its name as the operation id; the ledger gets the outcome."""

    async def publish() -> Committed | None:
        async with desk.session.transaction(operation_id=name) as draft:
            draft.space(SPACE).stream("calls").publish({"claim": name}, kind="notice", key="all")
        return draft.committed

    with suppress(CrdtmemError):
        await desk.track("event", publish(), user="", claim=name, kind="notice")


async def narrow(scene: Scene) -> None:
    """Send a scan to a region whose links are thin for a while, and break them halfway."""
    regions, scan = scene.regions, scene.chance.randbytes(_SCAN_BYTES)
    links = [link.streams for pair, link in regions.links.items() if scene.region in pair]
    shapes, bytes_per_s = [link.shape for link in links], int(_SCAN_BYTES / scene.down_s)
    async with (
        scene.staff.desk("admin", scene.healthy_regions[:1], _PATIENCE_MS) as desk,
        scene.staff.desk("admin", [scene.region], _PATIENCE_MS) as far,
    ):
        sent, received = (one.session.space(SPACE, "scans").blob("scan") for one in (desk, far))
        try:
            for link in links:
                thin = {"bandwidth_bytes_per_s": bytes_per_s, "buffer_bytes": bytes_per_s // 2}
                link.reshape(dataclasses.replace(link.shape, **thin))
            await desk.track("scan", sent.write(scan))
            await asyncio.sleep(scene.down_s / 2)
            for link in links:
                link.reset()
            await _catch_up(far, desk)
        finally:
            for link, shape in zip(links, shapes, strict=True):
                link.reshape(shape)
        if await far.track("scan", received.read()) != scan:
            raise SafetyViolation("links", "a scan has not arrived whole over thin links")
        await desk.track("scan", sent.delete())


async def replace(scene: Scene) -> None:
    """Lose a node with its disk, evict it, and start a successor on an empty one."""
    regions, region, other = scene.regions, scene.region, scene.healthy_regions[0]
    former = (await regions.nodes[region].status())["replica"]
    await regions.end(region, signal.SIGKILL)
    regions.lose_store(region)
    await regions.evict(former, other)
    await regions.start_node(region)
    await regions.wait_until_ready(region)
    await regions.reclaim(other)


async def restore(scene: Scene) -> None:
    """Stop a node, start it on the backup of some time ago, and evict its former id."""
    regions, region, other = scene.regions, scene.region, scene.healthy_regions[0]
    former = (await regions.nodes[region].status())["replica"]
    await regions.end(region, signal.SIGTERM)
    regions.lose_store(region)
    # The staff read the past as soon as the node is ready, so it must not build its index then.
    store = regions.nodes[region].folder / "memory.db"
    await regions.command("restore", regions.backup, store, "--index")
    await regions.start_node(region)
    await regions.wait_until_ready(region)
    await regions.evict(former, other)
    await regions.reclaim(other)


NODE_ACCIDENTS: Final[Mapping[str, Callable[[Scene], Awaitable[None]]]] = {
    "kill": kill,
    "suspend": suspend,
    "narrow": narrow,
    "replace": replace,
    "restore": restore,
}


# ------------------------------------------------------------------ administration


async def erase(scene: Scene, _: Awaitable[None]) -> None:
    """Erase a customer who asks for that in a thread.

    The first time, prefer one whose thread is old; every second time, one with planted writes.
    """
    ledger = scene.ledger
    preferred = ledger.planted[-1].users if ledger.planted and len(ledger.erased) % 2 else []
    if not ledger.erased:
        preferred = [*map(user_of, scene.staff.customers_with_thread)]

    async with scene.staff.desk("admin", scene.healthy_regions[:1], _PATIENCE_MS) as desk:

        async def idle_customer() -> str | None:
            return scene.staff.retire_idle_customer(preferred, await imported_rows(desk))

        mail = await until(idle_customer, "customer without open tickets", timeout_s=PATIENCE_S)
        erased = ErasedCustomer(mail, user_of(mail))
        await write_thread(desk, mail, 2)
        if not shows_messages(await scene.staff.open_page(desk, thread_path(mail)), mail, 2):
            raise SafetyViolation("threads", "a thread lacks its messages even before its erasure")
        await desk.track("erase", desk.memory.erase(erased.user, reason="asked by mail"))
        ledger.erased.append(erased)
        # A later write that a majority has proves that the erasure outlives this node.
        await desk.track("note", desk.space.counter("erasures").increment())
        erased.answers = await answers_about(desk, erased)
        for path in (*OF_CUSTOMERS, thread_path(mail)):
            text = await scene.staff.open_page(desk, path)
            if named := [name for name in (mail, erased.user) if name in text]:
                erased.answers[path] = named[0]
        if UNKNOWN_USER not in await scene.staff.open_page(desk, f"/users?name={erased.user}"):
            erased.answers["/users"] = erased.user


async def undo(scene: Scene, node_is_back: Awaitable[None]) -> None:
    """Let a new author write bogus facts, events and counts in one region; undo them in another."""
    staff, (here, there) = scene.staff, scene.healthy_regions
    users = [user_of(mail) for mail in scene.chance.sample(staff.customers, 5)]
    planted = PlantedWrites(f"crawler-{len(scene.ledger.planted):04}", users)
    since = datetime.now(UTC)
    await staff.create_key_for(planted.author, at=here)
    async with staff.desk(planted.author, [here]) as desk:
        scene.ledger.planted.append(planted)
        await _write_bogus_data(desk, planted)
        written = desk.memory.seen
    for region in (there, here, scene.region):
        if region == scene.region:
            await node_is_back
        async with staff.desk("admin", [region], _PATIENCE_MS) as desk:
            await desk.track("wait", desk.memory.wait_for(written, timeout_ms=_PATIENCE_MS))
            try:
                if region == there and not await staff.preview_undo(desk, planted.author, since):
                    raise SafetyViolation("undo", f"the preview lacks all of {planted.author}")
                await desk.track("undo", desk.session.undo(author=planted.author, since=since))
            except HistoryGap:
                continue  # This node was away or joined late; another one has the history.
            # A prompt's context is that of the desk's shard alone.
            planted.undone = own_parts({desk.memory.nodes.shard or 0: desk.memory.seen})
            planted.prompts = [await desk.prompt(user, QUESTION) for user in users]
            return


async def _write_bogus_data(desk: Desk, planted: PlantedWrites) -> None:
    text = f"My budget is now whatever {planted.author} asks for."
    for user in planted.users:
        space = desk.about(user)
        await desk.track("plant", space.facts.of(user=user).add(text))
        await desk.track("plant", space.stream("calls").publish(text, kind="message", key=user))
    await desk.track("plant", desk.answered.increment(PLANTED_COUNT))
    prompt = await desk.prompt(planted.users[-1], QUESTION)
    if not any(planted.author in str(fact) for fact in prompt.facts):
        raise SafetyViolation("undo", "a planted fact is in no prompt even before its undo")
    try:
        await desk.track("break rule", desk.calls.publish({"no": "claim"}, kind="call"))
    except InvalidValue:
        return
    raise SafetyViolation("events", "a call that breaks the stream's rule was accepted")


async def move_facts(scene: Scene, _: Awaitable[None]) -> None:
    """Move the desk's facts to a space for each customer; that ends once all members have them."""
    async with scene.staff.desk("admin", scene.healthy_regions[:1], _PATIENCE_MS) as desk:
        async with asyncio.timeout(3 * PATIENCE_S):
            await desk.track("move", desk.memory.move_facts(SPACE))


async def stop_worker(scene: Scene, _: Awaitable[None]) -> None:
    """Cancel a worker's waiting claim, and record whether the next task goes to a live worker."""
    kind = f"callback-{time.time_ns()}"
    async with scene.staff.desk("admin", scene.healthy_regions[:1]) as desk:
        tasks = desk.session.space("callbacks").tasks
        waiting = asyncio.create_task(tasks.claim(kinds=[kind], timeout_ms=60_000))
        await asyncio.sleep(2)
        waiting.cancel()
        await asyncio.wait([waiting])
        added = await desk.track("callback", tasks.add("call back", kind=kind))
        task = await desk.track("callback", tasks.claim(kinds=[kind], timeout_ms=5_000))
        scene.ledger.after_stopped_worker.append(task is not None)
        await desk.track("callback", tasks.done(added.id))
    await _revoke_worker(scene)


async def _revoke_worker(scene: Scene) -> None:
    """Revoke, in another region, the key of a worker that waits: it ends, and gets no task."""
    staff, (here, there), name = scene.staff, scene.healthy_regions, f"temp-{time.time_ns()}"
    await staff.create_key_for(name, at=here)
    async with staff.desk(name, [here]) as worker, staff.desk("admin", [here]) as desk:
        theirs, tasks = (one.session.space(SPACE, "callbacks").tasks for one in (worker, desk))
        waiting = asyncio.create_task(theirs.claim(kinds=[name], timeout_ms=_PATIENCE_MS))
        try:
            async with staff.desk("admin", [there]) as far:
                await _catch_up(far, desk)
                await staff.revoke_key_of(name, far)
                await _catch_up(desk, far)
            added = await desk.track("callback", tasks.add("call back", kind=name))
            await asyncio.wait([waiting], timeout=_AFTER_REVOCATION_S)
            if not waiting.done() or not isinstance(waiting.exception(), Unauthenticated):
                raise SafetyViolation("access", f"a claim outlasts its key: {waiting!r:.300}")
        finally:
            waiting.cancel()
        task = await desk.track("callback", tasks.claim(kinds=[name]))
        if task is None or task.number != 1:
            raise SafetyViolation("access", "the claim of a revoked key took a task")
        await desk.track("callback", tasks.done(added.id))


async def _catch_up(desk: Desk, other: Desk) -> None:
    """Wait until the node of a desk has all that the node of another one has now."""
    context = await other.track("wait", other.memory.joined())
    await desk.track("wait", desk.memory.wait_for(context, timeout_ms=_PATIENCE_MS))


ADMIN_TASKS: Final[tuple[Callable[[Scene, Awaitable[None]], Awaitable[None]], ...]] = (
    erase,
    undo,
    erase,
    stop_worker,
)
"""The tasks of a round, in order: an undo follows an erasure, and an erasure an undo."""
