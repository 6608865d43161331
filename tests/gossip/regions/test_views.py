"""Views of regions: changes since a number add up to the whole, and never go back."""

from __future__ import annotations

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from gossip.messages import Profile, Record, Stamp, State
from gossip.regions.region_table import REPEAT_US, Regions
from gossip.regions.views import RegionView, view_hash
from gossip.wire.frames import Announcement, View, ViewRequest

SECOND = 1_000_000
ANN = Stamp(1, 4, 0)
BOB = Stamp(2, 9, 0)


def record(member: int, generation: int = 1, incarnation: int = 0, region: str = "eu") -> Record:
    profile = Profile(f"n{member}", region, f"10.0.0.{member}:7")
    return Record(member, generation, incarnation, profile)


def rows(view: RegionView) -> dict[int, tuple[Record, State]]:
    return {row.record.member: (row.record, row.state) for row in view}


def catch_up(follower: RegionView, author: RegionView, who: Stamp = ANN) -> View | None:
    request = follower.wants(author.announce(who))
    if request is None:
        return None
    answer = author.answer(request, who)
    follower.follow(answer, room=1_000, now_us=0)
    return answer


steps = st.lists(
    st.one_of(
        st.tuples(st.integers(1, 8), st.integers(1, 3), st.sampled_from(list(State))),
        st.tuples(st.just("gone"), st.integers(1, 8)),
        st.just("follow"),
        st.just("another follows"),
    ),
    max_size=40,
)


@given(steps)
def test_follower_has_same_rows_as_author(happens: list[object]) -> None:
    author, follower, second = (RegionView("eu") for _ in range(3))
    held: dict[int, tuple[Record, State]] = {}
    said: dict[int, tuple[int, int, bool]] = {}
    for step in happens:
        if step == "follow":
            catch_up(follower, author)
        elif step == "another follows":
            # Second hand: the follower is an author itself.
            catch_up(second, follower, BOB)
        elif isinstance(step, tuple) and step[0] == "gone":
            held.pop(step[1], None)
            author.replace(held.values())
        elif isinstance(step, tuple):
            member, word, state = step
            # Generations and numbers only rise, also of those that were not listed for a while.
            life, last, left = said.get(member, (1, 0, False))
            if left:
                life, last = life + 1, 0
            said[member] = (life, max(word, last), state is State.LEFT)
            held[member] = (record(member, *said[member][:2]), state)
            author.replace(held.values())
        assert author.hash == view_hash(rows(author).values())
    catch_up(follower, author)
    catch_up(second, follower, BOB)
    assert rows(author) == held
    assert rows(follower) == held
    assert rows(second) == held
    assert follower.wants(author.announce(ANN)) is None


def test_follower_fetches_only_changes() -> None:
    author, follower = RegionView("eu"), RegionView("eu")
    entries = {member: (record(member), State.ALIVE) for member in range(1, 101)}
    author.replace(entries.values())
    first = catch_up(follower, author)
    assert first is not None
    assert first.since == 0
    assert len(first.entries) == 100
    entries[7] = (record(7), State.DEAD)
    del entries[9]
    author.replace(entries.values())
    second = catch_up(follower, author)
    assert second is not None
    assert second.since == first.number
    assert [entry[0].member for entry in second.entries] == [7]
    assert second.gone == (9,)


def test_follower_fetches_nothing_from_new_author_with_equal_view() -> None:
    ann, bob, follower = RegionView("eu"), RegionView("eu"), RegionView("eu")
    for author in (ann, bob):
        author.replace([(record(1), State.ALIVE), (record(2), State.ALIVE)])
    catch_up(follower, ann)
    assert follower.wants(bob.announce(BOB)) is None
    bob.replace([(record(1), State.ALIVE), (record(2), State.DEAD)])
    answer = catch_up(follower, bob, BOB)
    assert answer is not None
    assert answer.since == 1, "it is followed from there on"
    assert rows(follower) == rows(bob)


