"""Defines the settings of a node: each with its default, range and description.

``Settings`` is frozen and consists of sections. The text below a field is its description, which
``crdtmem config`` and the manual show: see ``settings_table``. ``settings_loader`` reads the
values; pure code receives ``Limits`` and plain values.

Rules:
1. Names end in their unit: ``_bytes``, ``_ms``, ``_days``.
2. Settings that contradict each other are refused, and the error names both; none is adjusted.
3. Beyond loopback, plain text between nodes needs ``allow_public_listen``, and clients need TLS,
   which a trusted proxy may end.
4. Text is sent to an embedding service only if its address is set.
5. Keys are read from files, because settings are printed and logged.
"""

from __future__ import annotations

import ast
import inspect
import ipaddress
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import fields as dataclass_fields
from datetime import date
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    NamedTuple,
    TypeVar,
    get_args,
    get_origin,
)

from pydantic import AfterValidator as After
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, model_validator
from pydantic import BeforeValidator as Before

from crdtmem.common.addresses import WEB_SCHEMES, mistake_in
from crdtmem.common.store_urls import is_postgres
from crdtmem.common.text_files import text_of
from crdtmem.common.wall_clock import now_us
from crdtmem.crdt.limits import DEFAULT_LIMITS, Limits
from crdtmem.crdt.placement import MOST_SHARDS
from crdtmem.crdt.space_names import parse_space
from crdtmem.crdt.text.timestamps import microseconds
from crdtmem.errors import ConfigError, InvalidValue
from crdtmem.membership.node_info import EVICT_AFTER_US, MOST_AWAY, REMOVE_AFTER_US
from crdtmem.node import shadowing as shadowing
from crdtmem.recall.embedders.choice import DETERMINISTIC, OWN_PREFIX, ModelChoice
from crdtmem.runtime.admission import Bounds
from crdtmem.system.socket_paths import check_socket_path
from gossip.config import Config, profile
from gossip.errors import ConfigError as MeshConfigError

_SIZE: Final = re.compile(r"\s*([0-9][0-9_]*)\s*(B|KiB|MiB|GiB|TiB)?\s*")
_ORIGIN: Final = re.compile(r"[a-z][a-z0-9+.-]*://[^/\s,?#@*]+", re.IGNORECASE)
_UNITS: Final = {None: 1, "B": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}


class Section(BaseModel):
    """The base of all sections: frozen, without unknown names, with validated defaults."""

    model_config = ConfigDict(frozen=True, extra="forbid", validate_default=True)


def parse_size(text: str) -> int:
    """Parse a size such as ``"4096"``, ``"64 KiB"`` or ``"8MiB"`` into bytes.

    Raises ``ValueError`` for anything else, decimal units included: ``MB`` often means ``MiB``.
    """
    match = _SIZE.fullmatch(text)
    if match is None:
        raise ValueError(f"expected bytes, or a number with KiB, MiB, GiB or TiB, got {text!r}")
    return int(match[1].replace("_", "")) * _UNITS[match[2]]


def parse_address(text: str, *, lowest_port: int = 1) -> tuple[str, int]:
    """Split ``"HOST:PORT"`` or ``"[IPV6]:PORT"`` into host and port.

    ``lowest_port=0`` allows port 0, which means any free port. Raises ``ValueError``.
    """
    host, colon, digits = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        try:
            ipaddress.IPv6Address(host)
        except ValueError:
            raise ValueError("the address has no IPv6 address between its brackets") from None
    elif not colon or not host or re.search(r"[:@\s]", host):
        raise ValueError("the address is not HOST:PORT (an IPv6 address goes in brackets)")
    if not (digits.isascii() and digits.isdigit() and lowest_port <= int(digits) <= 65535):
        raise ValueError(f"the address has no port between {lowest_port} and 65535")
    return host, int(digits)


def is_loopback(host: str) -> bool:
    """Whether a host is a loopback address or ``localhost``; names are not resolved."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:  # Of all names, only this one is loopback by definition.
        return host == "localhost"


def is_unspecified(host: str) -> bool:
    """Whether a host stands for every address of this machine, as 0.0.0.0 does."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


_MIB: Final = 1024 * 1024
_DAY_MS: Final = 24 * 3_600_000
_LEAST_IN_FLIGHT_BYTES: Final = 64 * 1024
_MEMORY_PER_FLIGHT: Final = 8
"""Most memory of the requests in flight, as a multiple of ``in_flight_bytes``."""


# ------------------------------------------------------------------ the forms of values


def _check_address(text: str) -> str:
    parse_address(text)
    return text


def _check_listen(text: str) -> str:
    parse_address(text, lowest_port=0)
    return text


def _check_optional_listen(text: str) -> str:
    return text and _check_listen(text)


def _check_advertise(text: str) -> str:
    if text and is_unspecified(parse_address(text)[0]):
        raise ValueError(f"{text!r} means every address, which nobody can dial")
    return text


def _split_list(given: object) -> object:
    """Split a string at commas, the form of lists in environment and flags; keep other values."""
    if isinstance(given, str):
        return tuple(part.strip() for part in given.split(",") if part.strip())
    return given


def _check_origin(text: str) -> str:
    if _ORIGIN.fullmatch(text) is None:
        raise ValueError("expected the origin SCHEME://HOST or SCHEME://HOST:PORT")
    return text


def _check_network(text: str) -> str:
    try:
        ipaddress.ip_network(text)
    except ValueError as error:
        raise ValueError(
            f"expected an IP address or a network such as 10.0.0.0/8, got {text!r}"
        ) from error
    return text


def _check_space(text: str) -> str:
    try:
        parse_space(text)
    except InvalidValue as error:
        raise ValueError(error.message) from error
    return text


def _check_route(text: str) -> str:
    advertised, equals, dialled = text.partition("=")
    if not equals:
        raise ValueError("the route is not ADVERTISED=DIALLED, each HOST:PORT")
    parse_address(advertised)
    parse_address(dialled)
    return text


