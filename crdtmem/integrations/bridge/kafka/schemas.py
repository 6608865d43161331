"""Reads and writes messages of Kafka by the schemas of a registry.

Such a message begins with a zero byte and the id of its schema, as Confluent's clients write it.
Any registry with Confluent's interface will do. Schemas are in Avro or JSON Schema.

A memory holds no dates or decimals. So Avro's logical types are read as text, such as
``2026-05-01`` and ``12.50``, and written from it. ``fastavro`` knows them under names of our own,
because its table of logical types is shared by the whole process.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import struct
from base64 import b64encode
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, time
from decimal import Decimal
from functools import cached_property
from io import BytesIO
from typing import Any, Final, Protocol
from urllib.parse import quote

from aiohttp import ClientError, ClientResponse, ClientSession, ClientTimeout
from cachetools import FIFOCache

# The compiled reader overflows the stack on data that is nested too deep, which ends the process.
from fastavro._read_py import schemaless_reader
from fastavro.read import LOGICAL_READERS
from fastavro.schema import SchemaParseException, UnknownType, parse_schema
from fastavro.validation import ValidationError, validate
from fastavro.write import LOGICAL_WRITERS, schemaless_writer
from jsonschema_rs import ReferencingError, RegexOptions, validator_for
from jsonschema_rs import Registry as Resources

from crdtmem.api.transfer.export import from_json, to_json
from crdtmem.common.addresses import WEB_SCHEMES, mistake_in
from crdtmem.crdt.codec import freeze
from crdtmem.errors import ConfigError, InvalidValue, LimitExceeded, Unreachable
from crdtmem.integrations.bridge.payloads import as_json, as_text

_LOGIN_VARIABLE: Final = "SCHEMA_REGISTRY_LOGIN"
_TIMEOUT_S: Final = 10
_LARGEST_BYTES: Final = 8 << 20
"""The largest answer of a registry."""

_MOST_SCHEMAS: Final = 1_000
_MOST_SUBJECTS: Final = 10_000
_MOST_REFERENCES: Final = 100

_LATEST_S: Final = 60.0
"""How long the latest schema of a subject is used before the registry is asked again."""

_ABSENT: Final = (40401, 40402, 40403)
"""The codes for a subject, version or schema that does not exist. A wrong path has others."""

_HEAD: Final = struct.Struct(">BI")
_OWN_TYPE_PREFIX: Final = "crdtmem-"
_WRAPPER: Final = "crdtmem_message"

_MISFITS: Final = (
    ArithmeticError,
    AttributeError,
    EOFError,
    InvalidValue,
    LimitExceeded,
    LookupError,
    RecursionError,
    ReferencingError,
    SchemaParseException,
    TypeError,
    UnknownType,
    ValidationError,
    ValueError,
    struct.error,
)
"""What the libraries raise for schemas and data that do not fit."""

_logger = logging.getLogger(__name__)


def of_json(data: bytes) -> Any:
    """Parse data as JSON; if that fails, return it as text, or as bytes if it is not UTF-8."""
    text = as_text(data)
    if isinstance(text, bytes):
        return text
    try:
        value = from_json(json.loads(text))
        freeze(value)
    except ValueError, RecursionError, InvalidValue, LimitExceeded:
        return text
    return value


def is_schema_error(error: ConfigError) -> bool:
    """Return whether an error is caused by one message or one schema.

    Such an error rejects only the affected messages. Any other ``ConfigError``, such as a wrong
    login, concerns the registry as a whole.
    """
    return bool(error.details.get("misfit"))


# ---------------------------------------------------------------------- schemas


class Schema(Protocol):
    """Decodes and encodes the body of a message, which follows the id of its schema."""

    def read(self, data: bytes) -> Any:
        """Return the value of a message."""

    def write(self, value: Any) -> bytes:
        """Return the message for a value."""


class _AvroSchema:
    def __init__(self, schema: Any, references: Mapping[str, Any]) -> None:
        names: dict[str, Any] = {}
        for one in references.values():
            parse_schema(_prefix_logical_types(one), names)
        # The schema is wrapped in a record, which adds no bytes to a message, so that the named
        # types of the references stay known whatever kind of schema it is.
        fields = [{"name": "value", "type": _prefix_logical_types(schema)}]
        self._schema = parse_schema({"type": "record", "name": _WRAPPER, "fields": fields}, names)

    def read(self, data: bytes) -> Any:
        stream = BytesIO(data)
        found: Any = schemaless_reader(stream, self._schema, None)
        if stream.read(1):
            raise ValueError("it is longer than its schema says")
        freeze(found["value"])
        return found["value"]

    def write(self, value: Any) -> bytes:
        record, stream = {"value": value}, BytesIO()
        # Without this the writer makes 3 of 3.7.
        validate(record, self._schema)
        schemaless_writer(stream, self._schema, record, strict_allow_default=True)
        return stream.getvalue()


class _JsonSchema:
    def __init__(self, schema: Any, references: Mapping[str, Any]) -> None:
        self._schema, self._references = schema, references

    @cached_property
    def _validator(self) -> Any:
        return validator_for(
            self._schema,
            registry=Resources([*self._references.items()]),
            offline=True,
            pattern_options=RegexOptions(),
            mask="it",
        )

    def read(self, data: bytes) -> Any:
        return of_json(data)

    def write(self, value: Any) -> bytes:
        self._validator.validate(to_json(value))
        return as_json(value)


_KINDS: Final[Mapping[str, Callable[[Any, Mapping[str, Any]], Schema]]] = {
    "AVRO": _AvroSchema,
    "JSON": _JsonSchema,
}


def _prefix_logical_types(schema: Any) -> Any:
    """Return a copy of an Avro schema with ``crdtmem-`` before each logical type's name.

    This makes fastavro use the converters that this module registers, instead of its own.
    """
    if isinstance(schema, list):
        return [_prefix_logical_types(one) for one in schema]
    if not isinstance(schema, dict):
        return schema
    # A default is data.
    found = {
        name: one if name == "default" else _prefix_logical_types(one)
        for name, one in schema.items()
    }
    if "logicalType" in found:
        found["logicalType"] = f"{_OWN_TYPE_PREFIX}{found['logicalType']}"
    return found


def _read_decimal(data: bytes, schema: Any, _: Any = None) -> str:
    # Arithmetic would round it.
    number = int.from_bytes(data, "big", signed=True)
    return format(Decimal(f"{number}E-{schema.get('scale', 0)}"), "f")


def _moment(text: str) -> datetime:
    """Return the time that a text says, in UTC if it names no zone."""
    found = datetime.fromisoformat(text)
    return found if found.tzinfo else found.replace(tzinfo=UTC)


def _register_logical_type(kind: str, name: str, parse: Callable[[str], Any]) -> None:
    """Register converters with fastavro that read an Avro logical type as text and write it back.

    ``kind`` is the underlying Avro type, and ``parse`` converts the text to a Python value.
    """
    read, write = LOGICAL_READERS[f"{kind}-{name}"], LOGICAL_WRITERS[f"{kind}-{name}"]

    def to_text(data: Any, schema: Any, reader: Any = None) -> str:
        return str(read(data, schema, reader).isoformat())

    def of_text(value: Any, schema: Any) -> Any:
        if isinstance(value, str) or (parse is Decimal and type(value) in (int, float)):
            try:
                parsed = parse(str(value))
            except ValueError, ArithmeticError:
                # It may fit another type of a union.
                return value
            # Python parses "NaN" and "Infinity" as decimals, but Avro has no such decimals.
            if not isinstance(parsed, Decimal) or parsed.is_finite():
                value = parsed
        return write(value, schema)

    LOGICAL_READERS[f"{kind}-{_OWN_TYPE_PREFIX}{name}"] = (
        _read_decimal if parse is Decimal else to_text
    )
    LOGICAL_WRITERS[f"{kind}-{_OWN_TYPE_PREFIX}{name}"] = of_text


for _kind, _name, _parse in (
    ("bytes", "decimal", Decimal),
    ("fixed", "decimal", Decimal),
    ("int", "date", date.fromisoformat),
    ("int", "time-millis", time.fromisoformat),
    ("long", "time-micros", time.fromisoformat),
    ("long", "timestamp-millis", _moment),
    ("long", "timestamp-micros", _moment),
    ("long", "local-timestamp-millis", datetime.fromisoformat),
    ("long", "local-timestamp-micros", datetime.fromisoformat),
):
    _register_logical_type(_kind, _name, _parse)


# ---------------------------------------------------------------------- the registry


class Registry:
    """A client for a Confluent-compatible schema registry, which caches the schemas it fetches.

    Its methods raise ``Unreachable`` while the registry does not answer. They raise ``ConfigError``
    for a wrong address or login, and also for unusable schemas and values; ``is_schema_error``
    tells the two cases apart.
    """

    def __init__(self, url: str, certificates: Any = None) -> None:
        if mistake := mistake_in(url, WEB_SCHEMES) or ("@" in url and "it has a user or password"):
            raise ConfigError(
                f"the URL of the schema registry cannot be read: {mistake}",
                hint=f"write registry=http://host:8081, and user:password into {_LOGIN_VARIABLE}",
            )
        self._url = url.rstrip("/")
        self._certificates = certificates
        self._session: ClientSession | None = None
        self._schemas: FIFOCache[int, Schema] = FIFOCache(_MOST_SCHEMAS)
        # Caches, whose entries begin with the time at which they expire.
        self._subjects: FIFOCache[str, tuple[float, int | None]] = FIFOCache(_MOST_SUBJECTS)
        self._unusable: FIFOCache[int, tuple[float, str, str]] = FIFOCache(_MOST_SCHEMAS)

    def clear_cache(self) -> None:
        """Discard the cached latest schema id of each subject, and the cached schema errors."""
        self._subjects.clear()
        self._unusable.clear()

    async def schema_of(self, data: bytes) -> Schema | None:
        """Return the schema that a message names; ``None`` if it names none."""
        if len(data) < _HEAD.size:
            return None
        magic, number = _HEAD.unpack_from(data)
        # No schema has the id 0, but keys that are small numbers begin so.
        return None if magic or not number else await self._schema_by_id(number)

    def read(self, data: bytes, schema: Schema) -> Any:
        """Return the value of a message that names a schema."""
        try:
            return schema.read(data[_HEAD.size :])
        except _MISFITS as error:
            raise ConfigError(
                f"the message does not fit its schema: {_error_text(error)}",
                hint="correct its producer; without registry= the message is taken as it is",
                misfit=True,
            ) from None

    async def write(self, topic: str, value: Any) -> bytes | None:
        """Return the message for a value; ``None`` if the registry has no schema for the topic."""
        subject = f"{topic}-value"
        number = await self._latest(subject)
        if number is None:
            return None
        schema = await self._schema_by_id(number)
        try:
            return _HEAD.pack(0, number) + schema.write(value)
        except _MISFITS as error:
            raise ConfigError(
                f"a value for topic {topic} does not fit subject {subject}: {_error_text(error)}",
                hint="register a schema that describes it, or leave its space out",
                misfit=True,
            ) from None

    async def close(self) -> None:
        """Close the connections. Idempotent."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _latest(self, subject: str) -> int | None:
        """Return the id of the latest schema of a subject, if there is one."""
        now_s = asyncio.get_running_loop().time()
        until_s, number = self._subjects.get(subject, (0.0, None))
        if until_s <= now_s:
            found = await self._get(f"/subjects/{quote(subject, safe='')}/versions/latest")
            number = None if found is None else int(found["id"])
            self._subjects[subject] = now_s + _LATEST_S, number
        return number

    async def _schema_by_id(self, number: int) -> Schema:
        known = self._schemas.get(number)
        if known is not None:
            return known
        now_s = asyncio.get_running_loop().time()
        until_s, message, hint = self._unusable.get(number, (0.0, "", ""))
        if until_s > now_s:
            raise ConfigError(message, hint=hint, misfit=True)
        try:
            schema = await self._fetch(number)
        except ConfigError as error:
            if is_schema_error(error):
                found = now_s + _LATEST_S, error.message, error.hint
                self._unusable[number] = found
            raise
        self._schemas[number] = schema
        return schema

    async def _fetch(self, number: int) -> Schema:
        found = await self._get(f"/schemas/ids/{number}")
        if found is None:
            raise ConfigError(
                f"the schema registry has no schema {number}",
                hint="check that registry= names the one that this topic is written with",
                misfit=True,
            )
        kind = found.get("schemaType") or "AVRO"
        if kind not in _KINDS:
            raise ConfigError(
                f"schema {number} is of the type {kind!r:.20}, which a bridge does not know",
                hint="use Avro or JSON Schema for this topic, or leave registry= out",
                misfit=True,
            )
        references: dict[str, Any] = {}
        try:
            await self._add_references(found, references)
            return _KINDS[kind](json.loads(found["schema"]), references)
        except _MISFITS as error:
            raise ConfigError(
                f"schema {number} cannot be used: {_error_text(error)}",
                hint="correct it in the registry",
                misfit=True,
            ) from None

    async def _add_references(self, found: Mapping[str, Any], references: dict[str, Any]) -> None:
        """Fetch all schemas that the schema ``found`` refers to, recursively, into ``references``.

        Each schema is added after those that it depends on.
        """
        for one in found.get("references") or ():
            name = one["name"]
            if name in references:
                continue
            if len(references) >= _MOST_REFERENCES:
                raise ValueError(f"it refers to more than {_MOST_REFERENCES} others")
            references[name] = None
            subject = quote(one["subject"], safe="")
            part = await self._get(f"/subjects/{subject}/versions/{int(one['version'])}")
            if part is None:
                raise ValueError(f"it refers to {name!r:.100}, which the registry does not have")
            await self._add_references(part, references)
            del references[name]
            references[name] = json.loads(part["schema"])

    async def _get(self, path: str) -> dict[str, Any] | None:
        """Return what the registry has at a path; ``None`` if it has nothing there."""
        if self._session is None:
            login = b64encode(os.environ.get(_LOGIN_VARIABLE, "").encode()).decode()
            headers = {"Authorization": f"Basic {login}"} if login else {}
            self._session = ClientSession(headers=headers, timeout=ClientTimeout(total=_TIMEOUT_S))
        try:
            async with self._session.get(
                self._url + path,
                ssl=self._certificates or True,
                allow_redirects=False,
            ) as answer:
                status, data = answer.status, await _read_limited_body(answer)
        except (ClientError, TimeoutError, OSError) as error:
            raise Unreachable(
                f"the schema registry does not answer: {type(error).__name__} {error!s:.200}",
                hint="nothing is lost; check it, and registry= in the URL",
            ) from None
        if status >= 500 or status == 429:
            raise Unreachable(
                f"the schema registry answers with status {status}",
                hint="nothing is lost; check it",
            )
        if status in (401, 403):
            raise ConfigError(
                f"the schema registry refuses the login: status {status}",
                hint=f"set {_LOGIN_VARIABLE} to user:password",
            )
        try:
            found = json.loads(data)
            if status == 200 and isinstance(found["schema"], str):
                return dict(found)
            if status == 404 and found["error_code"] in _ABSENT:
                return None
        except ValueError, LookupError, TypeError, RecursionError:
            _logger.debug("an answer without a schema: %.200r", data)
        raise ConfigError(
            f"no schema registry answers at {self._url}: status {status}",
            hint="check registry= in the URL; some registries need a path such as /apis/ccompat/v7",
        )


