"""Apache Kafka and a node answer fixed and drawn requests alike, but for what the manual lists."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Any, Final

import pytest

from crdtmem.node.kafka.wire.tables import APIS
from tests.integrations.bridge.kafka.drawn import observations_of
from tests.integrations.bridge.kafka.script import answers_of
from tests.support.capabilities import ROOT
from tests.support.depth import deep
from tests.support.servers import NO_RETENTION_RUNS, Kafka

NO_TRANSACTIONS: Final = "TRANSACTIONAL_ID_AUTHORIZATION_FAILED"
ABSENT: Final = "absent"
STEPS: Final = 150

# Patterns for the request, the end of a field's path, and the values from Kafka and from a node.
DIFFERENCES: Final = {
    "versions": [
        ("ApiVersions *", "api_keys.*", "*", "*"),
        ("Metadata *", "topic_id", "an id", None),
        ("Metadata by id", "", "*", "*"),
    ],
    "racks": [("*", "rack", None, "local")],
    "leader epochs": [("*", "leader_epoch", 0, -1)],
    "SASL": [
        ("SaslHandshake without SASL", "error_code", "ILLEGAL_SASL_STATE", "NONE"),
        ("SaslHandshake without SASL", "mechanisms.count", 0, 1),
        ("SaslHandshake without SASL", "mechanisms.0", ABSENT, "PLAIN"),
        ("SaslAuthenticate without SASL", "error_code", "ILLEGAL_*", "SASL_AUTHENTICATION_FAILED"),
    ],
    "replication factor": [
        ("CreateTopics three copies", "error_code", "INVALID_REPLICATION_FACTOR", "NONE")
    ],
    "number of partitions": [
        ("Metadata one partition", "partitions", 1, 4),
        ("CreatePartitions more", "error_code", "NONE", "INVALID_PARTITIONS"),
    ],
    "too few replicas": [
        ("Produce too few in sync", "error_code", "NONE", "NOT_ENOUGH_REPLICAS"),
        ("Produce too few in sync", "_offset", 0, -1),
    ],
    "settings of topics": [
        (f"CreateTopics {case}", "error_code", "NONE", "INVALID_CONFIG")
        for case in ("time of appending", "unlisted setting", "large batches")
    ],
    "defaults of settings": [
        ("DescribeConfigs default retention.ms", "value", 604_800_000, -1),
        ("DescribeConfigs default segment.ms", "configs.count", 1, 0),
        ("DescribeConfigs default segment.ms", "configs.0.*", "*", ABSENT),
        ("DescribeConfigs synonyms", "synonyms.count", "*", 0),
        ("DescribeConfigs synonyms", "synonyms.?.*", "*", ABSENT),
    ],
    "creation by Metadata": [
        ("Metadata creating", "topics.0.error_code", "UNKNOWN_TOPIC_OR_PARTITION", "NONE"),
        ("Metadata creating", "partitions.count", 0, 4),
        ("Metadata creating", "partitions.?.*", ABSENT, "*"),
    ],
    "sequences of producers": [
        ("Produce after a gap", "error_code", "OUT_OF_ORDER_SEQUENCE_NUMBER", "NONE"),
        ("Produce after a gap", "base_offset", -1, 10),
        ("Produce old epoch", "error_code", "INVALID_PRODUCER_EPOCH", "NONE"),
        ("Produce old epoch", "base_offset", -1, 10),
    ],
    "a repeated batch": [("Produce repeated", "log_append_time_ms", "*", -1)],
    "a refused record": [
        ("Produce without a key", "record_errors.count", "*", 0),
        ("Produce without a key", "record_errors.?.batch_index", "*", ABSENT),
        ("Produce without a key", "log_start_offset", "*", -1),
    ],
    "transactions": [
        ("* of a transaction", "error_code", "NONE", NO_TRANSACTIONS),
        ("* of a transaction", "", "*", -1),
        ("FindCoordinator of a transaction", "host", "127.0.0.1", ""),
    ],
    "fetch sessions": [("Fetch new session", "session_id", True, False)],
    "a fetch beyond the end": [
        ("Fetch just beyond the end", "error_code", "OFFSET_OUT_OF_RANGE", "NONE"),
        ("Fetch just beyond the end", "", -1, 0),
    ],
    "a topic that is created again": [
        ("Fetch from 0 in a topic that was deleted", "error_code", "NONE", "OFFSET_OUT_OF_RANGE"),
        ("Fetch from 0 in a topic that was deleted", "", 0, -1),
    ],
    "the highest timestamp": [
        ("ListOffsets highest time after a deletion", "timestamp", "*", "*"),
        ("ListOffsets highest time after a deletion", "offset", "*", "*"),
    ],
    "folders of logs": [
        ("DescribeLogDirs *", "log_dir", "*", "/crdtmem"),
        ("DescribeLogDirs good *", "partitions.0.partition_size", "*", "[1-9]*"),
        ("DescribeLogDirs *", "_bytes", "*", -1),
    ],
    "partitions without a commit": [
        ("OffsetFetch of a partition that was empty", "committed_offset", -1, "*"),
        ("OffsetFetch *", "partitions.count", 1, 4),
        ("OffsetFetch *", "partitions.[123].*", ABSENT, "*"),
    ],
    "a commit below the start": [("OffsetFetch below the start", "committed_offset", 2, 10)],
    "groups without members": [
        ("DescribeGroups without members*", "protocol_type", "", "consumer"),
        ("DescribeGroups left", "protocol_type", "raw", "consumer"),
        ("JoinGroup after all have left", "generation_id", "*", 1),
    ],
    "groups without members and offsets": [
        ("* without members and offsets", "error_code", "NONE", "GROUP_ID_NOT_FOUND"),
        ("OffsetDelete without members and offsets", "topics.count", 1, 0),
        ("OffsetDelete without members and offsets", "topics.0.*", "*", ABSENT),
        ("DescribeGroups *without members and offsets", "group_state", "Empty", "Dead"),
        ("DescribeGroups *without members and offsets", "protocol_type", "?*", ""),
    ],
    "codes of wrong requests": [
        ("ApiVersions invalid name", "error_code", "INVALID_REQUEST", "NONE"),
        ("InitProducerId empty transactional id", "error_code", "INVALID_REQUEST", NO_TRANSACTIONS),
        ("* unknown operation", "error_code", "UNKNOWN_SERVER_ERROR", "INVALID_REQUEST"),
        ("* unknown topic in use", "error_code", "UNKNOWN_TOPIC_*", "GROUP_SUBSCRIBED_TO_TOPIC"),
        ("OffsetCommit unknown group", "error_code", "ILLEGAL_GENERATION", "UNKNOWN_MEMBER_ID"),
    ],
    "empty fields": [
        ("Fetch *", "aborted_transactions", None, ABSENT),
        ("Fetch *", "aborted_transactions.count", ABSENT, 0),
        ("JoinGroup *", "protocol_name", None, ""),
    ],
}


ROWS: Final = [row for rows in DIFFERENCES.values() for row in rows]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kafka]:
    """Yield a broker that does not wait 3 s for further members of each new group."""
    settings = {"group.initial.rebalance.delay.ms": "0", **NO_RETENTION_RUNS}
    with Kafka(tmp_path_factory.mktemp("kafka"), **settings) as running:
        yield running


def differences(case: str, theirs: dict[str, Any], ours: dict[str, Any]) -> list[tuple[Any, ...]]:
    """Return the fields in which two answers differ, each with both values."""
    pairs = [(path, theirs.get(path, ABSENT), ours.get(path, ABSENT)) for path in theirs | ours]
    return [(case, *pair) for pair in pairs if pair[1] != pair[2]]


def unlisted(found: list[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    return [one for one in found if not any(matches(one, row) for row in ROWS)]


def matches(difference: tuple[Any, ...], row: tuple[Any, ...]) -> bool:
    patterns = row[0], f"*{row[1]}", *row[2:]
    return all(fnmatchcase(str(one), str(to)) for one, to in zip(difference, patterns, strict=True))


def announced(answers: dict[str, dict[str, Any]]) -> dict[int, set[int]]:
    """Return the versions of each API, by its key."""
    said = answers["ApiVersions good"]
    names = "api_key", "min_version", "max_version"
    rows = [[said[f"api_keys.{at}.{one}"] for one in names] for at in range(said["api_keys.count"])]
    return {key: set(range(least, most + 1)) for key, least, most in rows}


@pytest.mark.timeout(600)  # It may have to start the broker.
def test_node_answers_as_kafka_does_but_for_the_listed_differences(
    server: Kafka, address: str
) -> None:
    theirs, ours = (asyncio.run(answers_of(one)) for one in (server.address, address))
    versions, of_kafka = announced(ours), announced(theirs)
    assert {APIS[case.split()[0]].key for case in ours} == versions.keys()
    assert all(versions[key] <= of_kafka[key] for key in versions)

    found = [one for case in theirs for one in differences(case, theirs[case], ours[case])]
    assert unlisted(found) == []
    assert [row for row in ROWS if not any(matches(one, row) for one in found)] == []


@pytest.mark.parametrize("seed", range(deep(100, usually=20)))
def test_node_answers_drawn_requests_as_kafka_does_but_for_the_listed_differences(
    server: Kafka, address: str, seed: int
) -> None:
    async def play_both() -> list[Any]:
        given = seed, time.time_ns() // 1_000_000, STEPS
        both = [observations_of(one, *given) for one in (server.address, address)]
        return await asyncio.gather(*both)

    chosen = f"'-k=drawn_requests and [{seed}]'"
    print(f"repeat: CRDTMEM_DEEP={seed // 100 + 1} python -m tests.integrations kafka {chosen}")
    # The sequences part at the first difference, so only that one says something.
    for number, (theirs, ours) in enumerate(zip(*asyncio.run(play_both()), strict=True)):
        found = differences(theirs.case, theirs.fields, ours.fields)
        assert (theirs.case, unlisted(found)) == (ours.case, []), (
            f"observation {number}\nto Kafka: {theirs.request}\nto the node: {ours.request}"
        )


def test_manual_names_each_difference() -> None:
    page = (ROOT / "docs" / "kafka-clients.md").read_text(encoding="utf-8")
    section = page.partition("\n## Differences from Kafka\n")[2].partition("\n## ")[0]
    named = [line.split("|")[1].strip() for line in section.splitlines() if line.startswith("| ")]
    assert named[1:] == [*DIFFERENCES]
