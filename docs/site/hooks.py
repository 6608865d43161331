"""Makes a site of pages that are written for GitHub, and generates the reference from the code.

The pages link to files of the repository. A linked Markdown file outside ``docs/`` becomes a page
of the site, and any other linked file becomes a page that shows its text.

The reference has the Python names that releases promise, without the internal ones
(``tests/compatibility/offered.py``), so it cannot lack an exported name.
"""

from __future__ import annotations

import inspect
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"

# The reference describes this checkout, also where another version is installed. MkDocs restores
# the path after it has loaded this file, so both packages are imported now.
sys.path.insert(0, str(ROOT))
import crdtmem.node.shadowing  # noqa: E402 - it checks the path for another gossip
import gossip  # noqa: E402, F401
from crdtmem import cli  # noqa: E402
from tests.compatibility import offered  # noqa: E402

_OUTSIDE: Final = {
    "index.md": ROOT / "README.md",
    "changelog.md": ROOT / "CHANGELOG.md",
    "deploy/index.md": ROOT / "deploy/README.md",
    "deploy/runbook.md": ROOT / "deploy/runbook.md",
    "desk.md": ROOT / "simulations/desk/README.md",
}
"""The pages of the site that lie outside ``docs/``."""

_TOPICS: Final = {
    "synchronous": ("Without await", "synchronous"),
    "errors": ("Exceptions", "errors"),
    "facts": ("Facts and recall", "api.facts replica.facts recall"),
    "files": ("Files and blobs", "api.files api.blob"),
    "streams": ("Streams and views", "api.streams crdt.streams"),
    "tasks": ("Tasks", "api.tasks replica.tasks"),
    "history": ("Changes and history", "api.backend api.undo api.versions replica.changes"),
    "values": ("Values", "api.handles api.models api.select replica.read_results"),
    "memory": ("Memories, sessions and spaces", ""),
}
"""For each page of the reference, its title and the modules whose names it shows.

A name goes to the first page that lists its module, and to the last page if none does.
"""

_COMMANDS: Final = """
# Command line

Each section is what `crdtmem COMMAND --help` prints. [Errors](../errors.md) has the exit codes.

::: mkdocs-click
    :module: crdtmem.cli
    :command: _root
    :prog_name: crdtmem
    :depth: 0
"""

_FENCED: Final = re.compile(r"^( *)```(\w*)(.*?)\n(.*?^ *```)", re.MULTILINE | re.DOTALL)
_LINK: Final = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages outside ``docs/``, the reference, and the files that pages link to."""
    made = {uri: path.read_text(encoding="utf-8") for uri, path in _OUTSIDE.items()}
    for uri, text in [*made.items(), *_reference()]:
        files.append(File.generated(config, uri, content=text))
    pages = [*_OUTSIDE.values(), *DOCS.rglob("*.md")]
    for path in sorted({target for page in pages for target in _linked_files(page)}):
        if _uri_of(path).startswith("source/"):
            text, hidden = _listing(path), InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, _uri_of(path), content=text, inclusion=hidden))
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Point links at the pages of the site, and drop the marks that tests read on fences."""
    uri = page.file.src_uri
    if uri.startswith(("reference/", "source/")):
        return markdown
    folder = _OUTSIDE.get(uri, DOCS / uri).parent

    def link(found: re.Match[str]) -> str:
        target = (folder / found[0]).resolve()
        return os.path.relpath(_uri_of(target), Path(uri).parent) if target.exists() else found[0]

    def fence(found: re.Match[str]) -> str:
        indent, language, marks, rest = found.groups()
        title = "output" if "output" in marks.split() else marks.partition("file=")[2]
        return f"{indent}```{language}" + (f' title="{title}"' if title else "") + f"\n{rest}"

    return _FENCED.sub(fence, _LINK.sub(link, markdown))