async def _read_limited_body(answer: ClientResponse) -> bytes:
    """Return the body of an HTTP response. Raises ``ConfigError`` if it is too large."""
    try:
        await answer.content.readexactly(_LARGEST_BYTES + 1)
    except asyncio.IncompleteReadError as whole:
        return whole.partial
    raise ConfigError(
        f"a schema is larger than {_LARGEST_BYTES >> 20} MiB", hint="divide it by references"
    )


def _error_text(error: Exception) -> str:
    """Return a short description of a schema or validation error that omits the message's value."""
    if isinstance(error, ValidationError):
        # One for each type of a union.
        found = [(one.field.removeprefix(f"{_WRAPPER}."), one.schema) for one in error.errors]
        text = "; ".join(
            [f"{field} is not of type {_type_name(schema)}" for field, schema in found]
        )
        # fastavro chains the reason why a converter refused the value, such as too many digits.
        return f"{text:.300}: {error.__cause__!s:.300}" if error.__cause__ else f"{text:.300}"
    path = ".".join(map(str, getattr(error, "instance_path", ())))
    text = str(getattr(error, "message", error)) or type(error).__name__
    return f"{path}: {text:.300}" if path else f"{text:.300}"


def _type_name(schema: Any) -> str:
    """Return the name of a type of Avro."""
    if not isinstance(schema, dict):
        return str(schema)
    name = schema.get("logicalType") or schema.get("name") or schema["type"]
    return str(name).removeprefix(_OWN_TYPE_PREFIX)
