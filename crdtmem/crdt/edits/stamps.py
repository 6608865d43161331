"""Recognises the parts that say when a value was changed. Of two stamps the greater is read."""

from __future__ import annotations

import re
from typing import Any, Final

from crdtmem.crdt.edits.nodes import short
from crdtmem.crdt.edits.values import has_parts
from crdtmem.crdt.edits.versions import Merged

STAMP_NAME: Final = re.compile(
    r"(?i)(last_?)?(created?|updated?|modified|edited|accessed)(_?(at|on|time))?"
    r"|last_?(seen|active|activity|used|visit|login|sync)(_?at)?|timestamp|version|revision"
)
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d(?:[T ]\d\d:[\d:.]+)?")
_STAMP_LINE: Final = re.compile(r"(?i)\W*(last[ _])?(updated|modified)([ _](at|on))?\W*(Z|UTC)?\W*")
_LONGEST_LINE: Final = 80


def stamp_under(name: str, merged: Merged) -> Merged | None:
    """Return the merge of a dict's stamp, without a contest; ``None`` for any other part.

    Of times that cannot be compared, such as those of two time zones, the latest write's is read.
    """
    if not STAMP_NAME.fullmatch(name):
        return None
    values = [merged.value, *[loser.value for loser in merged.losers]]
    if any(map(has_parts, values)):
        return None
    is_time = name.lower().endswith(("at", "time")) or all(map(_has_time, values))
    return _greatest(merged) or (Merged(merged.value, merged.node) if is_time else None)


def stamp_line(merged: Merged) -> Merged | None:
    """Return the merge of a line such as "Last updated: 2027-01-09"; ``None`` for another line."""
    is_short = merged.losers and len(merged.value) <= _LONGEST_LINE
    is_stamp = is_short and _STAMP_LINE.fullmatch(_TIME.sub("", merged.value))
    return _greatest(merged) if is_stamp else None


def _has_time(value: Any) -> bool:
    return type(value) is str and _TIME.search(value) is not None


def _greatest(stamp: Merged) -> Merged | None:
    """Return the greatest of numbers, or of times in one form; ``None`` for other values."""
    rivals = [stamp, *[Merged(loser.value, short(*loser.node)) for loser in stamp.losers]]
    values = [rival.value for rival in rivals]
    are_times = all(map(_has_time, values)) and len({_TIME.sub("", v) for v in values}) == 1
    if not (are_times or {*map(type, values)} <= {int, float}):
        return None
    greatest = max(rivals, key=lambda rival: rival.value)
    return Merged(greatest.value, greatest.node)
