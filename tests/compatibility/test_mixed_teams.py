"""A team works at a node of 0.6.0, and beside agents of that release."""

from __future__ import annotations

import subprocess
import sys

import pytest

from crdtmem import AgentMemory, ConditionFailed, Policy, Team, connect_sync
from tests.compatibility.released_node import ReleasedNode, unpacked
from tests.support.capabilities import needs
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow

_RELEASED_AGENT = """
import sys, crdtmem
with crdtmem.AgentMemory(sys.argv[1], team="scouts", timeout_ms=60_000) as memory:
    memory.of(author="old").share("D9", topic="gate")
    print(memory.of().before("Which gate?").findings)
"""


def test_released_node_and_agent_keep_all_findings(tmp_path):
    needs("releases")
    (home := tmp_path / "old").mkdir()
    options = {"team": Team("scouts", by_record=True), "timeout_ms": 60_000}
    with (
        NodeProcess(tmp_path, "--region=new", listen="127.0.0.1:0") as new,
        ReleasedNode(home, "--region=old", f"--join={new.ready['listen']}", version="0.6.0") as old,
        connect_sync(new.url) as here,
        connect_sync(old.url) as there,
        AgentMemory(here, **options) as at_new,
        AgentMemory(there.session(author="app"), **options) as at_old,
    ):
        there.space("teams", "scouts").facts.of(agent="scouts").add("Be brief.", kind="always")
        for agent, text in [("a", "B12"), ("b", "B12"), ("c", "A7"), ("d", "E4")]:
            at_old.of(author=agent).share(text, topic="gate")
        at_old.undo_agent("d")
        command = [sys.executable, "-c", _RELEASED_AGENT, old.url]
        environment = unpacked("0.6.0", tmp_path / "client")
        read = subprocess.check_output(command, env=environment, cwd=tmp_path, text=True)
        assert [one in read for one in ("B12", "A7", "D9", "E4")] == [True, True, True, False]
        here.wait_for(there.joined())
        first, second = (one.of().before("Which gate?").findings for one in (at_new, at_old))
        assert first.text == second.text
        assert [*map(str, first.facts)] == ["Be brief.", "B12"]
        assert (first.degraded, "upgrade" in second.degraded) == ("", True)
        with pytest.raises(ConditionFailed):
            here.space("teams", "scouts").set_policy(Policy("support"))
