"""Runs the examples of the README and ``docs``, and compares their tables with the code."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from crdtmem import cli
from crdtmem.crdt.datatypes import DATATYPES
from crdtmem.node.http.problems import REFUSALS, STATUSES
from tests.integrations.environments import ENVIRONMENT_FOLDERS
from tests.support.capabilities import ROOT, needs
from tests.support.readme import SET_UP_LINES, ReadmeFailure, blocks, commands, extra_of, run_page

README = ROOT / "README.md"
DOCS = ROOT / "docs"
PAGES = sorted(DOCS.glob("*.md"))
# The page of an integration runs in the environment of its tests: see tests/integrations.
RUN_ELSEWHERE = {
    *ENVIRONMENT_FOLDERS, "kafka-bridge", "frameworks", "tutorial",
    "typescript",
}  # fmt: skip
PAGES_RUN_HERE = [page for page in PAGES if page.stem not in RUN_ELSEWHERE]
DEPLOYMENT = sorted((ROOT / "deploy").glob("*.md"))


def text_of(name: str) -> str:
    return (DOCS / name).read_text(encoding="utf-8")


# ------------------------------------------------------------------ examples


@pytest.mark.timeout(240)
def test_readme_examples_run(tmp_path: Path) -> None:
    needs("readme")
    assert run_page(README.read_text(encoding="utf-8"), tmp_path) > 0


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES_RUN_HERE, ids=lambda page: page.stem)
def test_page_examples_run(page: Path, tmp_path: Path) -> None:
    needs("crdtmem", "curl", "openssl")
    run_page(page.read_text(encoding="utf-8"), tmp_path)


def test_only_program_left_to_an_integration_is_the_one_that_its_test_runs() -> None:
    left = [
        (page.name, extra_of(block))
        for page in (README, *PAGES, *DEPLOYMENT)
        for block in blocks(page.read_text(encoding="utf-8"))
        if extra_of(block)
    ]
    assert left == [("README.md", "langchain"), ("two-regions.md", "langchain")]


@pytest.mark.slow
def test_type_checker_accepts_the_examples(tmp_path: Path) -> None:
    for page in (README, *PAGES):
        for block in blocks(page.read_text(encoding="utf-8")):
            if block.language == "python" and "notebook" not in block.marks:
                name = f"{page.stem}_line_{block.line}.py".replace("-", "_")
                (tmp_path / name).write_text(block.text, encoding="utf-8")
    # Examples read what they have just written, which a type checker cannot know to be there.
    lenient = ("--no-strict-optional", "--disable-error-code=import-not-found",
               "--disable-error-code=import-untyped")  # fmt: skip
    checked = subprocess.run(
        [sys.executable, "-m", "mypy", "--check-untyped-defs", *lenient, "."],
        capture_output=True, text=True, check=False, cwd=tmp_path,
    )  # fmt: skip
    assert checked.stdout.startswith("Success"), checked.stdout + checked.stderr


@pytest.mark.parametrize("page", [README, *PAGES], ids=lambda page: page.stem)
def test_shown_output_has_no_wildcard_within_a_line(page: Path) -> None:
    for block in blocks(page.read_text(encoding="utf-8")):
        shown = [block.text] if "output" in block.marks else []
        if block.language == "console":
            shown = [command.shown for command in commands(block)]
        lines = [line for text in shown for line in text.splitlines() if line != "..."]
        assert [line for line in lines if "..." in line or "…" in line] == []


def test_ci_runs_the_set_up_lines_of_the_readme() -> None:
    needs("readme")
    shown = [
        command.text
        for block in blocks(README.read_text(encoding="utf-8"))
        if block.language in {"bash", "console"}
        for command in commands(block)
    ]
    script = (ROOT / ".ci" / "run").read_text(encoding="utf-8")
    for line in SET_UP_LINES:
        assert line in shown, f"README.md does not show: {line}"
        assert line in script, f".ci/run does not run: {line}"


def test_package_page_shows_the_readme() -> None:
    needs("readme")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project.get("readme") == "README.md", "pyproject.toml does not name README.md"


# ------------------------------------------------------------------ links


def links_of(text: str) -> list[tuple[str, str]]:
    """Return path and anchor of every link of a page that leads to a file or a heading."""
    prose = re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)
    targets = re.findall(r"\]\(([^)\s]+)\)", prose)
    inner = [target.partition("#") for target in targets if "://" not in target]
    return [(path, anchor) for path, _, anchor in inner]


def anchors_of(text: str) -> set[str]:
    """Return the anchors that GitHub makes of a page's headings, and the explicit ones."""
    prose = re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", prose, re.MULTILINE)
    made = {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return made | set(re.findall(r'<a id="(.+?)">', prose))


@pytest.mark.parametrize("page", [README, *PAGES, *DEPLOYMENT], ids=lambda page: page.stem)
def test_links_lead_to_existing_pages_and_headings(page: Path) -> None:
    for path, anchor in links_of(page.read_text(encoding="utf-8")):
        target = page.parent / path if path else page
        assert target.exists(), f"{page.name} links to {path}"
        if anchor:
            found = anchors_of(target.read_text(encoding="utf-8"))
            assert anchor in found, f"{page.name} links to {path}#{anchor}"


def test_pages_and_anchors_named_by_messages_exist() -> None:
    named = {
        name.decode()
        for folder in ("crdtmem", "gossip", "deploy")
        for path in (ROOT / folder).rglob("*")
        if path.is_file() and path.suffix != ".md" and path.parent.name != "__pycache__"
        for name in re.findall(rb"(?:docs|deploy)/[\w-]+\.md(?:#[\w-]+)?", path.read_bytes())
    }
    assert len(named) > 10
    for name in named:
        path, _, anchor = name.partition("#")
        assert (ROOT / path).exists(), name
        assert not anchor or anchor in anchors_of((ROOT / path).read_text(encoding="utf-8")), name


def test_readme_leads_to_contents_that_list_every_page() -> None:
    assert ("docs/contents.md", "") in links_of(README.read_text(encoding="utf-8"))
    listed = {path for path, _ in links_of(text_of("contents.md"))}
    assert {page.name for page in PAGES} - {"contents.md"} <= listed


# ------------------------------------------------------------------ reference


def rows_of(text: str, columns: int) -> Iterator[list[str]]:
    """Yield the cells of every table row with ``columns`` columns."""
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip().strip("|").split(" | ")]
        if line.startswith("|") and len(cells) == columns:
            yield cells


