"""Tests what a replica counts of the batches that arrive after an erasure."""

from __future__ import annotations

from tests.support.regions import Regions, in_regions


def test_only_erased_data_of_a_lagging_member_counts_as_a_change_of_reads():
    """The console begins a slow read again whenever the difference of the two counts changes."""

    async def body(regions: Regions) -> None:
        here, lagging = regions[0], regions[1]
        erased = here.engine.replica.erased

        def arrive(batches) -> tuple[int, int]:
            before = erased.late_arrivals, erased.late_removals
            erased.removals_for_arrivals(batches, here.engine.state)
            return erased.late_arrivals - before[0], erased.late_removals - before[1]

        await here.erase("alice", reason="asked")
        written = []
        note = lagging.runtime.on_landed
        lagging.runtime.on_landed = lambda flight: (written.append(flight.batches), note(flight))
        await lagging.space("team").put("plan", 1)
        await lagging.space("team").delete("plan")
        assert arrive(written[-1]) == (1, 1)
        await lagging.session(about="alice").space("team").put("seat", "12A")
        assert arrive(written[-1]) == (1, 0)

    in_regions(body, "eu", "us")
