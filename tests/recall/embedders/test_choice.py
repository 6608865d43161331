"""Tests the names of models: their forms, the versions of their vectors, and their prefixes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from crdtmem.errors import UnknownName
from crdtmem.recall.embedders import make_embedder, sentences
from crdtmem.recall.embedders.base import attempted
from crdtmem.recall.embedders.choice import ModelChoice
from crdtmem.recall.index_keeper import model_name
from tests.recall.embedding_models import fake_transformers, model_folder


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("sentences", "all-MiniLM-L6-v2"),
        ("sentence-transformers/all-MiniLM-L6-v2", "all-MiniLM-L6-v2"),
        ("multilingual", "paraphrase-multilingual-MiniLM-L12-v2"),
        ("acme/all-MiniLM-L6-v2", "acme/all-MiniLM-L6-v2"),
    ],
)
def test_vectors_of_transformer_travel_under_stable_name(
    monkeypatch: pytest.MonkeyPatch, name: str, version: str
) -> None:
    fake_transformers(monkeypatch)
    embedder = make_embedder(name)
    assert (model_name(embedder), embedder.travels) == (f"sentence-transformers@{version}", True)


@pytest.mark.parametrize("name", ["", "multilingal", "./missing", "/no/such", "a/b/c", "\0", 7])
def test_name_of_no_model_is_refused_with_choices(name: Any) -> None:
    with pytest.raises(UnknownName, match="multilingual, a whole name such as"):
        ModelChoice.of(name)


def test_folder_precedes_hub_name_but_no_short_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert ModelChoice.of("models/mine").folder is None
    for name in ("models/mine", "static"):
        (tmp_path / name).mkdir(parents=True)
    assert ModelChoice.of("models/mine").folder == tmp_path / "models" / "mine"
    assert ModelChoice.of("static").folder is None
    assert ModelChoice.of("./static") == ModelChoice.of(Path("static"))


def test_version_of_folder_follows_content_and_not_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_transformers(monkeypatch)
    first, copy = model_folder(tmp_path / "a" / "mine"), model_folder(tmp_path / "b" / "mine")
    other = model_folder(tmp_path / "c" / "mine", "WEIGHTS")
    for name in ("README.md", ".gitattributes"):
        (copy / name).write_text("no part of the model")

    def version(folder: Path) -> str:
        return make_embedder(str(folder)).version

    assert version(first) == version(copy) != version(other)
    (copy / "1_Pooling" / "config.json").write_text('{"pooling_mode": "cls"}')
    assert version(copy) != version(first)
    labels = {ModelChoice.of(folder).label for folder in (first, other)}
    assert len(labels) == 2
    assert str(tmp_path) not in str(labels)


@pytest.mark.parametrize(
    ("choice", "sent"),
    [
        (ModelChoice("intfloat/e5-small-v2"), ["passage: fact", "query: question"]),
        (ModelChoice("intfloat/multilingual-e5-base"), ["passage: fact", "query: question"]),
        (ModelChoice("intfloat/multilingual-e5-large-instruct"), ["fact", "question"]),
        (ModelChoice("e5-small/other"), ["fact", "question"]),
        (ModelChoice("intfloat/e5-small-v2", text_prefix=""), ["fact", "query: question"]),
        (ModelChoice("multilingual", "Q ", "T "), ["T fact", "Q question"]),
    ],
)
def test_transformer_gets_known_prefixes_unless_others_are_set(
    monkeypatch: pytest.MonkeyPatch, choice: ModelChoice, sent: list[str]
) -> None:
    asked = fake_transformers(monkeypatch)
    embedder = make_embedder(choice)
    attempted(embedder, ["fact"])
    attempted(embedder, ["question"], is_question=True)
    assert asked[-2:] == sent
    assert ("+" in embedder.version) == (sent[0] != "fact")


@pytest.mark.parametrize(
    ("name", "python", "extra"),
    [
        ("multilingual", (3, 14), "sentences"),
        ("multilingual", (3, 15), "semantic"),
        ("intfloat/e5-small-v2", (3, 14), "semantic"),
    ],
)
def test_transformer_without_package_names_its_extra(
    monkeypatch: pytest.MonkeyPatch, name: str, python: tuple[int, int], extra: str
) -> None:
    monkeypatch.setattr(sentences, "sys", SimpleNamespace(version_info=python))
    monkeypatch.setattr(sentences, "find_spec", lambda _: None)
    with pytest.raises(UnknownName, match=rf"model {name} is installed.*'.\[{extra}\]'"):
        make_embedder(name)
