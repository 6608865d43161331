"""Apache Kafka and a node answer one script of requests alike, but for what the manual lists."""

from __future__ import annotations

import asyncio
from fnmatch import fnmatchcase
from typing import Any, Final

import pytest

from crdtmem.node.kafka.wire.tables import APIS
from tests.integrations.bridge.kafka.script import answers_of
from tests.support.capabilities import ROOT
from tests.support.servers import Kafka

NO_TRANSACTIONS: Final = "TRANSACTIONAL_ID_AUTHORIZATION_FAILED"
ABSENT: Final = "absent"

# Patterns for the request, the end of a field's path, and the values from Kafka and from a node.
DIFFERENCES: Final = {
    "versions": [("ApiVersions *", "api_keys.*", "*", "*")],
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
    "settings of topics": [
        ("CreateTopics retention", "error_code", "NONE", "INVALID_CONFIG"),
        ("DescribeConfigs good *", "configs.0.read_only", False, True),
    ],
    "compacted topics": [("CreateTopics compacted", "error_code", "NONE", "INVALID_CONFIG")],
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
    "a repeated batch": [("Produce repeated", "log_append_time_ms", 1_700_000_000_110, -1)],
    "transactions": [
        ("* of a transaction", "error_code", "NONE", NO_TRANSACTIONS),
        ("* of a transaction", "", "*", -1),
        ("FindCoordinator of a transaction", "host", "127.0.0.1", ""),
    ],
    "fetch sessions": [("Fetch new session", "session_id", True, False)],
    "partitions without a commit": [
        ("OffsetFetch *", "partitions.count", 1, 4),
        ("OffsetFetch *", "partitions.[123].*", ABSENT, "*"),
    ],
    "groups without members": [
        ("DescribeGroups without members", "protocol_type", "", "consumer"),
        ("DescribeGroups left", "protocol_type", "raw", "consumer"),
    ],
    "deletion of records": [
        ("DeleteRecords *", "error_code", "*", "POLICY_VIOLATION"),
        ("DeleteRecords good", "low_watermark", 5, -1),
    ],
    "codes of wrong requests": [
        ("ApiVersions invalid name", "error_code", "INVALID_REQUEST", "NONE"),
        ("InitProducerId empty transactional id", "error_code", "INVALID_REQUEST", NO_TRANSACTIONS),
        ("OffsetCommit unknown group", "error_code", "ILLEGAL_GENERATION", "UNKNOWN_MEMBER_ID"),
    ],
    "empty fields": [
        ("Fetch *", "aborted_transactions", None, ABSENT),
        ("Fetch *", "aborted_transactions.count", ABSENT, 0),
        ("JoinGroup *", "protocol_name", None, ""),
    ],
}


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

    found = [
        (case, path, *values)
        for case in theirs
        for path in theirs[case] | ours[case]
        if len(set(values := [one[case].get(path, ABSENT) for one in (theirs, ours)])) > 1
    ]
    rows = [row for rows in DIFFERENCES.values() for row in rows]
    assert [one for one in found if not any(matches(one, row) for row in rows)] == []
    assert [row for row in rows if not any(matches(one, row) for one in found)] == []


def test_manual_names_each_difference() -> None:
    page = (ROOT / "docs" / "kafka-clients.md").read_text(encoding="utf-8")
    section = page.partition("\n## Differences from Kafka\n")[2].partition("\n## ")[0]
    named = [line.split("|")[1].strip() for line in section.splitlines() if line.startswith("| ")]
    assert named[1:] == [*DIFFERENCES]
