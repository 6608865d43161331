"""Commands share, show and settle findings, and an export keeps their agents and ages."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from tests.support.processes import NodeProcess, crdtmem

pytestmark = pytest.mark.deep


def said(node, line):
    done = crdtmem(*shlex.split(line), "--node", node.url)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_commands_show_sides_and_an_import_gives_the_same_prompt(tmp_path):
    (home := tmp_path / "copy").mkdir()
    with NodeProcess(tmp_path) as node, NodeProcess(home, "--region=far") as copy:
        for agent, text in [("a", "B12"), ("b", "B12"), ("c", "A7")]:
            by = f"--agent {agent} --author app --evidence log-{agent}"
            said(node, f"team share scouts {text} --topic gate {by}")
            said(node, f"team share scouts {text} --topic quay --half-life 1ms {by}")
        assert re.match(r"(?s)1. B12.*2 agents.*2. A7.*log-c", said(node, "team show scouts gate"))
        assert re.search(r"(?s)\*\W+2 agents.*B12.*1 agent: c", listed := said(node, "conflicts"))
        assert "quay" not in listed
        assert re.search(r"c\W+app\W+0\W+1\W+0.5", said(node, "team records scouts"))
        (tmp_path / "all.jsonl").write_text(said(node, "export"))
        said(copy, f"import {tmp_path / 'all.jsonl'}")
        prompts = [said(one, "team prompt scouts").splitlines() for one in (node, copy)]
        assert prompts[0] == prompts[1]
        assert "earlier: B12" in prompts[0][1]
        assert not json.loads(said(node, "team settle scouts A7 --topic gate --json"))["contested"]