def _check_stand_in(text: str) -> str:
    region, _, port = text.partition("=")
    if re.fullmatch(r"[a-z0-9-]{1,32}", region) is None or not port.isdecimal():
        raise ValueError(f"{text!r} is not REGION=PORT")
    parse_address(f"localhost:{port}", lowest_port=0)
    return text


def _check_shard(text: str) -> str:
    number, _, address = text.partition("=")
    if not number.isdecimal():
        raise ValueError("the entry is not SHARD=HOST:PORT")
    parse_address(address)
    return text


def _check_constant(text: str) -> str:
    name, equals, number = text.partition("=")
    if not equals or not number.isascii() or not number.isdigit():
        raise ValueError(f"{text!r} is not NAME=VALUE with a whole number")
    if name not in {field.name for field in dataclass_fields(Config)}:
        raise ValueError(f"expected a constant of gossip.config, got {name!r}")
    return text


def _check_store(url: str) -> str:
    if re.fullmatch(r"[a-z][a-z0-9+]*:.*", url, re.DOTALL) is None and not is_postgres(url):
        raise ValueError(
            f"the address names no engine: {mistake_in(url, ())}; "
            "write sqlite:///PATH, postgresql://… or memory:"
        )
    return url


def _check_service_url(url: str) -> str:
    if url and (mistake := mistake_in(url, WEB_SCHEMES)):
        raise ValueError(f"the address cannot be read: {mistake}; write https://HOST/PATH")
    return url


# No ``type`` statements: pydantic would hide their constraints from the table of settings.
T = TypeVar("T")
Label = Annotated[str, Field(pattern=r"^[a-z0-9-]{1,32}$")]
Pause = Annotated[int, Field(ge=100, le=_DAY_MS)]
Listed = Annotated[tuple[T, ...], Before(_split_list)]
Addresses = Annotated[Listed[Annotated[str, After(_check_address)]], Field(max_length=1000)]
NumberOrAuto = Annotated[int, Field(ge=0)] | Literal["auto"]
Positive = Annotated[int, Field(ge=1)]
UpToAnHour = Annotated[int, Field(ge=1, le=3_600_000)]
BufferBytes = Annotated[int, Field(ge=64 * 1024)]
Trust = Annotated[int, Field(ge=-(1 << 31), lt=1 << 31)]
ServiceUrl = Annotated[str, After(_check_service_url)]
OptionalListen = Annotated[str, After(_check_optional_listen)]
Spaces = Annotated[Listed[Annotated[str, After(_check_space)]], Field(max_length=100)]


# ------------------------------------------------------------------ the sections


class RecallSettings(Section):
    """Recall: the model that compares facts with questions, and the cache of answers."""

    model: str = "static"
    """Model that compares meanings: static, sentences, multilingual, hashed, a name on the Hugging
    Face hub or a folder; with recall.url the name of the service's model. static is fast, English
    and in the package; sentences finds a little more in English and multilingual knows 50
    languages, but both are slower and need the extra sentences; hashed compares spelling only.
    Without this setting, a model that was chosen for the store takes the place of static. Empty: no
    recall. After a change all facts are embedded again."""

    question_prefix: str = OWN_PREFIX
    """Text that is put before each question for a transformer or a service, such as "query: "; auto
    is the transformer's own, and none for a service."""

    text_prefix: str = OWN_PREFIX
    """The same for each fact, such as "passage: ". After a change all facts are embedded again."""

    url: ServiceUrl = ""
    """Address of a service that speaks OpenAI's protocol, such as http://127.0.0.1:11434/v1. It
    receives the text of every written fact and of every question. A write waits for it for at most
    half of its time-out."""

    dimensions: Annotated[int, Field(ge=0, le=16_384)] = 0
    """Length of the vectors of the service's model; needed only with recall.url."""

    key_file: str = ""
    """Path of a file that holds the service's key."""

    headers_file: str = ""
    """Path of a file with further headers for the service, one "Name: value" in each line."""

    cache_bytes: Annotated[int, Field(ge=0)] = 16 * _MIB
    """Memory for cached answers, and as much again for the facts of recent prompts. A change of a
    space's facts invalidates all of its answers, so a larger cache helps where many questions come
    between two writes; 0 caches none."""

    index_bytes: NumberOrAuto = "auto"
    """Most memory for the open indexes of small spaces, and as much again for those of spaces with
    20,000 facts or more; beyond it, those that were searched longest ago are closed. auto: a
    quarter and a half of admission.memory_bytes, which also limit a higher value."""

    @model_validator(mode="after")
    def _check_service(self) -> RecallSettings:
        if self.url and not (self.model and self.dimensions):
            raise ConfigError(
                "recall.url names a service, but not which model to use, or not its dimensions",
                hint="set recall.model to its name, and recall.dimensions to its vectors' length",
                settings=("recall.url", "recall.model", "recall.dimensions"),
            )
        has_prefix = {self.question_prefix, self.text_prefix} - {OWN_PREFIX, ""}
        if has_prefix and not self.url and self.model in DETERMINISTIC:
            raise ConfigError(
                f"recall.model is {self.model}, which takes no prefixes",
                hint="leave them out, or set recall.model to the model that needs them",
                settings=("recall.model", "recall.question_prefix", "recall.text_prefix"),
            )
        return self

    def choice(self) -> ModelChoice | None:
        """Return the model that is set, unless it is a service's. Raises ``UnknownName``."""
        if self.url or not self.model or "model" not in self.model_fields_set:
            return None
        return ModelChoice(ModelChoice.of(self.model).name, self.question_prefix, self.text_prefix)

    def key(self) -> str:
        """Return the key of the service; empty if none is set. Raises ``ConfigError``."""
        return _service_key(self.key_file, "recall.key_file")

    def headers(self) -> dict[str, str]:
        """Return the further headers for the service. Raises ``ConfigError``."""
        return service_headers(self.headers_file, "recall.headers_file")


