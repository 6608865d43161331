"""A session that 0.3.0 has stored in a misspelt folder is moved to where Claude Code looks."""

from __future__ import annotations

from pathlib import Path

from crdtmem.memory.memory import Memory
from tests.integrations.sessions.machines import Machine, play


def test_session_leaves_the_folder_with_one_dash_for_an_emoji(tmp_path: Path) -> None:
    async def body(memory: Memory, ann: Machine, _: Machine) -> None:
        cat = Machine(tmp_path / "cat", "🚀/app")
        cat.say("hello", second=1)
        right = cat.transcript.parent
        wrong = right.rename(right.with_name(right.name.replace("-cat----app", "-cat---app")))
        assert wrong != right
        assert await cat.sync(memory) == await ann.sync(memory) == {}
        assert cat.said() == ann.said() == ["hello"]
        assert not [*wrong.glob("*.jsonl")]

    play(tmp_path, body)
