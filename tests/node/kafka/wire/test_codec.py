"""The codec against kio, whose classes are generated from Kafka's own specification.

kio is never given malformed bytes: they can abort the process.
"""

from __future__ import annotations

import dataclasses
import struct
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from io import BytesIO
from random import Random
from types import NoneType
from typing import Any, get_args, get_origin
from uuid import UUID

import pytest
from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.serial import entity_reader, entity_writer

from crdtmem.node.kafka.wire.codec import (
    MOST_ITEMS,
    Malformed,
    Request,
    Unsupported,
    read_request,
    read_response,
    write_request,
    write_response,
)
from crdtmem.node.kafka.wire.codes import Code
from crdtmem.node.kafka.wire.tables import APIS, Api

EPOCH, MS = datetime(1970, 1, 1, tzinfo=UTC), timedelta(milliseconds=1)
each_api = pytest.mark.parametrize("api", APIS.values(), ids=APIS)


def versions(api: Api) -> range:
    """Return the versions that kio knows too. Kafka 4 has dropped Produce 0 to 2."""
    return range(3 if api.name == "Produce" else api.least, api.most + 1)


def untagged(cls: Any) -> Iterator[tuple[str, dataclasses.Field[Any]]]:
    """Yield the fields of a class of kio, each with the name that it has here."""
    for field in dataclasses.fields(cls):
        if "tag" not in field.metadata:
            is_time = field.metadata.get("kafka_type", "").startswith(("timedelta", "datetime"))
            yield field.name + "_ms" * is_time, field