def service_headers(path: str, setting: str) -> dict[str, str]:
    """Return the headers in the file that a setting or option names. Raises ``ConfigError``."""
    headers = {}
    for line in filter(str.strip, _service_key(path, setting, "headers").splitlines()):
        if not (found := re.fullmatch(r"([\w-]+):(.*)", line.strip(), re.ASCII)):
            raise ConfigError(
                f"{path} has a line that is not an HTTP header",
                hint='write one "Name: value" in each line',
                settings=(setting,),
            )
        headers[found[1]] = found[2].strip()
    return headers


def _service_key(path: str, setting: str, content: str = "key") -> str:
    """Return the text of the file that a setting names; empty without. Raises ``ConfigError``."""
    if not path:
        return ""
    try:
        return text_of(Path(path).read_bytes(), "the file").strip()
    except (OSError, InvalidValue) as error:
        raise ConfigError(
            f"cannot read the {content} in {path}: {error}",
            hint=f"name a file that this process may read, or leave {setting} out",
            settings=(setting,),
        ) from error


class JudgeSettings(Section):
    """A language model that judges in the background whether facts replace or contradict others."""

    url: ServiceUrl = ""
    """Address of a service that speaks OpenAI's protocol, such as http://127.0.0.1:11434/v1. It
    receives the texts of the facts in judge.spaces. Empty: this node asks no judge."""

    model: str = ""
    """Name of the service's model."""

    key_file: str = ""
    """Path of a file that holds the service's key."""

    headers_file: str = ""
    """Path of a file with further headers for the service, one "Name: value" in each line."""

    timeout_ms: UpToAnHour = 30_000
    """How long to wait for one answer. Give all nodes the same value."""

    spaces: Spaces = ()
    """The spaces to judge, such as team/notes, each with all spaces below it."""

    nearest_facts: Annotated[int, Field(ge=1, le=20)] = 3
    """Number of earlier facts that each fact is compared with, by one call each."""

    calls_per_hour: Annotated[int, Field(ge=1, le=1_000_000)] = 1_000
    """Most calls of the model within an hour, for each of judge.spaces. Further facts wait."""

    screen: bool = False
    """Whether to learn from the verdicts which pairs are worth a call, and skip about half."""

    trust: Trust = 0
    """Trust of the verdicts. They replace no claim of higher trust, and yield to verdicts of equal
    or higher trust."""

    @model_validator(mode="after")
    def _check_service(self) -> JudgeSettings:
        _require_all_or_none("a judge", "judge", self.url, self.model, self.spaces)
        return self

    def key(self) -> str:
        """Return the key of the service; empty if none is set. Raises ``ConfigError``."""
        return _service_key(self.key_file, "judge.key_file")

    def headers(self) -> dict[str, str]:
        """Return the further headers for the service. Raises ``ConfigError``."""
        return service_headers(self.headers_file, "judge.headers_file")


class LearnSettings(Section):
    """A language model that learns facts in the background from the turns that agents store."""

    url: ServiceUrl = ""
    """Address of a service that speaks OpenAI's protocol, such as http://127.0.0.1:11434/v1. It
    receives the turns in learn.spaces, and their nearest facts. Empty: this node learns nothing."""

    model: str = ""
    """Name of the service's model."""

    key_file: str = ""
    """Path of a file that holds the service's key."""

    headers_file: str = ""
    """Path of a file with further headers for the service, one "Name: value" in each line."""

    timeout_ms: UpToAnHour = 120_000
    """How long to wait for one answer."""

    spaces: Spaces = ()
    """The spaces whose turns are learned from, such as memories or mem0."""

    spread: bool = False
    """Whether the node learns in the groups of learn.spaces before these have any user. It finds
    the groups that have users by itself."""

    calls_per_hour: Annotated[int, Field(ge=1, le=1_000_000)] = 1_000
    """Most calls of the model by this node within an hour, for each of learn.spaces. Further turns
    wait."""

    trust: Trust = 0
    """Highest trust of a learned fact. No fact has more than its turn."""

    provider_temperature: bool = False
    """Whether to leave the model's temperature to the service, instead of asking for 0."""

    @model_validator(mode="after")
    def _check_service(self) -> LearnSettings:
        _require_all_or_none("learning", "learn", self.url, self.model, self.spaces)
        return self

    def key(self) -> str:
        """Return the key of the service; empty if none is set. Raises ``ConfigError``."""
        return _service_key(self.key_file, "learn.key_file")

    def headers(self) -> dict[str, str]:
        """Return the further headers for the service. Raises ``ConfigError``."""
        return service_headers(self.headers_file, "learn.headers_file")


def _require_all_or_none(what: str, section: str, *values: object) -> None:
    if any(values) and not all(values):
        url, model, spaces = names = [f"{section}.{name}" for name in ("url", "model", "spaces")]
        raise ConfigError(
            f"{what} needs {url}, {model} and {spaces}",
            hint="set all three, or none of them",
            settings=tuple(names),
        )


class HttpTlsSettings(Section):
    """TLS for clients."""

    section: ClassVar[str] = "http.tls"

    certificate: str = ""
    """PEM file with the certificate of the HTTP API and its intermediate certificates. Read again
    when it changes."""

    key: str = ""
    """PEM file with the private key of the certificate, not encrypted."""

    clients: str = ""
    """PEM file with the authorities of clients' certificates. A client whose certificate has the
    name of an API key has the rights of that key: crdtmem keys create --certificate-name NAME."""


class KafkaTlsSettings(HttpTlsSettings):
    """TLS for Kafka's clients."""

    section: ClassVar[str] = "kafka.tls"

    certificate: str = ""
    """PEM file with the certificate of the Kafka listeners and its intermediate certificates. Read
    again when it changes."""

    key: str = ""
    """PEM file with the private key of the certificate, not encrypted."""

    clients: str = ""
    """PEM file with the authorities of clients' certificates, which stand for API keys as with
    http.tls.clients."""


class ClientSettings(Section):
    """TLS files of the commands, for nodes that they reach by https://."""

    certificate: str = ""
    """PEM file with a client certificate, which the command line presents instead of an API key."""

    key: str = ""
    """PEM file with the private key of client.certificate, if that file does not contain it."""

    ca: str = ""
    """PEM file with the certificate authorities that the command line trusts for a node's
    certificate. Empty: those of the system."""


