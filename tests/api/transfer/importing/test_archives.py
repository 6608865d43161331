"""The downloads of ChatGPT and Claude are read as people have them."""

from __future__ import annotations

import io
import json
import zipfile
from pathlib import Path

import pytest

from crdtmem.api.transfer.importing.formats import read_events
from crdtmem.errors import InvalidValue


def talk(text: str) -> bytes:
    message = {"uuid": "m", "sender": "human", "text": text}
    return json.dumps([{"uuid": text, "chat_messages": [message]}]).encode()


def zipped(files: dict[str, bytes], method: int = zipfile.ZIP_DEFLATED) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", method) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return packed.getvalue()


NUMBERED = {"conversations-001.json": talk("two"), "conversations-000.json": talk("one")}


@pytest.mark.parametrize(
    "files",
    [
        {**NUMBERED, "shared_conversations.json": b"[]"},
        {"a/conversations.json": talk("one"), "b\\conversations.json": talk("two"),
         "__MACOSX/a/._conversations.json": b"\0"},
        {"Activity/Conversations_1-chatgpt-0001.zip": zipped(NUMBERED), "report.html": b""},
    ],
)  # fmt: skip
def test_conversations_of_an_archive_are_read_in_order(
    tmp_path: Path, files: dict[str, bytes]
) -> None:
    (path := tmp_path / "export.zip").write_bytes(zipped(files))
    shown: list[float] = []
    *said, skipped = read_events(path, lambda done, total: shown.append(done / total))
    assert [event.body["text"] for event in said] == ["one", "two"]
    assert (skipped.shape, skipped.body["count"]) == ("skipped", 1)
    assert shown == [0.5, 1, 1]


def test_unpacked_download_is_read_and_errors_name_its_file(tmp_path: Path) -> None:
    for name, content in NUMBERED.items():
        (tmp_path / name).write_bytes(content)
    assert [event.body["text"] for event in read_events(tmp_path)] == ["one", "two"]
    (tmp_path / "conversations-001.json").write_bytes(talk("two")[:-9])
    with pytest.raises(InvalidValue, match=r"conversations-001\.json:1 is not JSON"):
        list(read_events(tmp_path))


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (zipped(NUMBERED)[:-30], "damaged or incomplete .*download it again"),
        (zipped(NUMBERED, zipfile.ZIP_STORED).replace(b"one", b"uno"), "is damaged: Bad CRC"),
        (zipped({"xl/workbook.xml": b""}), "without conversations.json .*save the sheet as CSV"),
    ],
    ids=["cut", "changed", "spreadsheet"],
)
def test_unreadable_archive_is_refused(tmp_path: Path, content: bytes, reason: str) -> None:
    (path := tmp_path / "export.zip").write_bytes(content)
    with pytest.raises(InvalidValue, match=reason):
        list(read_events(path))
