"""Tests the limit of unanswered requests, and its fair division between clients."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crdtmem.errors import Overloaded
from crdtmem.replication.intake import Room
from crdtmem.runtime.admission import SMALL_BYTES, AdmissionControl, Bounds, Share
from tests.support.depth import examples

BUDGET = Bounds(in_flight_operations=100, in_flight_bytes=1_000_000)


@dataclass(eq=False)
class StreamClient:
    """A client on a stream, as a face keeps it: it takes while it has room, else it waits."""

    admission: AdmissionControl
    frame_bytes: int = 1_000
    offered: int = 1 << 60
    held: deque[int] = field(default_factory=deque)
    answered: int = 0
    due: bool = False
    unread: int = 0
    gone: bool = False

    def __post_init__(self) -> None:
        self.share = self.admission.share(self)

    def resume(self) -> None:
        """Take in a later turn: see ``settle``."""
        self.due = True

    def unread_bytes(self) -> int:
        return self.unread

    def cut_off(self, reason: str) -> None:
        assert reason
        self.gone = True
        self.share.leave()

    def tell(self, done: int = 0) -> None:
        self.share.hold(len(self.held), sum(self.held), done, done * self.frame_bytes)

    def take(self, limit: int = 1 << 30) -> int:
        """Admit requests while there is room; return their number."""
        self.due = False
        taken = 0
        while self.offered and taken < limit:
            if not self.share.room_for(self.frame_bytes):
                self.share.wait(self.frame_bytes)
                return taken
            self.held.append(self.frame_bytes)
            self.offered -= 1
            taken += 1
            self.tell()
        self.share.rest()
        return taken

    def answer(self, count: int = 1) -> None:
        for _ in range(count):
            self.held.popleft()
        self.answered += count
        self.tell(count)


def settle(clients: list[StreamClient]) -> None:
    """Let everyone who was resumed go on, as the event loop would."""
    while due := [client for client in clients if client.due]:
        for client in due:
            client.take()


def test_single_client_may_use_the_whole_budget() -> None:
    admission = AdmissionControl(BUDGET)
    alone = StreamClient(admission)
    assert alone.take() == 100
    assert (admission.operations, admission.size_bytes) == (100, 100_000)
    assert admission.waiting == 1


def test_bytes_are_limited_independently_of_operations() -> None:
    admission = AdmissionControl(BUDGET)
    bulky = StreamClient(admission, frame_bytes=300_000)
    assert bulky.take() == 3
    assert admission.size_bytes == 900_000


def test_new_client_gets_its_fair_share_while_another_holds_the_budget() -> None:
    admission = AdmissionControl(BUDGET)
    flood, newcomer = StreamClient(admission), StreamClient(admission)
    flood.take()
    assert newcomer.take() == 50
    assert not flood.share.room_for(1)


def test_clients_above_their_share_shrink_to_it_while_others_wait() -> None:
    admission = AdmissionControl(BUDGET)
    clients = [StreamClient(admission) for _ in range(4)]
    for client in clients:
        client.take()
    for _ in range(200):
        longest = max(clients, key=lambda client: len(client.held))
        longest.answer()
        settle(clients)
    held = [len(client.held) for client in clients]
    assert max(held) - min(held) <= 1


def test_budget_is_divided_between_keys_and_then_between_their_clients() -> None:
    admission = AdmissionControl(BUDGET)
    many = [StreamClient(admission) for _ in range(20)]
    single = StreamClient(admission)
    for client in many:
        client.share.belong_to("busy")
    single.share.belong_to("quiet")
    for client in many:
        client.take(limit=2)
    assert single.take() == 60
    # Half of the budget is for the one key, so 20 clients have room for two operations each.
    assert not any(client.share.room_for(1_000) for client in many)
    single.answer(11)
    assert single.share.room_for(1_000)
    for client in (*many, single):
        client.share.leave()
    assert (admission.clients, admission.operations) == (0, 0)
    assert StreamClient(admission).take() == 100


def test_unused_share_is_lent_to_other_clients() -> None:
    admission = AdmissionControl(BUDGET)
    modest = StreamClient(admission, offered=5)
    floods = [StreamClient(admission) for _ in range(2)]
    clients = [modest, *floods]
    for client in clients:
        client.take()
    for _ in range(300):
        max(floods, key=lambda client: len(client.held)).answer()
        settle(clients)
    assert len(modest.held) == 5
    assert sum(len(flood.held) for flood in floods) >= 95


def test_throughput_is_shared_with_max_min_fairness() -> None:
    """A server answers in order of arrival; shares of what is held become shares of goodput."""
    admission = AdmissionControl(BUDGET)
    floods = [StreamClient(admission) for _ in range(3)]
    modest = StreamClient(admission, offered=0)
    clients = [*floods, modest]
    line: deque[StreamClient] = deque()
    asked = 0

    def take_turns() -> None:
        for client in clients:
            before = len(client.held)
            client.take()
            line.extend([client] * (len(client.held) - before))

    for turn in range(2_000):
        if turn % 10 == 0:
            modest.offered += 1
            asked += 1
        take_turns()
        for _ in range(min(5, len(line))):
            line.popleft().answer()
        if turn == 500:
            # The first came before the others, and has been above its share until now.
            before = [flood.answered for flood in floods]
    answered = [flood.answered - earlier for flood, earlier in zip(floods, before, strict=True)]
    assert asked - modest.answered <= 10
    assert max(answered) <= 1.1 * min(answered)
    assert sum(client.answered for client in clients) == 2_000 * 5


def test_small_frame_of_an_idle_client_is_always_admitted() -> None:
    admission = AdmissionControl(BUDGET)
    for _ in range(400):
        StreamClient(admission).take(limit=1)
    # Each came in by that rule or with its share: the budget is spent twice over.
    assert admission.operations == 400
    late = StreamClient(admission)
    assert late.share.room_for(SMALL_BYTES)
    assert not late.share.room_for(SMALL_BYTES + 1)
    late.take(limit=1)
    assert not late.share.room_for(1)


def test_frame_larger_than_a_share_is_admitted_from_an_idle_client() -> None:
    admission = AdmissionControl(BUDGET)
    for _ in range(10):
        StreamClient(admission, frame_bytes=90_000).take(limit=1)
    assert admission.size_bytes == 900_000
    assert admission.share().room_for(1_000_000)


def test_every_one_of_a_hundred_waiting_clients_is_resumed() -> None:
    admission = AdmissionControl(BUDGET)
    holder = StreamClient(admission, offered=100)
    holder.take()
    # Each would need more than the hard bound leaves, so all wait for the one to be answered.
    crowd = [StreamClient(admission, frame_bytes=1_900_001, offered=0) for _ in range(100)]
    for client in crowd:
        client.share.wait(900_001)
    holder.answer(100)
    resumed = 0
    while due := [client for client in crowd if client.due]:
        for client in due:
            client.take()
            resumed += 1
    assert resumed == 100
    assert admission.waiting == 0


def test_leaving_client_releases_its_share_and_waiting_clients_resume() -> None:
    admission = AdmissionControl(BUDGET)
    first, second = StreamClient(admission), StreamClient(admission)
    first.share.open_stream()
    first.take()
    second.take()
    first.share.leave()
    settle([second])
    assert len(second.held) == 100
    assert admission.streams == 0
    second.share.leave()
    assert (admission.operations, admission.size_bytes) == (0, 0)
    assert (admission.clients, admission.waiting) == (0, 0)


# ------------------------------------------------------------------ who asks once


def test_request_beyond_the_budget_is_refused_with_a_time_to_retry() -> None:
    admission = AdmissionControl(Bounds(in_flight_operations=10))
    admission.sample(0, 0)
    share = admission.share()
    for _ in range(20):
        share.ask(1)
        share.release(1)
    for _ in range(10):
        share.ask(1)
    admission.sample(1_000_000, 0)
    with pytest.raises(Overloaded) as refused:
        share.ask(1)
    # Twenty were completed in a second: half of the ten that are held take a quarter.
    assert refused.value.details["retry_after_ms"] == 250
    assert refused.value.hint
    assert admission.status()["refused"] == 1
    for _ in range(6):
        share.release(1)
    share.ask(1)


def test_budget_equals_the_work_of_a_quarter_of_a_second() -> None:
    admission = AdmissionControl(BUDGET)
    share = admission.share()
    admission.sample(0, 0)
    budgets = []
    for second, done in enumerate((200, 40, 1_000_000, 0), start=1):
        share.hold(5, 5, done)
        admission.sample(second * 1_000_000, 0)
        budgets.append(admission.operations_budget)
    # Never below an eighth, never above the setting.
    assert budgets == [50, 12, 100, 12]
    # Five of the twelve are held.
    assert StreamClient(admission).take() == 7


def test_byte_budget_follows_the_pace_and_admits_a_single_larger_frame() -> None:
    admission = AdmissionControl(Bounds())
    share = admission.share()
    admission.sample(0, 0)
    share.hold(1, 1, 1, 8_000_000)
    admission.sample(1_000_000, 0)
    assert admission.bytes_budget == 2_000_000
    share.hold(1, 1, 1, 10)
    admission.sample(2_000_000, 0)
    assert admission.bytes_budget == 256 * 1024
    share.leave()
    first, second = admission.share(), admission.share()
    assert first.room_for(8_000_000)
    first.hold(1, 8_000_000)
    assert not second.room_for(8_000_000)
    first.hold(0, 0)
    assert second.room_for(8_000_000)


def test_budget_shrinks_near_the_memory_ceiling() -> None:
    admission = AdmissionControl(Bounds(memory_bytes=1_000_000_000))
    share = admission.share()
    admission.sample(0, 0)
    budgets = []
    for second, memory in enumerate((100_000_000, 900_000_000, 999_000_000), start=1):
        share.hold(1, 1, 1, 1 << 40)
        admission.sample(second * 1_000_000, memory)
        budgets.append(admission.bytes_budget)
    # A fortieth of what is left, since what all hold may be twice the budget, times twenty.
    assert budgets == [900_000_000 // 40, 100_000_000 // 40, SMALL_BYTES]


def test_time_to_retry_is_bounded_and_has_a_default() -> None:
    admission = AdmissionControl(BUDGET)
    assert 10 <= admission.retry_after_ms() <= 1_000
    share = admission.share()
    share.hold(1_000_000, 1)
    admission.sample(0, 0)
    share.hold(1_000_000, 1, done=5)
    admission.sample(1_000_000, 0)
    assert admission.retry_after_ms() == 10_000


def test_many_single_requests_share_the_budget_up_to_the_hard_limit() -> None:
    admission = AdmissionControl(BUDGET)
    shares = [admission.share() for _ in range(300)]
    taken = 0
    for share in shares:
        try:
            share.ask(10)
            taken += 1
        except Overloaded:
            continue
    assert taken == 200


# ------------------------------------------------------------------ answers in parts


def test_streams_are_bounded_per_client_and_for_all() -> None:
    admission = AdmissionControl(Bounds(streams=3, streams_per_client=2))
    greedy, other, late = (admission.share() for _ in range(3))
    greedy.open_stream()
    greedy.open_stream()
    with pytest.raises(Overloaded, match="on this connection") as refused:
        greedy.open_stream()
    assert refused.value.details["retry_after_ms"] > 0
    other.open_stream()
    with pytest.raises(Overloaded, match="open here"):
        late.open_stream()
    greedy.close_stream()
    late.open_stream()
    assert admission.streams == 3


# ------------------------------------------------------------------ answers that are not read


def test_clients_that_read_nothing_are_disconnected_beyond_the_unread_limit() -> None:
    admission = AdmissionControl(Bounds(unread_bytes=1_000))
    small, large, reading = (StreamClient(admission) for _ in range(3))
    for client, unread in ((small, 300), (large, 600), (reading, 900)):
        client.unread = unread
        client.share.note_unread()
    assert admission.unread_bytes == 1_800
    admission.sample(0, 0)
    admission.sample(999_999, 0)
    assert not large.gone
    reading.unread = 400
    admission.sample(1_000_000, 0)
    assert (small.gone, large.gone, reading.gone) == (False, True, False)
    reading.unread = 0
    admission.sample(2_000_000, 0)
    assert not small.gone
    assert admission.unread_bytes == 300


def test_slow_reader_within_the_unread_limit_stays_connected() -> None:
    admission = AdmissionControl(Bounds(unread_bytes=1_000))
    slow = StreamClient(admission)
    slow.unread = 1_000
    slow.share.note_unread()
    for now_us in range(0, 5_000_000, 500_000):
        admission.sample(now_us, 0)
    assert not slow.gone
    slow.share.leave()
    assert admission.unread_bytes == 0


# ------------------------------------------------------------------ grants


def test_grant_is_the_number_of_operations_admitted_without_another_call() -> None:
    admission = AdmissionControl(BUDGET)
    first, second = StreamClient(admission), StreamClient(admission)
    assert first.share.grant() == 100
    first.share.hold(100, 1)
    assert first.share.grant() == 0
    assert second.share.grant() == 50
    second.share.hold(50, 1)
    assert second.share.grant() == 0
    for _ in range(300):
        other = admission.share()
        other.hold(1, 1)
    # A client that holds nothing may always ask one thing.
    assert admission.share().grant() == 1


# ------------------------------------------------------------------ memory


def test_writes_are_accepted_after_ten_seconds_between_the_water_marks() -> None:
    admission = AdmissionControl(Bounds(memory_bytes=1_000_000))
    accepted = []
    for second in range(100, 150):
        admission.sample(second * 1_000_000, 860_000 if second in (100, 108, 130) else 800_000)
        if not admission.full:
            accepted.append(second)
    assert accepted == [*range(119, 130), *range(141, 150)]


def test_writes_are_refused_above_high_water_until_below_low_water() -> None:
    admission = AdmissionControl(Bounds(memory_bytes=1_000_000))
    seen = []
    for memory in (840_000, 860_000, 800_000, 760_000, 740_000, 840_000):
        admission.sample(0, memory)
        seen.append(admission.full)
    assert seen == [False, True, True, True, False, False]
    admission.require_memory()
    admission.sample(0, 900_000)
    with pytest.raises(Overloaded) as refused:
        admission.require_memory()
    assert refused.value.details["retry_after_ms"] > 0
    assert "admission.memory_bytes" in refused.value.hint
    assert admission.status()["writes_refused"]


def test_peers_writes_wait_while_those_of_clients_are_refused() -> None:
    admission = AdmissionControl(Bounds(memory_bytes=1_000_000))
    seen = []
    for memory in (840_000, 860_000, 960_000, 860_000, 760_000, 740_000):
        admission.note_memory(memory)
        seen.append(admission.room)
    assert seen == [Room.AMPLE, Room.SHORT, Room.NONE, Room.SHORT, Room.SHORT, Room.AMPLE]


def test_what_needs_more_memory_than_is_left_is_refused() -> None:
    admission = AdmissionControl(Bounds(memory_bytes=1_000_000))
    admission.note_memory(600_000)
    admission.require_room(400_000)
    with pytest.raises(Overloaded):
        admission.require_room(400_001)


def test_writes_are_never_refused_for_memory_without_a_ceiling() -> None:
    admission = AdmissionControl(BUDGET)
    admission.sample(0, 1 << 60)
    admission.require_memory()
    admission.require_room(1 << 60)
    assert admission.status()["memory_bytes_limit"] is None


# ------------------------------------------------------------------ whatever happens

Step = tuple[int, str, int]
steps = st.lists(
    st.tuples(
        st.integers(0, 5),
        st.sampled_from(("take", "one", "answer", "all", "leave")),
        st.sampled_from((1, 5_000, 60_000, 70_000, 400_000, 1_000_000)),
    ),
    max_size=60,
)


def check(admission: AdmissionControl, clients: list[StreamClient]) -> None:
    """What must hold at any moment."""
    assert admission.operations == sum(len(client.held) for client in clients)
    assert admission.size_bytes == sum(sum(client.held) for client in clients)
    small = len(clients)
    assert admission.operations <= 2 * BUDGET.in_flight_operations + small
    assert admission.size_bytes <= 2 * BUDGET.in_flight_bytes + small * SMALL_BYTES
    for client in clients:
        share = client.share
        own = share.size_bytes + 1_000
        total = admission.size_bytes + 1_000
        # Below its share, and the hard bound not reached: never refused.
        if (
            (share.operations + 1) * len(clients) <= BUDGET.in_flight_operations
            and own * len(clients) <= BUDGET.in_flight_bytes
            and admission.operations < 2 * BUDGET.in_flight_operations
            and total <= 2 * BUDGET.in_flight_bytes
        ):
            assert share.room_for(1_000)


@settings(max_examples=examples(300))
@given(steps)
def test_totals_limits_and_shares_hold_for_random_clients(script: list[Step]) -> None:
    admission = AdmissionControl(BUDGET)
    clients = [StreamClient(admission) for _ in range(6)]
    for number, action, size in script:
        client = clients[number]
        if action in ("take", "one"):
            client.frame_bytes = size
            client.take(limit=1 if action == "one" else 1 << 30)
        elif action == "answer" and client.held:
            client.answer()
        elif action == "all":
            client.answer(len(client.held))
        elif action == "leave":
            client.share.leave()
            client.held.clear()
            clients[number] = StreamClient(admission)
        check(admission, clients)
        settle(clients)
        check(admission, clients)


@settings(max_examples=examples(200))
@given(steps)
def test_all_waiting_clients_are_served_after_all_answers(script: list[Step]) -> None:
    admission = AdmissionControl(BUDGET)
    clients = [StreamClient(admission, offered=0) for _ in range(6)]
    for number, action, size in script:
        if action in ("take", "one"):
            clients[number].frame_bytes = size
            clients[number].offered += 7
            clients[number].take()
    for _ in range(2_000):
        settle(clients)
        holding = [client for client in clients if client.held]
        if not holding:
            break
        holding[0].answer()
    assert [client.offered for client in clients] == [0] * 6
    assert admission.waiting == 0


def test_share_without_a_client_can_be_resumed() -> None:
    admission = AdmissionControl(BUDGET)
    share: Share = admission.share()
    share.wait(1)
    admission.wake()
    share.rest()
    assert admission.waiting == 0
    assert admission.clients == 0
