"""Writes the configuration with which HAProxy sends each HTTP request to the shard of its space.

The proxy hashes the bytes of a label as they come, so a name with decomposed accents may reach
another shard, which costs a further hop.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from crdtmem.crdt.placement import HELPER_LABELS, SLOTS, SPREAD, Placement, slot_ranges
from crdtmem.crdt.shard_map import ShardMap, Site
from crdtmem.errors import ConfigError
from crdtmem.node.settings import is_loopback, parse_address

SPACE_ROUTES: Final = (
    "v1/spaces", "budgets", "conflicts", "conversations", "events", "facts", "files", "mem0",
    "prompts", "recall", "runs", "spaces", "streams", "tasks", "threads", "values",
)  # fmt: skip
"""The beginnings of the paths whose next part is a space."""

MEM0_WITHOUT_SPACE: Final = "^/mem0/(v[0-9]/(?!v[0-9]/|api/)|api/v1/(orgs|webhooks)/)"
"""The paths of mem0's API that stand for the space ``mem0``; a space may be called ``v1`` too."""

_SLOT: Final = f"crc32,mul({SPREAD}),mod({2**32}),div({2**32 // SLOTS})"
_PLAIN: Final = re.compile(r"[\w./:@\[\]+-]+", re.ASCII)
_DEFAULTS: Final = """\
defaults
    mode http
    timeout connect 5s
    timeout http-request 30s
    # Reads may wait for ten minutes, and feeds never end.
    timeout client 1h
    timeout server 1h
    timeout tunnel 1h
    option redispatch
    default-server check inter 2s init-addr libc,none"""
_FOLLOWED: Final = "resolvers system resolve-prefer ipv4"
_NODE_CONNECTIONS: Final = 512
"""What a node takes with the default settings: 256 clients of HTTP, and as many WebSockets."""

_LEAST_CONNECTIONS: Final = 4_000


class Proxy(NamedTuple):
    """The proxy of a region. ``certificate`` is its own, and ``ca`` signs those of the nodes.

    ``connections`` is 0 for as many as the nodes take. ``domain`` completes the names of Services
    in Kubernetes, since HAProxy's own resolver tries no search domains.
    """

    region: str
    listen: str
    certificate: str = ""
    ca: str = ""
    connections: int = 0
    domain: str = ""


def cluster_domain(resolver: Path = Path("/etc/resolv.conf")) -> str:
    """Return the domain of the Kubernetes cluster in which this process runs; empty outside."""
    text = resolver.read_text(errors="replace") if os.access(resolver, os.R_OK) else ""
    found = re.search(r"^search\b.*?\ssvc\.([\w.-]+)", text, re.MULTILINE | re.ASCII)
    return found[1].rstrip(".") if found else ""


def proxy_config(known: ShardMap, proxy: Proxy) -> str:
    """Return the configuration for a map. Raises ``ConfigError``."""
    try:
        host, _ = parse_address(proxy.listen)
    except ValueError as error:
        raise ConfigError(f"--listen: {error}", hint="write HOST:PORT") from error
    if not (proxy.certificate or is_loopback(host)):
        raise ConfigError(
            f"other machines can reach {proxy.listen}, and API keys would travel unsealed",
            hint="give --certificate",
        )
    tls = f" ssl crt {_plain(proxy.certificate)}" if proxy.certificate else ""
    lines = [f"# Version {known.version} of the file of shards, for {_plain(proxy.region)}."]
    # Without a bound HAProxy sizes its tables by the limit of files, in a container a billion.
    most = proxy.connections or max(_LEAST_CONNECTIONS, _NODE_CONNECTIONS * len(known.sites))
    lines += ["global", f"    maxconn {most}", "    no strict-limits", "    ssl-load-extra-del-ext"]
    # A feed would keep the process from before a reload for ever.
    lines += ["    hard-stop-after 1h", _DEFAULTS, "frontend crdtmem"]
    first = next((at for at, site in known.sites.items() if site.is_open_to(proxy.region)), None)
    routes = [
        f"bind {_plain(proxy.listen)}{tls}",
        *_variables(known.placement),
        *[f"use_backend shard-{at} if {{ path_beg /shard/{at}/ }}" for at in known.sites],
        *_rules(known.placement),
        f"default_backend shard-{min(known.sites) if first is None else first}",
    ]
    lines += [f"    {line}" for line in routes]
    for number, site in known.sites.items():
        lines += [
            f"backend shard-{number}",
            *(f"    {one}" for one in _backend(number, site, proxy)),
        ]
    if any(_FOLLOWED in line for line in lines):
        lines += ["resolvers system", "    parse-resolv-conf"]
    return "\n".join(lines) + "\n"