def drawn(chance: Random, hint: Any, kind: str = "") -> Any:
    """Return a value of one of kio's types."""
    if NoneType in get_args(hint):
        return None if chance.random() < 0.3 else drawn(chance, get_args(hint)[0], kind)
    if get_origin(hint) is tuple:
        return tuple(drawn(chance, get_args(hint)[0], kind) for _ in range(chance.randint(0, 3)))
    if dataclasses.is_dataclass(hint):
        return hint(
            **{
                field.name: drawn(chance, field.type, field.metadata.get("kafka_type", ""))
                for _, field in untagged(hint)
            }
        )
    if kind.startswith("int"):
        return int.from_bytes(chance.randbytes(int(kind[3:]) // 8), signed=True)
    return {
        "bool": chance.random() < 0.5,
        "string": "aé€"[: chance.randint(0, 3)] * chance.choice([1, 50]),
        "uuid": UUID(bytes=chance.randbytes(16)),
        "bytes": chance.randbytes(chance.choice([0, 3, 200])),
        "records": chance.randbytes(chance.choice([0, 3, 200])),
        "error_code": ErrorCode(chance.choice(list(Code))),
        "timedelta_i32": timedelta(seconds=chance.randrange(10**6)),
        "timedelta_i64": timedelta(seconds=chance.randrange(10**9)),
        "datetime_i64": EPOCH + timedelta(seconds=chance.randrange(10**9)),
    }[kind]


def plain(value: Any) -> Any:
    """Return a value of kio as the codec has it."""
    if dataclasses.is_dataclass(value):
        found = {name: plain(getattr(value, field.name)) for name, field in untagged(value)}
        if "topic_id" in found:
            found["topic_id"] = (found["topic_id"] or UUID(int=0)).bytes
        return {k: -1 if v is None and k.endswith("_ms") else v for k, v in found.items()}
    if isinstance(value, tuple):
        return [plain(item) for item in value]
    if isinstance(value, datetime):
        value -= EPOCH
    if isinstance(value, timedelta):
        return value // MS
    return value.value if isinstance(value, ErrorCode) else value


def narrowed(value: Any, like: Any) -> Any:
    """Return ``value`` without the fields that ``like`` lacks, at any depth."""
    if isinstance(like, dict):
        return {name: narrowed(value[name], like[name]) for name in like}
    if isinstance(like, list):
        return [narrowed(*pair) for pair in zip(value, like, strict=True)]
    return value


def written_by_kio(entity: Any, **header: Any) -> bytes:
    cls, buffer = entity.__header_schema__, BytesIO()
    entity_writer(cls)(buffer, cls(**header))
    entity_writer(type(entity))(buffer, entity)
    return buffer.getvalue()


def answer(name: str, version: int, /, **body: Any) -> dict[str, Any]:
    frame = write_response(Request(APIS[name], version, 7, "", {}), body)
    return read_response(name, version, frame[4:])[1]


def asked(name: str, version: int, /, **body: Any) -> bytes:
    return write_request(name, version, 7, "c", body)[4:]


@pytest.mark.sampled
@each_api
def test_requests_are_those_of_kio(api: Api) -> None:
    chance = Random(api.key)
    for version in list(versions(api)) * 12:
        entity = drawn(chance, load_request_schema(api.key, version))
        header = {"request_api_key": api.key, "request_api_version": version}
        frame = written_by_kio(entity, **header, correlation_id=-7, client_id="é")
        request, body = read_request(frame), plain(entity)
        assert request == Request(api, version, -7, "é", request.body)
        assert narrowed(request.body, body) == body
        assert write_request(api.name, version, -7, "é", body) == len(frame).to_bytes(4) + frame


@pytest.mark.sampled
@each_api
def test_responses_are_those_of_kio(api: Api) -> None:
    chance = Random(api.key)
    for version in list(versions(api)) * 12:
        cls = load_response_schema(api.key, version)
        entity = drawn(chance, cls)
        frame, body = written_by_kio(entity, correlation_id=7), plain(entity)
        ours = write_response(Request(api, version, 7, "", {}), body)
        assert ours == len(frame).to_bytes(4) + frame
        _, at = entity_reader(cls.__header_schema__)(ours[4:], 0)
        assert entity_reader(cls)(ours[4:], at)[0] == entity
        correlation_id, read = read_response(api.name, version, frame)
        assert (correlation_id, narrowed(read, body)) == (7, body)


def assert_defaults(cls: Any, read: Any) -> None:
    """Compare with kio's defaults what ``read`` makes of an empty structure, and of those in it."""
    empty = read({})
    for name, field in untagged(cls):
        if name == "topic_id":
            assert empty[name] == UUID(int=0).bytes
        elif field.default not in (dataclasses.MISSING, ()):
            default = -1 if field.default is None and name.endswith("_ms") else field.default
            assert empty[name] == plain(default), (cls, name)
        else:
            assert not empty[name], (cls, name)
        hint = field.type
        while get_args(hint):
            hint = get_args(hint)[0]
        if dataclasses.is_dataclass(hint):
            assert_defaults(hint, lambda item, name=name: read({name: [item]})[name][0])


@each_api
def test_missing_fields_have_the_defaults_of_kio(api: Api) -> None:
    for v in versions(api):
        request, response = load_request_schema(api.key, v), load_response_schema(api.key, v)
        assert_defaults(request, lambda body, v=v: read_request(asked(api.name, v, **body)).body)
        assert_defaults(response, lambda body, v=v: answer(api.name, v, **body))


def test_codes_are_those_of_kio() -> None:
    assert [code.name.lower() for code in Code] == [ErrorCode(code).name for code in Code]


@pytest.mark.parametrize(("version", "tail"), [(0, 0), (1, 4), (2, 12)])
def test_oldest_versions_of_produce_can_be_refused(version: int, tail: int) -> None:
    frame = struct.pack(">hhih hi ih1s iii3s", 0, version, 7, -1, 1, 9, 1, 1, b"t", 1, 2, 3, b"old")
    request = read_request(frame)
    assert request.client_id == ""
    assert request.body == {
        "transactional_id": None,
        "acks": 1,
        "timeout_ms": 9,
        "topic_data": [{"name": "t", "partition_data": [{"index": 2, "records": b"old"}]}],
    }
    topic = {"name": "t", "partition_responses": [{"index": 2, "error_code": 35}]}
    expected = struct.pack(">ii ih1s iihq", 29 + tail, 7, 1, 1, b"t", 1, 2, 35, 0)
    expected += b"\xff" * 8 * (version == 2) + bytes(4) * (version >= 1)
    assert write_response(request, {"responses": [topic]}) == expected


def test_body_has_the_fields_of_other_versions_and_lists_of_its_own() -> None:
    frame = asked("OffsetFetch", 8, group_id="ignored")
    read_request(frame).body["topics"].append("changed")
    expected = {"group_id": "", "topics": [], "groups": [], "require_stable": False}
    assert read_request(frame).body == expected
    assert read_request(asked("Metadata", 1)).body["allow_auto_topic_creation"] is True


def test_name_that_no_version_has_is_an_error() -> None:
    with pytest.raises(KeyError, match="hots"):
        answer("Metadata", 9, brokers=[{"hots": "a"}])


def test_none_is_empty_where_there_is_no_null() -> None:
    assert answer("JoinGroup", 7, protocol_name=None)["protocol_name"] is None
    body = answer("JoinGroup", 6, protocol_name=None, members=None, generation_id=None)
    assert (body["protocol_name"], body["members"], body["generation_id"]) == ("", [], -1)


@pytest.mark.parametrize("version", [0, 2])
def test_any_string_can_be_written(version: int) -> None:
    for text, read in (("€" * 20_000, "€" * 10_922), ("a\ud800", "a?")):
        assert answer("SaslAuthenticate", version, error_message=text)["error_message"] == read


def test_tagged_fields_and_trailing_bytes_are_skipped() -> None:
    tags = b"\2" + b"\0\3abc" + b"\x81\1\0"
    frame = struct.pack(">hhih", 3, 9, 7, 0) + tags + b"\2\2t" + tags + b"\0\1\0" + tags + b"more"
    body = read_request(frame).body
    assert body["topics"] == [{"topic_id": bytes(16), "name": "t"}]
    assert body["include_cluster_authorized_operations"] is True


@pytest.mark.parametrize(("key", "version"), [(18, 4), (1, 3), (24, 0), (-1, 0), (3, -1)])
def test_unknown_api_or_version_is_unsupported(key: int, version: int) -> None:
    with pytest.raises(Unsupported) as caught:
        read_request(struct.pack(">hhi", key, version, 7))
    error = caught.value
    assert (error.api_key, error.version, error.correlation_id) == (key, version, 7)


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (b"\xff\xff\xff\xff\x0f", "do not fit"),
        (b"\x80" * 5 + b"\0", "five bytes"),
        (b"\2\0\0", "null"),
        (b"\2\2\xff\0", "UTF-8"),
        (b"\2\x7fa", "longer than the rest"),
        (b"\2\x81\x80\2" + bytes(40_000), "32768 bytes"),
        (b"\1\0\0\0" + b"\xff\xff\1" + bytes(70_000), "too many items"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_broken_request_is_malformed(body: bytes, cause: str) -> None:
    with pytest.raises(Malformed, match=cause):
        read_request(struct.pack(">hhihb", 3, 9, 7, 0, 0) + body)


@pytest.mark.parametrize("version", [4, 12])
def test_request_that_is_cut_off_is_malformed(version: int) -> None:
    frame = asked("Fetch", version, topics=[{"topic": "t", "partitions": [{}]}], rack_id="r")
    for size in range(len(frame)):
        with pytest.raises(Malformed):
            read_request(frame[:size])


def test_items_of_a_request_count_together_and_a_response_may_have_more() -> None:
    topics = [{"partition_indexes": [0] * (MOST_ITEMS // 2 - 1)}] * 2
    read_request(asked("OffsetFetch", 7, topics=topics))
    with pytest.raises(Malformed, match="too many items"):
        read_request(asked("OffsetFetch", 7, topics=[*topics, {}]))
    many = [""] * (MOST_ITEMS + 1)
    assert answer("SaslHandshake", 1, mechanisms=many)["mechanisms"] == many
