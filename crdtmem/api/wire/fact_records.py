"""Encodes the ``Fact`` objects that a node has made for a prompt or for a learner."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final

from crdtmem.api.facts.fact import Claim, Fact, Verdict
from crdtmem.api.wire.values import decode_context, encode_context
from crdtmem.crdt.codec import thaw
from crdtmem.crdt.version_vector import Context

_Convert = Callable[[Any], Any]


class Record:
    """Converts a dataclass to a map and back; ``nested`` has both functions for some fields."""

    def __init__(self, kind: Any, **nested: tuple[_Convert, _Convert]) -> None:
        self._nested = nested
        self._make = kind.of if issubclass(kind, Claim) else lambda known: kind(**known)
        self._defaults = {one.name: one.default for one in fields(kind)}
        self._values = attrgetter(*self._defaults)

    def encode(self, record: Any) -> dict[str, Any]:
        """Return the fields of a record that differ from their defaults."""
        pairs = zip(self._defaults.items(), self._values(record), strict=True)
        sent = {name: value for (name, default), value in pairs if value is not default}
        for name in self._nested.keys() & sent.keys():
            sent[name] = self._nested[name][0](sent[name])
        return sent

    def decode(self, sent: Any) -> Any:
        """Rebuild a record, without the fields that this version lacks."""
        known = {**sent}
        for name in known.keys() - self._defaults.keys():
            del known[name]
        for name in self._nested.keys() & known.keys():
            known[name] = self._nested[name][1](known[name])
        return self._make(known)

    def many(self, sequence: _Convert) -> tuple[_Convert, _Convert]:
        """Return both functions for several records, which ``sequence`` collects."""
        return (
            lambda records: tuple(map(self.encode, records)),
            lambda sent: sequence(map(self.decode, sent)),
        )


def flat_context(context: Context | None) -> tuple[int, ...] | None:
    """Return a context as a tuple of numbers."""
    return None if context is None else tuple(encode_context(context) or ())


_VALUE: Final = (lambda value: value, thaw)
CONTEXT: Final = (flat_context, lru_cache(1)(decode_context))
"""The facts of a prompt mostly have the same context."""
_CLAIM: Final = Record(Claim, object=_VALUE)
_VERDICT: Final = Record(Verdict, claim=(_CLAIM.encode, _CLAIM.decode))
NESTED: Final[dict[str, tuple[_Convert, _Convert]]] = {
    "object": _VALUE, "metadata": _VALUE, "decision": _VALUE, "context": CONTEXT,
    "claims": _CLAIM.many(tuple), "verdicts": _VERDICT.many(tuple),
}  # fmt: skip
"""The encoder and the decoder of each field of a fact that is not sent as it is."""
FACT: Final = Record(Fact, **NESTED)
