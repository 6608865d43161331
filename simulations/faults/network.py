"""Faults of the network: cuts of many shapes, and slow, narrow or damaging links.

Systems fail less in clean partitions than with links that work one way, nodes that see both halves,
or paths that flap. A cut is a list of pairs of machines. Every other fault sets attributes of some
links for a while.

When a cut ends, streams deliver the data that they held back, in order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import Any, Final

from crdtmem.testing.world.network import Link
from simulations.errors import BadPlan
from simulations.faults.base import Arguments, Fault, Lasting, Shape, later
from simulations.world import SECOND, World

_LEAST_FLAP_US: Final = 100_000
_KIB: Final = 1_024
_PROBABILITIES: Final = ("loss", "corrupt", "duplicate", "replay", "reorder")
_UNITS: Final = {
    "latency_ms": ("latency_us", 1_000),
    "jitter_ms": ("jitter_us", 1_000),
    "kib_per_s": ("bytes_per_s", _KIB),
}


def _pairs(world: World, arguments: Arguments) -> list[tuple[str, str]]:
    """Return the directed pairs of a fault, without machines that do not exist."""
    known = world.machines
    return [(a, b) for a, b in arguments["pairs"] if a in known and b in known and a != b]


def _between(here: Iterable[str], there: Iterable[str], *, both: bool = True) -> list[list[str]]:
    there = list(there)
    pairs = [[a, b] for a in here for b in there if a != b]
    return pairs + [[b, a] for a, b in pairs] if both else pairs


def _halves(random: Random, shape: Shape) -> tuple[list[str], list[str]]:
    shuffled = random.sample(shape.machines, len(shape.machines))
    middle = random.randint(1, max(1, len(shuffled) - 1))
    return shuffled[:middle], shuffled[middle:]


def _split(random: Random, shape: Shape) -> list[list[str]]:
    return _between(*_halves(random, shape))


def _one_way(random: Random, shape: Shape) -> list[list[str]]:
    return _between(*_halves(random, shape), both=False)


def _isolate(random: Random, shape: Shape) -> list[list[str]]:
    return _between([shape.one(random)], shape.machines)


def _overlap(random: Random, shape: Shape) -> list[list[str]]:
    """Place the machines on a circle, and cut each from those on the far side."""
    around = random.sample(shape.machines, len(shape.machines))
    count = len(around)
    # Each machine keeps its neighbours on the circle: with itself, they are just a majority.
    reach = (count + 2) // 4
    return [
        [around[a], around[b]]
        for a in range(count)
        for b in range(count)
        if min((a - b) % count, (b - a) % count) > reach
    ]


def _bridge(random: Random, shape: Shape) -> list[list[str]]:
    """Draw two halves, and the machine that reaches both."""
    left, right = _halves(random, shape)
    return _between(left[1:], right) if len(left) > 1 else _between(left, right[1:])


class Cut(Lasting):
    """A fault that blocks traffic for a while; ``pairs`` draws the (sender, receiver) pairs."""

    kind = "network"

    def __init__(
        self, name: str, about: str, pairs: Callable[[Random, Shape], list[list[str]]]
    ) -> None:
        self.name = name
        self.about = about
        self.pairs = pairs

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the pairs and the duration."""
        return {"pairs": self.pairs(random, shape), "for_us": shape.duration_us(random)}

    def strike(self, world: World, arguments: Arguments) -> None:
        """Cut the links."""
        for a, b in _pairs(world, arguments):
            world.network.cut([a], [b], one_way=True)

    def lift(self, world: World, arguments: Arguments) -> None:
        """Heal the links."""
        for a, b in _pairs(world, arguments):
            world.network.link(a, b).cut = False
            world.note("heal", a, b)
        world.network.flush()


class Flap(Cut):
    """A repeated cut."""

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the halves, the duration and the interval."""
        for_us = shape.duration_us(random)
        return {
            "pairs": self.pairs(random, shape),
            "for_us": for_us,
            "every_us": max(_LEAST_FLAP_US, for_us // random.randint(2, 12)),
        }

    def apply(self, world: World, arguments: Arguments) -> None:
        """Cut and heal by turns. Ends healed."""
        every_us, for_us = int(arguments["every_us"]), int(arguments["for_us"])
        for number, at_us in enumerate(range(0, for_us, every_us)):
            turn = self.lift if number % 2 else self.strike
            later(world, at_us, turn, world, arguments)
        world.kernel.after(for_us, self.lift, world, arguments)


class Reset(Fault):
    """Broken streams."""

    name = "reset"
    kind = "network"
    about = "open streams between some machines break"

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machines."""
        return {"pairs": _between(*_halves(random, shape))}

    def apply(self, world: World, arguments: Arguments) -> None:
        """Break the open streams."""
        for a, b in _pairs(world, arguments):
            world.network.break_streams(a, b)


