"""A leaked key and a leaked ring are ended by one command each, with nodes in real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.node.access.leaks import Transcript, play

pytestmark = [pytest.mark.slow]


@pytest.mark.deep
def test_leaked_key_and_leaked_ring_are_of_no_use_after_one_command_each(tmp_path: Path) -> None:
    transcript = Transcript(lambda _: None)
    play(tmp_path, transcript)
    assert transcript.lines == [
        "the thief reads 'Rome' at us",
        "the thief's open connection at us is closed",
        "the thief cannot connect again",
        "the thief's node has joined, and holds 'Rome'",
        "the node is excluded, and all keys are exchanged",
        "the thief's node has no stream left",
        "a later write reaches us, and not the thief's node",
    ]