def test_follower_fetches_full_view_after_author_restarts() -> None:
    author, follower = RegionView("eu"), RegionView("eu")
    author.replace([(record(1), State.ALIVE), (record(2), State.ALIVE)])
    catch_up(follower, author)
    again = RegionView("eu")
    again.replace([(record(1, 2), State.ALIVE)])
    answer = catch_up(follower, again, ANN._replace(generation=5))
    assert answer is not None
    assert answer.since == 0
    assert set(rows(follower)) == {1, 2}, "the author may be about to meet it again"
    assert follower.sweep(121 * SECOND) == {2}
    assert rows(follower) == rows(again)
    assert follower.sweep(500 * SECOND) == set()


def test_member_is_kept_until_new_author_lists_it() -> None:
    first, second, follower = RegionView("eu"), RegionView("eu"), RegionView("eu")
    first.replace([(record(1), State.ALIVE)])
    second.replace([(record(2), State.ALIVE)])
    catch_up(follower, first)
    catch_up(follower, second, BOB)
    assert set(rows(follower)) == {1, 2}
    second.replace([(record(1), State.ALIVE), (record(2), State.ALIVE)])
    catch_up(follower, second, BOB)
    assert follower.sweep(500 * SECOND) == set()
    second.replace([(record(2), State.ALIVE)])
    catch_up(follower, second, BOB)
    assert set(rows(follower)) == {2}, "who is followed strikes at once"


def test_follower_gets_full_view_after_many_removals() -> None:
    author, follower = RegionView("eu"), RegionView("eu")
    author.replace([(record(1), State.ALIVE)])
    catch_up(follower, author)
    for member in range(2, 1_200):
        author.replace([(record(1), State.ALIVE), (record(member), State.ALIVE)])
    answer = catch_up(follower, author)
    assert answer is not None
    assert answer.since == 0
    assert rows(follower) == rows(author)


def test_row_never_returns_to_older_stamp() -> None:
    follower = RegionView("eu")
    follower.follow(View("eu", 1, 1, 1, 0, 0, ((record(5, 3, 2), State.LEFT),)), 10, 0)
    for stale in ((record(5, 2, 9), State.ALIVE), (record(5, 3, 2), State.ALIVE),
                  (record(5, 3, 1), State.DEAD)):  # fmt: skip
        assert not follower.follow(View("eu", 2, 1, 1, 0, 0, (stale,)), 10, 0)
        assert rows(follower)[5] == (record(5, 3, 2), State.LEFT)
    denial = View("eu", 2, 1, 2, 1, 0, ((record(5, 3, 3), State.ALIVE),))
    assert follower.follow(denial, 10, 0) == {5}, "it never left"
    assert follower.follow(View("eu", 2, 1, 3, 2, 0, ((record(5, 4), State.ALIVE),)), 10, 0) == {5}


def test_view_ignores_rows_of_other_regions_and_beyond_room() -> None:
    follower = RegionView("eu")
    entries = tuple((record(member), State.ALIVE) for member in range(1, 9))
    foreign = (record(50, region="us"), State.ALIVE)
    assert follower.follow(View("eu", 1, 1, 1, 0, 0, (*entries, foreign)), 3, 0) == {1, 2, 3}
    assert follower.follow(View("eu", 1, 1, 2, 0, 0, (*entries, foreign)), 0, 0) == set()
    assert set(rows(follower)) == {1, 2, 3}


def test_region_without_gateway_is_suspect_until_next_view() -> None:
    author, follower = RegionView("eu"), RegionView("eu")
    author.replace([(record(1), State.ALIVE), (record(2), State.DEAD)])
    catch_up(follower, author)
    assert follower.doubt(0) == {1}
    assert rows(follower)[1][1] is State.SUSPECT
    assert follower.doubt(0) == set()
    assert catch_up(follower, author) is not None
    assert rows(follower) == rows(author)


# ------------------------------------------------------------------ fetches


def said(view: RegionView, who: Stamp = ANN) -> Announcement:
    return view.announce(who)


def anybody(_region: str, _author: int) -> bool:
    """Accept every author of an announcement."""
    return True