class ListenerSettings(Section):
    """The base of a section whose ``listen`` serves clients."""

    if TYPE_CHECKING:
        listen: str
        require_key: bool
        allow_keyless: bool
        tls: HttpTlsSettings

    @property
    def is_public(self) -> bool:
        """Whether other machines can reach the listener."""
        return bool(self.listen) and not is_loopback(parse_address(self.listen, lowest_port=0)[0])

    @property
    def is_behind_proxy(self) -> bool:
        """Whether a trusted proxy ends TLS for the listener."""
        return False

    @property
    def asks_for_keys(self) -> bool:
        """Whether this section demands an API key of every client: see ``Settings.needs_key``."""
        return self.require_key or self.is_public or self.is_behind_proxy

    def check_tls(self, name: str) -> None:
        """Refuse a listener beyond loopback without TLS, and incomplete TLS settings."""
        tls = self.tls
        if bool(tls.certificate) != bool(tls.key):
            raise ConfigError(
                "TLS needs a certificate and its key, and only one of them is set",
                hint=f"set both {name}.tls.certificate and {name}.tls.key",
                settings=(f"{name}.tls.certificate", f"{name}.tls.key"),
            )
        if tls.clients and not tls.certificate:
            raise ConfigError(
                "client certificates work only over TLS",
                hint=f"set {name}.tls.certificate and {name}.tls.key too",
                settings=(f"{name}.tls.clients", f"{name}.tls.certificate"),
            )
        if self.is_public and not tls.certificate and not self.is_behind_proxy:
            trust = "; or name a proxy that ends TLS in http.trusted_proxies"
            raise ConfigError(
                f"{name}.listen is {self.listen}, which other machines can reach, and API keys "
                "would cross the network unsealed",
                hint=f"set {name}.tls.certificate and {name}.tls.key; or listen on 127.0.0.1 "
                f"behind a proxy{trust if name == 'http' else ''}",
                settings=(f"{name}.listen", f"{name}.tls.certificate"),
            )


class HttpSettings(ListenerSettings):
    """The HTTP API: its address, authentication, and limits for one client."""

    listen: OptionalListen = ""
    """HOST:PORT of the HTTP API. Port 0 takes any free port. Empty: no HTTP. On loopback, a
    client needs the owner's token or an API key. Beyond loopback the node needs
    http.tls.certificate or http.trusted_proxies, and every client needs an API key."""

    require_key: bool = False
    """Requires an API key at all ports, Kafka's too: the owner's token no longer opens them."""

    allow_keyless: bool = False
    """Makes every client of a loopback port the node's owner, without the token: also other users
    of the machine, and clients of a local proxy."""

    trusted_proxies: Annotated[
        Listed[Annotated[str, After(_check_network)]], Field(max_length=100)
    ] = ()
    """Addresses or networks, such as 10.0.0.0/8, of proxies that end TLS for this node. The node
    then needs no certificate, and every client needs an API key, also on loopback."""

    admin_key_file: str = ""
    """File with an API key that may do everything at this node, for the first start of a cluster.
    Make one: crdtmem keys generate PATH. Read again when it changes."""

    tls: HttpTlsSettings = HttpTlsSettings()
    origins: Annotated[Listed[Annotated[str, After(_check_origin)]], Field(max_length=100)] = ()
    """Origins whose web pages may use the API from a browser, such as http://localhost:3000, beside
    the node's own pages. They can do whatever the node's user can. Other programs need no entry."""

    connections: Annotated[int, Field(ge=1, le=65_536)] = 256
    """Most clients connected at once. At the limit, a new client closes the connection that has
    been idle for longest; if none is idle, the new client is asked to retry later. Each costs about
    50 KiB and one descriptor."""

    receive_ms: Pause = 10_000
    """How long a client may be silent within a request, or before its first; a pause of the node
    does not count. A lower value frees the connections of silent clients sooner; a higher one suits
    links that lose packets. See also admission.least_bytes_per_s."""

    stalled_ms: Pause = 30_000
    """How long a client may read nothing of its answer before its connection is closed. An unread
    answer takes memory. See also admission.least_bytes_per_s."""

    idle_ms: Pause = 75_000
    """How long a connection may be idle between two requests. With a higher value clients reconnect
    less often. The idle time-out of a proxy in front of the node should be shorter than this."""

    @property
    def is_behind_proxy(self) -> bool:
        """Whether a trusted proxy ends TLS for the listener."""
        return bool(self.trusted_proxies)


class KafkaSettings(ListenerSettings):
    """The listeners for Kafka's clients: see ``docs/kafka-clients.md``."""

    listen: OptionalListen = ""
    """HOST:PORT for the Kafka clients of this region. Port 0 takes any free port. Empty: none. On
    loopback, a client needs the owner's token or an API key, as the password of SASL's PLAIN.
    Beyond loopback the node needs kafka.tls.certificate, and every client needs an API key."""

    advertise: Annotated[str, After(_check_advertise)] = ""
    """HOST:PORT at which clients reach kafka.listen; empty means that address. Needed where it is
    0.0.0.0, or behind a translating router."""

    stand_ins: Annotated[Listed[Annotated[str, After(_check_stand_in)]], Field(max_length=100)] = ()
    """REGION=PORT: where this node serves the clients of another region while that is away, on the
    host of kafka.listen. Empty: on a free port for each region, or for none if kafka.advertise is
    set."""

    shards: Annotated[Listed[Annotated[str, After(_check_shard)]], Field(max_length=1000)] = ()
    """SHARD=HOST:PORT: Kafka listeners of the other shards. Several of one shard are tried in their
    order. With TLS, their certificates are checked against client.ca."""

    require_key: bool = False
    """Requires an API key at Kafka's ports, even if http.require_key is not set."""

    allow_keyless: bool = False
    """Lets every client of a loopback port read and write all streams without SASL: also other
    users of the machine."""

    tls: KafkaTlsSettings = KafkaTlsSettings()
    connections: Annotated[int, Field(ge=1, le=65_536)] = 512
    """Most connections of all listeners together; a client has two or three. Each costs one
    descriptor and up to 512 KiB."""

    @model_validator(mode="after")
    def _check_advertised(self) -> KafkaSettings:
        host = self.listen and parse_address(self.listen, lowest_port=0)[0]
        if is_unspecified(host) and not self.advertise:
            raise ConfigError(
                f"kafka.listen is {self.listen}, every address of this machine, and clients need "
                "one that they can reach",
                hint="set kafka.advertise to this node's HOST:PORT, or listen on one address",
                settings=("kafka.listen", "kafka.advertise"),
            )
        return self

    @property
    def opens_stand_ins(self) -> bool:
        """Whether the node takes a free port for each other region."""
        return not (self.stand_ins or self.advertise)

    def stand_in_ports(self) -> dict[str, int]:
        """Return the ports of ``stand_ins`` by region."""
        return {region: int(port) for region, port in (one.split("=") for one in self.stand_ins)}

    def addresses_of(self, shard: int) -> list[str]:
        """Return the listeners of another shard."""
        listed = (one.split("=", 1) for one in self.shards)
        return [address for number, address in listed if int(number) == shard]


