"""No member calls an erasure complete while any store has its data, however late that arrived.

Here a pass over a store begins only when the test says so.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from crdtmem import Memory
from crdtmem.crdt.subjects import DONE
from crdtmem.replica.subjects.exemptions import EXEMPT
from crdtmem.runtime.subjects import requests, scrub
from tests.support.erasure_sketches import erased_ann, note
from tests.support.inside import run
from tests.support.memories import file_contents, opened
from tests.support.regions import Regions
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def _passes_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "_SOON_US", 3_600_000_000)
    monkeypatch.setattr(scrub, "_POLL_US", 5_000)


@asynccontextmanager
async def _two_regions(folder: Path) -> AsyncIterator[Regions]:
    async with AsyncExitStack() as stack:
        memories = [
            await stack.enter_async_context(await opened(f"sqlite:///{folder}/{name}", region=name))
            for name in ("eu", "us")
        ]
        yield await Regions.met(memories)


async def _scrub(memory: Memory) -> None:
    """Make passes until the memory wants no further one."""
    checkpointer = memory.runtime.checkpointer

    def is_clean() -> bool:
        checkpointer.scrub_now()
        return not (checkpointer.has_to_scrub or checkpointer.busy)

    await eventually(is_clean, "end of the passes")


async def _completed(regions: Regions) -> list[bool]:
    return [(await memory.erasures())[-1]["complete"] for memory in regions.memories]


def _files_with_secret(folder: Path) -> list[str]:
    return sorted(path.name for path, data in file_contents(folder).items() if b"Secret" in data)


async def _write_late(regions: Regions, kind: str) -> None:
    """Let ``eu`` write data that ``us`` has not received when it erases and reports."""
    eu, us = regions.memories
    if kind == "place":
        await eu.space("s").put("Secret-key", "Secret-value")
        await regions.exchange()
        await eu.space("s").put("Secret-key", "Secret-update")
    elif kind == "author":
        await eu.session(author="Secret-author").space("s").put("key", 1)
    else:
        await eu.session(about="ann").space("s").put("Secret-key", "Secret-value")
    places = await us.mentions("Secret-value")
    await us.erase("ann", reason="asked", places=places, replace=["Secret-author"])
    await _scrub(us)


@pytest.mark.parametrize("kind", ["subject", "place", "author"])
def test_erasure_waits_for_a_member_that_received_data_after_its_report(
    kind: str, tmp_path: Path
) -> None:
    async def scene() -> None:
        async with _two_regions(tmp_path) as regions:
            eu, us = regions.memories
            await _write_late(regions, kind)
            await regions.exchange()
            await _scrub(eu)
            await regions.exchange()
            assert _files_with_secret(tmp_path)
            assert await _completed(regions) == [False, False]
            (identity,) = eu.engine.replica.erased.erasures
            assert f"{us.replica_id:016x}" in (await eu.receipt(identity))["pending"]
            for memory in us, eu:
                assert not (any(await _completed(regions)) and _files_with_secret(tmp_path))
                await _scrub(memory)
                await regions.exchange()
            assert await _completed(regions) == [True, True]
            assert not _files_with_secret(tmp_path)

    run(scene)


def test_erasure_waits_for_a_member_that_received_a_removal_after_its_report(
    tmp_path: Path,
) -> None:
    async def scene() -> None:
        async with _two_regions(tmp_path) as regions:
            eu, us = regions.memories
            await eu.session(about="ann").space("s").put("Secret-key", 1)
            await regions.exchange()
            await eu.space("s").delete("Secret-key")
            await us.erase("ann", reason="asked")
            await _scrub(us)
            await regions.exchange()
            await _scrub(eu)
            await regions.exchange()
            assert _files_with_secret(tmp_path)
            assert await _completed(regions) == [False, False]
            await _scrub(us)
            await regions.exchange()
            assert (await _completed(regions), _files_with_secret(tmp_path)) == ([True, True], [])

    run(scene)


def test_member_reports_only_once_if_no_erased_data_is_late(tmp_path: Path) -> None:
    async def scene() -> None:
        async with _two_regions(tmp_path) as regions:
            eu, us = regions.memories
            await eu.session(about="ann").space("s").put("Secret-key", 1)
            await regions.exchange()
            await eu.space("s").put("unrelated", 1)
            await us.erase("ann", reason="asked")
            await _scrub(us)
            await regions.exchange()
            await _scrub(eu)
            await regions.exchange()
            assert (await _completed(regions), _files_with_secret(tmp_path)) == ([True, True], [])

    run(scene)


def test_pass_that_begins_during_the_commit_of_an_erasure_waits_for_the_search_of_the_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene() -> None:
        async with _two_regions(tmp_path) as regions:
            eu = regions[0]
            await eu.session(author="Secret-author").space("s").put("key", 1)
            checkpointer, written = eu.runtime.checkpointer, eu.runtime._written

            def begin_pass_first(*outcome: Any) -> None:
                # The snapshots by which the regions have met make a pass due.
                checkpointer.scrub_now()
                written(*outcome)

            with monkeypatch.context() as patches:
                patches.setattr(eu.runtime, "_written", begin_pass_first)
                # As in a large state, these two take longer than a pass.
                patches.setattr(eu.engine.eraser, "due", lambda _: [])
                patches.setattr(requests, "pseudonymize_authors", lambda _: (_ for _ in ()))
                await eu.erase("ann", reason="asked", replace=["Secret-author"])
                await eventually(lambda: not checkpointer.busy, "end of the pass")
            await _scrub(eu)
            assert not _files_with_secret(tmp_path)

    run(scene)


def test_exempt_member_owes_a_report_once_another_report_names_it() -> None:
    erased = erased_ann()
    note(erased, 9, 2, f"{EXEMPT}{1:016x} {9:016x}", ("", "e"))
    assert not erased.has_unreported(1)
    note(erased, 8, 5, f"{DONE}e {8:016x}", {"members": [f"{1:016x}"], "found": [8, 3]})
    assert erased.has_unreported(1)
    for sequence, (searched, is_outdated) in enumerate([([8, 2], True), ([8, 3], False)], 1):
        note(erased, 1, sequence, f"{DONE}e {1:016x}", {"searched": searched})
        assert erased.has_unreported(1) == is_outdated
