"""The agents' own programs list and resume the sessions that arrived.

They come from the npm registry in their newest versions, and run without a network.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.capabilities import ROOT, needs

PROGRAMS = {
    "claude-code": ("@anthropic-ai/claude-code", "@anthropic-ai/claude-code-*/claude"),
    "codex": ("@openai/codex", "@openai/codex-*/vendor/*/*/codex"),
}


@pytest.fixture(autouse=True)
def _homes() -> None:
    """Keep the home, which has the settings of npm; the agents get homes of their own."""


@pytest.mark.slow
@pytest.mark.deep
@pytest.mark.timeout(900)
@pytest.mark.parametrize("agent", PROGRAMS)
def test_agent_goes_on_with_a_session_of_another_machine(tmp_path: Path, agent: str) -> None:
    needs("git", "npm", "namespaces")
    package, pattern = PROGRAMS[agent]
    options = "--ignore-scripts", "--no-audit", "--no-fund", f"--prefix={tmp_path / 'npm'}"
    subprocess.run(["npm", "install", *options, package], check=True, capture_output=True)
    program = min((tmp_path / "npm" / "node_modules").glob(pattern))
    story = (
        sys.executable,
        "-m",
        "tests.integrations.sessions.with_agents",
        agent,
        program,
        tmp_path,
    )
    done = subprocess.run(
        ["unshare", "--net", *story], cwd=ROOT, capture_output=True, check=False, text=True
    )
    assert done.returncode == 0, done.stderr