def _plain(text: str) -> str:
    if not _PLAIN.fullmatch(text):
        raise ConfigError(f"{text!r:.100} cannot stand in HAProxy's file", hint="use a plain name")
    return text


def _variables(placement: Placement) -> Iterator[str]:
    """Yield the lines that take the labels of a space from the path, with the slot of each."""
    pattern = f"^/({'|'.join(SPACE_ROUTES)})/([^/]+).*"
    yield (
        f'http-request set-var(txn.space) \'path,regsub("{pattern}","\\2")\' '
        f"if {{ path_reg '{pattern}' }}"
    )
    yield f"http-request set-var(txn.space) str(mem0) if {{ path_reg '{MEM0_WITHOUT_SPACE}' }}"
    for at in range(1, max(map(len, placement.rules)) + 2):
        label = f'var(txn.space),field({at},","),url_dec'
        yield f"http-request set-var(txn.label{at}) '{label},hex'"
        yield f"http-request set-var(txn.slot{at}) '{label},{_SLOT}'"


def _hex(label: str) -> str:
    return label.encode("utf-8", "surrogatepass").hex().upper()


def _rules(placement: Placement) -> Iterator[str]:
    """Yield the choice of a backend for each rule, the longest prefix first."""
    helpers = " ".join(sorted(_hex(label) for label in HELPER_LABELS if label))
    for prefix, rule in sorted(placement.rules.items(), key=lambda item: -len(item[0])):
        labels = [
            f"{{ var(txn.label{at}) -m str {_hex(one)} }}" for at, one in enumerate(prefix, 1)
        ]
        below, at = " ".join(labels) or "{ var(txn.space) -m found }", len(prefix) + 1
        if isinstance(rule, int):
            yield f"use_backend shard-{rule} if {below}"
            continue
        if prefix:
            is_helper = f"{{ var(txn.label{at}) -m str {helpers} }}"
            yield f"use_backend shard-{rule[0]} if {below} {is_helper}"
        for first, last, shard in slot_ranges(rule):
            slots = f"{{ var(txn.slot{at}) -m int {first}:{last} }}"
            yield f"use_backend shard-{shard} if {below} {slots}"
        yield f"use_backend shard-{rule[0]} if {below}"


def _backend(number: int, site: Site, proxy: Proxy) -> Iterator[str]:
    """Yield the servers of a shard. Those of other regions are used only if none here answers."""
    if not site.is_open_to(proxy.region):
        words = f"shard {number} is not open to this region"
        body = json.dumps({"status": 403, "code": "forbidden", "detail": words})
        refusal = "status 403 content-type application/problem+json"
        yield f"http-request return {refusal} string '{body}'"
        return
    # One node takes all requests of a region, so that a client reads its own writes.
    yield f"http-request set-header X-Shard {number} if {{ path_beg /shard/{number}/ }}"
    yield f"http-request replace-path ^/shard/{number}(/.*) \\1"
    urls = [
        urlsplit(url if "://" in url else f"http://{url}") for url in site.addresses(proxy.region)
    ]
    servers = [url for url in urls if url.scheme in ("http", "https") and url.hostname]
    if not servers:
        raise ConfigError(
            f"shard {number} has no address of HTTP",
            hint="set http.listen, and list it in the file",
        )
    for at, url in enumerate(servers):
        host, port = _plain(url.hostname or ""), url.port or (443 if url.scheme == "https" else 80)
        ca = _plain(proxy.ca) if proxy.ca else "@system-ca"
        tls = f" ssl verify required ca-file {ca} verifyhost {host} sni str({host})"
        options, backup = tls if url.scheme == "https" else "", " backup" if at else ""
        if name := _name_in_dns(host, proxy.domain):
            # The next line keeps the address of the start, for a name that only libc finds.
            yield f"server node-{at}-dns {name}:{port}{options} {_FOLLOWED}{backup}"
            backup = " backup"
        yield f"server node-{at} {f'[{host}]' if ':' in host else host}:{port}{options}{backup}"


def _name_in_dns(host: str, domain: str) -> str:
    """Return the name under which HAProxy follows a host's address; empty for a fixed address."""
    if ":" in host or host.replace(".", "").isdecimal() or is_loopback(host):
        return ""
    return f"{host}.{domain}" if domain and host.endswith(".svc") else host
