"""Only fields that are paths are translated; every other byte stays."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.integrations.sessions import ClaudeCode, Codex
from crdtmem.integrations.sessions.paths import PathTranslator
from tests.integrations.sessions.machines import as_line

FIELDS = ClaudeCode.path_fields + Codex.path_fields
ANN = PathTranslator(Path("/ann/.claude/projects/-app"), Path("/ann/app"), Path("/ann"), FIELDS)
BOB = PathTranslator(Path("/h/bob/.claude/projects/-w"), Path('/h/bob/"w"'), Path("/h/bob"), FIELDS)


@pytest.mark.parametrize(
    ("line", "there"),
    [
        (
            b'{ "n":1.50,"cwd" : "/ann/app/\\u00e9"}\r',
            b'{ "n":1.50,"cwd" : "/h/bob/\\"w\\"/\\u00e9"}\r',
        ),
        (b'{"a":[{}],"b":"\\\\","cwd":"/ann/app2"}', b'{"a":[{}],"b":"\\\\","cwd":"/h/bob/app2"}'),
        (
            b'{"toolUseResult":{"persistedOutputPath":"/ann/.claude/projects/-app/x"}}',
            b'{"toolUseResult":{"persistedOutputPath":"/h/bob/.claude/projects/-w/x"}}',
        ),
        (
            b'{"payload":{"runtime_workspace_roots":["/ann","/tmp","/ann/a"]}}',
            b'{"payload":{"runtime_workspace_roots":["/h/bob","/tmp","/h/bob/a"]}}',
        ),
    ],
)
def test_fields_have_the_paths_of_the_other_machine(line: bytes, there: bytes) -> None:
    assert BOB.local(ANN.common(line)) == there


@pytest.mark.parametrize(
    "line",
    [
        b'{"cwd":"/anna"}',
        b'{"cwd":"/mnt/ann"}',
        b'{"message":{"content":[{"thinking":"/ann/app/a.py","signature":"c2ln"}]}}',
        b'{"message":{"content":[{"input":{"cwd":"/ann/app"}},"<ann>a</ann>"]}}',
        b'{"payload":{"arguments":"{\\"cwd\\":\\"/ann/app\\"}"}}',
        b'{"a":"\\",\\"cwd\\":\\"/ann"}',
        b'["cwd","/ann"]',
        b'}]no JSON "/ann',
    ],
)
def test_other_text_is_sent_as_it_is(line: bytes) -> None:
    assert ANN.common(line) == line


TEXTS = st.lists(st.sampled_from(["/ann", "/app", "cwd", '"', "\\", ":", "{", "]", "é"])).map(
    "".join
)
KEYS = st.sampled_from(["message", "a", 'a"', "/ann"])
VALUES = st.recursive(
    TEXTS | st.integers(),
    lambda inner: st.lists(inner) | st.dictionaries(KEYS | st.just("cwd"), inner),
    max_leaves=8,
)


@given(st.dictionaries(KEYS, VALUES), VALUES)
def test_line_differs_only_in_its_field(before: dict[str, Any], after: Any) -> None:
    line = as_line({**before, "cwd": "/ann/app/src", "z": after})
    assert ANN.local(ANN.common(line)) == line
    there = BOB.local(ANN.common(line))
    assert there == as_line(json.loads(line) | {"cwd": '/h/bob/"w"/src'})
