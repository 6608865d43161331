"""Runs nodes of several regions in virtual time: the pool's world, with a ``Mesh`` per host."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any, cast

from gossip.config import WAN, Config
from gossip.effects import MemberChanged
from gossip.mesh import Mesh
from gossip.messages import Profile, Record, State
from gossip.pool.member_table import MemberView
from gossip.pool.swim import Swim
from gossip.wire.sealed_datagrams import Seal
from tests.gossip.inside import plain_seal
from tests.gossip.pool_world import Host, World


def mesh_of(host: Host) -> Mesh:
    """Return the node's mesh; the world drives it through the same calls as a pool."""
    return cast("Mesh", host.swim)


class NodeWorld(World):
    """A world of nodes: members 1 to 99 are in region r0, 100 to 199 in r1, and so on."""

    def __init__(
        self,
        seed: int = 0,
        *,
        wide: Config = WAN,
        seals: Callable[[int], Seal] = lambda _member: plain_seal("test"),
        **more: Any,
    ) -> None:
        super().__init__(seed, **more)
        self.wide = wide
        self.seals = seals
        self.profiles: dict[int, Profile] = {}

    def host(
        self,
        member: int,
        *,
        address: str = "",
        name: str = "",
        generation: int = 1,
        remembered: bytes = b"",
        config: Config | None = None,
        region: str = "",
    ) -> Host:
        place = address or f"10.0.{member >> 8 & 255}.{member & 255}:7946"
        seal = self.seals(member)
        ring = seal.keyring
        profile = Profile(
            name or f"node-{member}", region or f"r{member // 100}", place,
            keys=ring.ids if ring is not None else (),
        )  # fmt: skip
        mesh = Mesh(
            Record(member, generation, 0, profile), config or self.config, self.wide,
            Random(self.chance.getrandbits(64)), seal, remembered,
        )  # fmt: skip
        return Host(member, place, cast("Swim", mesh), generation, remembered=remembered)

    def begin(self, members: Sequence[int], seeds: Iterable[int] | None = None) -> None:
        """Start these nodes; each contacts the first one, or the ``seeds``."""
        given = [self.place(seed) for seed in (members[:1] if seeds is None else seeds)]
        for member in members:
            self.start(self.host(member), [one for one in given if one != self.place(member)])
            self.run(50_000)

    def place(self, member: int) -> str:
        return f"10.0.{member >> 8 & 255}.{member & 255}:7946"

    def mesh(self, member: int) -> Mesh:
        return mesh_of(self.hosts[member])

    def views(self, member: int) -> dict[int, MemberView]:
        return {view.record.member: view for view in self.mesh(member).members()}

    def complete(self) -> bool:
        """Return whether each running node lists exactly the running nodes as alive."""
        up = {host.member for host in self.running()}
        return all(
            {
                member
                for member, view in self.views(host.member).items()
                if view.state is State.ALIVE
            }
            == up - {host.member}
            for host in self.running()
        )

    def reported(self, member: int) -> dict[int, State]:
        """Return the states that result from all reported changes."""
        found: dict[int, State] = {}
        for _, change in self.hosts[member].changes:
            if change.gone:
                del found[change.record.member]
            else:
                found[change.record.member] = change.state
        return found

    def changes_of(self, member: int, about: int) -> list[MemberChanged]:
        return [change for _, change in self.hosts[member].changes if change.record.member == about]
