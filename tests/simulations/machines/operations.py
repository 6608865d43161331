"""Draws operations of every datatype for the rule-based tests.

The strategies are those of the conformance suite. They are converted to rows of the clients'
``write`` steps. Some arguments exist only on a real machine: a log's ``remove`` gets a count
instead of dots, and transfers of rights are steps of their own.

Every datatype in ``DATATYPES`` is drawn.
"""

from __future__ import annotations

from typing import Any, Final

from hypothesis import strategies as st
from hypothesis.strategies import SearchStrategy

from crdtmem.crdt.datatypes import DATATYPES
from tests.support.strategies import OPERATIONS

Row = list[Any]
"""``[space, datatype, key, operation, arguments, {"ttl_ms"}]``: see ``simulations.client``."""

SPACES: Final = (["work"], ["work", "deep"])

assert set(OPERATIONS) == set(DATATYPES), "OPERATIONS covers every datatype"

_KEYS: Final = st.sampled_from(["k", "k", "l"])
_SPACES: Final = st.sampled_from([SPACES[0], SPACES[0], SPACES[1]])
_TTL_MS: Final = st.sampled_from([None, None, None, 1, 800])


def _row(
    space: list[str], datatype: str, key: str, operation: tuple[Any, ...], ttl_ms: int | None
) -> Row:
    name, *arguments = operation
    if datatype == "log" and name == "remove":
        arguments = [len(arguments[0])]
    more = {} if ttl_ms is None else {"ttl_ms": ttl_ms}
    return [space, datatype, key, name, arguments, more]


ROWS: Final[SearchStrategy[Row]] = st.sampled_from(sorted(DATATYPES)).flatmap(
    lambda name: st.builds(_row, _SPACES, st.just(name), _KEYS, OPERATIONS[name], _TTL_MS)
)
