"""Stores the lists of LangGraph's ``TranscriptChannel``: each checkpoint adds to their end.

``api.langgraph.transcript_parts`` describes the keys of what a checkpoint adds.

Each transcript has one writer. Its readers are always told that it has later entries, which may be
on their way from another region, and LangGraph then continues the list in a fork.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from langgraph.checkpoint.serde import types

from crdtmem.api.langgraph.transcript_parts import PARTS
from crdtmem.crdt.codec import pack

# Transcripts are in beta: without these types a graph has no transcripts.
_WRITE: Final[Any] = getattr(types, "_TranscriptWrite", ())
_POINTER: Final[Any] = getattr(types, "_TranscriptRef", ())


class SplitValues(NamedTuple):
    """A checkpoint's channel values, with each transcript replaced by a pointer.

    ``pointers`` lists those pointers. ``parts`` maps storage keys to the encoded new entries.
    """

    values: dict[str, Any]
    pointers: list[list[Any]]
    parts: dict[str, bytes]


def split_transcripts(values: Mapping[str, Any], dump: Callable[[Any], bytes]) -> SplitValues:
    """Separate new transcript entries from channel values, so that they can be stored apart."""
    found = SplitValues(dict(values), [], {})
    for name, value in values.items():
        if isinstance(value, _WRITE):
            is_fork = value.parent_transcript_id is not None
            if value.entries or is_fork:
                origin = (value.parent_transcript_id, value.fork_seq) if is_fork else ()
                names = (value.transcript_id, value.base, value.head, *origin)
                key = PARTS + "/".join([quote(str(one), safe="") for one in names])
                entries = [(entry.message_id, dump(entry.value)) for entry in value.entries]
                found.parts[key] = pack(entries)
            found.values[name] = value = _POINTER(value.transcript_id, value.head)
        if isinstance(value, _POINTER):
            found.pointers.append([*value])
    return found


def is_pointer(value: Any) -> bool:
    """Return whether a channel's stored value stands for a transcript."""
    return isinstance(value, _POINTER)


def restored_transcript(
    pointer: Any, entries: Sequence[tuple[str, bytes]], load: Callable[[bytes], Any]
) -> Any:
    """Build the LangGraph transcript that ``pointer`` refers to from its stored entries.

    Raises ``ValueError`` if entries are missing.
    """
    if len(entries) != pointer.head:
        raise ValueError(
            f"the transcript {pointer.transcript_id} has {len(entries)} of {pointer.head} entries"
        )
    found = [
        types._TranscriptEntry(number, message_id, load(data))
        for number, (message_id, data) in enumerate(entries, 1)
    ]
    return types._Transcript(pointer.transcript_id, found, has_later_entries=True)
