"""The API tells a newcomer what is wrong with a call, in the message and not only in the hint."""

from __future__ import annotations

import ast
import re
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from crdtmem import Fact, InvalidValue, Recollection, SyncMemory
from tests.support.capabilities import ROOT

_VERB = re.compile(
    r"\b(is|are|was|were|has|have|must|can|cannot|may|would|does|do|needs?|takes?|lacks?|names?"
    r"|begins|holds|exists|refuses|answers|returned|covers|selects|lies|leads|occurs|belongs"
    r"|writes|looks|leave|requires|succeeds|says|unknown|expected)\b"
)
_ENDS_WITH_THE_VALUE = re.compile(r"\b(is|are) (a )?\{\}$")


@pytest.fixture
def memory() -> Iterator[SyncMemory]:
    with SyncMemory.open("memory:") as opened:
        yield opened


def test_single_label_with_a_slash_is_refused(memory: SyncMemory) -> None:
    with memory.transaction() as opened:
        for call in memory.space, memory.session(author="ada").space, opened.space, memory.count:
            with pytest.raises(InvalidValue, match=r"\('team', 'notes'\).*\('team/notes',\)"):
                call("team/notes")


def test_slash_among_several_labels_or_in_a_tuple_is_part_of_a_label(memory: SyncMemory) -> None:
    memory.space("pages", "example.org/news").put("title", "News")
    memory.space(("team/notes",)).facts.of(user="ada").add("Ada lives in Rome.")
    assert memory.spaces() == [("pages", "example.org/news"), ("team/notes",)]
    assert memory.count(("team/notes",), datatype="fact") == 1


@pytest.mark.parametrize("user", [17, 0, "", uuid.UUID(int=1)])
def test_scope_that_is_no_text_is_named_with_its_value(memory: SyncMemory, user: Any) -> None:
    with pytest.raises(InvalidValue) as caught:
        memory.space("team").facts.of(user=user)
    assert caught.value.message == f"the scope user must be non-empty text, not {user!r}"
    assert "str(id)" in caught.value.hint


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (lambda facts: facts.recall("Tea?", count=501), "count must be a whole number from 1 to"),
        (lambda facts: facts.add("Tea.", confidence=2), "confidence must be a number from 0 to 1"),
        (lambda facts: facts.get_all(limit=0), "the limit must be"),
    ],
)
def test_message_names_the_argument_and_its_range(
    memory: SyncMemory, call: Callable[[Any], Any], said: str
) -> None:
    with pytest.raises(InvalidValue) as caught:
        call(memory.space("team").facts.of(user="alice"))
    assert said in caught.value.message


def _texts(message: ast.expr) -> list[str]:
    """Return the texts that an expression may give, with ``{}`` for each inserted value."""
    if isinstance(message, ast.IfExp):
        return _texts(message.body) + _texts(message.orelse)
    if isinstance(message, ast.JoinedStr):
        return [
            "".join(one.value if isinstance(one, ast.Constant) else "{}" for one in message.values)
        ]
    return [message.value] if isinstance(message, ast.Constant) else []


@pytest.mark.slow
def test_no_message_of_invalid_value_is_only_a_value() -> None:
    sources = [path.read_text(encoding="utf-8") for path in (ROOT / "crdtmem").rglob("*.py")]
    texts = [
        text
        for source in sources
        if "InvalidValue(" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "InvalidValue"
        for text in _texts(node.args[0])
        # The others pass on a sentence that was made elsewhere.
        if re.search("[a-z]", text)
    ]
    assert len(texts) > 300
    bare = [one for one in texts if not _VERB.search(one) or _ENDS_WITH_THE_VALUE.search(one)]
    # This one ends with words, such as "not finite".
    assert sorted(bare) == ["vector {} of {} is {}"]


def test_score_just_below_zero_prints_without_a_sign() -> None:
    hit = Recollection(Fact(id="f", text="Tea."), -0.0002, {}, "")
    assert hit.describe().startswith("0.000 Tea.")
