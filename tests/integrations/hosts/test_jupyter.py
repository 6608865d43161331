"""The README and the manual run as they are printed in a real Jupyter kernel."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest
from jupyter_client.manager import start_new_kernel

from tests.support.capabilities import ROOT
from tests.support.readme import blocks, run_page

pytestmark = pytest.mark.timeout(300)

README = (ROOT / "README.md").read_text(encoding="utf-8")
# These pages need servers, or a client of another product.
_LEFT_OUT = {"kafka-bridge", "mem0", "postgres", "redis", "typescript"}
PAGES = [
    page
    for page in sorted((ROOT / "docs").glob("*.md"))
    if "```python\n" in page.read_text(encoding="utf-8") and page.stem not in _LEFT_OUT
]


class Notebook:
    """A kernel in a folder, which starts with the first cell."""

    def __init__(self, folder: Path, closing: ExitStack) -> None:
        self.folder, self._closing = folder, closing
        self._kernel: Any = None
        self.cells: list[str] = []
        self.html = ""

    def run(self, cell: str, environment: Mapping[str, str] = os.environ) -> str:
        """Run a cell, and return what it prints."""
        if self._kernel is None:
            variables = {**environment, "HOME": str(self.folder)}
            del variables["PYTEST_CURRENT_TEST"]  # With it, a kernel's streams lack descriptors.
            manager, self._kernel = start_new_kernel(120, cwd=self.folder, env=variables)
            self._closing.callback(manager.shutdown_kernel, now=True)
            self._closing.callback(self._kernel.stop_channels)
        self.cells.append(cell)
        messages: list[Any] = []
        reply = self._kernel.execute_interactive(cell, timeout=120, output_hook=messages.append)
        assert reply["content"]["status"] == "ok", "\n".join(reply["content"]["traceback"])
        outputs = [message["content"] for message in messages]
        self.html = "".join(one.get("data", {}).get("text/html", "") for one in outputs)
        return "".join(one["text"] for one in outputs if one.get("name") == "stdout")


@pytest.fixture
def notebook(short_folder: Path) -> Iterator[Notebook]:
    with ExitStack() as closing:
        yield Notebook(short_folder, closing)


@pytest.mark.usefixtures("scripted_openai")
def test_readme_runs_twice_as_a_notebook_and_within_a_coroutine(notebook: Notebook) -> None:
    cells = [block.text for block in blocks(README) if block.language == "python"]
    coroutines = [f"async def main():\n{indent(cell, '    ')}\nawait main()" for cell in cells]
    for run in (cells, cells, coroutines):
        profile, fleet, _, facts, _ = map(notebook.run, run)
        assert profile == "{'allergies': ['nuts'], 'city': 'Oslo'}\n"
        # Later runs also recall the turns of the agent.
        assert "\n- Alice prefers the night train." in facts
        assert "\n- Alice cannot eat nuts." in facts
        assert "contradicted by: on strike" in fleet


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_page_runs_in_a_kernel_and_its_cells_run_again(page: Path, notebook: Notebook) -> None:
    def run(cell: str, environment: Mapping[str, str]) -> str:
        if "sqlite:///eu.db" in cell and page.stem == "tutorial":
            # A node takes this store later, so the cell's second run cannot wait.
            printed = notebook.run(cell, environment)
            assert notebook.run(cell, environment) == printed
            del notebook.cells[-2:]
            return printed
        # A second run changes what later cells print, so it waits for the end of the page.
        for one in [*notebook.cells] if cell == "# again\n" else [cell]:
            printed = notebook.run(one, environment)
        return printed

    text = page.read_text(encoding="utf-8")
    if page.stem == "frameworks":  # Two frameworks refuse run_sync in a notebook.
        text = re.sub(r"(\w+)\.run_sync(\((?:[^()]|\([^()]*\))*\))", r"(await \1.run\2)", text)
        text = text.replace("\ndef turn(", "\nasync def turn(").replace("*turn(", "*await turn(")
    # A command of this page replaces a rule, so its first version is rightly refused afterwards.
    again = "" if page.stem == "audit" else "\n```python\n# again\n```\n"
    run_page(text + again, notebook.folder, run)


def test_kernel_shows_hits_as_a_table(notebook: Notebook) -> None:
    notebook.run(
        "from crdtmem import attach_sync\n"
        "facts = attach_sync('sqlite:///a.db').space('notes').facts.of(user='alice')\n"
        "facts.add('Alice likes <b>tea</b>.')\n"
        "facts.recall('tea')"
    )
    assert "Alice likes &lt;b&gt;tea&lt;/b&gt;.</td>" in notebook.html
