"""The refusal of a pasted text names the character or the fence that causes it."""

from __future__ import annotations

import pytest

from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.cli import jsonc
from crdtmem.errors import CrdtmemError
from crdtmem.node.settings_loader import load_settings
from crdtmem.node.shards.shard_file import read_shard_file

TOML_READERS = [lambda path: load_settings(path, {}, {}), read_shard_file]
JSON_READERS = [
    lambda path: [*read_events(path)],
    lambda path: jsonc.read_json(path.read_bytes(), path.name),
]


def refusals(readers, folder, text):
    (path := folder / "pasted").write_text(text, encoding="utf-8")
    for read in readers:
        with pytest.raises(CrdtmemError) as refused:
            read(path)
        yield str(refused.value)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('region\u00a0= "eu"', "no-break space (U+00A0)"),
        ('region = "eu"\u202f\n', "narrow no-break space"),
        ("region = \u201ceu\u201d", "left double quotation mark"),
        ('```toml\nregion = "eu"\n```', "code fence"),
    ],
)
def test_toml(tmp_path, text, cause):
    assert [cause in one for one in refusals(TOML_READERS, tmp_path, text)] == [True, True]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('```json\n{"text": "a"}\n```', "code fence"),
        ('Here it is:\n\n```\n[{"text": "a"}]\n```', "code fence"),
        ('{"text": "a"}\n```', "code fence"),
        ('{"text":\u00a0"a"}', "no-break space"),
        ('[\n\u00a0{"text": "a"}]', "no-break space"),
    ],
)
def test_json(tmp_path, text, cause):
    assert [cause in one for one in refusals(JSON_READERS, tmp_path, text)] == [True, True]


def test_characters_within_a_string_are_not_blamed_for_another_error(tmp_path):
    for message in refusals(JSON_READERS, tmp_path, '{"text": "```\u00a0" "user": 1}'):
        assert "is not JSON" in message
        assert "remove" not in message