def test_latest_announcement_is_fetched_after_running_fetch() -> None:
    author, regions = RegionView("eu"), Regions("us", 100, Random(1))
    author.replace([(record(1), State.ALIVE)])
    fetch = regions.handle_announcement(said(author), 0, first=1, wide=True)
    assert fetch is not None
    assert fetch.request == ViewRequest("eu")
    old = author.answer(fetch.request, ANN)
    author.replace([(record(1), State.ALIVE), (record(2), State.ALIVE)])
    assert regions.handle_announcement(said(author), 0, first=1, wide=True) is None
    changed, following = regions.fetched("eu", old, 0, anybody)
    assert changed == {1}
    assert following is not None
    assert following.request == ViewRequest("eu", 1, 4, old.number)
    changed, following = regions.fetched("eu", author.answer(following.request, ANN), 0, anybody)
    assert (changed, following) == ({2}, None)
    assert regions.row(2) is not None


def test_failed_fetch_is_repeated_a_few_times() -> None:
    author, regions = RegionView("eu"), Regions("us", 100, Random(1))
    author.replace([(record(1), State.ALIVE)])
    assert regions.handle_announcement(said(author), 0, first=1, wide=True)
    now_us, tries = 0, 1
    while True:
        assert regions.fetched("eu", None, now_us, anybody) == (set(), None)
        due_us = regions.next_deadline_us()
        if due_us is None:
            break
        assert due_us > now_us
        assert not regions.due(due_us - 1)
        assert [fetch.region for fetch in regions.due(due_us)] == ["eu"]
        now_us, tries = due_us, tries + 1
    assert tries == 4
    assert regions.handle_announcement(said(author), now_us, first=1, wide=True), (
        "the next one starts again"
    )


def test_fetch_refuses_view_of_another_author() -> None:
    author, regions = RegionView("eu"), Regions("us", 100, Random(1))
    author.replace([(record(1), State.ALIVE)])
    assert regions.handle_announcement(said(author), 0, first=1, wide=True)
    assert regions.fetched("eu", author.answer(ViewRequest("eu"), BOB), 0, anybody) == (set(), None)
    assert regions.row(1) is None


def test_preferred_author_is_followed_until_silent() -> None:
    full, half = RegionView("eu"), RegionView("eu")
    full.replace([(record(1), State.ALIVE), (record(2), State.ALIVE)])
    half.replace([(record(2), State.ALIVE)])
    regions = Regions("us", 100, Random(1))
    fetch = regions.handle_announcement(said(half, BOB), 0, first=1, wide=True)
    assert fetch is not None, "better than nothing"
    regions.fetched("eu", half.answer(fetch.request, BOB), 0, anybody)
    fetch = regions.handle_announcement(said(full), 0, first=1, wide=True)
    assert fetch is not None
    regions.fetched("eu", full.answer(fetch.request, ANN), 0, anybody)
    assert regions.handle_announcement(said(half, BOB), 10, first=1, wide=True) is None
    assert (
        regions.handle_announcement(said(half, BOB), 4 * REPEAT_US, first=1, wide=True) is not None
    )


def test_regions_and_their_members_are_bounded() -> None:
    regions = Regions("us", 10, Random(1))
    assert (
        regions.handle_announcement(Announcement("us", 1, 1, 1, 5), 0, first=1, wide=True) is None
    )
    for number in range(300):
        regions.handle_announcement(Announcement(f"r{number}", 1, 1, 1, 5), 0, first=1, wide=True)
    assert len(regions.others) == 256
    for number in range(256):
        region = f"r{number}"
        entry = (record(number + 1, region=region), State.ALIVE)
        regions.fetched(region, View(region, 1, 1, 1, 0, 0, (entry,)), 0, anybody)
    assert len(regions.rows()) == 10


def test_moved_member_has_row_of_later_generation() -> None:
    regions = Regions("us", 100, Random(1))
    for region, generation in (("eu", 2), ("ap", 3)):
        fetch = regions.fetch(ViewRequest(region), 1, wide=True)
        assert fetch is not None
        entry = (record(7, generation, region=region), State.ALIVE)
        regions.fetched(region, View(region, 1, 1, 1, 0, 0, (entry,)), 0, anybody)
    row = regions.row(7)
    assert row is not None
    assert row.record.profile.region == "ap"
    regions.forget(7)
    assert regions.row(7) is None
