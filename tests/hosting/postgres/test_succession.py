"""A real standby is promoted under three instances, usually without the timeline functions.

No budget may be overspent, and none may stay stranded while the last host lives and has had its
lease. No write that a living host holds may be lost, and no erasure undone.
"""

from __future__ import annotations

from collections.abc import Iterator

import psutil
import pytest

from crdtmem import attach_sync
from tests.hosting.postgres import shop
from tests.hosting.postgres.failover_site import (
    Site,
    assert_exact,
    await_scrub,
    books_of,
    erase_and_book_while_the_standby_lags,
    read_ledger,
    running_site,
)
from tests.hosting.postgres.instance import Instance
from tests.store.postgres.sessions import connected
from tests.support.waiting import assert_in_time, wait_until

pytestmark = [pytest.mark.deep, pytest.mark.timeout(300)]


def _assert_stranded(instance: Instance) -> dict:
    """Check that no right is ever held. The alarm follows the eviction of the former replica id."""

    def with_alarm() -> dict | None:
        ledger = read_ledger(instance)
        assert ledger["held"] == 0
        return ledger if ledger["alarms"] else None

    ledger = wait_until(with_alarm, "the alarm")
    assert ledger["alarms"] == ["budget_stranded"]
    return ledger


@pytest.fixture
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    with running_site(has_timelines=getattr(request, "param", "") == "timelines") as running:
        yield running


@pytest.mark.parametrize("site", ["timelines", "managed"], indirect=True)
def test_turns_tasks_and_budget_go_on_exactly_through_a_switchover(site: Site) -> None:
    instances = [site.host, *site.guests]

    def await_rounds() -> None:
        for one in instances:
            wanted = one.ask("report")["rounds"] + 5
            wait_until(lambda o=one, n=wanted: o.ask("report")["rounds"] >= n, "rounds")

    for one in instances:
        one.ask("work")
    await_rounds()
    site.switch()
    await_rounds()
    reports = {one.name: one.ask("rest") for one in instances}
    rounds = sum(one["rounds"] for one in reports.values())
    assert [one["errors"] for one in reports.values()] == [[], [], []]
    ledger = assert_exact(site.host, 30 + 10 * rounds)
    assert (ledger["replica"], ledger["events"]) == (site.replica, [])
    with attach_sync(site.proxy.url) as memory:
        assert memory.space("shop").tasks.counts().done == rounds
    longest_s = max(one["longest_s"] for one in reports.values())
    print(f"{rounds} rounds; the longest took {longest_s:.1f} s")
    assert_in_time(longest_s, 10, "the longest round")


def _await_lock(site: Site) -> None:
    """Wait until a process holds the store on the promoted server."""
    held = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock'"
    with connected(site.standby.url) as admin:
        wait_until(lambda: admin.execute(held).fetchone(), "the store's lock")


def test_guest_that_takes_over_gets_the_lost_writes_and_keeps_the_replica(site: Site) -> None:
    site.standby.fall_behind(site.primary)
    site.spend()
    site.switch_while_the_host_is_away()
    _await_lock(site)
    site.host.process.resume()
    ledger = assert_exact(site.guests[0], 60)
    assert ledger["events"] == ["writes put back"]
    assert ledger["host"] != site.host.process.pid
    assert ledger["replica"] == site.replica
    site.spend()


def test_host_keeps_the_replica_although_a_guest_dies_in_the_switchover(site: Site) -> None:
    site.primary.shut_down()
    site.guests[1].process.kill()
    site.promote()
    assert assert_exact(site.guests[0], 30)["replica"] == site.replica


@pytest.mark.parametrize("site", ["timelines", "managed"], indirect=True)
def test_erasure_holds_and_ledger_is_exact_after_a_lagging_standby_is_promoted(site: Site) -> None:
    erase_and_book_while_the_standby_lags(site)
    site.primary.kill()
    site.promote()
    for one in (*site.guests, site.host):
        read = wait_until(lambda o=one: {o.ask("read_note old")} - {"unreachable"}, "a host")
        assert read == {None}
    ledger = assert_exact(site.guests[0], 60)
    assert (ledger["replica"], ledger["events"]) == (site.replica, ["writes put back"])
    assert site.host.ask("book") is None
    assert site.guests[1].ask("books") == books_of("host", "one", "two", "host", notes=["new"])
    await_scrub(site)


@pytest.mark.parametrize("crashes", [False, True])
def test_host_that_returns_late_has_its_writes_repeated_once(site: Site, crashes: bool) -> None:
    erase_and_book_while_the_standby_lags(site)
    site.switch_while_the_host_is_away()
    ledger = _assert_stranded(site.guests[0])
    winner, other = sorted(site.guests, key=lambda one: one.process.pid != ledger["host"])
    assert other.ask("note meanwhile") is None
    if crashes:
        winner.ask("die_in_a_rescue")
    site.host.process.resume()
    books = wait_until(lambda: (found := site.host.ask("books")) != "unreachable" and found, "it")
    # The new host did not know of the erasure, but the former one did when it wrote its last note.
    assert books == books_of("host", "one", "two", notes=["new"])
    if crashes:
        assert winner.process.status() == psutil.STATUS_ZOMBIE
    else:
        wait_until(lambda: read_ledger(other)["held"], "rights")
        assert {"lost writes", "rescued"} <= {*assert_exact(other, 60)["events"]}
    wait_until(lambda: not site.host.ask("has_legacy"), "the confirmation")
    await_scrub(site)


