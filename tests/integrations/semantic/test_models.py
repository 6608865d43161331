"""Tests real models of the hub and of folders, as the library sentence-transformers runs them."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from huggingface_hub import hf_hub_download
from sentence_transformers import SentenceTransformer

from crdtmem import SyncMemory, UnknownName, attach_sync
from crdtmem.recall.embedders import make_embedder, sentences
from crdtmem.recall.embedders.base import for_questions
from crdtmem.recall.embedders.choice import TRANSFORMERS
from crdtmem.recall.vectors import quantised
from tests.support.capabilities import needs

E5 = "intfloat/e5-small-v2"
GERMAN = ["Hat einen Hund namens Bruno", "Spielt Geige im Orchester", "Zahlt 900 Euro Miete"]
JAPANESE = ["ブルーノという犬を飼っている", "オーケストラでバイオリンを弾く", "家賃は九万円だ"]


@pytest.fixture(autouse=True)
def _hub() -> None:
    needs("embedding_models")


@pytest.fixture(scope="module")
def e5() -> Any:
    needs("embedding_models")
    return SentenceTransformer(E5, device="cpu")


def differs_by(vectors: Any, floats: Any) -> int:
    """Return the largest difference of two sets of vectors, in units of 127."""
    expected = quantised(floats, floats.shape[1]).rows
    return int(np.abs(vectors.rows.astype(int) - expected).max())


def test_multilingual_model_answers_program_and_command_in_other_words(tmp_path: Path) -> None:
    store = tmp_path / "agents.db"
    with attach_sync(store, model="multilingual") as memory:
        for user, texts, question in (
            ("anna", GERMAN, "Welches Instrument habe ich gelernt?"),
            ("yuki", JAPANESE, "どんな楽器ができますか"),
        ):
            facts = memory.space("team").facts.of(user=user)
            for text in texts:
                facts.add(text)
            assert facts.recall(question).hits[0].fact.text == texts[1]
    command = [sys.executable, "-m", "crdtmem", "recall", "team", "Habe ich Haustiere?"]
    command += ["--user=anna", f"--node={store}", "--json"]
    found = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    assert found["model"] == "sentence-transformers@paraphrase-multilingual-MiniLM-L12-v2"
    assert found["hits"][0]["fact"]["text"] == GERMAN[0]


def test_e5_gets_its_prefixes_also_from_many_threads(e5: Any) -> None:
    embedder = make_embedder(E5)
    with ThreadPoolExecutor(4) as pool:
        made = list(pool.map(embedder.embed, [["Has a dog"]] * 16))
    assert max(differs_by(each, e5.encode(["passage: Has a dog"])) for each in made) <= 1
    asked = for_questions(embedder).embed(["Has a dog"])
    assert differs_by(asked, e5.encode(["query: Has a dog"])) <= 1
    assert differs_by(asked, e5.encode(["passage: Has a dog"])) > 5


def test_folder_has_prefixes_of_its_configuration(e5: Any, tmp_path: Path) -> None:
    e5.save(str(tmp_path))
    plain = make_embedder(str(tmp_path))
    assert differs_by(plain.embed(["dog"]), e5.encode(["dog"])) <= 1
    file = tmp_path / "config_sentence_transformers.json"
    prompts = {"prompts": {"query": "Question: ", "passage": "Note: "}}
    file.write_text(json.dumps(json.loads(file.read_text()) | prompts))
    embedder = make_embedder(str(tmp_path))
    assert differs_by(embedder.embed(["dog"]), e5.encode(["Note: dog"])) <= 1
    assert differs_by(for_questions(embedder).embed(["dog"]), e5.encode(["Question: dog"])) <= 1
    assert embedder.version != plain.version


def test_folder_without_model_or_without_weights_is_refused(e5: Any, tmp_path: Path) -> None:
    with pytest.raises(UnknownName, match="there is no model in"):
        SyncMemory.open("memory:", model=tmp_path)
    e5.save(str(tmp_path))
    (tmp_path / "model.safetensors").write_bytes(b"cut short")
    with pytest.raises(UnknownName, match="cannot be loaded"):
        SyncMemory.open("memory:", model=tmp_path)


def test_multilingual_model_has_equal_vectors_in_onnx_and_in_pytorch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    needs("sentences")
    name, exported = TRANSFORMERS["multilingual"], tmp_path / "model.onnx"
    model = SentenceTransformer(name, device="cpu")
    sample = dict(model.tokenizer(GERMAN, padding=True, return_tensors="pt"))
    sizes = {column: {0: "texts", 1: "tokens"} for column in sample}
    torch.onnx.export(model[0].auto_model.eval(), (), exported, kwargs=sample, dynamic_shapes=sizes)

    def download(repository: str, file: str) -> str:
        return str(exported) if file.endswith(".onnx") else hf_hub_download(repository, file)

    monkeypatch.setattr(sentences, "_download", download)
    monkeypatch.delattr(sentences, "_sentence_transformers_model")
    texts = [*GERMAN, *JAPANESE, "ชอบกินข้าว", "ein langer Text, der abgeschnitten wird " * 40]
    assert differs_by(make_embedder("multilingual").embed(texts), model.encode(texts)) <= 1
