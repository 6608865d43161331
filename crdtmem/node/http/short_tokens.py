"""Keeps the contexts and cursors of HTTP answers short, by the folds of ``crdt.folds``.

Only long tokens are folded, so a cluster with few former members answers with the same text as the
Python API. A node of a shard also answers for other shards, and fetches their folds when a token
shows that it lacks some.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Mapping
from typing import Any, Final

from crdtmem.crdt.folds import Folds
from crdtmem.crdt.placement import shard_of_replica
from crdtmem.crdt.version_vector import Context
from crdtmem.errors import InvalidToken

LONG_TOKEN: Final = 200
"""The characters above which a token is folded."""

_LONG_ENTRIES: Final = 16
"""A vector with more entries has a long token."""

_TOKEN_FIELDS: Final = ("context", "cursor", "covers", "resume", "skipped")
_FEW_ENTRIES: Final = 4
_FETCH_PAUSE_S: Final = 1.0


class ShortTokens:
    """Folds the tokens of one node."""

    def __init__(self, folds: Callable[[], Folds]) -> None:
        self._folds = folds
        self._latest: tuple[Mapping[int, int] | None, str] = (None, str(Context()))
        self._next_fetch_s: dict[int, float] = {}

    @property
    def folds(self) -> Folds:
        """The folds of the node's present replica."""
        return self._folds()

    def of_vector(self, vector: Mapping[int, int] | None) -> str:
        """Return the token for a version vector, which must not be modified afterwards.

        The latest token is cached by the vector's identity, since many responses share it.
        """
        if vector is not None and len(vector) > _LONG_ENTRIES:
            return self._folded(vector)
        if vector is not self._latest[0]:
            self._latest = vector, self.of(Context(vector))
        return self._latest[1]

    def of(self, token: str) -> str:
        """Return a context, folded if it is long; any other kind of cursor stays as it is."""
        if len(token) <= LONG_TOKEN:
            return str(token)
        try:
            return self._folded(Context.parse(token).vector)
        except InvalidToken:
            return token

    def in_answer(self, answer: Any) -> Any:
        """Return an answer or a problem with its own tokens folded; stored values stay."""
        if type(answer) is dict:
            for name in _TOKEN_FIELDS:
                if name in answer and isinstance(token := answer[name], str):
                    answer = {**answer, name: self.of(token)} if len(token) > LONG_TOKEN else answer
        return answer

    def _folded(self, vector: Mapping[int, int]) -> str:
        return str(Context(self.folds.fold(vector)))

    def due_shards(self, context: Context, among: Container[int] | None, now_s: float) -> list[int]:
        """Return the shards whose newer folds may shorten a context, each at most once a second."""
        if len(token := self.of(context)) <= LONG_TOKEN:
            return []
        due = [
            shard
            for shard, count in Counter(map(shard_of_replica, Context.parse(token).vector)).items()
            if count > _FEW_ENTRIES
            and (among is None or shard in among)
            and now_s >= self._next_fetch_s.get(shard, 0)
        ]
        self._next_fetch_s.update(dict.fromkeys(due, now_s + _FETCH_PAUSE_S))
        return due
