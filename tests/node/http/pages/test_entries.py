"""The entries about a person are shown in words, with links to what they belong to."""

from __future__ import annotations

import re
from base64 import b64encode
from pathlib import Path
from typing import Any

import msgpack
import pytest

from crdtmem.node.http.pages.readable import readable
from simulations.desk.checkpoints import message, put_checkpoint
from tests.node.http.pages.furnished import furnish
from tests.node.http.pages.page_reader import look
from tests.node.http.pages.told import tell
from tests.support.serving import Served, run

_PICTURE = b64encode(bytes(range(256))).decode()
_UNREADABLE = re.compile(r"[0-9a-f]{12}|[a-z2-7]{26}|c1\.|msgpack|\$b|[\0-\x08\ufffd]")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b"msgpack\n" + msgpack.packb([message("human", "Hi", id="7")]), "human: Hi"),
        (b"pickle\n\x80", "(not shown: it is a pickle, and reading that would run stored code)"),
        ({"city": "Oslo", "photo": b"\x89PNG"}, "city: Oslo, photo: (4 B of binary data)"),
        ("Grüße".encode(), "Grüße"),
        (
            f"see data:image/png;base64,{_PICTURE}",
            "see data:image/png;base64,(258 B of encoded data)",
        ),
        ({"data": _PICTURE}, "data: (258 B of encoded data)"),
        ("a" * 200, "a" * 200),
    ],
    ids=range(7),
)
def test_value_is_worded_without_raw_or_encoded_bytes(value: Any, text: str) -> None:
    assert readable(value) == text


@pytest.mark.slow
def test_entries_of_a_person_have_no_ids_or_bytes_and_their_links_open(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        memory = served.node.memory
        await furnish(memory, "ada", "team")
        await tell(memory, "I keep a parrot.", "Nice.")
        marked = memory.session(about="ada")
        await put_checkpoint(marked, "chats", "t1", 1, messages=[message("human", "I like tea")])
        await marked.space("team").blob("photo").write(bytes(1 << 21))
        await marked.space("team").files.rename("notes/ada.md", "diary.md")
        pages = [await look(served, "/persons?name=ada")]
        while more := pages[-1].links.get("More entries"):
            pages.append(await look(served, more))
        text = " ".join(page.text for page in pages)
        assert _UNREADABLE.findall(text.replace("ada", " ")) == []
        for said in ("Thread t1 human: I like tea", "file diary.md ada", "Task ada", "a parrot."):
            assert said in text
        assert text.count("found by about") == len(await memory.mentions(about="ada"))
        assert text.rindex("I like tea") < text.index("Checkpoint record")
        for path in {one for page in pages for one in page.hrefs if one.count("/") > 1}:
            assert (await served.ask("GET", path)).status == 200, path

    run(tmp_path, scene)


def test_task_shows_the_error_in_which_the_words_were_found(tmp_path: Path) -> None:
    async def scene(served: Served) -> None:
        tasks = served.node.memory.space("team").tasks
        await tasks.add("call")
        await tasks.release(await tasks.claim(), "Miller is away")
        text = (await look(served, "/persons?words=miller")).text
        assert text.count("Miller is away") == text.count("found by value") > 0

    run(tmp_path, scene)
