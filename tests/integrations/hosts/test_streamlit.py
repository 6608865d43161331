"""The README's agent leaks nothing in the reruns of a Streamlit script."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import psutil
import pytest
from streamlit.testing.v1 import AppTest

from crdtmem import AgentMemory
from tests.support.capabilities import ROOT
from tests.support.readme import blocks, extra_of
from tests.support.waiting import wait_until


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("scripted_openai")
def test_reruns_learn_and_keep_no_threads_files_or_tasks(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(short_folder)
    readme = blocks((ROOT / "README.md").read_text(encoding="utf-8"))
    (script,) = [block.text for block in readme if extra_of(block) == "langchain"]
    (short_folder / "app.py").write_text(script, encoding="utf-8")
    app = AppTest.from_file(short_folder / "app.py", default_timeout=120)
    with AgentMemory("sqlite:///agents.db") as memory:

        def rerun(times: int) -> None:
            for _ in range(times):
                assert not app.run().exception
            assert memory.wait_for_learning()

        def resources() -> int:
            tasks = memory._memory._reach._run_directly(lambda _: len(asyncio.all_tasks()))
            return tasks + threading.active_count() + psutil.Process().num_fds()

        rerun(6)
        before = resources()
        rerun(30)
        wait_until(lambda: resources() < before + 20, "the end of the former learners")
        assert "lives in Oslo" in memory.of("alice").before("Where?", store=False).text