def test_erasure_and_spending_count_although_more_is_lost_than_was_kept(site: Site) -> None:
    site.host.ask("keep_little")
    erase_and_book_while_the_standby_lags(site)
    site.primary.kill()
    site.promote()
    ledger = assert_exact(site.guests[0], 60)
    assert ledger["replica"] != site.replica
    assert "lost writes" in ledger["events"]
    assert site.guests[0].ask("books") == books_of(notes=[])
    await_scrub(site)


def test_budget_is_stranded_if_the_host_dies_with_its_lost_writes(site: Site) -> None:
    site.standby.fall_behind(site.primary)
    site.spend(site.host)
    site.host.freeze()
    site.primary.kill()
    site.host.process.kill()
    site.promote()
    for guest in site.guests:
        _assert_stranded(guest)
        assert guest.ask("spend") == "insufficient_rights"


@pytest.mark.parametrize("guests_live", [True, False])
def test_frozen_host_does_not_vouch_for_a_store_that_lost_a_later_term(
    site: Site, guests_live: bool
) -> None:
    site.standby.fall_behind(site.primary)
    site.host.freeze()
    assert read_ledger(site.guests[0])["host"] != site.host.process.pid
    site.spend(*site.guests)
    for guest in site.guests:
        guest.freeze()
    site.switch()
    site.host.process.resume()
    _await_lock(site)
    if guests_live:
        for guest in site.guests:
            guest.process.resume()
        assert read_ledger(site.host)["consumed"] == 50
    else:
        assert read_ledger(site.host)["held"] == 0


@pytest.mark.parametrize("fate", ["returns", "ends"])
def test_frozen_host_does_not_vouch_beside_an_instance_that_it_never_knew(
    site: Site, fate: str
) -> None:
    for guest in site.guests:
        guest.process.kill()
    with connected(site.primary.url) as admin:
        rows = "SELECT count(*) FROM crdtmem_store.attached"
        wait_until(lambda: admin.execute(rows).fetchone() == (1,), "the guests' eviction")
    site.standby.fall_behind(site.primary)
    site.host.freeze()
    with Instance(site.proxy.url, "new", program=shop.__name__) as new:
        site.spend(new)
        new.freeze()
        site.switch()
        site.host.process.resume()
        _await_lock(site)
        if fate == "ends":
            new.process.kill()
            wait_until(lambda: read_ledger(site.host)["alarms"] == ["budget_stranded"], "the alarm")
            assert site.host.ask("spend") == "insufficient_rights"
        else:
            new.process.resume()
            assert read_ledger(site.host)["consumed"] == 40


def test_instances_leave_a_silent_proxy_for_the_promoted_server(site: Site) -> None:
    url = f"{site.proxy.url}&host={site.proxy.folder},{site.standby.folder}&port=6432,5432"
    with Instance(f"{url}&schema=silent", "app", program=shop.__name__) as app:
        app.ask("mint")
        site.spend(app)
        site.standby.catch_up(site.primary)
        psutil.Process(site.proxy._process.pid).suspend()
        site.standby.promote()
        # Its lease ran out during the silence.
        ledger = read_ledger(app)
        assert (ledger["consumed"], ledger["held"]) == (10, 0)


@pytest.mark.parametrize("site", ["timelines"], indirect=True)
def test_server_that_is_set_back_on_its_timeline_overspends_nothing(site: Site) -> None:
    """A copy of the files that starts as a primary imitates a restored disk."""
    site.standby.fall_behind(site.primary)
    site.spend()
    site.standby.shut_down()
    (site.standby.folder / "data" / "standby.signal").unlink()
    site.primary.shut_down()
    site.standby.start()
    site.proxy.point_to(site.standby)
    assert "writes put back" in assert_exact(site.guests[0], 60)["events"]


@pytest.mark.parametrize("site", ["timelines"], indirect=True)
def test_lost_writes_are_repeated_although_a_new_host_has_used_their_dots(site: Site) -> None:
    erase_and_book_while_the_standby_lags(site)
    for guest in site.guests:
        guest.process.kill()
    site.standby.shut_down()
    (site.standby.folder / "data" / "standby.signal").unlink()
    site.primary.kill()
    wait_until(lambda: site.host.ask("has_legacy"), "the end of the term")
    site.host.freeze()
    site.standby.start()
    site.proxy.point_to(site.standby)
    with Instance(site.proxy.url, "new", program=shop.__name__) as new:
        assert read_ledger(new)["replica"] == site.replica
        assert [new.ask("book"), new.ask("note meanwhile")] == [None, None]
        site.host.process.resume()
        wait_until(lambda: not site.host.ask("has_legacy"), "the confirmation")
        assert new.ask("books") == books_of("new", "host", "one", "two", notes=["meanwhile", "new"])
