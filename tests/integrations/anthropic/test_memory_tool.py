"""The memory tool answers as the SDK's own does, and machines share what it keeps."""

from __future__ import annotations

import asyncio
import json
import re
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import pytest
from anthropic import Anthropic, DefaultHttpxClient
from anthropic.lib.tools import ToolError
from anthropic.lib.tools._beta_builtin_memory_tool import BetaLocalFilesystemMemoryTool

from crdtmem import InvalidValue, Memory, SyncMemory, connect_sync
from crdtmem.integrations.anthropic import AsyncMemoryTool, MemoryTool
from crdtmem.testing import Regions
from tests.support.page_sections import section
from tests.support.readme import run_page
from tests.support.unreplicated import two_regions

PATHS = ("/memories/a.md", "/memories/b.md", "/memories/notes/c.md", "/memories/notes/old/d.md")
LINES = ("I like tea", "tea", "Bob calls", "-", "mañana 😀")


def _command(random: Random) -> dict[str, Any]:
    """Return a command like those of the model."""
    path, line, other = random.choice(PATHS), random.choice(LINES), random.choice(LINES)
    lines = [random.randint(1, 3), random.choice([2, 4, -1])]
    return random.choice([
        {"command": "view", "path": path},
        {"command": "view", "path": path, "view_range": lines},
        {"command": "view", "path": random.choice(["/memories", "/memories/notes"])},
        {"command": "create", "path": path, "file_text": "\n".join(random.choices(LINES, k=4))},
        {"command": "create", "path": path, "file_text": f"{line}\n"},
        {"command": "insert", "path": path, "insert_line": lines[0], "insert_text": line},
        {"command": "str_replace", "path": path, "old_str": line, "new_str": other},
        {"command": "delete", "path": path},
        {"command": "rename", "old_path": path, "new_path": random.choice(PATHS)},
    ])  # fmt: skip


def _answer(tool: Any, command: dict[str, Any]) -> str | None:
    """Return the answer without the sizes of files and folders; ``None`` for an error."""
    try:
        answer = str(tool.call(command))
    except ToolError:
        return None
    return re.sub(r"(?m)^[\d.]+[BKMG]\t", "", answer)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
