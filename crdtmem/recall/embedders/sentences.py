"""Embeds texts with a transformer: better at paraphrase, and a hundred times slower.

Unlike an average of words, a transformer distinguishes "the dog bit Ann" from "Ann bit the dog".
The Hugging Face client downloads and caches a model at its first use. The library
sentence-transformers (the extra ``semantic``) runs any model of the hub or in a folder, but needs
PyTorch. So the models with a short name are run by ONNX Runtime (the extra ``sentences``) where
that is installed and the hub serves their ONNX files. Both compute the same vectors.

Processors round differently, so two machines may differ by a few units of 127. The writer's vector
is therefore replicated with the fact.

Query and passage prefixes come from the model's ``config_sentence_transformers.json``. If that has
none, ``e5-small``, ``e5-base`` and ``e5-large`` (but not their ``instruct`` variants) get
``"query: "`` and ``"passage: "``. The settings ``recall.question_prefix`` and
``recall.text_prefix`` override them.

Invariants: the version of a folder's model depends on the content of its files, so vectors of two
different models are never compared. Python files that come with a model are never run.

Sources: Reimers & Gurevych, "Sentence-BERT"; for the prefixes of E5, Wang et al., "Text Embeddings
by Weakly-Supervised Contrastive Pre-training".
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from threading import Lock
from typing import Any, Final, NamedTuple

import numpy as np

from crdtmem.errors import UnknownName
from crdtmem.models.hub_models import from_hub
from crdtmem.recall.embedders.base import FunctionEmbedder, versioned
from crdtmem.recall.embedders.choice import TRANSFORMERS, ModelChoice
from crdtmem.runtime.process_tuning import is_own_process

_NAME: Final = "sentence-transformers"
_ONNX: Final = {
    "sentences": ("Xenova/all-MiniLM-L6-v2", 256),
    "multilingual": (TRANSFORMERS["multilingual"], 128),
}
"""By short name: the repository with the ONNX file, and the tokens after which a text is cut."""
_FATAL: Final = 4
"""The severity at which onnxruntime logs nothing but fatal errors."""
_BATCH: Final = 64
_E5: Final = re.compile(r"(?<![a-z0-9])e5-(small|base|large)(?!.*instruct)", re.IGNORECASE)
"""The names of models that need prefixes, and do not say so in their configuration."""
_UNUSED_FILES: Final = re.compile(r"\..*|.*\.md|onnx|openvino")
"""The names of the files and subfolders that play no part in the vectors of a folder's model."""
_INSTALL: Final = "pip install '.[{}]' in the clone of crdtmem"


class _Model(NamedTuple):
    """A loaded model: functions of texts and a prefix, and the prefixes in its configuration."""

    of_questions: Callable[[list[str], str], Any]
    of_texts: Callable[[list[str], str], Any]
    prefixes: tuple[str, str] = ("", "")


class SentenceEmbedder(FunctionEmbedder):
    """A sentence-transformers model on the processor: by default ``sentences``, or a folder's."""

    def __init__(self, folder: ModelChoice | Path | None = None) -> None:
        """Raise ``UnknownName`` if the packages or the model are missing."""
        named = folder or "sentences"
        choice = named if isinstance(named, ModelChoice) else ModelChoice.of(named)
        model = _load(choice)
        is_e5 = not any(model.prefixes) and _E5.search(choice.name.rpartition("/")[2])
        own = ("query: ", "passage: ") if is_e5 else model.prefixes
        question_prefix, text_prefix = choice.prefixes(*own)
        dimensions = model.of_texts(["how long?"], text_prefix).shape[1]
        identity = _NAME, dimensions, versioned(_version(choice), text_prefix)
        super().__init__(lambda texts: model.of_texts(texts, text_prefix), *identity)
        self.for_questions = FunctionEmbedder(
            lambda texts: model.of_questions(texts, question_prefix), *identity
        )


def require_packages(choice: ModelChoice) -> None:
    """Raise ``UnknownName`` if no package is installed that can run a transformer."""
    if not (_has_onnx(choice) or find_spec("sentence_transformers")):
        # onnxruntime has no wheel for Python 3.15, so the smaller extra cannot be installed there.
        fits_onnx = choice.name in _ONNX and sys.version_info < (3, 15)
        raise UnknownName(
            f"no package that runs the model {choice.label} is installed",
            hint=_INSTALL.format("sentences" if fits_onnx else "semantic"),
        )


def _has_onnx(choice: ModelChoice) -> bool:
    return bool(choice.name in _ONNX and find_spec("onnxruntime") and find_spec("huggingface_hub"))


def _load(choice: ModelChoice) -> _Model:
    require_packages(choice)
    if _has_onnx(choice):
        try:
            return _onnx_model(*_ONNX[choice.name])
        except UnknownName:
            # A mirror of the hub, or a copied cache, may have only the weights for PyTorch.
            if not find_spec("sentence_transformers"):
                raise
    return _sentence_transformers_model(choice)


