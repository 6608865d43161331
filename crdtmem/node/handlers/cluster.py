"""Handlers of the verbs about members, the key ring, and a node's departure.

Three components know about a member: ``liveness`` whether it is alive, the membership view what it
has acknowledged, and replication whether there is a connection. These handlers combine them. Verbs
that depend on other nodes wait for them, up to ``timeout_ms``, so a script can run the steps of a
key rotation one after the other.

The actions of ``rotate``: ``install`` a key (bytes, or nil for a new one); ``use``, ``remove``,
``remove_compromised`` or ``revoke`` a key (by its id); ``exchange`` all keys (nil) for a new one,
which is sealed to each member separately.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from crdtmem.api.wire.values import require
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.version_vector import VersionVector
from crdtmem.errors import ConditionFailed, InvalidValue, NotCovered
from crdtmem.membership.members import Epoch, replica_text
from crdtmem.memory.only_copies import Inquiry, names_of, require_no_loss
from crdtmem.node.handlers.request import Handler, VerbRequest, handlers_of
from crdtmem.node.held_history import HeldHistory
from crdtmem.node.only_copies import loss_without, quarantined_writes
from crdtmem.node.peers.invitations import NewNode
from crdtmem.node.peers.keyring import describe_keys, new_key
from crdtmem.node.settings import parse_address
from crdtmem.runtime.subjects.waits import evicted_but_listed
from crdtmem.version import __version__
from gossip.driver import steady_us
from gossip.effects import Effect
from gossip.errors import GossipError
from gossip.mesh import Mesh
from gossip.messages import State
from gossip.pool.member_table import MemberView
from gossip.wire.keyring import Keyring, key_id

if TYPE_CHECKING:
    from crdtmem.node.parts import NodeParts

_POLL_S: Final = 0.05
_UINT32: Final = 1 << 32
_COORDINATE_ERROR: Final = 0.25
_ACTIONS: Final = ("install", "use", "remove", "remove_compromised", "revoke", "exchange")


def mesh_verbs(node: NodeParts) -> Mapping[str, Handler]:
    """Return the handlers, by verb."""
    return handlers_of(_MeshVerbs(node))


class _MeshVerbs:
    """The handlers, over one node."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node

    async def members(self, _: VerbRequest) -> list[dict[str, Any]]:
        await self._node.history.refresh()
        rows = members_of(self._node)
        held = held_history(self._node, rows)
        return [{**row, "history": held.of_member(int(row["replica"], 16))} for row in rows]

    async def member_changes(self, request: VerbRequest) -> None:
        queue = self._node.meshing.watch()
        try:
            await request.emit([])
            while True:
                await request.emit([await queue.get()])
        finally:
            self._node.meshing.unwatch(queue)

    def keyring(self, request: VerbRequest) -> None:
        request.set_result(ring_of(self._node))

    def invite(self, request: VerbRequest, addresses: tuple[str, ...], valid_ms: int) -> None:
        node, grant = self._node, request.grant
        connections, cluster = node.meshing.key_connections, node.memory.engine.cluster_id
        ring = node.meshing.ring
        if connections is None or ring is None or not cluster:
            raise ConditionFailed(
                "this node cannot invite: it speaks plain text, is isolated, or waits itself for "
                "its admission",
                hint="see `crdtmem doctor`",
            )
        own = node.meshing.address
        try:
            for address in addresses:
                parse_address(address)
        except ValueError as error:
            raise InvalidValue(str(error), hint="name this node's port, too") from error

        def admit(region: str, name: str) -> NewNode:
            taken = {row["node"] for row in members_of(node) if row["here"] or is_alive(row)}
            ends = ("" if number == 1 else f"-{number}" for number in count(1))
            named = (name[: 32 - len(end)] + end for end in ends)
            name = next(one for one in named if f"{region}/{one}" not in taken)
            node.audit.note("join", f"{region}/{name} by invitation", grant)("done")
            return NewNode(region, name, own)

        given_up = ring.given_up

        def is_withdrawn() -> bool:
            return not ring.given_up <= given_up or (grant is not None and grant.has_ended())

        now_s = now_us() // 1_000_000
        times_s = now_s, now_s + -(-valid_ms // 1_000)
        invited = connections.invitations.invite(
            cluster, tuple(dict.fromkeys((*addresses, own))), times_s, admit, is_withdrawn
        )
        request.set_result(
            {
                "line": invited.line(),
                "addresses": list(invited.addresses),
                "expires_us": invited.expires_s * 1_000_000,
            }
        )

    async def rotate(
        self, _: VerbRequest, action: str, key: Any, timeout_ms: int
    ) -> dict[str, Any]:
        named = type(key) is int and 0 <= key < _UINT32
        given = key is None or type(key) is bytes
        fits = {"install": given, "exchange": key is None}.get(action, named)
        require(action in _ACTIONS and fits, "the body of rotate")
        node = self._node
        if action == "exchange":
            return await self._exchange(timeout_ms)
        if action == "install":
            node.meshing.check_ring_file()
            material = new_key() if key is None else key
            _command(node, lambda mesh, now, wall: mesh.install_key(material, now, wall))
            key = key_id(material)
        elif action == "use":
            _check_holders(node, key)
            _command(node, lambda mesh, now, wall: mesh.use_key(key, now, wall))
        elif action == "revoke":
            _command(node, lambda mesh, now, wall: mesh.revoke_key(key, now, wall))
        else:
            compromised = action != "remove"
            _command(
                node,
                lambda mesh, now, wall: mesh.remove_key(key, now, wall, compromised=compromised),
            )

        def has_followed(member: MemberView) -> bool:
            held = member.record.profile.keys
            if action == "use":
                return key in held[:1]  # A member seals with its first key.
            return key in held if action == "install" else key not in held

        await wait_until(lambda: all(map(has_followed, _live(node))), timeout_ms)
        return _changed_ring(node, key)

    async def _exchange(self, timeout_ms: int, *, but: int = 0) -> dict[str, Any]:
        """Replace all keys by a new one, sealed to each member separately, except to ``but``."""
        node = self._node
        _check_identities(node, but)
        node.meshing.check_ring_file()
        trusted = node.memory.engine.epoch.identities().keys() - {but}
        awaited = {
            view.record.member: view.record.profile.name
            for view in _live(node)
            if view.record.member in trusted
        }
        material = new_key()
        key = key_id(material)
        node.meshing.exchange_ring(material)

        def lacking() -> list[str]:
            views = {view.record.member: view for view in node.meshing.views()}
            return [
                name
                for one, name in awaited.items()
                if one not in views
                or (views[one].record.profile.keys != (key,) and views[one].state != State.LEFT)
            ]

        confirmed = await wait_until(lambda: not lacking(), timeout_ms)
        # The first announcement of the new key was sealed with that key, which the other members
        # did not hold yet, so repeat it.
        node.meshing.announce()
        if not confirmed:
            raise ConditionFailed(
                f"the keys are exchanged, but not yet confirmed by {', '.join(lacking())}",
                hint="these nodes fetch the new key by themselves once they reach a member",
            )
        return _changed_ring(node, key)

    async def exclude(
        self, _: VerbRequest, replica: int, timeout_ms: int, forced: bool
    ) -> dict[str, Any]:
        node = self._node
        _check_identities(node, replica)
        if not forced:
            # An excluded node sends nothing more, and rescues nothing.
            await require_no_loss(node.memory, [replica], (), "exclusion")
        runtime, engine = node.runtime, node.memory.engine
        runtime.apply(engine.exclude(replica, runtime.steady_us()))
        if not await wait_until(lambda: replica in engine.epoch.excluded, timeout_ms):
            raise ConditionFailed("the exclusion is not durable yet", hint="see `crdtmem status`")
        return await self._exchange(timeout_ms, but=replica)

    async def leave(self, _: VerbRequest, forced: bool, timeout_ms: int) -> dict[str, Any]:
        node = self._node
        await node.history.refresh()
        # A store that fails must not keep a node from leaving by force.
        if not forced:
            await quarantined_writes(node, "leave", forced=False)
            await hand_over(node, timeout_ms, _LeavingCheck(node).obstacle)
        holders, loss = _holders(node), loss_without(node, _staying(node))
        node.stopping.set()
        return {
            "replica": node.readiness()["replica"],
            "node": _name(node),
            "holders": [f"{replica:016x}" for replica in sorted(holders)],
            "names": [node.memory.engine.epoch.name_of(replica) for replica in sorted(holders)],
            **loss.as_value(),
        }


def _staying(node: NodeParts) -> frozenset[int]:
    """Return the members that keep the data of a node that leaves: the lasting ones, if any."""
    epoch = node.memory.engine.epoch
    staying = reachable_members(node) - epoch.leaving
    return staying - epoch.short_lived or staying


class _LeavingCheck:
    """Finds what keeps a node from leaving, once the other members have its writes."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._inquiry: Inquiry | None = None

    def obstacle(self) -> str:
        """Return what the node has to wait for, or an empty text."""
        node, staying = self._node, _staying(self._node)
        epoch = node.memory.engine.epoch
        if lost := loss_without(node, staying).text:
            return f"only this node holds {lost}"
        if self._inquiry is None:
            self._inquiry = Inquiry(node.memory, of_short_lived=staying <= epoch.short_lived)
        holders = self._inquiry.answered(staying)
        if holders and not loss_without(node, holders).text:
            return ""
        return f"{names_of(staying - holders, epoch) or 'a member'} has yet to confirm its copy"


async def hand_over(node: NodeParts, timeout_ms: int, obstacle: Callable[[], str] = str) -> None:
    """Wait until every reachable member has acknowledged all that this node holds.

    That includes the transfer of this node's rights of bounded counters to one of them, which
    waits while ``obstacle`` returns a reason.

    A node that has just started reaches nobody yet, so it waits for the first member too. Raises
    ``ConditionFailed`` if there is no other member, or none was reachable within ``timeout_ms``,
    and ``NotCovered`` if the time does not suffice otherwise.
    """
    membership = node.memory.engine.membership
    if not (membership.clustered or membership.state_wait.is_waiting or reachable_members(node)):
        raise _unreachable()
    reason, has_reached = "", False

    def handed_over() -> bool:
        nonlocal reason, has_reached
        reached = reachable_members(node)
        has_reached = has_reached or bool(reached)
        engine = node.memory.engine
        if not reached or engine.replica.flight is not None or not reached <= _holders(node):
            return False
        if reason := obstacle():
            return False
        is_done, effects = engine.hand_over(reached, node.runtime.steady_us())
        node.runtime.apply(effects)
        return is_done

    is_handed_over = False
    try:
        is_handed_over = await wait_until(handed_over, timeout_ms)
    finally:
        node.memory.engine.rights.is_leaving = is_handed_over
    if not has_reached:
        raise _unreachable()
    if reason:
        raise NotCovered(
            f"this node cannot leave yet: {reason}",
            hint="allow more time for a member with history.fetch, or give that up with --force",
        )
    if not is_handed_over:
        lacking = names_of(reachable_members(node) - _holders(node), node.memory.engine.epoch)
        raise NotCovered(
            f"not yet acknowledged by: {lacking or 'any member, as none can be reached'}",
            hint="stop writes to this node, and try again: a member that has just failed counts "
            "until it is found dead; or leave without handing over: --force",
        )


def _unreachable() -> ConditionFailed:
    return ConditionFailed(
        "no other member can be reached: changes that only this node holds would be lost",
        hint="wait until a member is back, or leave without handing over: --force",
    )


async def wait_until(condition: Callable[[], bool], timeout_ms: int) -> bool:
    """Wait for a condition that other nodes bring about; return whether it holds in time."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_ms / 1_000
    while not condition():
        if loop.time() >= deadline_s:
            return False
        await asyncio.sleep(_POLL_S)
    return True


def _command(node: NodeParts, run: Callable[[Mesh, int, int], list[Effect]]) -> None:
    try:
        node.meshing.command(run)
    except GossipError as error:
        raise ConditionFailed(str(error.args[0]), hint=error.hint) from error


def _changed_ring(node: NodeParts, key: int) -> dict[str, Any]:
    """Return the ring after a change; raises ``ConditionFailed`` if the ring could not be saved."""
    if node.meshing.ring_file_error:
        raise ConditionFailed(
            f"the ring has changed, and {node.meshing.ring_file_error}",
            hint="let the node write the file, or replace it: after a restart the node knows "
            "only the keys in it",
        )
    return {**ring_of(node), "key": f"{key:08x}"}


def _check_identities(node: NodeParts, but: int) -> None:
    """Raise ``ConditionFailed`` if there is a member, except ``but``, without a known key pair."""
    if node.meshing.key_connections is None:
        raise ConditionFailed(
            "this cluster speaks plain text, and has no keys", hint="create the cluster with a key"
        )
    epoch = node.memory.engine.epoch
    known = epoch.identities().keys() | epoch.excluded.keys() | {epoch.own, but}
    lacking = [epoch.records[one] for one in sorted(epoch.present - known)]
    if lacking:
        names = ", ".join(
            f"{one.region}/{one.node or replica_text(one.replica)}" for one in lacking
        )
        raise ConditionFailed(
            f"no key can be sealed to {names}: no key pair known, as the node has not started "
            "since its upgrade",
            hint="start these nodes, or evict them; or replace the ring of every node by hand: "
            "see 'Leaked key' in the runbook",
            members=[replica_text(one.replica) for one in lacking],
        )


def _check_holders(node: NodeParts, key: int) -> None:
    """Raise ``ConditionFailed`` if a live member lacks a key of this ring."""
    ring = node.meshing.ring
    if ring is None or key not in ring.ids:
        return
    if lacking := _lacking_key(node, key):
        raise ConditionFailed(
            f"not every live member holds key {key:08x} yet: {', '.join(lacking)}",
            hint="a node that cannot write its key ring refuses the key: run `crdtmem doctor` "
            "there",
        )


# ------------------------------------------------------------------ live members


def _live(node: NodeParts) -> list[MemberView]:
    return [view for view in node.meshing.views() if view.state <= State.SUSPECT]


def _lacking_key(node: NodeParts, key: int) -> list[str]:
    """Return the names of the live members that do not hold a key."""
    return [view.record.profile.name for view in _live(node) if key not in view.record.profile.keys]


def reachable_members(node: NodeParts) -> frozenset[int]:
    """Return the other members that are alive, or have a connection with this node."""
    living = node.meshing.liveness().items()
    alive = {member for member, one in living if one.state in (State.ALIVE, State.SUSPECT)}
    engine = node.memory.engine
    return (engine.epoch.members & (alive | engine.sync.by_replica.keys())) - {engine.replica_id}


def _holders(node: NodeParts) -> set[int]:
    """Return the other members that acknowledged all that is published here."""
    engine = node.memory.engine
    vector = VersionVector(engine.state.vector)
    others = engine.epoch.members - {engine.replica_id}
    return {member for member in others if engine.epoch.lag(member, vector) == 0}


def _name(node: NodeParts) -> str:
    return f"{node.settings.region}/{node.settings.node_name}"


# ------------------------------------------------------------------ answers


def members_of(node: NodeParts) -> list[dict[str, Any]]:
    """Return one plain map per member, this node first.

    ``state`` is alive, suspect, dead or left, or unknown without any sign of the member, and
    ``since_us`` the time in it. ``heard_by`` is the way of its last sign of life (see
    ``liveness``), and ``relay`` the peer that has a connection to it if that is the way. ``member``
    tells whether it is in the membership view (see ``crdtmem evict``). ``lag`` counts the deltas
    that it has not acknowledged, as far as this node knows, and ``lag_us`` is how long it has
    lacked the oldest of them. ``equal`` compares its live entries with those of this node at the
    same version vector. ``coordinate`` is the network coordinate of another region's gateway, in
    seconds. ``model`` is that of recall. Times are microseconds; what is not known is nil.
    """
    engine, mesh = node.memory.engine, node.meshing.mesh
    own, epoch = engine.replica_id, engine.epoch
    sessions = {info.replica: info for info in engine.sync.info() if info.replica}
    vector, equal = VersionVector(engine.state.vector), engine.sync.equal_states()
    views = {view.record.member: view for view in node.meshing.views()}
    living = node.meshing.liveness()
    rows = [_own_row(node, mesh)]
    known = (epoch.members | views.keys()) - evicted_but_listed(engine)
    for replica in sorted(known - {own}, key=lambda one: _order(one, views, epoch.region_of)):
        view, connection = views.get(replica), sessions.get(replica)
        row = _row_of(replica, view, mesh)
        state, row["since_us"], heard_by, relay = living[replica]
        row["state"] = "unknown" if state is None else state.name.lower()
        row["heard_by"], row["relay"] = heard_by or None, f"{relay:016x}" if relay else None
        row["degraded"] |= view is not None and view.state != state
        if state is State.ALIVE and replica in node.health.links.hearsay.suspect_us:
            row["state"], row["since_us"] = "suspect", node.health.links.hearsay.suspect_us[replica]
        if view is None:
            row["region"] = epoch.region_of(replica) if replica in epoch.members else ""
            row["node"] = epoch.name_of(replica)
            if connection is not None:
                row["node"] = f"{connection.region}/{connection.node}"
        if connection is not None and row["round_trip_us"] is None:
            row["round_trip_us"] = connection.round_trip_us
            row["clock_offset_us"] = connection.clock_offset_us
        row["member"] = replica in epoch.members
        row["short_lived"] = _is_short_lived(node, replica)
        row["away"] = replica in epoch.away
        row["lag"] = epoch.lag(replica, vector) if row["member"] else None
        row["lag_us"] = node.health.lag_us(replica) if row["member"] else None
        row["equal"] = equal.get(replica)
        row["stream"] = connection is not None
        # The members whose promise its eviction still needs; nil if no eviction is under way.
        awaited = engine.membership.evictions.awaited(epoch, replica)
        row["eviction_awaits"] = None if awaited is None else [f"{one:016x}" for one in awaited]
        rows.append(row)
    _mark_replaced(rows, epoch)
    return rows


def _mark_replaced(rows: list[dict[str, Any]], epoch: Epoch) -> None:
    """Link members that have the same name.

    A node that starts on an empty disk is a new member, and its former member remains. The former
    is ``replaced_by`` the live member, which ``replaces`` all of its name, also evicted ones.
    """
    living = {row["node"]: row for row in rows if row["member"] and is_alive(row)}
    for row in rows:
        if row["member"] and not is_alive(row) and row["node"] in living:
            row["replaced_by"] = living[row["node"]]["replica"]
    nodes = {epoch.records[one].node for one in epoch.members}
    nodes |= {name.partition("/")[2] for name in living}
    for replica in [one for one, member in epoch.records.items() if member.node in nodes]:
        successor = living.get(epoch.name_of(replica))
        if successor is not None and successor["replica"] != f"{replica:016x}":
            successor["replaces"].append(f"{replica:016x}")


def is_alive(row: dict[str, Any]) -> bool:
    """Return whether the member of a row of ``members_of`` may still answer."""
    return row["stream"] or row["state"] in ("alive", "suspect")


def held_history(node: NodeParts, rows: list[dict[str, Any]]) -> HeldHistory:
    """Return the history of the members among rows of ``members_of``.

    A member that does not answer now, or is being evicted, is no holder.
    """
    present = {
        int(row["replica"], 16): row["here"] or (is_alive(row) and row["eviction_awaits"] is None)
        for row in rows
        if row["member"] or row["here"]
    }
    return HeldHistory(node, present)


def _order(replica: int, views: Mapping[int, MemberView], region_of: Any) -> tuple[str, str, int]:
    view = views.get(replica)
    if view is None:
        return (str(region_of(replica)), "", replica)
    return (view.record.profile.region, view.record.profile.name, replica)


def _own_row(node: NodeParts, mesh: Mesh | None) -> dict[str, Any]:
    engine, meshing = node.memory.engine, node.meshing
    row = _row_of(engine.replica_id, None, mesh)
    row |= {
        "node": _name(node),
        "region": node.settings.region,
        "state": "alive",
        "here": True,
        "address": node.meshing.address,
        "version": __version__,
        "model": meshing.model,
        "keys": [] if meshing.ring is None else [f"{one:08x}" for one in meshing.ring.ids],
        "member": engine.epoch.is_member,
        "short_lived": _is_short_lived(node, engine.replica_id),
        "away": False,
        "lag": 0,
        "lag_us": 0,
        "gateway": _gateway(mesh, node.settings.region, engine.replica_id),
    }
    return row


def _is_short_lived(node: NodeParts, replica: int) -> bool:
    """Return whether a replica was admitted as short-lived, whatever its settings say now."""
    record = node.memory.engine.epoch.records.get(replica)
    return record is not None and record.is_short_lived


def _row_of(replica: int, view: MemberView | None, mesh: Mesh | None) -> dict[str, Any]:
    """Return a member's row, with what the mesh knows of it, and defaults for all other fields."""
    row: dict[str, Any] = {
        "node": "",
        "replica": f"{replica:016x}",
        "region": "",
        "state": "unknown",
        "here": False,
        "member": False,
        "lag": None,
        "lag_us": None,
        "equal": None,
        "stream": False,
        "gateway": None,
        "address": "",
        "version": "",
        "model": "",
        "round_trip_us": None,
        "clock_offset_us": None,
        "since_us": None,
        "heard_us": None,
        "heard_by": None,
        "relay": None,
        "degraded": False,
        "damped": False,
        "coordinate": None,
        "keys": [],
        "eviction_awaits": None,
        "replaced_by": None,
        "replaces": [],
    }
    if view is not None:
        profile, now_us = view.record.profile, steady_us()
        heard_us = view.last_heard_us
        row |= {
            "node": profile.name,
            "region": profile.region,
            "gateway": _gateway(mesh, profile.region, replica),
            "address": profile.stream_address,
            "version": profile.software,
            "model": profile.extra.partition(b"\0")[0].decode(errors="replace"),
            "round_trip_us": view.round_trip_us,
            "clock_offset_us": view.clock_offset_us,
            "heard_us": None if heard_us is None else max(0, now_us - heard_us),
            "degraded": view.degraded,
            "damped": view.damped,
            "coordinate": _coordinate(view),
            "keys": [f"{one:08x}" for one in profile.keys],
        }
    return row


def _coordinate(view: MemberView) -> list[float] | None:
    """Return the vector and the height of a gateway's coordinate, once its error is small."""
    place = view.coordinate
    # Coordinates compare only within one pool, and only the wide-area pool spans regions.
    if place is None or view.tier != "wide" or place.error > _COORDINATE_ERROR:
        return None
    return [*place.vector, place.height]


def _gateway(mesh: Mesh | None, region: str, replica: int) -> str | None:
    elected = () if mesh is None else mesh.gateways(region)
    for place, name in enumerate(("active", "warm")):
        if elected[place : place + 1] == (replica,):
            return name
    return None


def ring_of(node: NodeParts) -> dict[str, Any]:
    """Return the ids of the ring's keys, and which members hold and use each; never the keys.

    ``missing`` names the live members that do not hold a key, ``sealing`` those that seal with it.
    Keys in ``removed`` still open connections until ``until_us``.
    """
    ring: Keyring | None = node.meshing.ring
    views = _live(node)
    known: dict[str, Any] = {"keys": []} if ring is None else describe_keys(ring)
    for row in known["keys"]:
        number = int(row["key"], 16)
        row["missing"] = _lacking_key(node, number)
        row["sealing"] = [
            *([_name(node)] if row["primary"] else []),
            *(
                view.record.profile.name
                for view in views
                if view.record.profile.keys[:1] == (number,)
            ),
        ]
    return {"sealed": ring is not None, "members": len(views) + 1, **known}


def mesh_status(node: NodeParts) -> dict[str, Any]:
    """Return the state of the mesh: the field ``mesh`` of ``crdtmem status --json``."""
    mesh, driver = node.meshing.mesh, node.meshing.driver
    living = node.meshing.liveness().values()
    states = [one.state.name.lower() for one in living if one.state is not None]
    status: dict[str, Any] = {
        "sealed": node.meshing.ring is not None,
        "running": driver is not None and not driver.closed,
        "states": {state.name.lower(): states.count(state.name.lower()) for state in State},
        "gateway": _gateway(mesh, node.settings.region, node.memory.replica_id),
        "lag_us": 0 if driver is None else driver.lag_us,
        "lag_maximum_us": 0 if driver is None else driver.lag_maximum_us,
        "counters": {},
    }
    if mesh is not None and driver is not None:
        status["counters"] = {
            "pools": {tag: counters.as_value() for tag, counters in mesh.pool_counters().items()},
            "mesh": dict(mesh.counters),
            "transport": dict(driver.transport.counters),
            "driver": dict(driver.counters),
        }
    return status
