"""Finds the shard that a request asks for alone, as a backup or a status of one shard does."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from crdtmem.errors import WrongShard
from crdtmem.node.http.problems import Refusal
from crdtmem.replica.shard import Shard

SHARD: Final = "X-Shard"
"""Asks for one shard alone; the proxy makes it of the path ``/shard/N/…``."""

_SHARD_PATH: Final = re.compile(r"/shard/(\d{1,3})(/.*)", re.DOTALL)


def named_shard(target: str, headers: Mapping[str, str], shard: Shard) -> tuple[str, bool]:
    """Return a target without ``/shard/N``, and whether the request asks for this shard alone.

    Raises ``WrongShard`` if it asks for another one.
    """
    found = _SHARD_PATH.fullmatch(target)
    named, target = found.groups() if found else (headers.get(SHARD), target)
    if named is None or named == str(shard.number):
        return target, named is not None
    site = shard.map.sites.get(int(named)) if named.isdecimal() and len(named) < 4 else None
    if site is None:
        raise Refusal(
            "unknown_path", f"this node knows no shard {named!r:.20}", hint="see `crdtmem shards`"
        )
    nodes = site.addresses("")
    words = f"this node is of shard {shard.number}, not of shard {named}"
    raise WrongShard(words, hint=f"ask {', '.join(nodes[:3])}", shard=int(named), nodes=nodes)
