"""Files that commands read may come from any editor, and their slips are named."""

from __future__ import annotations

from pathlib import Path

import pytest

from crdtmem import CrdtmemError, InvalidValue, connect_sync
from crdtmem.cli.jsonc import read_json
from crdtmem.node.access.tokens import draw_token, find_key
from crdtmem.node.settings_loader import load_settings
from tests.cli.conftest import Run
from tests.support.processes import NodeProcess, crdtmem

RULE = """{ // Who may call.
  "version": 1, /* the first */
  "authors": ["Zoë", "a // b,]",],
}"""
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_json_may_have_comments_and_trailing_commas(encoding: str) -> None:
    content = RULE.replace("\n", "\r\n").encode(encoding)
    assert read_json(content, "rule.json") == {"version": 1, "authors": ["Zoë", "a // b,]"]}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b'/* a\n b */ {"a": 1\n "b": 2}', "',' delimiter in line 3, column 2"),
        (b"{'a': 1}", "double quotes in line 1, column 2"),
        ("{\N{LEFT DOUBLE QUOTATION MARK}a: 1}".encode(), "double quotes in line 1, column 2"),
        (b'{"a": True}', "Expecting value in line 1, column 7"),
        (b'{\n# note\n"a": 1}', "line 2, column 1"),
        (b'{"a": [,]}', "line 1, column 8"),
        (b'{"masked": ["pin"], "masked": []}', "'masked' twice"),
        ('{\n"a": "Zoë"}'.encode("cp1252"), "not UTF-8 in line 2"),
        (b"\n", "is empty"),
        pytest.param(b"[" * 100_000, "is not JSON", id="deep"),
    ],
)
def test_slip_in_json_is_named_with_its_place(content: bytes, cause: str) -> None:
    with pytest.raises(InvalidValue) as refused:
        read_json(content, "rule.json")
    assert refused.value.message.startswith("rule.json ")
    assert cause in refused.value.message


@pytest.mark.slow
def test_rule_in_utf8_is_read_under_an_ascii_locale(node: NodeProcess, tmp_path: Path) -> None:
    (tmp_path / "rule.json").write_bytes(RULE.encode())
    ascii_only = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    command = ("stream", "rule", "ascii", "calls", "call", "rule.json", "--node", node.url)
    done = crdtmem(*command, cwd=tmp_path, environment=ascii_only)
    assert done.returncode == 0, done
    with connect_sync(node.url) as memory:
        zoe, bob = (memory.session(author=one).space("ascii") for one in ("Zoë", "Bob"))
        zoe.stream("calls").publish(1, kind="call")
        with pytest.raises(CrdtmemError, match="rule for 'call'"):
            bob.stream("calls").publish(1, kind="call")


@pytest.mark.parametrize(
    "text",
    [
        '{"text": "a"}\n{"text": "b",}\n',
        '[\n{"text": "a"},]',
        '[\n// note\n{"text": "a"}\n]',
    ],
)
def test_import_names_the_line_of_a_slip(ask: Run, tmp_path: Path, text: str) -> None:
    (tmp_path / "facts.json").write_text(text)
    said = " ".join(ask("import", str(tmp_path / "facts.json"), code=4).err.split())
    assert "facts.json:2 is not JSON: " in said


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_key_files_may_have_any_encoding_of_unicode(tmp_path: Path, encoding: str) -> None:
    path, token = tmp_path / "key", draw_token()
    path.write_bytes(f"{token}\r\n".encode(encoding))
    assert find_key(path) == token
    service = {"url": "http://127.0.0.1:1", "model": "m", "dimensions": 8, "key_file": str(path)}
    given = {f"recall.{name}": value for name, value in service.items()}
    assert load_settings(None, {}, given).recall.key() == token
