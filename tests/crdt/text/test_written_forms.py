"""A text has the same forms wherever its slices end, so that a search misses no name."""

from __future__ import annotations

import sys
from unicodedata import combining, normalize
from unittest.mock import patch

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crdtmem.crdt.slices import finish
from crdtmem.crdt.text import written_forms
from crdtmem.crdt.text.written_forms import folded, folded_in_slices, unescaped_forms
from crdtmem.replica.subjects.mentions import MentionQuery

PIECES = [
    *"\\&%+; \n\x00#nuoß是\u00ad\u00a0\u0308\u0323\u1112\u1161\u11ab\ufffd",
    *("\\u00f6", "\\ud83d", "\\ude00", "\\x26", "&ouml", "&#37", "&nbsp;", "%C3", "%b6", "%E2%82"),
    *("Ted", "TED", "user"),
]


def readings(text):
    forms = [form for form in unescaped_forms(text) if form is not None]
    plain = [finish(folded_in_slices(form)) for form in forms]
    return forms, plain, MentionQuery(words="ted").is_in(text)


@given(st.lists(st.sampled_from(PIECES), max_size=30).map("".join), st.integers(1, 5))
@example("J\\\\u00f6rg \u00ad M%C3%BCller &ouml; o\u0308 \u1112\u1161 userTed", 1)
def test_forms_do_not_depend_on_the_size_of_slices(text, size):
    whole = readings(text)
    with patch.object(written_forms, "_SLICE_CHARACTERS", size):
        assert readings(text) == whole


@pytest.mark.slow
def test_no_slice_begins_with_a_character_that_folding_joins_to_the_previous_one():
    characters = "".join(map(chr, range(sys.maxunicode + 1)))
    attached = {part for one in characters for part in normalize("NFD", one)[1:]}
    for one in written_forms._FOLDING_CUT.findall(characters):
        first = normalize("NFD", one)[0]
        assert not combining(first), ascii(one)
        assert first not in attached, ascii(one)
        assert folded(one).strip(), ascii(one)
