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
def test_examples_of_a_page_run(page: str, short_folder: Path) -> None:
    needs("releases", "crdtmem", "curl", "openssl")
    path, _, heading = page.partition("#")
    text = text_of(path)
    if heading:
        text = text.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    run_page(text, short_folder)
