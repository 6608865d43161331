"""Faults of the mesh: slow, lying or equally named members, missed keys, and mass restarts.

A mesh judges liveness by timely answers, so slow and lying members harm it more than dead ones. A
stutter is a series of short pauses, as in a busy event loop. A liar has the keys, and forges
messages: accusations and departures of other members, incarnation numbers that they never used, and
members that do not exist. Keys are rotated like an operator does it, step by step, with retries
until the node allows it, while a member is away.

In worlds without a mesh, these faults do what they can, or nothing. The liar's own node keeps
running honestly. Messages that only their author's key could sign are not forged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random
from typing import Any, Final

from gossip.effects import Effect
from gossip.errors import KeyringError
from gossip.mesh import Mesh
from gossip.messages import Alive, Dead, Message, Profile, Record, Stamp, Suspect
from gossip.pool.broadcast_queue import Packing
from gossip.pool.swim import Swim
from gossip.wire.keyring import Keyring
from simulations.faults.base import (
    Arguments,
    Downtime,
    Fault,
    Impairment,
    OfOneMachine,
    Shape,
    cut_off,
    later,
    machines_named,
    restart_later,
)
from simulations.mesh import address_of
from simulations.node import Machine
from simulations.world import World

LIED: Final = "a member lied"
"""The name of this rare path."""

_KEY_BYTES: Final = 32
_MOST_INVENTED: Final = 8
"""Only this many of the first lies may invent members. Each invented member has to be probed and
suspected before it is removed, one after another, and a run does not last long enough for more."""

_HIGHEST: Final = (1 << 48) - 1
_LIES: Final = ("accuse", "bury", "farewell", "raise", "relive", "move", "invent")


class Stutter(Impairment):
    """A process with a busy event loop."""

    name = "stutter"
    kind = "mesh"
    about = "a process pauses briefly, again and again, like a busy event loop"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, the length of a pause, the interval and the duration."""
        still_us = int(50_000 * 40 ** random.random())
        return {
            "machine": shape.one(random),
            "still_us": still_us,
            "every_us": still_us + int(20_000 * 50 ** random.random()),
            "for_us": shape.duration_us(random),
        }

    def begin(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Schedule the pauses."""
        still_us, every_us = int(arguments["still_us"]), int(arguments["every_us"])
        for at_us in range(0, int(arguments["for_us"]), every_us):
            later(world, at_us, machine.pause)
            later(world, at_us + still_us, machine.resume)

    def end(self, world: World, machine: Machine) -> None:
        """Continue the process."""
        machine.resume()


class MassRestart(Fault):
    """A restart of all machines."""

    name = "mass_restart"
    kind = "mesh"
    about = "all machines lose power in one moment, and start within a second"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the downtime, and the time between the first and the last start."""
        down_us = shape.duration_us(random) // 2
        return {"for_us": down_us, "apart_us": random.choice((0, 0, 50_000, 1_000_000))}

    def apply(self, world: World, arguments: Arguments) -> None:
        """Crash all machines, and schedule their starts."""
        for machine in list(world.machines.values()):
            machine.crash(silent=True)
        for number, machine in enumerate(list(world.machines.values())):
            late_us = number * int(arguments["apart_us"]) // len(world.machines)
            restart_later(world, machine, int(arguments["for_us"]) + late_us)


class Namesake(Downtime):
    """Two members with the same name."""

    name = "namesake"
    kind = "mesh"
    about = "a machine restarts under the name of another member"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the arguments, with a shorter downtime: only the name matters."""
        drawn = super().draw(random, shape)
        return {**drawn, "for_us": drawn["for_us"] // 4}

    def draw_more(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the member whose name it takes."""
        return {"of": shape.one(random)}

    def take_down(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Stop the machine, and change the name for its next start."""
        machine.stop()
        machine.name_in_mesh = str(arguments["of"])


class RotateKeys(Fault):
    """A key rotation that one member misses."""

    name = "rotate_keys"
    kind = "mesh"
    about = "a key is installed, used, and the old one removed, while a member is cut off or down"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the absent machine, whether it is down or cut off, and the times of the steps."""
        return {
            "absent": shape.one(random),
            "down": random.random() < 0.5,
            "every_us": shape.duration_us(random) // 4,
            "for_us": shape.duration_us(random),
        }

    def apply(self, world: World, arguments: Arguments) -> None:
        """Stop or cut off the absent machine, and rotate the keys on another one."""
        absent, for_us = str(arguments["absent"]), int(arguments["for_us"])
        others = [name for name in world.machines if name != absent]
        for machine in machines_named(world, absent):
            if arguments["down"]:
                machine.crash()
                restart_later(world, machine, for_us)
            else:
                cut_off(world, [absent], for_us)
        if others:
            key = world.kernel.random(f"keys/{world.kernel.now_us}").randbytes(_KEY_BYTES)
            every_us = int(arguments["every_us"])
            for number, step in enumerate((self._install, self._use, self._remove), 1):
                later(world, number * every_us, self._try, world, others[0], step, key, every_us)

    def _try(
        self, world: World, name: str, step: Callable[..., list[Effect]], key: bytes, every_us: int
    ) -> None:
        machine = world.machine(name)
        executor, node = machine.executor, machine.mesh
        if executor is None or node is None or node.ring is None:
            return
        ring, mesh = node.ring, node.mesh

        def command() -> None:
            try:
                node.command(lambda now, wall: step(mesh, ring, key, now, wall))
            except KeyringError:
                # Not yet: a live member lacks the key, as far as is known here.
                later(world, max(every_us, 500_000), self._try, world, name, step, key, every_us)
            else:
                world.sometimes(f"a key rotated: {step.__name__.strip('_')}")

        machine.fire(executor, command)

    def _install(self, mesh: Mesh, _: Keyring, key: bytes, now: int, wall: int) -> list[Effect]:
        return mesh.install_key(key, now, wall)

    def _use(self, mesh: Mesh, ring: Keyring, key: bytes, now: int, wall: int) -> list[Effect]:
        number = next((held.id for held in ring.live if held.material == key), 0)
        return mesh.use_key(number, now, wall)

    def _remove(self, mesh: Mesh, ring: Keyring, key: bytes, now: int, wall: int) -> list[Effect]:
        if ring.primary.material != key:
            raise KeyringError("another key is the primary", hint="use the new one first")
        return mesh.remove_key(ring.live[-1].id, now, wall)


class Liar(OfOneMachine):
    """A member that forges messages."""

    name = "liar"
    kind = "mesh"
    about = "a member with a key forges accusations, departures, stamps and members"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the liar, its victim, the kinds of lies, their number and interval."""
        return {
            "machine": shape.one(random),
            "victim": shape.one(random),
            "sayings": random.sample(_LIES, random.randint(1, len(_LIES))),
            "times": random.randint(1, 30),
            "every_us": int(5_000 * 100 ** random.random()),
        }

    def hit(self, world: World, machine: Machine, arguments: Arguments) -> None:
        """Schedule the lies."""
        for number in range(int(arguments["times"])):
            late_us = number * int(arguments["every_us"])
            later(world, late_us, self._lie, world, machine, number, arguments)

    def _lie(self, world: World, liar: Machine, number: int, arguments: Arguments) -> None:
        for victim in machines_named(world, arguments["victim"]):
            if liar.mesh is None or liar.paused or victim.mesh is None or victim is liar:
                return
            random = world.kernel.random(f"liar/{liar.name}/{world.kernel.now_us}/{number}")
            lie = arguments["sayings"][number % len(arguments["sayings"])]
            if lie == "invent" and number >= _MOST_INVENTED:
                continue
            world.sometimes("a member lied")
            for pool in _common(liar.mesh.mesh, victim.mesh.mesh):
                messages = _lies(str(lie), pool.me, victim.mesh.mesh.me, random)
                self._send(world, liar, pool, messages)

    def _send(self, world: World, liar: Machine, pool: Swim, messages: list[Message]) -> None:
        shared = pool._pool
        packing = Packing(pool.pool, shared.config, pool._seal.overhead)
        for packet in packing.packets(pool.me.stamp, shared.table.hash, messages):
            for name in world.machines:
                if name != liar.name:
                    world.network.send_datagram(liar.name, name, pool._seal.seal(packet))


def _common(liar: Mesh, victim: Mesh) -> Iterator[Swim]:
    """Yield the liar's pools that the victim belongs to as well."""
    if liar.me.profile.region == victim.me.profile.region:
        yield liar._local
    if liar._wide is not None and victim._wide is not None:
        yield liar._wide


def _lies(lie: str, liar: Record, victim: Record, random: Random) -> list[Message]:
    stamp = victim.stamp
    higher = victim.incarnation + random.choice((1, 3, 500, 5_000))
    match lie:
        case "accuse":
            return [Suspect(stamp, random.choice((liar.member, random.getrandbits(60) | 1)))]
        case "bury":
            said = replace(victim, incarnation=min(higher, _HIGHEST)).stamp
            return [Dead(random.choice((stamp, said)), liar.member)]
        case "farewell":
            later_life = Stamp(stamp.member, stamp.generation + random.choice((0, 1)), 0)
            return [Dead(random.choice((stamp, later_life)), stamp.member)]
        case "raise":
            return [Alive(replace(victim, incarnation=random.choice((higher, _HIGHEST))))]
        case "relive":
            generation = victim.generation + random.choice((1, 1_000))
            return [Alive(replace(victim, generation=generation, incarnation=0))]
        case "move":
            moved = replace(victim.profile, gossip_address=liar.profile.gossip_address)
            return [Alive(replace(victim, incarnation=victim.incarnation + 1, profile=moved))]
        case _:
            return [_invented_member(liar, random)]


def _invented_member(liar: Record, random: Random) -> Alive:
    """Return the announcement of a member that does not exist."""
    place = address_of(f"nobody-{random.randrange(1_000)}")
    profile = Profile("nobody", liar.profile.region, place, place)
    return Alive(Record(random.getrandbits(60) | 1, random.randint(1, 9), 0, profile))


MESH: Final[tuple[Fault, ...]] = (Stutter(), MassRestart(), Namesake(), RotateKeys(), Liar())