def test_errors_page_explains_every_code_of_http() -> None:
    codes = REFUSALS.keys() - STATUSES.keys()
    assert len(codes) > 10
    assert [code for code in codes if f"`{code}`" not in text_of("errors.md")] == []


def test_datatype_table_states_every_operation() -> None:
    stated = {
        name.strip("`"): set(re.findall(r"`(\w+)`", operations))
        for name, _, operations, _ in rows_of(text_of("datatypes.md"), 4)
    }
    for name, datatype in DATATYPES.items():
        assert stated.get(name) == set(datatype.operations), name


def test_pages_name_every_command() -> None:
    words = [word for page in [README, *PAGES] for word in page.read_text(encoding="utf-8").split()]
    manual = " ".join(words)
    assert [name for name in cli.COMMANDS if f"crdtmem {name}" not in manual] == []


# ------------------------------------------------------------------ the runner


def test_blocks_run_in_order_in_one_folder(tmp_path: Path) -> None:
    text = """
Prose, and a fence within a list:

  ```bash
  # a comment
  echo one > order.txt
  echo two \\
    >> order.txt
  ```
```toml file=made.toml
key = 1
```
```python
import pathlib, tomllib
assert pathlib.Path("order.txt").read_text() == "one\\ntwo\\n"
assert tomllib.loads(pathlib.Path("made.toml").read_text()) == {"key": 1}
```
```console
$ cat order.txt
one
...
$ echo '{"converged": true, "context": "c1.kA", "all": [1]}'
{"converged": true, "context": "c1.…", "all": [1]}
$ .venv/bin/python -c 'print(1)'
```
```text
this is not run
```
"""
    assert run_page(text, tmp_path) == 6


def test_runner_skips_the_set_up_lines(tmp_path: Path) -> None:
    text = "```bash\n" + "\n".join(SET_UP_LINES) + "\n```\n"
    assert run_page(text, tmp_path) == 0


def test_program_prints_documented_output_as_notebook_beside_a_file(tmp_path: Path) -> None:
    text = """
```python file=helper.py
async def answer():
    return 42
```
```python notebook
from helper import answer
print(await answer())
```
```text output
4...
```
"""
    assert run_page(text, tmp_path) == 1


def test_runner_takes_any_date_id_or_token_for_the_shown_one(tmp_path: Path) -> None:
    text = """
```console
$ echo tea 2031-01-02 c1.kQ-x 00c5aa17e3b04d21:7 after 3.5 ms
tea 2026-12-29 c1.kA 9f00000000000001:12 after 12 ms
$ echo '{"context": "c1.kQ", "made_us": 1900000000000000, "count": 2}'
{"context": "c1.kA", "made_us": 1798522555000000, "count": 2}
```
"""
    assert run_page(text, tmp_path) == 2


