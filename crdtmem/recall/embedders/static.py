"""The quick embedders: ``StaticEmbedder``, the default, and ``HashedEmbedder``.

``StaticEmbedder`` adds up word vectors, which ``static_files`` finds. It searches by meaning
without a key or a graphics card, and computes equal vectors on every machine.
The vectors are WordLlama's: the input table of a large language model, trained further so that the
average of a text's tokens represents the text. Its wheel contains the weights (16 MB). They are
converted to integers, whose sum is exact in any order. The tokens of a word are cached, which makes
a text cost 15 µs.

Only the package's files are used. Importing its code would change the logging of the process.

Sources: WordLlama by D. Lee Miller (MIT); Wieting et al., "Towards Universal Paraphrastic Sentence
Embeddings", for averages of word vectors.
"""

from __future__ import annotations

from functools import cache, lru_cache
from itertools import chain
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from crdtmem.recall.embedders.base import FunctionEmbedder
from crdtmem.recall.embedders.static_files import TOKENIZER, WEIGHTS, model_files
from crdtmem.recall.vectors import Rows, quantised_row

_CACHED_WORDS: Final = 65_536
_TOKENS_IN_32: Final = 1 << 16
"""Fewer vectors of 16 bits have a sum of 32 bits, which is quicker to compute."""
_LONGEST_WORD: Final = 100  # characters; longer runs are no words, and slow to tokenize
_LARGEST: Final = 32_767
_BLOCKS: Final = 256
_SPELLINGS: Final = 512


@cache
def _model() -> tuple[NDArray[np.int16], Any]:
    """Return the table of vectors and the tokenizer, which all embedders of a process share."""
    from safetensors.numpy import load
    from tokenizers import Tokenizer

    files = model_files()
    table = _as_integers(load(files.pop(WEIGHTS))["embedding.weight"])
    tokenizer = Tokenizer.from_buffer(files[TOKENIZER])
    # The embedder caches words itself, and the tokenizer would hold 10,000 of them again in 5 MiB.
    if resize_cache := getattr(tokenizer.model, "_resize_cache", None):
        resize_cache(0)
    return table, tokenizer


def _as_integers(weights: NDArray[np.float16]) -> NDArray[np.int16]:
    """Scale weights to integers in their own memory: whole copies would take 100 MB."""
    weights = np.require(weights, np.float16, ["C", "W"])
    blocks = np.array_split(weights, _BLOCKS)
    scale = _LARGEST / max([np.abs(block.astype(np.float32)).max() for block in blocks])
    for block in blocks:
        block.view(np.int16)[:] = np.rint(block.astype(np.float32) * scale)
    return weights.view(np.int16)


class StaticEmbedder(FunctionEmbedder):
    """WordLlama's 256 dimensions. A process loads its 16 MB once, in a quarter of a second."""

    travels = False
    is_quick = True

    def __init__(self) -> None:
        """Raise ``UnknownName`` if the model is missing and cannot be downloaded."""
        super().__init__(self._sums, "wordllama", 256, "l2_supercat")
        self._table, tokenizer = _model()

        @lru_cache(_CACHED_WORDS)
        def tokens(word: str) -> tuple[int, ...]:
            return tuple(tokenizer.encode(word, add_special_tokens=False).ids)

        self._tokens: Any = tokens

    def _sums(self, texts: list[str]) -> NDArray[np.int64]:
        """Return the sum of each text's token vectors, which has the direction of their average."""
        sums = np.zeros((len(texts), self.dimensions), np.int64)
        for at, text in enumerate(texts):
            sums[at] = self._sum(text)
        return sums

    def _sum(self, text: str) -> NDArray[np.int64]:
        words = text.split()
        if len(text) > _LONGEST_WORD:
            words = [word[:_LONGEST_WORD] for word in words]
        tokens = list(chain.from_iterable(map(self._tokens, words)))
        kind = np.int32 if len(tokens) < _TOKENS_IN_32 else np.int64
        summed: NDArray[np.int64] = np.add.reduce(self._table.take(tokens, 0), 0, dtype=kind)
        return summed

    def row_of(self, question: str) -> Rows | None:
        """Return the row that ``embed`` gives a question. This model never fails."""
        return quantised_row(self._sum(question))


class HashedEmbedder(FunctionEmbedder):
    """Embeds spelling in 512 dimensions, without a trained model.

    Every run of three to five letters within a word is hashed to one of the dimensions, with a
    sign. Texts that share stems, names, serial numbers or typing errors are near each other, in any
    language that has letters; texts that say the same in other words are not. Source: feature
    hashing, Weinberger et al. 2009.
    """

    travels = False
    is_quick = True

    def __init__(self) -> None:
        # Imported late, because it takes a second.
        from sklearn.feature_extraction.text import HashingVectorizer

        hashing: Any = HashingVectorizer(
            analyzer="char_wb", ngram_range=(3, 5), n_features=_SPELLINGS
        )
        super().__init__(
            lambda texts: hashing.transform(texts).toarray(), "hashed", _SPELLINGS, "char_wb_3_5"
        )
