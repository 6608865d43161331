"""Tests that words are found in scripts without spaces, and in those whose vowels are marks."""

# ruff: noqa: RUF001

from __future__ import annotations

import sqlite3

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtmem.crdt.text.scripts import as_indexed
from crdtmem.recall.documents import SearchDocument
from crdtmem.recall.lexical import LexicalIndex
from crdtmem.recall.query_terms import QUESTION_PIECES, question_words
from crdtmem.recall.text_columns import TextColumns

# Written by a model; no native speaker has checked them.
ASKED = {
    "合同每年自动续签": "合同什么时候续签？",
    "養了兩隻兔子": "我有兔子嗎？",
    "用iPhone15拍照": "iphone15",
    "プリンターのトナーが切れた": "ﾄﾅｰはありますか？",
    "毎朝りんごを食べる": "りんごについて",
    "猫が好き": "猫は？",
    "ฉันแพ้ถั่วลิสง": "แพ้อะไร",
    "ลูกสาวเรียนเปียโน": "ใครเล่นเปียโน",
    "커피를 마시지 않는다": "커피는?",
    "집에 정원이 있다": "집은 어디?",
    "ខ្ញុំចូលចិត្តកាហ្វេ": "កាហ្វេ",
    "मेरे पास एक कुत्ता है": "कुत्ता कहाँ?",
    "कुत्ती सो रही": "कुत्ती",
    "أُحِبُّ القَهْوَة": "القهوة",
    "¯\\_(ツ)_/¯ shrug": "shrug ¯",
    "שָׁלוֹם לכולם": "שלום",
}


def _best(texts, question):
    slots, scores = texts.scores(question_words(question), np.ones(len(ASKED) + 1, np.bool_))
    return [[*ASKED][slot] for slot in slots[scores == scores.max(initial=0)]]


def _filled(texts):
    texts.add([(at, SearchDocument(text, at + 1, text)) for at, text in enumerate(ASKED)])
    return texts


@pytest.mark.parametrize("kind", [TextColumns, LexicalIndex])
def test_text_is_found_by_a_word_of_its_script_until_it_is_removed(kind):
    texts = _filled(kind())
    for text, question in ASKED.items():
        assert _best(texts, question) == [text], question
    texts.remove(range(len(ASKED)))
    assert not any(_best(texts, question) for question in ASKED.values())
    if kind is LexicalIndex:
        texts.close()


def test_index_of_format_5_finds_such_words_after_it_is_opened(tmp_path):
    path = tmp_path / "texts.db"
    _filled(LexicalIndex(path)).close()
    database = sqlite3.connect(path)
    database.executescript(
        """
        DROP TABLE texts;
        CREATE VIRTUAL TABLE texts USING fts5(
            text, content='documents', content_rowid='slot', tokenize='porter unicode61');
        INSERT INTO texts(texts) VALUES('rebuild');
        PRAGMA user_version=5;
        """
    )
    database.close()
    index = LexicalIndex(path)
    assert [_best(index, question) for question in ASKED.values()] == [[text] for text in ASKED]
    index.close()


@given(st.text(st.sampled_from("咖啡茶のをカーก집에a ")))
def test_every_word_of_a_question_is_one_of_the_same_text(text):
    assert {*question_words(text)} <= {*as_indexed(text).split()}


def test_pieces_of_a_long_question_are_bounded():
    assert len(question_words("".join(map(chr, range(0x5000, 0x5200))))) == QUESTION_PIECES


@pytest.mark.parametrize(
    ("question", "asked"),
    [
        ("Wie heißt der Hund?", ("heißt", "hund")),
        ("¿Tengo mascotas?", ("mascotas",)),
        ("Où est mon vélo ?", ("vélo",)),
        ("Did the son die in the war?", ("son", "die", "war")),
        ("Ann's son?", ("ann", "s", "son")),
        ("犬の名前は何ですか？", ("犬", "名", "名前", "前")),
    ],
)
def test_question_loses_only_the_stop_words_of_its_own_language(question, asked):
    assert question_words(question) == asked
