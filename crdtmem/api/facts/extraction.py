"""Turns the messages of a conversation into statements, by a function that the caller brings.

The function usually asks a language model. It gets the messages as they were passed, and returns
texts or dicts of the fields of ``Said``, which may also hold a ``key``. The messages are the
evidence of each statement that names none of its own.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from crdtmem.api.facts.fact import Fact
from crdtmem.common.callbacks import run_callback
from crdtmem.crdt.facts.fact_ids import citation
from crdtmem.errors import InvalidValue

MOST_EVIDENCE: Final = 64
"""The most references that a fact may name as its evidence."""

type Extracted = Iterable[str | Mapping[str, Any]] | None
"""The statements that were found: texts, or dicts of fields."""

type Extract = Callable[[list[Any]], Extracted | Awaitable[Extracted]]
"""Finds the statements in messages; a function with or without ``async``."""


async def extracted(
    messages: Any, extract: Extract, common: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """Return the fields of each statement that ``extract`` finds.

    Fields that it leaves out are those in ``common``, and the messages as evidence.

    A function without ``async`` runs in a thread, so that it does not hold up other calls. Raises
    ``InvalidValue`` if it returns anything but texts and dicts.
    """
    if isinstance(messages, (str, Mapping)) or not isinstance(messages, Iterable):
        raise InvalidValue(
            f"the messages of a conversation must be a list, not a {type(messages).__name__}",
            hint="pass a list of messages",
        )
    listed = list(messages)
    found = await run_callback(extract, listed)
    if found is None:
        return []
    if isinstance(found, (str, Mapping)) or not isinstance(found, Iterable):
        raise _no_statements(found)
    evidence = _references(listed)
    beside = {"evidence": evidence, **common} if evidence else dict(common)
    return [{**beside, **_fields(item)} for item in found]


def _fields(item: Any) -> dict[str, Any]:
    if isinstance(item, str):
        return {"text": item}
    if not isinstance(item, Mapping):
        raise _no_statements(item)
    return dict(item)


def _no_statements(found: Any) -> InvalidValue:
    return InvalidValue(
        f"extract must return a list of statements, not {found!r:.60}",
        hint='return a list of texts or dicts: ["Alice likes tea."]',
    )


def _references(messages: Sequence[Any]) -> list[str]:
    """Return references to the last messages that have a name: facts, log entries, and ids."""
    named = [name for message in messages if (name := _reference(message))]
    return list(dict.fromkeys(named))[-MOST_EVIDENCE:]


def _reference(message: Any) -> str | None:
    if isinstance(message, Fact):
        return citation(message.id)
    name = message.get("id") if isinstance(message, Mapping) else getattr(message, "dot", None)
    return name if isinstance(name, str) and name else None