def _version(choice: ModelChoice) -> str:
    """Return the name of a model on the hub; for a folder, its name and a digest of its files."""
    if choice.folder is None:
        return TRANSFORMERS.get(choice.name, choice.name).removeprefix(f"{_NAME}/")
    digest = hashlib.sha256()
    for folder, subfolders, names in os.walk(choice.folder, followlinks=True):
        subfolders[:] = sorted(name for name in subfolders if not _UNUSED_FILES.fullmatch(name))
        for path in (Path(folder, name) for name in sorted(names)):
            if path.is_file() and not _UNUSED_FILES.fullmatch(path.name):
                digest.update(os.fsencode(path.relative_to(choice.folder)) + b"\0")
                with path.open("rb") as file:
                    digest.update(hashlib.file_digest(file, "sha256").digest())
    return f"{choice.folder.resolve().name}#{digest.hexdigest()[:12]}"


def _onnx_model(repository: str, tokens: int) -> _Model:
    import onnxruntime
    from tokenizers import Tokenizer

    # onnxruntime writes to stderr instead of Python's log, and raises the same errors anyway.
    options = onnxruntime.SessionOptions()
    options.log_severity_level = _FATAL
    if is_own_process():
        onnxruntime.set_default_logger_severity(_FATAL)
    files = [_download(repository, name) for name in ("tokenizer.json", "onnx/model.onnx")]
    tokenizer = Tokenizer.from_file(files[0])
    tokenizer.enable_truncation(tokens)
    tokenizer.enable_padding()
    session = onnxruntime.InferenceSession(files[1], options, providers=["CPUExecutionProvider"])
    # The first output has the states of the tokens; exporters differ in its name, and in inputs.
    inputs, output = [each.name for each in session.get_inputs()], session.get_outputs()[0]

    def encode_some(texts: list[str]) -> Any:
        read = tokenizer.encode_batch(texts)
        mask = np.array([text.attention_mask for text in read], dtype=np.int64)
        columns = {
            "input_ids": np.array([text.ids for text in read], dtype=np.int64),
            "attention_mask": mask,
            "token_type_ids": np.zeros_like(mask),
        }
        (states,) = session.run([output.name], {name: columns[name] for name in inputs})
        weights = mask[:, :, None]
        means = (states * weights).sum(axis=1) / weights.sum(axis=1)
        return means / np.linalg.norm(means, axis=1, keepdims=True)

    def encode(texts: list[str], prefix: str) -> Any:
        # Sorted by length, because each text is padded to the longest of its batch.
        order = sorted(range(len(texts)), key=lambda at: len(texts[at]))
        vectors = np.empty((len(texts), output.shape[-1]), dtype=np.float32)
        for start in range(0, len(order), _BATCH):
            batch = order[start : start + _BATCH]
            vectors[batch] = encode_some([prefix + texts[at] for at in batch])
        return vectors

    return _Model(encode, encode)


def _download(repository: str, name: str) -> str:
    """Return the path of one of a model's files, downloaded if it is not cached."""
    from huggingface_hub import hf_hub_download

    try:
        return str(from_hub(repository, name, partial(hf_hub_download, repository, name)))
    except OSError as error:
        hint = f"if the hub lacks only its ONNX files, {_INSTALL.format('semantic')}"
        raise _unreachable(repository, error, hint) from error


def _sentence_transformers_model(choice: ModelChoice) -> _Model:
    name, folder = TRANSFORMERS.get(choice.name, choice.name), choice.folder
    if folder and not any((folder / file).is_file() for file in ("modules.json", "config.json")):
        raise UnknownName(
            f"there is no model in {choice.label}: it has no modules.json and no config.json",
            hint="put the files of a sentence-transformers model there, or choose another model",
        )
    from sentence_transformers import SentenceTransformer

    load = partial(SentenceTransformer, name, device="cpu")
    try:
        model: Any = load(local_files_only=True) if folder else from_hub(name, "modules.json", load)
    except OSError as error:
        if folder:
            raise
        hint = "check its name, and begin the path of a folder with ./"
        raise _unreachable(name, error, hint) from error
    # Its tokenizer fails if two threads use it at once.
    lock = Lock()

    def encode(method: str, texts: list[str], prefix: str) -> Any:
        # Before version 5, the library has one method for questions and texts.
        function = getattr(model, method, model.encode)
        with lock:
            return function(texts, prompt=prefix, batch_size=_BATCH, show_progress_bar=False)

    def prompt(*names: str) -> str:
        return next(filter(None, map(model.prompts.get, (*names, model.default_prompt_name))), "")

    prefixes = prompt("query"), prompt("document", "passage", "corpus")
    return _Model(partial(encode, "encode_query"), partial(encode, "encode_document"), prefixes)


def _unreachable(model: str, error: Exception, hint: str) -> UnknownName:
    cause = f"{type(error).__name__}: {error}".splitlines()[0]
    return UnknownName(
        f"the model {model} is not on this machine and cannot be downloaded ({cause:.300})",
        hint=f"{hint}. Otherwise start once with a network, copy the cache of Hugging Face from a "
        "machine that has it (HF_HOME), or choose the model static, which needs no download",
    )
