"""Only the chosen projects leave a machine, and erased lines do not leave it again."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from copy import copy
from pathlib import Path

import pytest

from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.text.timestamps import as_text
from crdtmem.errors import ConfigError, StoreLocked
from crdtmem.memory.memory import Memory
from tests.integrations.sessions.machines import SESSION, Machine, clone, play


def _in_other_project(machine: Machine) -> Machine:
    """Return the same machine, with a second project as its checkout."""
    other = copy(machine)
    other.checkout = clone(machine.home / "client", "git@example.org:me/client.git")
    return other


async def _sent(memory: Memory) -> str:
    space = memory.space("sessions")
    pages = [await space.stream(name).read() for name in await space.keys("stream")]
    return str([event.value for page in pages for event in page.events])


def test_only_the_project_of_the_working_folder_is_sent_and_received(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, bob: Machine) -> None:
        of_ann, of_bob = _in_other_project(ann), _in_other_project(bob)
        ann.say("garden", second=1)
        of_ann.say("merger", second=1)
        notes = of_ann.transcript.parent / "memory"
        notes.mkdir()
        (notes / "plan.md").write_text("merger")
        (ann.checkout / "inner").mkdir()
        assert await ann.sync(memory, working_folder=ann.checkout / "inner") == {}
        assert ann.done == [("sent", f"example.org/me/app:{SESSION}.jsonl")]
        assert "merger" not in await _sent(memory)
        await ann.sync(memory)
        assert await bob.sync(memory, working_folder=of_bob.checkout) == {}
        assert (of_bob.said(), bob.transcript.exists()) == (["merger"], False)
        with pytest.raises(ConfigError, match="in no project"):
            await ann.sync(memory, working_folder=ann.home)

    play(tmp_path, body)


def test_two_projects_are_synced_at_once_but_none_twice(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, _: Machine) -> None:
        other = _in_other_project(ann)
        other.say("merger", second=1)
        with closing(ann.sessions(memory, working_folder=ann.checkout)):
            assert await ann.sync(memory, working_folder=other.checkout) == {}
            for folder in (ann.checkout, None):
                with pytest.raises(StoreLocked):
                    ann.sessions(memory, working_folder=folder)
        with closing(ann.sessions(memory)), pytest.raises(StoreLocked):
            ann.sessions(memory, working_folder=ann.checkout)

    play(tmp_path, body)


@pytest.mark.parametrize("loses_journal", [False, True])
def test_erased_lines_are_not_sent_again_from_a_rewritten_file(
    loses_journal: bool, tmp_path: Path
) -> None:
    async def body(memory: Memory, ann: Machine, _: Machine) -> None:
        ann.say("secret one", second=1, timestamp="2020-01-01T00:00:00Z")
        ann.write({"type": "summary", "summary": "secret two"})
        result = ann.transcript.with_suffix("") / "tool-results" / "a.txt"
        result.parent.mkdir(parents=True)
        result.write_text("secret three\n")
        os.utime(result, (1_600_000_000, 1_600_000_000))
        await ann.sync(memory, about="ann")
        assert (await _sent(memory)).count("secret") == 3
        await memory.erase("ann", reason="asked")
        ann.transcript.write_bytes(b'{"type":"mode"}\n' + ann.transcript.read_bytes())
        if loses_journal:
            shutil.rmtree(ann.home / "share")
        else:
            result.write_text("secret three\nand more\n")
        for text in ("later", "still later"):
            ann.say(text, second=2, timestamp=as_text(now_us() + 1_000_000))
            await ann.sync(memory, about="ann")
            assert (text in (sent := await _sent(memory)), "secret" in sent) == (True, False)
        assert ann.said() == ["secret one", "later", "still later"]

    play(tmp_path, body)
