"""Finds merges that break what holds in each of their versions. The latest is then read whole.

No parser of YAML or TOML is used: what those accept differs between their releases, and replicas
must agree.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from crdtmem.crdt.codec import pack
from crdtmem.crdt.edits.lines import arrays_in, parsed, unstyled
from crdtmem.crdt.edits.ordering import sort_key_of
from crdtmem.crdt.edits.outline import TABLE
from crdtmem.crdt.edits.records import Naming, naming_of
from crdtmem.crdt.edits.values import id_of

_FRONT_MATTER: Final = re.compile(r"(---|\+\+\+)\n(.*?\n)\1\n", re.DOTALL)
_SETTING: Final = re.compile(r"""( *(?:- +)*)(?:([\w.-]+|"[^"]*"|'[^']*') *(?::(?= |$)|=))?""")
_FIRST_KEY: Final = re.compile(r"(?m)^[\w.-]+ *(:( |$)|=)|^- +[\w.-]+:.*\n +[\w.-]+:")
_NO_PROSE: Final = re.compile(r"$|[\s#;\]-]")
_CONTAINERS: Final = frozenset({tuple, list, dict})


def has_item_twice(merged: Any, versions: Sequence[Any]) -> bool:
    """Return whether an id, a text or a record is in two containers, as none is in a version."""

    def repeats(value: Any, names_in: Callable[[Any], Iterator[Any]]) -> bool:
        names = [*filter(None, chain.from_iterable(map(names_in, _lists_in(value))))]
        return len({*names}) < len(names)

    return any(
        repeats(merged, names_in) and not any(repeats(value, names_in) for value in versions)
        for names_in in (_ids, _items)
    ) or (_has_name_twice(merged) and not any(map(_has_name_twice, versions)))


def _has_name_twice(value: Any) -> bool:
    """Return whether two dicts in a dict share a name, as two columns would the id of a card."""
    parts = value.values() if type(value) is dict else ()
    names = [name for part in parts if type(part) is dict for name in part]
    return len({*names}) < len(names)


def _lists_in(value: Any) -> Iterator[Sequence[Any]]:
    """Yield the lists at all depths that hold texts or records."""
    parts = value.values() if type(value) is dict else value
    kinds = {*map(type, parts)}
    if type(value) is not dict and kinds & {str, dict}:
        yield value
    for part in parts if kinds & _CONTAINERS else ():
        if type(part) in _CONTAINERS:
            yield from _lists_in(part)


def _ids(items: Sequence[Any]) -> Iterator[Any]:
    return map(id_of, items if dict in map(type, items) else ())


def _items(items: Sequence[Any]) -> Iterator[Any]:
    return iter({i if type(i) is str else pack(i) for i in items if type(i) in (str, dict)})


def breaks_format(merged: str, versions: Sequence[str]) -> bool:
    """Return whether all versions are JSON, JSON Lines or settings, and their merge is not."""
    if None not in (values := [*map(parsed, versions)]):
        value = parsed(merged)
        if value is None or has_item_twice(value, values) or not _was_written(value, values):
            return True
        return any(_breaks_array(*arrays) for arrays in arrays_in([merged, *versions]))
    merged, *versions = map(unstyled, (merged, *versions))
    if _repeats_record(merged, versions):
        return True
    return not _has_each_setting_once(merged) and all(map(_has_each_setting_once, versions))


def _was_written(merged: Any, versions: Sequence[Any]) -> bool:
    """Return whether each scalar of merged JSON is that of a version, in the same record.

    Lines such as ``"done": false`` look alike in all records, so an edit can land in a wrong one.
    """
    if merged in versions:
        return True
    versions = [version for version in versions if type(version) is type(merged)]
    if type(merged) is dict and versions:
        return all(
            _was_written(part, [version[name] for version in versions if name in version])
            for name, part in merged.items()
        )
    if type(merged) is not list or not versions:
        return False
    written = {*map(pack, chain(*versions))}
    if not (combined := [item for item in merged if pack(item) not in written]):
        return True
    naming, by_name = naming_of(versions, is_text=False), defaultdict[Any, list[Any]](list)
    for item in chain(*versions) if naming.joins_new else ():
        by_name[naming.name_of(item)].append(item)
    by_name.pop(None, None)
    return all(_was_written(item, by_name[naming.name_of(item)]) for item in combined)


def _breaks_array(merged: list[Any], *versions: list[Any]) -> bool:
    """Return whether a merged array is out of the versions' order, or repeats a record's name."""
    if merged in versions:
        return False
    if (sort_key := sort_key_of(versions)) and merged != sorted(merged, key=sort_key):
        return True
    naming = naming_of(versions, is_text=False)
    return naming.joins_new and _repeats_name(naming, merged, versions)


def _repeats_record(merged: str, versions: Sequence[str]) -> bool:
    lines = [text.split("\n") for text in versions]
    naming = naming_of(lines, is_text=True)
    return naming.joins_new and _repeats_name(naming, merged.split("\n"), lines)


def _repeats_name(naming: Naming, merged: Sequence[Any], versions: Sequence[Sequence[Any]]) -> bool:
    """Return whether a merge has a record's name twice, and more often than any version."""
    counts = Counter(filter(None, map(naming.name_of, merged)))
    repeated = {name: times for name, times in counts.items() if times > 1}
    before = [Counter(map(naming.name_of, members)) for members in versions if repeated]
    return any(all(own[name] < times for own in before) for name, times in repeated.items())


def are_settings(text: str) -> bool:
    """Return whether a whole text is like YAML, TOML or INI; a list in Markdown has no key."""
    text = unstyled(text)
    has_key = not _FRONT_MATTER.match(text) and _FIRST_KEY.search(text) is not None
    return has_key and _has_each_setting_once(text)


def _has_each_setting_once(text: str) -> bool:
    """Return whether a text or its front matter is like YAML, TOML or INI, with no key twice."""
    front = _FRONT_MATTER.match(text)
    tables, scopes = set[str](), list[tuple[int, set[str | None]]]()
    for line in (front[2] if front else text).split("\n"):
        setting = _SETTING.match(line)
        assert setting, "the pattern matches the empty text"
        indent, name = setting.groups()
        if line.startswith("---") or TABLE.match(line):
            if line in tables:
                return False
            tables.add(line)
            scopes.clear()
            if line.startswith(("[[", "---")):
                # Each document, and each table of an array, may repeat the tables before it.
                tables.clear()
        elif name is None and not _NO_PROSE.match(line):
            return False
        elif name is not None or "-" in indent:
            # A dash ends the scopes that are deeper than itself.
            depth = (indent + "-").index("-")
            while scopes and scopes[-1][0] > depth:
                scopes.pop()
            if not scopes or scopes[-1][0] < len(indent):
                scopes.append((len(indent), set()))
            if name in scopes[-1][1]:
                return False
            scopes[-1][1].add(name)
    return True
