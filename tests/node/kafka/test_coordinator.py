"""The coordinator of consumer groups: named cases, and members that do anything in any order."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from crdtmem.node.kafka import coordinator, group
from crdtmem.node.kafka.coordinator import Coordinator, GroupId
from crdtmem.node.kafka.group import FIRST_REBALANCE_MS, NO_ASSIGNMENT
from crdtmem.node.kafka.wire.codes import Code

GROUP = ("", "workers")
SESSION = 10_000
REBALANCE = 25_000


def offer(*names: str, metadata: bytes = b"m") -> list[dict[str, Any]]:
    return [{"name": name, "metadata": metadata} for name in names]


def subscription(*topics: bytes) -> bytes:
    names = b"".join(struct.pack(">h", len(topic)) + topic for topic in topics)
    return struct.pack(">hi", 1, len(topics)) + names + struct.pack(">ii", -1, 0)


class Bench:
    """A coordinator with a clock, and the responses that it has given."""

    def __init__(self) -> None:
        self.coordinator = Coordinator("run")
        self.now = 0
        self.tickets = 0
        self.answers: dict[int, dict[str, Any]] = {}

    def answer(self, ticket: int) -> Any:
        for answered, body in self.coordinator.take_answers():
            assert answered not in self.answers
            self.answers[answered] = body
        return self.answers.get(ticket)

    def code(self, ticket: int) -> Code:
        return self.answer(ticket)["error_code"]

    def wait(self, ms: int) -> None:
        self.now += ms
        self.coordinator.tick(self.now)

    def join(self, member_id: str = "", key: GroupId = GROUP, version: int = 3, **more: Any) -> int:
        self.tickets += 1
        body = {
            "member_id": member_id,
            "group_instance_id": None,
            "session_timeout_ms": SESSION,
            "rebalance_timeout_ms": REBALANCE,
            "protocol_type": "consumer",
            "protocols": offer("range"),
        }
        self.coordinator.join(self.now, self.tickets, key, version, body | more, "app", "/host")
        return self.tickets

    def sync(
        self, member_id: str, generation: int, to: Any = (), key: GroupId = GROUP, **more: Any
    ) -> int:
        """Assign its own id to each member in ``to``."""
        self.tickets += 1
        body = {
            "member_id": member_id,
            "generation_id": generation,
            "group_instance_id": None,
            "protocol_type": None,
            "protocol_name": None,
            "assignments": [{"member_id": one, "assignment": one.encode()} for one in to],
        }
        self.coordinator.sync(self.now, self.tickets, key, body | more)
        return self.tickets

    def beat(
        self, member_id: str, generation: int, instance: str | None = None, key: GroupId = GROUP
    ) -> Code:
        body = {"member_id": member_id, "generation_id": generation, "group_instance_id": instance}
        return self.coordinator.heartbeat(self.now, key, body)

    def leave(self, member_id: str, key: GroupId = GROUP) -> Code:
        return self.coordinator.leave(self.now, key, 1, {"member_id": member_id})["error_code"]

    def commit(self, generation: int, member_id: str, instance: str | None = None) -> Code:
        return self.coordinator.check_commit(self.now, GROUP, generation, member_id, instance)

    def joined(self, *members: dict[str, Any]) -> list[str]:
        """Return the ids of members of the first generation, that of the leader first."""
        tickets = [self.join(**member) for member in members]
        self.wait(FIRST_REBALANCE_MS)
        return [self.answer(ticket)["member_id"] for ticket in tickets]

    def stable(self, *members: dict[str, Any]) -> list[str]:
        ids = self.joined(*members)
        assert not any(self.code(self.sync(member_id, 1, ids)) for member_id in ids)
        return ids

    def keep_alive(self, ms: int, generation: int, *ids: str) -> None:
        for _ in range(ms // 1_000):
            for member_id in ids:
                self.beat(member_id, generation)
            self.wait(1_000)

    def state(self, key: GroupId = GROUP) -> str:
        return self.coordinator.summary(key)["group_state"]

    def assert_nothing_is_left(self) -> None:
        shared = self.coordinator._shared
        assert not self.coordinator.groups()
        assert (shared.bytes.used, shared.groups.used, len(shared.deadlines)) == (0, 0, 0)
        assert shared.bytes.by_scope == shared.groups.by_scope == {}
        assert all(self.answer(ticket + 1) for ticket in range(self.tickets))


@pytest.fixture
def bench() -> Bench:
    return Bench()


STATIC = ({"group_instance_id": "a"}, {"group_instance_id": "b"})


def test_first_rebalance_waits_and_only_the_leader_sees_the_members(bench: Bench) -> None:
    first = bench.join()
    bench.wait(FIRST_REBALANCE_MS - 1)
    second = bench.join()
    assert bench.answer(first) is None
    bench.wait(1)
    leader, follower = bench.answer(first), bench.answer(second)
    ids = [member["member_id"] for member in leader["members"]]
    assert ids == ["app-run-1", "app-run-2"]
    assert (follower["leader"], follower["generation_id"], follower["members"]) == (ids[0], 1, [])
    waiting = bench.sync(ids[1], 1)
    assert bench.answer(waiting) is None
    assert bench.answer(bench.sync(ids[0], 1, [ids[1], "stranger"]))["assignment"] == b""
    assert bench.answer(waiting)["assignment"] == b"app-run-2"


@pytest.mark.parametrize(("partitions", "state"), [(4, "PreparingRebalance"), (8, "Stable")])
def test_reminder_rebalances_only_a_group_that_lacks_partitions(
    bench: Bench, partitions: int, state: str
) -> None:
    (leader,) = bench.joined({})
    listed = struct.pack(f">hih1si{partitions}i", 0, 1, 1, b"t", partitions, *range(partitions))
    given = [{"member_id": leader, "assignment": listed}]
    assert bench.code(bench.sync(leader, 1, assignments=given)) == Code.NONE
    bench.coordinator.reassign(bench.now, unless_lines=2)
    assert bench.state() == state


def test_from_version_4_a_member_is_pending_until_it_joins_with_its_id(bench: Bench) -> None:
    told = bench.answer(bench.join(version=4))
    assert told["error_code"] == Code.MEMBER_ID_REQUIRED
    assert (list(bench.coordinator.groups()), bench.state()) == ([GROUP], "Empty")
    assert bench.stable({"member_id": told["member_id"], "version": 4}) == [told["member_id"]]


def test_pending_member_delays_a_rebalance_until_its_session_ends(bench: Bench) -> None:
    [leader] = bench.stable({})
    bench.join(version=4)
    ticket = bench.join(leader)
    bench.wait(SESSION - 1)
    assert bench.answer(ticket) is None
    bench.wait(1)
    assert bench.answer(ticket)["generation_id"] == 2


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        ({"key": ("", "")}, Code.INVALID_GROUP_ID),
        ({"session_timeout_ms": 5_999}, Code.INVALID_SESSION_TIMEOUT),
        ({"session_timeout_ms": 1_800_001}, Code.INVALID_SESSION_TIMEOUT),
        ({"protocols": []}, Code.INCONSISTENT_GROUP_PROTOCOL),
        ({"protocol_type": ""}, Code.INCONSISTENT_GROUP_PROTOCOL),
        ({"protocols": offer(*"abcdefghijklmnopq")}, Code.INVALID_REQUEST),
        ({"group_instance_id": ""}, Code.INVALID_REQUEST),
        ({"member_id": "app-elsewhere-1"}, Code.UNKNOWN_MEMBER_ID),
        ({"member_id": "app-elsewhere-1", "group_instance_id": "a"}, Code.UNKNOWN_MEMBER_ID),
    ],
)
def test_refused_join_leaves_nothing(bench: Bench, request_: dict[str, Any], code: Code) -> None:
    assert bench.code(bench.join(**request_)) == code
    bench.assert_nothing_is_left()


def test_members_vote_among_the_protocols_that_all_support(bench: Bench) -> None:
    offers = offer("a", "b"), offer("c", "b", "a"), offer("c", "b", "a")
    [leader, *_] = bench.stable(*({"protocols": one} for one in offers))
    assert bench.answer(1)["protocol_name"] == "b"
    for ticket in (
        bench.join(protocols=offer("c")),
        bench.join(protocols=offer("b"), protocol_type="connect"),
        bench.sync(leader, 1, protocol_name="a"),
    ):
        assert bench.code(ticket) == Code.INCONSISTENT_GROUP_PROTOCOL
    assert bench.state() == "Stable"


@pytest.mark.parametrize(
    ("who", "metadata", "state"),
    [(1, b"m", "Stable"), (1, b"new", "PreparingRebalance"), (0, b"m", "PreparingRebalance")],
)
def test_only_an_unchanged_follower_rejoins_without_a_rebalance(
    bench: Bench, who: int, metadata: bytes, state: str
) -> None:
    ids = bench.stable({}, {})
    answer = bench.answer(bench.join(ids[who], protocols=offer("range", metadata=metadata)))
    assert bench.state() == state
    assert answer["generation_id"] == 1 if state == "Stable" else answer is None


def test_repeated_request_takes_the_place_of_the_one_that_waits(bench: Bench) -> None:
    leader, follower = bench.joined({}, {})
    first, second = bench.sync(follower, 1), bench.sync(follower, 1)
    assert (bench.code(first), bench.answer(second)) == (Code.REBALANCE_IN_PROGRESS, None)
    bench.sync(leader, 1)
    first, second = bench.join(leader), bench.join(leader)
    assert (bench.code(first), bench.answer(second)) == (Code.REBALANCE_IN_PROGRESS, None)


def test_follower_leads_when_the_session_of_the_leader_has_ended(bench: Bench) -> None:
    leader, follower = bench.stable({}, {})
    bench.keep_alive(SESSION, 1, follower)
    assert bench.beat(leader, 1) == Code.UNKNOWN_MEMBER_ID
    assert bench.beat(follower, 1) == Code.REBALANCE_IN_PROGRESS
    assert bench.answer(bench.join(follower))["leader"] == follower
    assert [bench.beat(follower, one) for one in (1, 2)] == [Code.ILLEGAL_GENERATION, Code.NONE]


@pytest.mark.parametrize(
    ("asked", "waited"), [(REBALANCE, REBALANCE), (-1, SESSION), (2**31 - 1, 30_000)]
)
def test_member_that_beats_but_does_not_join_is_removed(
    bench: Bench, asked: int, waited: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coordinator, "MOST_REBALANCE_MS", 30_000)
    [slow] = bench.stable({"rebalance_timeout_ms": asked})
    ticket = bench.join(rebalance_timeout_ms=1)
    bench.keep_alive(waited - 1_000, 1, slow)
    assert bench.answer(ticket) is None
    bench.keep_alive(1_000, 1, slow)
    assert len(bench.answer(ticket)["members"]) == 1


@pytest.mark.parametrize(("who", "code"), [(0, Code.REBALANCE_IN_PROGRESS), (1, Code.NONE)])
def test_member_that_beats_but_does_not_sync_is_removed(bench: Bench, who: int, code: Code) -> None:
    ids = bench.joined({}, {})
    ticket = bench.sync(ids[1 - who], 1)
    bench.keep_alive(REBALANCE, 1, *ids)
    assert bench.code(ticket) == code
    assert bench.beat(ids[who], 1) == Code.UNKNOWN_MEMBER_ID


@pytest.mark.parametrize("who", [0, 1])
def test_static_member_restarts_without_a_rebalance(bench: Bench, who: int) -> None:
    ids = bench.stable(
        STATIC[0] | {"protocols": offer("x", "y")}, STATIC[1] | {"protocols": offer("y", "x")}
    )
    protocols = offer(*["xy", "yx"][who], metadata=b"new")
    answer = bench.answer(bench.join(version=5, protocols=protocols, **STATIC[who]))
    assert (answer["generation_id"], answer["leader"], answer["members"]) == (1, ids[0], [])
    assert bench.answer(bench.sync(answer["member_id"], 1))["assignment"] == ids[who].encode()
    assert {
        bench.beat(ids[who], 1, "ab"[who]),
        bench.commit(1, ids[who], "ab"[who]),
        bench.code(bench.sync(ids[who], 1, **STATIC[who])),
        bench.code(bench.join(ids[who], **STATIC[who])),
    } == {Code.FENCED_INSTANCE_ID}
    assert bench.state() == "Stable"


def test_static_member_that_restarts_before_the_assignment_rebalances(bench: Bench) -> None:
    _, follower = bench.joined(*STATIC)
    waiting = bench.sync(follower, 1)
    bench.join(**STATIC[1])
    assert (bench.code(waiting), bench.state()) == (Code.FENCED_INSTANCE_ID, "PreparingRebalance")


def test_static_member_that_does_not_join_stays_but_does_not_lead(bench: Bench) -> None:
    absent, present = bench.stable(STATIC[0] | {"session_timeout_ms": 100_000}, STATIC[1])
    ticket = bench.join(present, protocols=offer("range", metadata=b"new"), **STATIC[1])
    bench.wait(REBALANCE)
    assert bench.answer(ticket)["leader"] == present
    assert {one["member_id"] for one in bench.answer(ticket)["members"]} == {absent, present}


def test_from_version_3_several_members_leave_at_once(bench: Bench) -> None:
    *_, dynamic = bench.stable(*STATIC, {})
    leaving = [("", "a"), (dynamic, "b"), (dynamic, None), ("", "c"), ("", None)]
    members = [{"member_id": one, "group_instance_id": instance} for one, instance in leaving]
    answer = bench.coordinator.leave(0, GROUP, 3, {"member_id": "", "members": members})
    assert answer["error_code"] == Code.NONE
    assert [one["error_code"].name for one in answer["members"]] == [
        *("NONE", "FENCED_INSTANCE_ID", "NONE", "UNKNOWN_MEMBER_ID", "UNKNOWN_MEMBER_ID")
    ]
    assert bench.state() == "PreparingRebalance"


def test_member_of_a_forgotten_group_is_unknown_to_its_successor(bench: Bench) -> None:
    [old] = bench.stable({})
    assert bench.leave(old) == Code.NONE
    bench.assert_nothing_is_left()
    for _ in range(2):
        codes = bench.beat(old, 1), bench.commit(1, old), bench.code(bench.sync(old, 1))
        assert {*codes, bench.leave(old)} == {Code.UNKNOWN_MEMBER_ID}
        bench.join()
        bench.wait(FIRST_REBALANCE_MS)


def test_commits(bench: Bench) -> None:
    assert bench.commit(-1, "") == bench.commit(7, "app-elsewhere-1") == Code.NONE
    [member] = bench.joined({})
    assert bench.commit(1, member) == Code.REBALANCE_IN_PROGRESS
    bench.sync(member, 1)
    assert bench.commit(-1, "") == bench.commit(1, "nobody") == Code.UNKNOWN_MEMBER_ID
    assert bench.commit(2, member) == Code.ILLEGAL_GENERATION
    assert bench.commit(7, "app-run-rerun-1") == Code.NONE
    bench.join()
    for _ in range(2):
        bench.wait(SESSION - 1)
        assert bench.commit(1, member) == Code.NONE


def test_members_that_stand_by_are_assigned_nothing(bench: Bench) -> None:
    bench.coordinator.stand_by(0, GROUP, True)
    [member] = bench.stable({})
    for generation, flag, given in (
        (2, True, struct.pack(">hii", 0, 0, -1)),
        (3, False, b"app-run-1"),
    ):
        bench.coordinator.stand_by(bench.now, GROUP, flag)
        assert bench.beat(member, generation - 1) == Code.REBALANCE_IN_PROGRESS
        bench.join(member)
        bench.coordinator.stand_by(bench.now, GROUP, flag)
        assert bench.answer(bench.sync(member, generation, [member]))["assignment"] == given


def test_dropped_group_sends_waiting_requests_elsewhere(bench: Bench) -> None:
    _, follower = bench.joined({}, {})
    tickets = bench.sync(follower, 1), bench.join(key=("tenant", GROUP[1]))
    for key in bench.coordinator.groups():
        bench.coordinator.drop(key)
    assert {bench.code(ticket) for ticket in tickets} == {Code.NOT_COORDINATOR}
    bench.assert_nothing_is_left()


def test_description(bench: Bench) -> None:
    assert bench.coordinator.describe(GROUP) is None
    [member] = bench.stable(STATIC[0])
    assert bench.coordinator.describe(GROUP) == {
        "error_code": Code.NONE,
        "group_id": "workers",
        "group_state": "Stable",
        "protocol_type": "consumer",
        "protocol_data": "range",
        "members": [
            {
                "member_id": member,
                "group_instance_id": "a",
                "client_id": "app",
                "client_host": "/host",
                "member_metadata": b"m",
                "member_assignment": member.encode(),
            }
        ],
    }


def test_topics_are_read_as_far_as_they_are_well_formed(bench: Bench) -> None:
    endless, negative = struct.pack(">hi", 0, 2**31 - 1), struct.pack(">hi", 0, -1)
    cut = subscription(b"c", b"cut short")[:15]
    for metadata in subscription(b"a", b"b"), cut, endless, negative, b"", b"\0\0\1":
        bench.join(protocols=offer("range", metadata=metadata))
    assert bench.coordinator.topics(GROUP) == {"a", "b", "c"}
    assert bench.coordinator.topics(("tenant", GROUP[1])) == set()


@pytest.mark.slow
def test_full_group_takes_only_those_that_it_knows(bench: Bench) -> None:
    ids = bench.stable(STATIC[0], *[{}] * (group.MOST_MEMBERS - 2))
    pending = bench.answer(bench.join(version=4))["member_id"]
    assert bench.code(bench.join()) == Code.GROUP_MAX_SIZE_REACHED
    tickets = [bench.join(pending), bench.join(**STATIC[0]), *map(bench.join, ids[1:])]
    assert {bench.answer(ticket)["generation_id"] for ticket in tickets} == {2}


@pytest.mark.parametrize(("bound", "most"), [("MOST_GROUPS", 8), ("MOST_BYTES", 8 * 102_000)])
def test_scope_has_a_share_of_each_bound(
    bound: str, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group, bound, most)
    bench, protocols = Bench(), offer("range", metadata=bytes(100_000))
    for scope, taken in ("a", 2), ("b", 2), ("", 4), ("c", 0):
        tickets = [bench.join(key=(scope, str(n)), protocols=protocols) for n in range(taken + 1)]
        assert bench.code(tickets.pop()) == Code.COORDINATOR_NOT_AVAILABLE
        assert not any(map(bench.answer, tickets))
    bench.wait(FIRST_REBALANCE_MS)
    bench.wait(SESSION)
    bench.assert_nothing_is_left()


def test_assignments_without_room_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "MOST_BYTES", 10_000)
    bench = Bench()
    leader, follower = bench.joined({}, {})
    waiting = bench.sync(follower, 1)
    ticket = bench.sync(leader, 1, assignments=[{"member_id": leader, "assignment": bytes(9_000)}])
    assert bench.code(ticket) == Code.COORDINATOR_NOT_AVAILABLE
    assert bench.code(waiting) == Code.REBALANCE_IN_PROGRESS


@dataclass
class Consumer:
    """A process that follows the protocol. ``step`` is the request that it sends or waits for."""

    key: GroupId
    version: int
    instance: str | None
    protocols: str
    member_id: str = ""
    generation: int = -1
    step: str = "join"
    ticket: int = 0
    assigns: tuple[str, ...] = ()
    assignment: bytes = b""


KEYS = st.sampled_from([GROUP, GROUP, GROUP, ("tenant", GROUP[1])])
PLACES = st.integers(0, 11)


class Consumers(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.bench = Bench()
        self.live: list[Consumer] = []
        self.standing_by: dict[GroupId, bool] = {}
        self.agreed: dict[tuple[GroupId, int], tuple[str, str]] = {}
        self.checked = 0
        self.key_of: dict[int, GroupId] = {}

    def chosen(self, place: int) -> list[Consumer]:
        return [self.live[place % len(self.live)]] if self.live else []

    def act(self, one: Consumer) -> None:
        """Send the next request, or read the response to the last one."""
        bench, named = self.bench, {"key": one.key, "group_instance_id": one.instance}
        if one.ticket:
            if (answer := bench.answer(one.ticket)) is not None:
                one.ticket = 0
                self.read(one, answer)
        elif one.step == "join":
            protocols = offer(*one.protocols)
            one.ticket = bench.join(
                one.member_id, version=one.version, protocols=protocols, **named
            )
            self.key_of[one.ticket] = one.key
            bench.coordinator.stand_by(bench.now, one.key, self.standing_by.get(one.key, False))
        elif one.step == "sync":
            one.ticket = bench.sync(one.member_id, one.generation, one.assigns, **named)
        else:
            code = bench.beat(one.member_id, one.generation, one.instance, one.key)
            self.read(one, {"error_code": code})
        self.members_of_a_generation_agree()

    def read(self, one: Consumer, answer: dict[str, Any]) -> None:
        if code := answer["error_code"]:
            assert code != Code.FENCED_INSTANCE_ID
            one.step = "join"
            if code in (Code.MEMBER_ID_REQUIRED, Code.UNKNOWN_MEMBER_ID):
                one.member_id = answer["member_id"] if code == Code.MEMBER_ID_REQUIRED else ""
        elif one.step == "join":
            assert answer["protocol_name"] in one.protocols
            one.member_id, one.generation = answer["member_id"], answer["generation_id"]
            one.assigns = tuple(member["member_id"] for member in answer["members"])
            assert bool(one.assigns) == (answer["leader"] == one.member_id)
            one.step = "sync"
        elif one.step == "sync":
            one.step, one.assignment = "beat", answer["assignment"]

    @rule(
        key=KEYS,
        version=st.sampled_from([3, 7]),
        instance=st.sampled_from([None, None, "a", "b"]),
        protocols=st.sampled_from(["x", "xy", "yx", "zyx"]),
    )
    def start(self, key: GroupId, version: int, instance: str | None, protocols: str) -> None:
        if instance:
            self.live = [one for one in self.live if (one.key, one.instance) != (key, instance)]
        self.live.append(Consumer(key, version, instance, protocols))
        self.act(self.live[-1])

    @rule(places=st.lists(PLACES, min_size=1, max_size=8))
    def some_act(self, places: list[int]) -> None:
        for place in places:
            for one in self.chosen(place):
                self.act(one)

    @rule(rounds=st.integers(1, 6), ms=st.sampled_from([0, 300, 300, 4_000]))
    def all_act(self, rounds: int, ms: int) -> None:
        for _ in range(rounds):
            for one in self.live:
                self.act(one)
            self.wait(ms)

    @rule(ms=st.sampled_from([300, SESSION, REBALANCE]))
    def wait(self, ms: int) -> None:
        self.bench.wait(ms)
        self.members_of_a_generation_agree()

    @rule(place=PLACES)
    def lose_connection(self, place: int) -> None:
        for one in self.chosen(place):
            if one.step == "join" and not one.member_id:
                continue
            one.step, one.ticket = "join", 0

    @rule(place=PLACES, leaves=st.booleans())
    def stop(self, place: int, leaves: bool) -> None:
        for one in self.chosen(place):
            self.live.remove(one)
            if leaves:
                self.bench.leave(one.member_id, one.key)

    @rule(key=KEYS, flag=st.booleans())
    def stand_by(self, key: GroupId, flag: bool) -> None:
        self.standing_by[key] = flag
        self.bench.coordinator.stand_by(self.bench.now, key, flag)

    @rule(key=KEYS)
    def drop(self, key: GroupId) -> None:
        self.bench.coordinator.drop(key)

    @invariant()
    def members_of_a_generation_agree(self) -> None:
        self.bench.answer(0)
        for ticket, answer in list(self.bench.answers.items())[self.checked :]:
            if "leader" in answer:
                told = answer["leader"], answer["protocol_name"]
                at = self.key_of[ticket], answer["generation_id"]
                assert self.agreed.setdefault(at, told) == told
        self.checked = len(self.bench.answers)
        # A group that comes back counts its generations anew.
        known = self.bench.coordinator.groups()
        self.agreed = {at: told for at, told in self.agreed.items() if at[0] in known}

    def teardown(self) -> None:
        """Those that live become stable; when they have died too, nothing is left."""
        self.all_act(rounds=(2 * REBALANCE + SESSION) // 1_000, ms=1_000)
        for one in self.live:
            assert (one.step, self.bench.state(one.key)) == ("beat", "Stable")
            assert self.bench.beat(one.member_id, one.generation, one.instance, one.key) == 0
            assert one.assignment
            assert (one.assignment == NO_ASSIGNMENT) == self.standing_by.get(one.key, False)
        self.wait(SESSION)
        self.bench.assert_nothing_is_left()


TestConsumers = Consumers.TestCase
TestConsumers.settings = settings(max_examples=3 * settings().max_examples, stateful_step_count=40)
