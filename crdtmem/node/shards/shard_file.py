"""Reads and writes the file of shards, which also notes a split that is under way.

The table ``[split]`` has the map that will count after the split. Until the new shard serves, only
its own nodes use that map; all other nodes and clients keep the present one.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from crdtmem.client.address import parse_address
from crdtmem.common.text_files import text_of, toml_of
from crdtmem.crdt.placement import Placement, shard_number
from crdtmem.crdt.shard_map import ShardMap, Site, require_names
from crdtmem.errors import ConfigError, InvalidValue
from crdtmem.store.files import BY_UMASK, replacing


class Split(NamedTuple):
    """A split under way: ``source`` gives tenants to the new shard ``target``."""

    source: int
    target: int
    after: ShardMap

    @classmethod
    def of(cls, before: ShardMap, placement: Placement, site: Site) -> Split:
        """Return the split that leads to a placement. Raises ``ConfigError`` for other changes."""
        moves = sorted(before.placement.changes_to(placement))
        if len(moves) != 1 or moves[0][1] in before.sites:
            raise ConfigError(
                "a split moves tenants from one shard to a new one, and nothing else",
                hint="let `crdtmem shards split` write [split]",
            )
        (source, target), sites = moves[0], dict(before.sites)
        if source not in placement.owners_below(()):
            raise ConfigError(
                f"shard {source} would keep nothing",
                hint="to move a whole shard, let new nodes join it, and the old ones leave",
            )
        if site.nodes.keys().isdisjoint(sites[source].nodes):
            raise ConfigError(
                f"shard {target} begins as a copy of shard {source}, in one of its regions",
                hint=f"add a node in {' or '.join(sites[source].nodes)}; it may leave afterwards",
            )
        return cls(source, target, ShardMap(before.version + 1, placement, sites | {target: site}))


class ShardFile(NamedTuple):
    """The content of a file of shards."""

    map: ShardMap
    split: Split | None = None

    def map_for(self, number: int) -> ShardMap:
        """Return the map by which a shard's nodes go. Raises ``ConfigError`` if it has none."""
        if self.split is not None and self.split.target == number:
            return self.split.after
        if number not in self.map.sites:
            raise ConfigError(
                f"the file of shards has no shard {number}",
                hint="correct shards.number; `crdtmem shards split` adds a shard",
            )
        return self.map


def read_shard_file(path: str | Path) -> ShardFile:
    """Read a file of shards. Raises ``ConfigError``, which names the file."""
    try:
        value = toml_of(text_of(Path(path).read_bytes(), str(path)))
        split = value.pop("split", None)
        found = ShardMap.from_value(value)
        content = ShardFile(found, None if split is None else _split_of(found, split))
        _check_addresses(found if content.split is None else content.split.after)
    except OSError as error:
        words = f"cannot read the file of shards {path}: {error.strerror or error}"
        raise ConfigError(words, hint="docs/scale.md shows one") from error
    except (ConfigError, InvalidValue) as error:
        raise ConfigError(f"{path}: {error.message}", hint=error.hint) from error
    return content


def _check_addresses(known: ShardMap) -> None:
    shards: dict[str, int] = {}
    for number, site in known.sites.items():
        for address in site.addresses(""):
            parse_address(address)
            if shards.setdefault(address, number) != number:
                words = f"shards {shards[address]} and {number} both have the address {address}"
                raise ConfigError(words, hint="behind a proxy, end each address in /shard/N")


def _split_of(before: ShardMap, table: Any) -> Split:
    require_names(table, "[split]", ("to", "place", "shard"))
    site = Site.from_value(shard_number(table.get("to")), table.get("shard"))
    split = Split.of(before, Placement.from_value(table.get("place")), site)
    if split.target != table["to"]:
        raise ConfigError(f"[split.place] has no shard {table['to']}", hint="correct `to`")
    return split


def write_shard_file(path: Path, content: ShardFile) -> None:
    """Replace a file of shards durably. Comments stay, except those of a changed entry."""
    import tomlkit

    wanted = content.map.as_value()
    if (split := content.split) is not None:
        after = split.after
        site, place = after.sites[split.target].as_value(), after.placement.as_value()
        wanted["split"] = {"to": split.target, "place": place, "shard": site}
    document = tomlkit.parse(text_of(path.read_bytes(), str(path)) if path.exists() else "")
    _update(document, wanted)
    path = path.resolve()
    with replacing(path, mode=BY_UMASK, suffix=".partial") as file:
        if path.exists():
            Path(file.name).chmod(path.stat().st_mode & 0o777)
        file.write(tomlkit.dumps(document).encode())


def _update(table: Any, wanted: Mapping[str, Any], depth: int = 0) -> None:
    """Make a table of a TOML document equal to plain values, and touch only what differs."""
    for name in [name for name in table if name not in wanted]:
        del table[name]
    for name, value in wanted.items():
        if depth == 0 and isinstance(value, dict) and isinstance(table.get(name), Mapping):
            _update(table[name], value, depth + 1)
        elif table.get(name) != value:
            table.pop(name, None)
            table[name] = value