class AdmissionSettings(Section):
    """Bounds on the unanswered work of all clients together."""

    in_flight_operations: Positive = 8_192
    """Unanswered requests of all clients above which clients over their fair share wait. Other
    clients may raise the number to twice as many. The node lowers it, down to an eighth, while
    requests take more than a quarter of a second. A lower value saves memory with very many
    clients."""

    in_flight_bytes: Annotated[int, Field(ge=_LEAST_IN_FLIGHT_BYTES)] = 32 * _MIB
    """Bytes of unanswered requests of all clients, as received, above which clients over their fair
    share wait; at least limits.frame_bytes. In memory a request takes several times as much until
    it is answered."""

    unread_bytes: BufferBytes = 64 * _MIB
    """Bytes of answers that all clients together may leave unread. Beyond it, connections of
    clients that read nothing are closed, the one with most bytes first."""

    streams: Positive = 1_024
    """Feeds, exports and other answers in parts that may be open at once. Each holds a few parts,
    and a feed up to 8 MiB while its reader lags."""

    streams_per_client: Positive = 64
    """Most feeds, exports and other answers in parts that one connection may have open. A lower
    value keeps one client from taking all of admission.streams."""

    connections: Annotated[int, Field(ge=2, le=65_536)] = 256
    """Most clients of the control protocol connected at once, by its socket or by WebSockets, each
    change feed counted as one more. A quarter is kept for the socket. Each costs one descriptor."""

    receive_ms: Pause = 30_000
    """How long a client may be silent within an admitted frame: one of Kafka, or one of more than
    64 KiB of the control protocol. Also how long a client of Kafka may read nothing of its answer.
    A lower value frees sooner the memory that is reserved for a stalled client."""

    least_bytes_per_s: Positive = 2_048
    """Least rate at which a client must send a request or read an answer; one that falls behind it
    by its time-out of silence is disconnected. The time-outs are admission.receive_ms,
    http.receive_ms and http.stalled_ms. A higher value frees memory and connections sooner."""

    memory_bytes: NumberOrAuto = "auto"
    """Memory limit of the process. Above 85 % of it new writes are refused, and replication from
    other members pauses, until the process takes less than 75 %, or less than 85 % for ten seconds;
    reads and deletes go on. auto: the memory of the machine, or the limit of its control group or
    of the process (ulimit) if that is less. 0: no limit. At least eight times
    admission.in_flight_bytes, since the requests in flight may need that much."""

    def check_memory(self) -> None:
        """Raise ``ConfigError`` if the requests in flight alone could exceed ``memory_bytes``."""
        least = _MEMORY_PER_FLIGHT * self.in_flight_bytes
        if self.memory_bytes != "auto" and 0 < self.memory_bytes < least:
            raise ConfigError(
                f"admission.memory_bytes is {self.memory_bytes}, less than {_MEMORY_PER_FLIGHT} "
                f"times admission.in_flight_bytes, which is {self.in_flight_bytes}",
                hint=f"raise memory_bytes to at least {least}, or lower in_flight_bytes",
                settings=("admission.memory_bytes", "admission.in_flight_bytes"),
            )

    def bounds(self, allowed_bytes: int | None) -> Bounds:
        """Return the bounds of a process that may take ``allowed_bytes``; ``None`` for unknown."""
        given = self.model_dump()
        if self.memory_bytes == "auto":
            given["memory_bytes"] = allowed_bytes or 0
            if allowed_bytes:
                # A small container admits less work, instead of none.
                most = max(_LEAST_IN_FLIGHT_BYTES, allowed_bytes // _MEMORY_PER_FLIGHT)
                given["in_flight_bytes"] = min(self.in_flight_bytes, most)
        return Bounds(**given)


class GroupCommitSettings(Section):
    """How many writes share one fsync."""

    flight_deltas: Positive = 20_000
    """Most deltas that one fsync makes durable together. A higher value raises throughput under
    load and the delay of the last write in the group; at least limits.batch_deltas."""

    linger_ms: Annotated[int, Field(ge=0, le=1_000)] = 0
    """How long a commit waits for more writes, 0 to 1000. Writes that arrive during an fsync always
    share the next, so waiting helps only disks with a very slow fsync."""


class CheckpointSettings(Section):
    """How often the whole state is written, so that recovery replays only recent log."""

    log_bytes: BufferBytes = 64 * _MIB
    """Least bytes of log after which the next checkpoint is written. If the last checkpoint was
    larger than this, the next one waits until replaying the log would take as long as loading it. A
    lower value shortens recovery, and writes more."""


class MemorySettings(Section):
    """Which tables are unpacked, and where the chunks of the others lie."""

    unpacked_bytes: NumberOrAuto = "auto"
    """Memory for unpacked tables; beyond it, those that were used longest ago are packed. auto: a
    quarter of admission.memory_bytes, at most 256 MiB. A higher value keeps more spaces ready at
    once. The node lowers it while it is short of memory."""

    idle_ms: NumberOrAuto = "auto"
    """Time without a read or write after which a table is packed, also within unpacked_bytes; 0
    for never. auto: ten minutes, or never if unpacked_bytes is set."""

    shelf_folder: str = ""
    """Folder on a local disk for the temporary file of packed tables. Empty: that of a SQLite
    store, else TMPDIR or /var/tmp."""


def _time(value: Any) -> Any:
    """Return a past time as text; TOML reads one without quotes as a date."""
    text = value.isoformat() if isinstance(value, date) else value
    if text and isinstance(text, str):
        try:
            at_us = microseconds(text)
        except InvalidValue as error:
            raise ValueError(f"{error.message}: {error.hint}") from error
        if at_us > now_us() + 86_400_000_000:
            raise ValueError("it lies in the future, and would silence the alarms of later gaps")
    return text


class SyncLogSettings(Section):
    """The log that is kept for peers that lag."""

    budget_bytes: Annotated[int, Field(ge=_MIB)] = 256 * _MIB
    """Bytes of log that are kept so that a lagging peer can catch up. A peer further behind
    receives a snapshot, which costs more than the log, but only once."""


class HistorySettings(Section):
    """The history that is kept for reads of the past."""

    retention_days: NumberOrAuto = "auto"
    """Days after which deleted and overwritten values leave the history; 0 keeps all, and so does
    auto until the store exceeds sync_log.budget_bytes, from when it keeps 30 days. Reads of an
    older past fail with HistoryGap."""

    fetch: bool = True
    """Whether this node fetches, from other members, the history that a snapshot did not bring.
    Turn it off where the past is not worth disk and traffic, as on a laptop."""

    fetch_bytes_per_s: Annotated[int, Field(ge=1_024)] = 8 << 20
    """Most bytes of history that this node fetches per second."""

    accept_gaps_until: Annotated[str, Before(_time)] = ""
    """Time up to which gaps in the history raise no alarm at any member, such as
    2026-03-01T12:30:00Z. Set it to accept that no member holds that history."""

    @property
    def least_days(self) -> int:
        """The days of history that a store of any size keeps; 0 for all."""
        return 30 if self.retention_days == "auto" else self.retention_days

    @property
    def accepted_us(self) -> int:
        """``accept_gaps_until`` in microseconds since 1970; 0 if it is not set."""
        return microseconds(self.accept_gaps_until) if self.accept_gaps_until else 0


class AuditSettings(Section):
    """The audit log. The policy of the space crdtmem/audit says for how long records are kept."""

    records: Annotated[int, Field(ge=1, le=50_000)] = 5_000
    """Most records of reads that this node keeps in the audit log, and most records of everything
    else. Every member holds them, at about 250 bytes of memory each, and a listing reads them all.
    Nodes may differ. After it is lowered, the records beyond it stay until they are outdated."""


class ClockSettings(Section):
    """When a clock raises an alarm. Causality never depends on clocks."""

    skew_alarm_ms: Positive = 500
    """Distance from the cluster's median clock that raises an alarm. Writes beyond it are still
    joined."""


class ReconnectSettings(Section):
    """Pauses before a lost peer is dialled again: doubling, with jitter, within two bounds."""

    minimum_ms: Positive = 100
    """First pause before a lost connection is dialled again. A lower value repairs short breaks
    sooner, and puts more load on a peer that is starting."""

    maximum_ms: UpToAnHour = 10_000
    """Longest pause between two attempts, at least reconnect.minimum_ms. It bounds how late a
    healed link is noticed."""


class FlowControlSettings(Section):
    """Flow control between nodes."""

    credit_window_bytes: BufferBytes = 8 * _MIB
    """Bytes that a peer may send before earlier ones are acknowledged. At least limits.frame_bytes.
    A higher value fills links with a long round trip, and takes more memory per slow peer."""
    compress: bool = True
    """Whether a backlog is compressed on a link that is slower than the compression. The sizes of
    packets then say something about their content to a listener on that link."""


class MeshSettings(Section):
    """The mesh: discovery of nodes, failure detection, and the key ring."""

    profile: Literal["auto", "local", "lan", "wan"] = "auto"
    """Pace of failure detection within the region: local (one machine), lan, wan; auto is local
    where listen is loopback, else lan. Between regions it is wan, or local on one machine. A faster
    pace detects dead nodes sooner, and suspects slow ones more often."""

    keyring: str = ""
    """Path of the key ring that seals datagrams and connections; every node of a cluster needs the
    same keys. Empty: beside the store, made at the first start of a node without join and peers."""

    plain_text: bool = False
    """Sends everything unsealed: every machine on the network path can read and join. Allowed only
    on loopback, or with allow_public_listen on a network that you trust completely."""

    routes: Annotated[Listed[Annotated[str, After(_check_route)]], Field(max_length=1000)] = ()
    """ADVERTISED=DIALLED, each HOST:PORT: where this node reaches an address that another node
    advertises, across a translating router or a relay."""

    constants: Annotated[Listed[Annotated[str, After(_check_constant)]], Field(max_length=100)] = ()
    """NAME=VALUE: constants of failure detection that replace the profile's, within the region and
    between regions (gossip.config explains each). Set the same on all nodes."""

    def pools(self, listen: str) -> tuple[Config, Config]:
        """Return the constants of the region's pool and of the wide-area pool."""
        chosen: str = self.profile
        if chosen == "auto":
            chosen = "local" if is_loopback(parse_address(listen, lowest_port=0)[0]) else "lan"
        changes = {name: int(value) for name, value in (c.split("=") for c in self.constants)}
        wide = "local" if chosen == "local" else "wan"
        try:
            return profile(chosen, **changes), profile(wide, **changes)
        except MeshConfigError as error:
            raise ConfigError(
                f"mesh.constants: {error.args[0]}", hint=error.hint, settings=("mesh.constants",)
            ) from error


class ProbeSettings(Section):
    """Health and metrics, for orchestrators and Prometheus."""

    listen: OptionalListen = ""
    """HOST:PORT that answers /livez, /readyz and /metrics. Port 0 takes any free port. It may be
    reachable from other machines: it only reads, and shows no stored data. Empty: none."""


class ShardSettings(Section):
    """The shard of this node, in a memory that has several: see ``docs/scale.md``."""

    file: str = ""
    """Path of the file that places tenants on shards, and lists their nodes. It is read again every
    second. Empty: the memory has no shards, unless another member has recorded one."""

    number: Annotated[int, Field(ge=0, lt=MOST_SHARDS)] = 0
    """The shard that this node belongs to. A memory that had no shards is shard 0."""

    compare_ms: Annotated[int, Field(ge=0)] = 5_000
    """How often the node compares erasures, API keys, policies and the placement with the other
    shards, and takes what it lacks. 0: never."""


class Settings(Section):
    """All settings of one node. Made by ``load_settings``; never changed."""

    region: Label = "local"
    """Place with its own failure domain that this node belongs to (eu-west): 1 to 32 of a-z, 0-9
    and -. Nodes of one region are assumed to be near each other."""

    node_name: Label = "node-1"
    """Name of this node for people, unique within its region; same form as a region. It is no
    identity: the replica id, in the store, is."""

    cluster: Label = "crdtmem"
    """Name that both ends of a connection between nodes must share. It keeps a staging node from
    joining production by a mistyped address."""

    store: Annotated[str, After(_check_store)] = "sqlite:///crdtmem.db"
    """URL of the store: sqlite:///relative, sqlite:////absolute, postgresql://USER@HOST/DATABASE or
    memory: (gone at exit). Put it on a disk whose fsync can be trusted."""

    archive: str = ""
    """Where retention moves the old events of streams: s3://BUCKET/PREFIX, gs://…, az://… or
    file:///FOLDER. Empty: they are deleted, unless the memory has an archive; discard gives that
    up. Set the same on all nodes; credentials are read from the environment."""

    listen: Annotated[str, After(_check_listen)] = "127.0.0.1:7420"
    """HOST:PORT for other nodes: connections by TCP, and the mesh's datagrams by UDP; port 0 takes
    any port that is free for both."""

    advertise: Annotated[str, After(_check_advertise)] = ""
    """HOST:PORT at which other nodes reach this node; empty means that of listen. Needed where
    listen is 0.0.0.0 without join, or behind a translating router."""

    allow_public_listen: bool = False
    """Lets a node with mesh.plain_text listen beyond loopback. Set it only on a network that you
    trust completely."""

    join: Addresses = ()
    """HOST:PORT of some nodes of the cluster, any that are likely to be up. Names are resolved
    again at each attempt. Empty for the first node, which founds the cluster."""

    peers: Addresses = ()
    """HOST:PORT of nodes to keep a connection to without the mesh, for networks that carry no
    datagrams. Not needed with join."""

    isolated: bool = False
    """Connects to no other node and admits none, to inspect a store. Writes stay here until a start
    without this setting; a copy of a store that had members can only be read."""

    short_lived: bool = False
    """Joins as a member that counts in no majority, and that nothing waits for once it falls
    silent. A member keeps the kind with which it was admitted; a founder is always lasting."""

    evict_after_ms: Annotated[int, Field(ge=1_000, le=365 * _DAY_MS)] = EVICT_AFTER_US // 1_000
    """How long a short-lived member may be without any connection before it is away: erasures stop
    waiting for it, and its tasks move on. The lasting nodes decide that, so set it on all of them.
    """

    remove_after_ms: Annotated[int, Field(ge=0, le=365 * _DAY_MS)] = REMOVE_AFTER_US // 1_000
    """How long a short-lived member may be away before it is evicted for good. Tombstones and the
    canonical order of streams wait that long. Set it on all lasting nodes."""

    away_members: Annotated[int, Field(ge=0, le=10_000)] = MOST_AWAY
    """How many short-lived members may be away at once. Beyond that, those that have been away
    longest are evicted for good. Set it on all lasting nodes."""

    retire_on_stop: bool = False
    """Makes SIGTERM take the node out of the cluster for good, as crdtmem retire does. Set it where
    the disk ends with the process. SIGINT still only stops the node."""

    retire_timeout_ms: Annotated[int, Field(ge=100, le=3_600_000)] = 20_000
    """Longest time that retire_on_stop delays a stop; the node then stops without having retired.
    Keep it some seconds below the grace period of the pod or service."""

    control_socket: Annotated[str, After(check_socket_path)] = "crdtmem.sock"
    """Path of the Unix socket that the command line and local clients use. Every program that can
    open it controls the node."""

    log_level: Literal["debug", "info", "warning", "error"] = "info"
    """Lowest severity that is logged: debug, info, warning or error."""

    log_format: Literal["text", "json"] = "text"
    """Form of the log: text for people, or json, one object a line, for collectors."""

    limits: Limits = DEFAULT_LIMITS
    group_commit: GroupCommitSettings = GroupCommitSettings()
    checkpoints: CheckpointSettings = CheckpointSettings()
    memory: MemorySettings = MemorySettings()
    sync_log: SyncLogSettings = SyncLogSettings()
    history: HistorySettings = HistorySettings()
    audit: AuditSettings = AuditSettings()
    clock: ClockSettings = ClockSettings()
    reconnect: ReconnectSettings = ReconnectSettings()
    streams: FlowControlSettings = FlowControlSettings()
    mesh: MeshSettings = MeshSettings()
    http: HttpSettings = HttpSettings()
    kafka: KafkaSettings = KafkaSettings()
    client: ClientSettings = ClientSettings()
    probes: ProbeSettings = ProbeSettings()
    admission: AdmissionSettings = AdmissionSettings()
    recall: RecallSettings = RecallSettings()
    judge: JudgeSettings = JudgeSettings()
    learn: LearnSettings = LearnSettings()
    shards: ShardSettings = ShardSettings()

    _sources: dict[str, str] = PrivateAttr(default_factory=dict)

    @classmethod
    def from_sources(cls, values: Mapping[str, Any], sources: Mapping[str, str]) -> Settings:
        """Make settings from nested ``values``, and keep the source of each dotted name.

        Raises pydantic's ``ValidationError`` for a value of the wrong form and
        ``ConfigError`` for values that contradict each other.
        """
        settings = cls.model_validate(values)
        settings._sources.update(sources)
        return settings

    def source_of(self, name: str) -> str:
        """Return where a dotted name was set: a file, a variable, a flag or ``"default"``."""
        return self._sources.get(name, "default")

    def needs_key(self, listener: ListenerSettings) -> bool:
        """Return whether every client of a listener needs an API key, even the node's owner."""
        return listener.asks_for_keys or self.http.require_key

    @model_validator(mode="after")
    def _check_keyless(self) -> Settings:
        for name, listener in (("http", self.http), ("kafka", self.kafka)):
            if listener.allow_keyless and self.needs_key(listener):
                raise ConfigError(
                    f"{name}.allow_keyless is set, but every client of that port needs an API key",
                    hint="leave it out: it works only on loopback, without require_key and "
                    "trusted_proxies",
                    settings=(f"{name}.allow_keyless", f"{name}.listen"),
                )
        return self

    @model_validator(mode="after")
    def _check_together(self) -> Settings:
        host, _ = parse_address(self.listen, lowest_port=0)
        if self.mesh.plain_text and not self.allow_public_listen and not is_loopback(host):
            raise ConfigError(
                f"listen is {self.listen}, which other machines can reach, and mesh.plain_text "
                "sends everything unsealed",
                hint="leave mesh.plain_text out, or set allow_public_listen on a network that you "
                "trust whole",
                settings=("listen", "mesh.plain_text"),
            )
        if is_unspecified(host) and not (self.advertise or self.join):
            raise ConfigError(
                f"listen is {self.listen}, every address of this machine, and other nodes need "
                "one that they can reach",
                hint="set advertise to this node's HOST:PORT, or listen on one address",
                settings=("listen", "advertise"),
            )
        self.http.check_tls("http")
        self.kafka.check_tls("kafka")
        self.mesh.pools(self.listen)
        if len(set(self.join)) != len(self.join):
            raise ConfigError("join names a node twice", hint="name each once", settings=("join",))
        if len(set(self.peers)) != len(self.peers):
            raise ConfigError(
                "peers names a peer twice", hint="name each peer once", settings=("peers",)
            )
        _require_order(self, "group_commit.flight_deltas", "limits.batch_deltas")
        _require_order(self, "streams.credit_window_bytes", "limits.frame_bytes")
        _require_order(self, "admission.in_flight_bytes", "limits.frame_bytes")
        self.admission.check_memory()
        _require_order(self, "reconnect.maximum_ms", "reconnect.minimum_ms")
        return self


def look_up(settings: Settings, name: str) -> Any:
    """Return the value of a setting by its dotted name, such as ``limits.key_bytes``."""
    value: Any = settings
    for part in name.split("."):
        value = getattr(value, part)
    return value


def _require_order(settings: Settings, larger: str, smaller: str) -> None:
    high, low = look_up(settings, larger), look_up(settings, smaller)
    if high < low:
        raise ConfigError(
            f"{larger} is {high}, less than {smaller}, which is {low}",
            hint=f"raise {larger} to at least {low}, or lower {smaller}",
            settings=(larger, smaller),
        )


# ------------------------------------------------------------------ the table of settings


class Setting(NamedTuple):
    """One row of the table: ``type`` is a few words for people."""

    name: str
    type: str
    default: object
    meaning: str


def _fields(section: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, type, Any]]:
    """Yield each setting's dotted name, class and type, in the order of declaration."""
    for name, field in section.model_fields.items():
        kind: Any = field.annotation
        if kind is Limits:
            yield from (
                (f"{prefix}{name}.{one.name}", Limits, int) for one in dataclass_fields(kind)
            )
        elif isinstance(kind, type) and issubclass(kind, BaseModel):
            yield from _fields(kind, f"{prefix}{name}.")
        else:
            yield prefix + name, section, kind


