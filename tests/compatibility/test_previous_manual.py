"""The examples of the previous release's manual run with this version, and print what they show.

``python -m tests.integrations --previous`` runs the pages of an integration in its environment.
Those of the bridges and of TypeScript, which need servers and packages, are left out.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from crdtmem.version import PREVIOUS_RELEASE
from tests.compatibility.released_node import text_of
from tests.integrations.environments import ENVIRONMENT_FOLDERS, PAGES
from tests.support.capabilities import RELEASES, ROOT, absence, needs
from tests.support.readme import run_page

pytestmark = pytest.mark.slow

_NEED_AN_EXTRA = {*ENVIRONMENT_FOLDERS, "frameworks", "kafka-bridge", "tutorial", "typescript"}

_SEND_NO_TOKEN = {
    "docs/http.md": "curl reads and writes values, facts and a counter",
    "docs/mem0.md": 'mem0\'s client has api_key="none"',
    "docs/streams.md": "curl writes a durable stream",
}
"""The pages that need the changelog's upgrade step for ports on loopback, with their clients."""


def pages() -> list[str]:
    """Return the release's pages that run in this environment."""
    if integration := os.environ.get("TESTED_INTEGRATION"):
        return [f"docs/{page}" for page in PAGES.get(integration, ())]
    if absence("releases"):
        return ["README.md"]
    command = ["git", "ls-tree", "--name-only", RELEASES[PREVIOUS_RELEASE], "docs/"]
    docs = map(Path, subprocess.check_output(command, cwd=ROOT, text=True).splitlines())
    own = [str(one) for one in docs if one.suffix == ".md" and one.stem not in _NEED_AN_EXTRA]
    return ["README.md", *own]


@pytest.mark.parametrize("page", pages())
def test_examples_of_a_page_run(
    page: str, short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    needs("releases", "crdtmem", "curl", "openssl")
    path, _, heading = page.partition("#")
    if path in _SEND_NO_TOKEN:
        monkeypatch.setenv("CRDTMEM_HTTP__ALLOW_KEYLESS", "true")
    # The changelog names the new default, which a reading shows.
    text = text_of(path).replace('"resolver":"latest@1"', '"resolver":"edits@1"')
    if heading:
        text = text.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    run_page(text, short_folder)