class Impaired(Lasting):
    """A fault that degrades some links for a while, for example by latency or packet loss.

    Each link attribute is given as a fixed value, or as two bounds between which it is drawn.
    """

    kind = "network"

    def __init__(self, name: str, about: str, **attributes: tuple[float, float] | bool) -> None:
        self.name = name
        self.about = about
        self.attributes = attributes

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the attributes, the links and the duration."""
        drawn = {
            name: _draw_log_uniform(random, *bounds)
            for name, bounds in self.attributes.items()
            if isinstance(bounds, tuple)
        }
        here, there = _halves(random, shape)
        everywhere = random.random() < 0.4
        pairs = _between(shape.machines, shape.machines, both=False)
        if not everywhere:
            pairs = _between(here, there, both=random.random() < 0.6)
        return {"pairs": pairs, "for_us": shape.duration_us(random), **drawn}

    def strike(self, world: World, arguments: Arguments) -> None:
        """Impair the links."""
        for a, b in _pairs(world, arguments):
            link = world.network.link(a, b)
            for name, value in self.attributes.items():
                setattr(link, name, arguments.get(name, value))
            world.note(self.name, a, b)

    def lift(self, world: World, arguments: Arguments) -> None:
        """Restore the attributes."""
        for a, b in _pairs(world, arguments):
            link = world.network.link(a, b)
            clean = _clean(world, a, b)
            for name in self.attributes:
                setattr(link, name, clean[name])
            world.note(f"{self.name} over", a, b)
        world.network.flush()


class Clog(Impaired):
    """Links that hold everything back, and then deliver it at once."""

    def strike(self, world: World, arguments: Arguments) -> None:
        """Hold everything back until the fault ends."""
        until_us = world.kernel.now_us + int(arguments["for_us"])
        super().strike(world, {**arguments, "clogged_until_us": until_us})


class Thin(Impaired):
    """All links to a machine share one thin line, and so do all links from it."""

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machine, the rate and the duration."""
        pairs = _between([shape.one(random)], shape.machines)
        return {**super().draw(random, shape), "pairs": pairs}

    def strike(self, world: World, arguments: Arguments) -> None:
        """Narrow the links; the first pair begins at the machine."""
        super().strike(world, arguments)
        lines: dict[bool, Link] = {}
        for a, b in _pairs(world, arguments):
            link = world.network.link(a, b)
            link.shared = lines.setdefault(a == arguments["pairs"][0][0], link)


class Routers(Impaired):
    """Machines that can only dial out. The first machine stays reachable."""

    def draw(self, random: Random, shape: Shape) -> dict[str, Any]:
        """Draw the machines and the duration."""
        hidden = [name for name in shape.machines[1:] if random.random() < 0.6]
        pairs = _between(shape.machines, hidden, both=False)
        return {"pairs": pairs, "for_us": shape.duration_us(random)}


def _draw_log_uniform(random: Random, low: float, high: float) -> float:
    """Draw from a log-uniform distribution; the result is an integer if ``low`` is one."""
    drawn = low * (high / low) ** random.random()
    return int(drawn) if isinstance(low, int) else round(drawn, 5)


NETWORK: Final[tuple[Fault, ...]] = (
    Cut("split", "two halves of the cluster cannot reach each other", _split),
    Cut("one_way", "one half hears the other, but not the other way round", _one_way),
    Cut("isolate", "one machine is cut off", _isolate),
    Cut("overlap", "each machine reaches a majority, but every machine a different one", _overlap),
    Cut("bridge", "two halves are connected through one machine only", _bridge),
    Flap("flap", "a cut comes and goes many times", _split),
    Reset(),
    Impaired("loss", "up to 30 % of all pieces are lost", loss=(0.005, 0.3)),
    Impaired("bursts", "losses come in bursts", burst=(0.01, 0.2), burst_loss=(0.3, 0.95)),
    Impaired("corrupt", "single bits flip", corrupt=(0.001, 0.05)),
    Impaired("duplicate", "pieces arrive twice", duplicate=(0.001, 0.1)),
    Impaired("replay", "old pieces arrive again", replay=(0.001, 0.05)),
    Impaired(
        "reorder",
        "datagrams overtake each other, and streams become uneven",
        reorder=(0.05, 0.9),
        jitter_us=(10_000, 500_000),
    ),
    Impaired(
        "narrow",
        "links carry a few kilobytes a second, so that queues overflow",
        bytes_per_s=(4_000, 1_000_000),
    ),
    Impaired("delay", "messages take up to seconds", latency_us=(100_000, 3_000_000)),
    Clog("clog", "pieces are held back and arrive all at once", clogged_until_us=True),
    Impaired("datagrams_only", "datagrams pass, streams do not", streams=False),
    Impaired("streams_only", "streams pass, datagrams do not", datagrams=False),
    Impaired("mtu", "datagrams over a few hundred bytes vanish", mtu_bytes=(100, 1_200)),
)

ACCESS_LINES: Final[tuple[Fault, ...]] = (
    Thin(
        "thin", "a machine has one thin line for all its links",
        bytes_per_s=(16_000, 250_000), shared=False,
    ),
    Routers("routers", "machines behind routers can only dial out", inward=False),
)  # fmt: skip
"""Faults of the plans with large values."""


def _clean(world: World, here: str, there: str) -> dict[str, Any]:
    """Return the attributes of a link without faults."""
    fresh = world.network.clean_link(here, there)
    return {name: getattr(fresh, name) for name in Link.__slots__}


def clean_links(world: World) -> None:
    """End all faults of all links."""
    for (here, there), link in world.network.links.items():
        for name, value in _clean(world, here, there).items():
            if name not in {"random", "free_at_us", "bursting", "datagram_us", "carried_bytes"}:
                setattr(link, name, value)
        link.free_at_us = min(link.free_at_us, world.kernel.now_us)
    world.network.flush()


def spoil(link: Link, wrong: Mapping[str, float], now_us: int) -> None:
    """Impair a link, with the arguments of ``Stage.links``. Raises ``BadPlan``."""
    for name, value in wrong.items():
        if name in _PROBABILITIES:
            setattr(link, name, value)
        elif name in _UNITS:
            attribute, factor = _UNITS[name]
            setattr(link, attribute, int(value * factor))
        elif name == "clog_s":
            link.clogged_until_us = now_us + int(value * SECOND)
        else:
            raise BadPlan(f"links have no impairment {name}")
