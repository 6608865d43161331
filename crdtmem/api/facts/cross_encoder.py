"""Runs a cross-encoder of sentence-transformers on the processor, as a reranker of recall.

All cross-encoders of a process share one thread: PyTorch spreads a call over the cores by itself,
a tokenizer must not be used by two threads, and a cancelled call leaves the queue.

Source: Nogueira & Cho, "Passage Re-ranking with BERT".
"""

from __future__ import annotations

import asyncio
import inspect
import os
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, lru_cache, partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from crdtmem.errors import UnknownName
from crdtmem.models.hub_models import from_hub

EXAMPLE: Final = "cross-encoder/ms-marco-MiniLM-L6-v2"
"""The cross-encoder that the benchmark measures, and that messages suggest."""

_KEPT_MODELS: Final = 2
_TOKENS: Final = 256
"""A question and a text together are cut to this length, which bounds the time of a call."""

_LETTERS: Final = 16 * _TOKENS
_BATCH: Final = 4
"""Each text is padded to the longest of its batch, so small batches take less time."""


async def cross_encoder_logits(model: str, question: str, texts: list[str]) -> list[Any]:
    """Return a logit for each text.

    ``model`` is a name of the Hugging Face hub, or a folder. Raises ``UnknownName`` if it cannot be
    loaded, or is no cross-encoder.
    """
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(_thread(os.getpid()), _logits, model, question, texts)


def load_cross_encoder(model: str) -> Future[Any]:
    """Begin to load a model; the result raises as ``cross_encoder_logits`` does."""
    return _thread(os.getpid()).submit(_loaded, model)


@cache
def _thread(_pid: int) -> ThreadPoolExecutor:
    """Return the thread of a process; a forked child lacks that of its parent."""
    return ThreadPoolExecutor(1, thread_name_prefix="crdtmem-rerank")


def _logits(model: str, question: str, texts: list[str]) -> list[Any]:
    encoder = _loaded(model)
    distinct = sorted(set(texts), key=lambda text: (len(text), text))
    pairs = [(question[:_LETTERS], text[:_LETTERS]) for text in distinct]
    # The argument was renamed in sentence-transformers 4.
    is_old = "activation_fct" in inspect.signature(encoder.predict).parameters
    raw = {"activation_fct" if is_old else "activation_fn": import_module("torch.nn").Identity()}
    logits = encoder.predict(pairs, batch_size=_BATCH, show_progress_bar=False, **raw)
    by_text = dict(zip(distinct, logits.tolist(), strict=True))
    return [by_text[text] for text in texts]


@lru_cache(_KEPT_MODELS)
def _loaded(model: str) -> Any:
    if find_spec("sentence_transformers") is None:
        raise UnknownName(
            f"the reranker {model} needs sentence-transformers, which is not installed",
            hint="pip install '.[semantic]' in the clone of crdtmem",
        )
    from sentence_transformers import CrossEncoder

    try:
        folder = Path(model).expanduser()
        load = partial(CrossEncoder, device="cpu", max_length=_TOKENS)
        if folder.is_dir():
            encoder = load(str(folder))
        else:
            encoder = from_hub(model, "tokenizer.json", partial(load, model))
    except Exception as error:
        # Its packages raise errors of their own for wrong names and damaged files.
        cause = f"{type(error).__name__}: {error}".splitlines()[0]
        raise UnknownName(
            f"the reranker {model} cannot be loaded ({cause:.300})",
            hint=f"name a folder with a cross-encoder, or one of the hub such as {EXAMPLE}",
        ) from error
    # Any other model is loaded too, with a last layer of random weights.
    config = encoder.model.config
    kinds = config.architectures or ()
    if config.num_labels != 1 or not any(one.endswith("SequenceClassification") for one in kinds):
        raise UnknownName(
            f"expected a cross-encoder with one score for a question and a text, got {model}",
            hint=f"name one such as {EXAMPLE}",
        )
    return encoder