def test_runner_replaces_a_port_by_a_free_one_throughout_the_page(tmp_path: Path) -> None:
    text = """
```console
$ echo 127.0.0.1:7420 > address; echo --port 7420 > option; echo 7421 > other
```
"""
    run_page(text, tmp_path)
    port = (tmp_path / "address").read_text().strip().removeprefix("127.0.0.1:")
    assert port != "7420"
    assert (tmp_path / "option").read_text() == f"--port {port}\n"
    assert (tmp_path / "other").read_text() == "7421\n"


BACKGROUND = """
```bash background
python serve.py &
```
```console
$ cat serving.txt
yes
```
"""
SERVE = """
import pathlib, signal, sys
signal.signal(signal.SIGTERM, lambda *_: (pathlib.Path("stopped.txt").touch(), sys.exit({status})))
pathlib.Path("serving.txt").write_text("yes\\n")
print("ready", flush=True)
signal.pause()
"""


def test_background_command_is_awaited_and_stopped(tmp_path: Path) -> None:
    (tmp_path / "serve.py").write_text(SERVE.format(status=0))
    assert run_page(BACKGROUND, tmp_path) == 2
    assert (tmp_path / "stopped.txt").exists()


def test_background_command_fails_if_it_stops_with_an_error(tmp_path: Path) -> None:
    (tmp_path / "serve.py").write_text(SERVE.format(status=3))
    with pytest.raises(ReadmeFailure, match="status 3 when told to stop"):
        run_page(BACKGROUND, tmp_path)


def test_background_command_is_stopped_when_another_command_fails(tmp_path: Path) -> None:
    (tmp_path / "serve.py").write_text(SERVE.format(status=0))
    with pytest.raises(ReadmeFailure, match="'false' left"):
        run_page(BACKGROUND + "```bash\nfalse\n```\n", tmp_path)
    assert (tmp_path / "stopped.txt").exists()


def test_background_command_that_exits_early_is_reported(tmp_path: Path) -> None:
    (tmp_path / "serve.py").write_text("raise SystemExit('no port')")
    with pytest.raises(ReadmeFailure, match="status 1 instead of running on\nno port"):
        run_page(BACKGROUND, tmp_path)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("```bash\nfalse\n```", "line 2: 'false' left with status 1"),
        ("```bash\nfalse | true\n```", "status 1"),
        ("```bash\nno-such-program\n```", "status 127"),
        ("```python\n1 / 0\n```", "ZeroDivisionError"),
        ("```console\n$ echo two\nthree\n```", "printed\ntwo"),
        ('```console\n$ echo {}\n{"a": 1}\n```', "has keys"),
        ('```console\n$ echo \'{"a": "1"}\'\n{"a": 1}\n```', "shown as 1"),
        ('```console\n$ echo \'{"a": 2}\'\n{"a": 1}\n```', "shown as 1"),
        ('```console\n$ echo \'{"a": true}\'\n{"a": 1}\n```', "shown as 1"),
        ('```console\n$ echo \'["c1.kA"]\'\n["o1.…"]\n```', "shown as 'o1.…'"),
        ("```console\n$ echo '[{}]'\n[3]\n```", "shown as 3"),
        ("```console\n$ echo tea 2026-12-29\nrum 2026-12-29\n```", "printed\ntea"),
        ("```console\n$ echo o1.kA\nc1.kA\n```", "printed\no1.kA"),
        ("```console\n$ echo 3 entries\n4 entries\n```", "printed\n3"),
        ("```console\n$ echo no\n{}\n```", "no JSON"),
        ("```console\noutput of nothing\n```", "before the first"),
        ("```pyhton\n1\n```", "unknown kind 'pyhton'"),
        ("```\n1\n```", "unknown kind ''"),
        ("```bash backgruond\ntrue\n```", "backgruond"),
        ("```python background\n1\n```", "background"),
        ("```python notebook\nawait 1\n```", "TypeError"),
        ("```python\nprint('a')\n```\n```text output\nb\n```", "printed\na"),
        ("```bash\necho 1\n```\n```text output\n1\n```", "output of no program"),
        ("```typescript\n1\n```", "no file"),
        ("```bash\ntrue\n", "never closed"),
    ],
)
def test_runner_reports_a_wrong_block(tmp_path: Path, text: str, reason: str) -> None:
    with pytest.raises(ReadmeFailure) as caught:
        run_page(text, tmp_path)
    assert reason in str(caught.value)