def on_post_build(config: MkDocsConfig) -> None:
    """Fail the build if the reference lacks an exported name or a command."""
    pages = Path(config.site_dir, "reference").glob("*/index.html")
    anchors = {one for page in pages for one in re.findall(r'<h\d id="(.*?)"', page.read_text())}
    names = {anchor.rpartition(".")[2] for anchor in anchors}
    lacking = [name for name in crdtmem.__all__ if name not in {*names, "__version__"}]
    lacking += [f"crdtmem {name}" for name in cli.COMMANDS if f"crdtmem-{name}" not in anchors]
    if lacking:
        raise PluginError(f"the reference lacks {', '.join(lacking)}")


def _uri_of(path: Path) -> str:
    """Return where the site has a file or folder of the repository."""
    if path.is_relative_to(DOCS) and not path.is_relative_to(DOCS / "site"):
        return path.relative_to(DOCS).as_posix()
    known = {source: uri for uri, source in _OUTSIDE.items()}
    return known.get(path, f"source/{path.relative_to(ROOT).as_posix().lstrip('.')}.md")


def _linked_files(page: Path) -> Iterator[Path]:
    for link in _LINK.findall(page.read_text(encoding="utf-8")):
        if (target := (page.parent / link).resolve()).exists():
            yield target


def _listing(path: Path) -> str:
    """Return a page that shows the text of a file, or the names in a folder."""
    if path.is_dir():
        text = "\n".join(sorted(one.name for one in path.iterdir() if one.name != "__pycache__"))
    else:
        text = path.read_text(encoding="utf-8")
    head = f"---\nsearch:\n  exclude: true\n---\n# {path.relative_to(ROOT)}\n\n"
    return f"{head}``````{path.suffix[1:] or 'text'}\n{text}\n``````\n"


def _reference() -> Iterator[tuple[str, str]]:
    """Yield the address and the text of each page of the reference."""
    pages = {name: [f"# {title}\n"] for name, (title, _) in _TOPICS.items()}
    for thing in sorted(offered.python_objects(), key=_rank):
        members = offered.members(thing) if inspect.isclass(thing) else None
        pages[_topic_of(thing)].append(_directive(f"{thing.__module__}.{thing.__name__}", members))
    pages[_topic_of(crdtmem.Conflict)].append(_directive("crdtmem.crdt.edits.values.ABSENT", None))
    pages |= {"adapters": ["# Adapters\n"], "testing": ["# Tests of applications\n"]}
    homes = {"integrations": pages["adapters"], "testing": pages["testing"]}
    for module, names in offered.DOCUMENTED.items():
        if (page := homes.get(module.split(".")[1])) and "conformance" not in module:
            for name in names.split():
                page += [_directive(f"{module}.{name}", None)]
                page += [f"Import it with `from {module} import {name}`.\n"]
    yield from ((f"reference/{name}.md", "\n".join(parts)) for name, parts in pages.items())
    _fence_examples(cli._root)
    yield "reference/cli.md", _COMMANDS


def _fence_examples(command: click.Command) -> None:
    """Make code blocks of the paragraphs of a help text that click prints without wrapping."""
    text = inspect.cleandoc(command.help or "")
    command.help = re.sub(
        "\b\n((?:.+\n?)+)", lambda found: f"```\n{found[1].rstrip()}\n```\n", text
    )
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if below := command.get_command(context, name):
                _fence_examples(below)


def _rank(thing: Any) -> tuple[int, str]:
    """Sort functions first, then classes with many methods, then the classes of results."""
    if not inspect.isclass(thing):
        return 0, thing.__name__
    methods = sum(map(inspect.isroutine, offered.members(thing).values()))
    return 1 if methods > 5 else 2, thing.__name__


def _topic_of(thing: Any) -> str:
    module = thing.__module__.removeprefix("crdtmem.")
    listed = (name for name, (_, homes) in _TOPICS.items() if module.startswith((*homes.split(),)))
    return next(listed, "memory")


def _directive(path: str, members: dict[str, Any] | None) -> str:
    """Return the lines from which mkdocstrings renders an object, with these members only."""
    shown = (
        "|".join(name for name in members if name[0] != "_") if members is not None else "[^_].*"
    )
    return f"::: {path}\n    options:\n      filters: ['^({shown})$']\n"
