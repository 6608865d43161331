"""Finds out whether a server has cut a question to fit its context, and answered all the same.

Ollama drops the beginning, which has the instructions, and keeps a full context or half of one.
llama.cpp with context shift has dropped blocks of half a context. Only the count of tokens read
shows that, and no count proves it: tokenizers differ, and some servers omit cached tokens.

So a count only raises a suspicion: it is the size of a context, or too low for the words and marks
that were sent. The question is then sent again behind some padding, which no cache has. It was cut
if the count stays the same or too low, and a short sample shows that the server counts as usual.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Awaitable, Callable
from typing import Final

from crdtmem.errors import InvalidValue

_log = logging.getLogger("crdtmem.models")

CountTokens = Callable[[str, str], Awaitable[int]]
"""Sends instructions and a question, and returns the tokens that were read; 0 if unknown."""

_LEAST_TOKENS: Final = 250
"""No context is smaller, so a lower count is a placeholder or omits a cache."""

_CONTEXT_STEPS: Final = (500, 512)
_BESIDE_STEP: Final = (-1, 0, 2, 3, 12, 13)
"""Ollama adds half of ``num_keep``, which is mostly 4 or 24, to half of a context."""

_PIECE: Final = re.compile(r"\w+|[^\w\s]++(?!\w)")
"""A word, or marks that begin none. The usual tokenizers spend at least one token on each."""

_LEAST_PER_PIECE: Final = 0.75
_PADDING_BYTES: Final = 16
_SAMPLE_CHARACTERS: Final = 600
_HINT: Final = (
    "give the model a context of at least 8,192 tokens; for Ollama, set OLLAMA_CONTEXT_LENGTH"
)


class CutCheck:
    """Checks the counts of the model ``label``. Every server should accept ``plain_question``."""

    def __init__(self, label: str, plain_question: str) -> None:
        self._label = label
        self._plain_question = plain_question
        self._probes = 0
        self._constant = 0
        """The count that the server reports whatever it is asked."""
        self._counts_low = False
        """Whether the server has reported too few tokens for a whole question."""
        self._cut = (0, 0)
        """The count of the last question that has proved to be cut, and its characters."""

    async def check(self, instructions: str, question: str, read: int, count: CountTokens) -> None:
        """Raise ``InvalidValue`` if the ``read`` tokens are only a part of what was sent."""
        if read < _LEAST_TOKENS or read == self._constant:
            return
        cut_to, characters = self._cut
        if read != cut_to or len(instructions) + len(question) < characters:
            if not await self._is_cut(instructions, question, read, count):
                return
            self._cut = read, len(instructions) + len(question)
        error = InvalidValue(
            f"{self._label} has read only {read:,} tokens of a longer question", hint=_HINT
        )
        _log.log(logging.INFO if cut_to else logging.WARNING, "%s", error)
        raise error

    async def _is_cut(
        self, instructions: str, question: str, read: int, count: CountTokens
    ) -> bool:
        least = _LEAST_PER_PIECE * _pieces(instructions, question)
        is_low = read < least and not self._counts_low
        if not (is_low or _is_size_of_context(read)):
            return False
        padded = await count(self._padding(question) + instructions, question)
        is_cut = False
        if padded == read or _LEAST_TOKENS <= padded < least:
            sample = instructions[:_SAMPLE_CHARACTERS], self._plain_question
            if (sampled := await count(*sample)) == read:
                self._constant = read
            else:
                is_cut = padded == read or padded < least * min(1, sampled / _pieces(*sample))
        self._counts_low |= is_low and not is_cut
        return is_cut

    def _padding(self, question: str) -> str:
        """Return a line that no earlier request has begun with."""
        self._probes += 1
        seed = f"{self._probes} {question}".encode(errors="replace")
        return hashlib.blake2b(seed, digest_size=_PADDING_BYTES).hexdigest() + "\n"


def _pieces(*texts: str) -> int:
    return sum([len(_PIECE.findall(text)) for text in texts])


def count_of(reported: object) -> int:
    """Return a reported number of tokens; 0 for anything else."""
    return reported if type(reported) is int else 0


def _is_size_of_context(tokens: int) -> bool:
    return any((tokens - beside) % step == 0 for step in _CONTEXT_STEPS for beside in _BESIDE_STEP)