TYPES: Final[Mapping[str, Any]] = {name: kind for name, _, kind in _fields(Settings)}
"""The type of every setting by its dotted name, such as ``limits.key_bytes``."""


@cache
def settings_table() -> tuple[Setting, ...]:
    """Return every setting, for ``crdtmem config`` and the manual.

    The meaning of a setting is the text below its declaration, read from the source of this module.
    """
    meanings = {
        ("Limits", one.name): one.metadata["description"] for one in dataclass_fields(Limits)
    }
    for part in ast.parse(inspect.getsource(sys.modules[__name__])).body:
        if isinstance(part, ast.ClassDef):
            for declared, text in pairwise(part.body):
                if isinstance(declared, ast.AnnAssign) and isinstance(text, ast.Expr):
                    words = ast.literal_eval(text.value).split()
                    meanings[part.name, ast.unparse(declared.target)] = " ".join(words)
    defaults = Settings()
    rows = []
    for name, section, kind in _fields(Settings):
        words = _type_text(kind)
        if name.endswith("_bytes"):
            words = words.replace("whole number", "size")
        meaning = meanings[section.__name__, name.rpartition(".")[2]]
        rows.append(Setting(name, words, look_up(defaults, name), meaning))
    return tuple(rows)


def _type_text(kind: Any) -> str:
    """Return a type in a few words."""
    origin, inner = get_origin(kind), get_args(kind)
    if origin is Literal:
        return " or ".join(inner)
    if origin is tuple:
        return "list"
    if origin is Annotated:
        return _type_text(inner[0])
    if inner:
        return " or ".join(map(_type_text, inner))
    return {bool: "true or false", int: "whole number", str: "text"}[kind]