def test_answers_equal_those_of_tool_for_local_files(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    local = BetaLocalFilesystemMemoryTool(str(tmp_path))
    with SyncMemory.open(f"memory:anthropic-{seed}") as memory:
        ours = MemoryTool(memory.space("ada").files)
        for _ in range(250):
            command = _command(random)
            # A space has no empty folders.
            for path in ("notes/old", "notes"):
                folder = tmp_path / "memories" / path
                if folder.is_dir() and not any(folder.iterdir()):
                    folder.rmdir()
            assert _answer(ours, command) == _answer(local, command), command


def test_tool_runner_carries_out_calls_of_model() -> None:
    """The model is a list of answers; everything else is the SDK."""
    call = {"command": "create", "path": "/memories/a.md", "file_text": "Ada likes tea.\n"}
    use = {"type": "tool_use", "id": "t1", "name": "memory", "input": call}
    turns = iter([("tool_use", use), ("end_turn", {"type": "text", "text": "I noted it."})])
    requests: list[dict[str, Any]] = []

    # The SDK uses httpx or httpx2, depending on its version.
    httpx = import_module(DefaultHttpxClient.__base__.__module__.partition(".")[0])

    def answer(request: httpx.Request) -> httpx.Response:
        requests.append(json.loads(request.content))
        reason, block = next(turns)
        usage = {"input_tokens": 1, "output_tokens": 1}
        body = {"id": "m", "type": "message", "role": "assistant", "model": "m", "usage": usage}
        return httpx.Response(200, json={**body, "stop_reason": reason, "content": [block]})

    http = httpx.Client(transport=httpx.MockTransport(answer))
    with SyncMemory.open("memory:anthropic-runner") as memory, http:
        files = memory.space("ada").files
        runner = Anthropic(api_key="none", http_client=http).beta.messages.tool_runner(
            model="m",
            max_tokens=9,
            messages=[{"role": "user", "content": "I like tea."}],
            tools=[MemoryTool(files)],
        )
        assert runner.until_done().content[0].text == "I noted it."
        assert files.read("a.md") == "Ada likes tea.\n"
    assert requests[0]["tools"] == [{"type": "memory_20250818", "name": "memory"}]
    (result,) = requests[1]["messages"][-1]["content"]
    assert result["content"] == "File created successfully at: /memories/a.md"


@pytest.mark.smoke
def test_errors_reach_model() -> None:
    async def play() -> None:
        async with await Memory.open("memory:anthropic-errors") as memory:
            tool = AsyncMemoryTool(memory.space("ada").files)
            for path in ("/etc/passwd", "/memories/../secrets", "/memories/none"):
                with pytest.raises(ToolError):
                    await tool.call({"command": "view", "path": path})
            with pytest.raises(ToolError, match="create needs `file_text`"):
                await tool.call({"command": "create", "path": "/memories/a"})
            with pytest.raises(ToolError, match="rename needs `old_path` and `new_path`"):
                await tool.call({"command": "rename", "path": "/memories/a"})
            await tool.call({"command": "create", "path": "/memories/a", "file_text": "x"})
            assert await tool.clear_all_memory() == "All memory cleared"
            assert await memory.space("ada").files.list() == []

    asyncio.run(play())


@pytest.mark.parametrize(
    ("command", "told"),
    [
        ({"command": "view", "path": "/memories/b"}, "The path /memories/b does not exist"),
        ({"command": "delete", "path": "/memories/b"}, "The path /memories/b does not exist"),
        ({"command": "delete", "path": "/memories"}, "/memories itself cannot be changed"),
        (
            {"command": "create", "path": "/memories/a", "file_text": ""},
            "/memories/a already exists",
        ),
        (
            {"command": "rename", "old_path": "/memories/f/c", "new_path": "/memories/a"},
            "/memories/a already exists",
        ),
        (
            {"command": "create", "path": "/memories/a/b", "file_text": ""},
            "/memories/a is a file",
        ),
        (
            {"command": "str_replace", "path": "/memories/f", "old_str": "x", "new_str": "y"},
            "/memories/f is a folder",
        ),
        (
            {"command": "insert", "path": "/memories/a", "insert_line": 9, "insert_text": "y"},
            "within the range [0, 1]",
        ),
    ],
)
def test_errors_name_paths_and_commands_of_model(command: dict[str, Any], told: str) -> None:
    with SyncMemory.open("memory:") as memory:
        tool = MemoryTool(memory.space("ada").files)
        for path in ("/memories/a", "/memories/f/c"):
            tool.call({"command": "create", "path": path, "file_text": "x"})
        with pytest.raises(ToolError, match=re.escape(told)):
            tool.call(command)


def test_anything_but_files_is_refused_at_once() -> None:
    with SyncMemory.open("memory:anthropic-files") as memory:
        for wrong in (memory, memory.space("ada")):
            with pytest.raises(InvalidValue, match=r"\.files"):
                MemoryTool(wrong)  # type: ignore[arg-type]
        with pytest.raises(InvalidValue, match="a Memory or a client"):
            AsyncMemoryTool(memory.space("ada").files)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.smoke
def test_page_runs(tmp_path: Path) -> None:
    assert run_page(section("claude.md", "Memory tool"), tmp_path)


@pytest.mark.slow
def test_view_of_the_folder_shows_the_copy_of_a_clash() -> None:
    path = "/memories/care.md"
    with Regions("eu", "us") as regions:
        eu, us = [MemoryTool(regions.sync(name).space("notes").files) for name in regions]
        eu.call({"command": "create", "path": path, "file_text": "# Rex\nGive 5 mg.\n"})
        regions.converge()
        regions.cut("eu")
        for tool, dose in (eu, "2"), (us, "100"):
            tool.call({"command": "str_replace", "path": path, "old_str": "5", "new_str": dose})
            regions.advance(ms=10)
        regions.heal()
        regions.converge()
        (copy,) = re.findall(r"/memories/care \(conflict \w+\)\.md", _view(eu, "/memories"))
        assert _view(eu, path).endswith("\tGive 100 mg.\n     3\t")
        assert "Give 2 mg." in _view(eu, copy)


def _view(tool: MemoryTool, path: str) -> str:
    return str(tool.call({"command": "view", "path": path}))


def test_unreplicated_edit_stops_only_the_tool_of_its_space() -> None:
    create = {"command": "create", "path": "/memories/a.md", "file_text": "I like tea"}
    view = {"command": "view", "path": "/memories/a.md"}
    with two_regions() as outage, connect_sync(*outage.urls) as client:
        session = client.session(author="claude")
        ann, bob, new = (MemoryTool(session.space(one).files) for one in ("ann", "bob", "new"))
        bob.call(create)
        with outage.unreplicated():
            ann.call(create)
        new.call(create)
        assert "I like tea" in bob.call(view) == new.call(view)
        (written,) = outage.regions.sync("us").space("new").files.history("a.md")
        assert written.author == "claude"
        for call in (lambda: ann.call(view), ann.clear_all_memory):
            with pytest.raises(ToolError, match="is lost"):
                call()
        outage.end()
        assert "I like tea" in ann.call(view)
