"""The coordinator of consumer groups in Kafka's classic protocol, as a pure state machine.

Membership is soft state: it is neither stored nor replicated, and a group is forgotten with its
last member. No id of a member is given twice, so a member of a forgotten group is unknown to a
later group of that name, whatever their generations are.

Requests and responses are the bodies of the wire, and times are monotonic milliseconds. A request
that would exceed ``MOST_GROUPS`` or ``MOST_BYTES`` gets ``COORDINATOR_NOT_AVAILABLE``, upon which
clients try again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from itertools import chain, count, islice
from typing import Any, Final

from crdtmem.node.kafka.group import (
    Body,
    Group,
    GroupId,
    Member,
    Shared,
    State,
    Ticket,
    join_refusal,
)
from crdtmem.node.kafka.wire.codes import Code

__all__ = ["Coordinator", "GroupId", "Ticket"]

SESSION_MS: Final = range(6_000, 30 * 60_000 + 1)
"""The lengths that a session may have."""

MOST_REBALANCE_MS: Final = 3_600_000
"""A longer rebalance time-out counts as this one."""

MOST_PROTOCOLS: Final = 16
"""The most protocols that one member offers."""

MOST_SUBSCRIPTIONS: Final = 200_000
"""The most names of topics that are read from the metadata of one group."""

_MEMBER_BYTES: Final = 1_024
_PROTOCOL_BYTES: Final = 128
"""What a member and each of its protocols count besides their content, which may be tiny."""

_CLIENT_ID_CHARACTERS: Final = 100


class Coordinator:
    """The groups that one node coordinates.

    ``member_prefix`` is part of every id of a member, and unique to this run of this node.
    """

    def __init__(self, member_prefix: str) -> None:
        self._prefix = member_prefix
        self._numbers = count(1)
        self._shared = Shared()
        self._groups: dict[GroupId, Group] = {}

    def join(
        self,
        now_ms: int,
        ticket: Ticket,
        group: GroupId,
        version: int,
        body: Body,
        client_id: str,
        client_host: str,
    ) -> None:
        """Take a JoinGroup request. ``take_answers`` gives its response, now or later."""
        asked_id = body["member_id"]
        if code := self._check_join(group, body):
            self._shared.answers.append((ticket, join_refusal(code, asked_id)))
            return
        if group not in self._groups:
            self._groups[group] = Group(group, self._shared)
            self._shared.groups.add(group[0], 1)
        member_id = (
            asked_id or f"{client_id[:_CLIENT_ID_CHARACTERS]}-{self._prefix}-{next(self._numbers)}"
        )
        member = _member(group, member_id, body, client_id, client_host)
        self._groups[group].join(now_ms, ticket, member, asked_id, confirms_id=version >= 4)
        self._forget_if_empty(group)

    def sync(self, now_ms: int, ticket: Ticket, group: GroupId, body: Body) -> None:
        """Take a SyncGroup request. ``take_answers`` gives its response, now or later."""
        if group in self._groups:
            self._groups[group].sync(now_ms, ticket, body)
        else:
            self._shared.answers.append((ticket, {"error_code": _absent(group)}))

    def take_answers(self) -> list[tuple[Ticket, dict[str, Any]]]:
        """Return the responses that are ready, each once. Any change of a group may add some."""
        answers, self._shared.answers = self._shared.answers, []
        return answers

    def heartbeat(self, now_ms: int, group: GroupId, body: Body) -> Code:
        """Renew the session of a member, and return the code of the response."""
        if (found := self._groups.get(group)) is None:
            return _absent(group)
        code = found.hear(
            now_ms, body["member_id"], body["group_instance_id"], body["generation_id"]
        )
        return code or (Code.REBALANCE_IN_PROGRESS if found.state is State.PREPARING else Code.NONE)

    def leave(self, now_ms: int, group: GroupId, version: int, body: Body) -> dict[str, Any]:
        """Take a LeaveGroup request, and return its response."""
        if not group[1]:
            return {"error_code": Code.INVALID_GROUP_ID}
        leaving: list[tuple[str, str | None]] = [(body["member_id"], None)]
        if version >= 3:
            leaving = [(one["member_id"], one["group_instance_id"]) for one in body["members"]]
        codes = [Code.UNKNOWN_MEMBER_ID] * len(leaving)
        if group in self._groups:
            codes = self._groups[group].leave(now_ms, leaving)
            self._forget_if_empty(group)
        return {
            "error_code": Code.NONE if version >= 3 else codes[0],
            "members": [
                {"member_id": member_id, "group_instance_id": instance_id, "error_code": code}
                for (member_id, instance_id), code in zip(leaving, codes, strict=True)
            ],
        }

    def check_commit(
        self, now_ms: int, group: GroupId, generation: int, member_id: str, instance_id: str | None
    ) -> Code:
        """Return whether offsets may be committed. A commit also renews a session.

        Unlike in Kafka, a member that has its id from another node or run may commit: after a
        failover, a consumer commits what it has handled before it joins again.
        """
        giver, _, number = member_id.rpartition("-")
        if giver and number.isdecimal() and not giver.endswith(f"-{self._prefix}"):
            return Code.NONE
        found = self._groups.get(group)
        if found is None or found.state is State.EMPTY:
            return Code.NONE if generation < 0 else Code.UNKNOWN_MEMBER_ID
        code = found.hear(now_ms, member_id, instance_id, generation)
        return code or (
            Code.REBALANCE_IN_PROGRESS if found.state is State.COMPLETING else Code.NONE
        )

    def tick(self, now_ms: int, holds_joins: Callable[[GroupId], bool] = lambda _: False) -> None:
        """End the sessions and the phases of rebalances that are due, and look at no others.

        ``holds_joins`` says whether the node holds a group's JoinGroup responses back. Its members
        can then send neither SyncGroup nor Heartbeat, so their deadlines are postponed.
        """
        for group, member_id in self._shared.deadlines.take_due(now_ms):
            if self._groups[group].state is State.COMPLETING and holds_joins(group):
                self._shared.deadlines.set(group, member_id, now_ms + SESSION_MS.start)
            else:
                self._groups[group].expire(now_ms, member_id)
                self._forget_if_empty(group)

    def stand_by(self, now_ms: int, group: GroupId, is_standing_by: bool) -> None:
        """Say whether a group works elsewhere, so that its members here are assigned nothing.

        A change starts a rebalance. The flag is forgotten with the group.
        """
        if group in self._groups:
            self._groups[group].stand_by(now_ms, is_standing_by)

    def reassign(self, now_ms: int, unless_lines: int | None = None) -> None:
        """Rebalance the groups, since topics have more partitions.

        Some clients never notice new partitions by themselves, and others only after minutes.
        ``unless_lines`` spares the groups whose assignments show no lack of so many lines.
        """
        for found in self._groups.values():
            if unless_lines is None or found.lacks_lines(unless_lines):
                found.reassign(now_ms)

    def drop(self, group: GroupId) -> None:
        """Forget a group. Its requests that wait get ``NOT_COORDINATOR``."""
        if (found := self._groups.pop(group, None)) is not None:
            found.dissolve()
            self._shared.groups.add(group[0], -1)

    def groups(self) -> Collection[GroupId]:
        """Return the groups that have members, pending ones included, as a copy."""
        return dict.fromkeys(self._groups).keys()

    def describe(self, group: GroupId) -> dict[str, Any] | None:
        """Return a group as DescribeGroups shows it; ``None`` if it is unknown."""
        if (found := self._groups.get(group)) is None:
            return None
        is_stable = found.state is State.STABLE
        return self.summary(group) | {
            "error_code": Code.NONE,
            "protocol_data": found.protocol if is_stable else "",
            "members": [
                {
                    "member_id": member.member_id,
                    "group_instance_id": member.instance_id,
                    "client_id": member.client_id,
                    "client_host": member.client_host,
                    "member_metadata": member.protocols[found.protocol] if is_stable else b"",
                    "member_assignment": found.assignment_of(member) if is_stable else b"",
                }
                for member in found.members.values()
            ],
        }

    def summary(self, group: GroupId) -> dict[str, Any]:
        """Return a group as ListGroups shows it. An unknown one is an empty group of consumers."""
        found = self._groups.get(group)
        return {
            "group_id": group[1],
            "protocol_type": "consumer" if found is None else found.protocol_type,
            "group_state": (State.EMPTY if found is None else found.state).value,
        }

    def topics(self, group: GroupId) -> set[str]:
        """Return the topics to which the members of a group of consumers subscribe."""
        found = self._groups.get(group)
        if found is None or found.protocol_type != "consumer":
            return set()
        # A consumer names the same topics in each of its protocols.
        distinct = dict.fromkeys(
            next(iter(one.protocols.values())) for one in found.members.values()
        )
        return set(islice(chain.from_iterable(map(_subscribed, distinct)), MOST_SUBSCRIPTIONS))

    def _check_join(self, group: GroupId, body: Body) -> Code:
        if not group[1]:
            return Code.INVALID_GROUP_ID
        if body["session_timeout_ms"] not in SESSION_MS:
            return Code.INVALID_SESSION_TIMEOUT
        if len(body["protocols"]) > MOST_PROTOCOLS or body["group_instance_id"] == "":
            return Code.INVALID_REQUEST
        names = [one["name"] for one in body["protocols"]]
        if not (body["protocol_type"] and names and all(names)):
            return Code.INCONSISTENT_GROUP_PROTOCOL
        if group not in self._groups and not self._shared.groups.allows(group[0], 1):
            return Code.COORDINATOR_NOT_AVAILABLE
        return Code.NONE

    def _forget_if_empty(self, group: GroupId) -> None:
        if len(self._groups[group]) == 0:
            self.drop(group)


def _absent(group: GroupId) -> Code:
    """Return what a member of an unknown group is told."""
    return Code.UNKNOWN_MEMBER_ID if group[1] else Code.INVALID_GROUP_ID


def _member(group: GroupId, member_id: str, body: Body, client_id: str, client_host: str) -> Member:
    """Return the member that a JoinGroup request describes."""
    protocols = {one["name"]: bytes(one["metadata"]) for one in body["protocols"]}
    instance_id, protocol_type = body["group_instance_id"], body["protocol_type"]
    texts = *group, member_id, instance_id or "", client_id, client_host, protocol_type, *protocols
    size = _MEMBER_BYTES + sum(len(text.encode(errors="replace")) for text in texts)
    size += sum(_PROTOCOL_BYTES + len(metadata) for metadata in protocols.values())
    session_ms, rebalance_ms = body["session_timeout_ms"], body["rebalance_timeout_ms"]
    return Member(
        member_id=member_id,
        instance_id=instance_id,
        client_id=client_id,
        client_host=client_host,
        session_ms=session_ms,
        # Version 0 has no rebalance time-out.
        rebalance_ms=min(rebalance_ms, MOST_REBALANCE_MS) if rebalance_ms > 0 else session_ms,
        protocol_type=protocol_type,
        protocols=protocols,
        size=size,
    )


def _subscribed(metadata: bytes) -> Iterator[str]:
    """Yield the topics of a subscription, as far as it is well formed.

    Every version begins with its number, the number of the topics and their names.
    """
    end = 6
    for _ in range(int.from_bytes(metadata[2:6], signed=True)):
        start = end + 2
        end = start + int.from_bytes(metadata[end:start])
        if end > len(metadata):
            return
        yield metadata[start:end].decode(errors="replace")
