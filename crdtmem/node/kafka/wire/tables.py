"""The fields of Kafka's requests and responses, in every version that a node speaks.

A field is written ``name:type``, with these marks after it, in this order:

=========  ===========================================================================
``[]``     an array of that type; ``name[] { ... }`` is an array of structures
``?``      may be null; ``?2`` from version 2 on
``@3``     exists from version 3 on; ``@0-2`` in those versions only
``=-1``    the value where the field is absent, if it is not 0, false or empty
=========  ===========================================================================

Tagged fields are not listed: they are skipped on reading and never written.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

_NEVER: Final = 1 << 15
_FIELD: Final = re.compile(r"(\w+)(?::(\w+))?(\[])?(\?\d*)?(?:@(\d+)(?:-(\d+))?)?(?:=(\S+))?")
_EMPTY: Final = {"str": "", "bytes": b"", "bool": False, "uuid": bytes(16)}


class Field(NamedTuple):
    """A field of a structure. ``kind`` is the name of a type, or the fields of a structure."""

    name: str
    kind: str | tuple[Field, ...]
    is_array: bool
    nullable_from: int
    versions: range
    default: Any


@dataclass(frozen=True, slots=True, eq=False)
class Api:
    """A kind of request, in the versions from ``least`` to ``most``.

    From the version ``flexible_from`` on, lengths are varints and structures end in tagged fields.
    """

    name: str
    key: int
    least: int
    most: int
    flexible_from: int
    request: str = field(repr=False)
    response: str = field(repr=False)


def fields_of(table: str) -> tuple[Field, ...]:
    """Return the fields that the table of a request or a response lists."""
    return tuple(_parse(iter(table.split())))


def _parse(words: Iterator[str]) -> Iterator[Field]:
    for word in words:
        if word == "}":
            return
        match = _FIELD.fullmatch(word)
        assert match, word
        name, kind, array, nullable, first, last, default = match.groups()
        if kind is None:
            next(words)  # the opening brace
        yield Field(
            name,
            kind or tuple(_parse(words)),
            is_array=bool(array),
            nullable_from=int(nullable[1:] or 0) if nullable else _NEVER,
            versions=range(int(first or 0), int(last or _NEVER) + 1),
            default=json.loads(default) if default else () if array else _EMPTY.get(kind, 0),
        )


# fmt: off
_ALL: Final = (
    Api("Produce", 0, 0, 9, 9, """
        transactional_id:str?@3=null acks:i16 timeout_ms:i32
        topic_data[] { name:str partition_data[] { index:i32 records:bytes? } }
    """, """
        responses[] { name:str partition_responses[] {
            index:i32 error_code:i16 base_offset:i64 log_append_time_ms:i64@2=-1
            log_start_offset:i64@5=-1
            record_errors[]@8 { batch_index:i32 batch_index_error_message:str?=null }
            error_message:str?@8=null } }
        throttle_time_ms:i32@1
    """),
    Api("Fetch", 1, 4, 12, 12, """
        replica_id:i32=-1 max_wait_ms:i32 min_bytes:i32 max_bytes:i32=2147483647
        isolation_level:i8 session_id:i32@7 session_epoch:i32@7=-1
        topics[] { topic:str partitions[] {
            partition:i32 current_leader_epoch:i32@9=-1 fetch_offset:i64
            last_fetched_epoch:i32@12=-1 log_start_offset:i64@5=-1 partition_max_bytes:i32 } }
        forgotten_topics_data[]@7 { topic:str partitions:i32[] }
        rack_id:str@11
    """, """
        throttle_time_ms:i32 error_code:i16@7 session_id:i32@7
        responses[] { topic:str partitions[] {
            partition_index:i32 error_code:i16 high_watermark:i64 last_stable_offset:i64=-1
            log_start_offset:i64@5=-1 aborted_transactions[]? { producer_id:i64 first_offset:i64 }
            preferred_read_replica:i32@11=-1 records:bytes? } }
    """),
    Api("ListOffsets", 2, 1, 7, 6, """
        replica_id:i32 isolation_level:i8@2
        topics[] { name:str partitions[] {
            partition_index:i32 current_leader_epoch:i32@4=-1 timestamp:i64 } }
    """, """
        throttle_time_ms:i32@2
        topics[] { name:str partitions[] {
            partition_index:i32 error_code:i16 timestamp:i64=-1 offset:i64=-1
            leader_epoch:i32@4=-1 } }
    """),
    Api("Metadata", 3, 0, 11, 9, """
        topics[]?1 { topic_id:uuid@10 name:str?10 } allow_auto_topic_creation:bool@4=true
        include_cluster_authorized_operations:bool@8-10 include_topic_authorized_operations:bool@8
    """, """
        throttle_time_ms:i32@3 brokers[] { node_id:i32 host:str port:i32 rack:str?@1=null }
        cluster_id:str?@2=null controller_id:i32@1=-1
        topics[] {
            error_code:i16 name:str topic_id:uuid@10 is_internal:bool@1
            partitions[] {
                error_code:i16 partition_index:i32 leader_id:i32 leader_epoch:i32@7=-1
                replica_nodes:i32[] isr_nodes:i32[] offline_replicas:i32[]@5 }
            topic_authorized_operations:i32@8=-2147483648 }
        cluster_authorized_operations:i32@8-10=-2147483648
    """),
    Api("OffsetCommit", 8, 2, 8, 8, """
        group_id:str generation_id_or_member_epoch:i32=-1 member_id:str
        group_instance_id:str?@7=null retention_time_ms:i64@2-4=-1
        topics[] { name:str partitions[] {
            partition_index:i32 committed_offset:i64 committed_leader_epoch:i32@6=-1
            committed_metadata:str? } }
    """, """
        throttle_time_ms:i32@3
        topics[] { name:str partitions[] { partition_index:i32 error_code:i16 } }
    """),
    Api("OffsetFetch", 9, 1, 8, 6, """
        group_id:str@1-7 topics[]?2@1-7 { name:str partition_indexes:i32[] }
        groups[]@8 { group_id:str topics[]? { name:str partition_indexes:i32[] } }
        require_stable:bool@7
    """, """
        throttle_time_ms:i32@3
        topics[]@1-7 { name:str partitions[] {
            partition_index:i32 committed_offset:i64 committed_leader_epoch:i32@5=-1
            metadata:str? error_code:i16 } }
        error_code:i16@2-7
        groups[]@8 {
            group_id:str
            topics[] { name:str partitions[] {
                partition_index:i32 committed_offset:i64 committed_leader_epoch:i32=-1
                metadata:str? error_code:i16 } }
            error_code:i16 }
    """),
    Api("FindCoordinator", 10, 0, 4, 3, """
        key:str@0-3 key_type:i8@1 coordinator_keys:str[]@4
    """, """
        throttle_time_ms:i32@1 error_code:i16@0-3 error_message:str?@1-3=null
        node_id:i32@0-3 host:str@0-3 port:i32@0-3
        coordinators[]@4 {
            key:str node_id:i32 host:str port:i32 error_code:i16 error_message:str?=null }
    """),
    Api("JoinGroup", 11, 0, 7, 6, """
        group_id:str session_timeout_ms:i32 rebalance_timeout_ms:i32@1=-1 member_id:str
        group_instance_id:str?@5=null protocol_type:str protocols[] { name:str metadata:bytes }
    """, """
        throttle_time_ms:i32@2 error_code:i16 generation_id:i32=-1 protocol_type:str?@7=null
        protocol_name:str?7 leader:str member_id:str
        members[] { member_id:str group_instance_id:str?@5=null metadata:bytes }
    """),
    Api("Heartbeat", 12, 0, 4, 4, """
        group_id:str generation_id:i32 member_id:str group_instance_id:str?@3=null
    """, """
        throttle_time_ms:i32@1 error_code:i16
    """),
    Api("LeaveGroup", 13, 0, 5, 4, """
        group_id:str member_id:str@0-2
        members[]@3 { member_id:str group_instance_id:str?=null reason:str?@5=null }
    """, """
        throttle_time_ms:i32@1 error_code:i16
        members[]@3 { member_id:str group_instance_id:str? error_code:i16 }
    """),
    Api("SyncGroup", 14, 0, 5, 4, """
        group_id:str generation_id:i32 member_id:str group_instance_id:str?@3=null
        protocol_type:str?@5=null protocol_name:str?@5=null
        assignments[] { member_id:str assignment:bytes }
    """, """
        throttle_time_ms:i32@1 error_code:i16 protocol_type:str?@5=null protocol_name:str?@5=null
        assignment:bytes
    """),
    Api("DescribeGroups", 15, 0, 5, 5, """
        groups:str[] include_authorized_operations:bool@3
    """, """
        throttle_time_ms:i32@1
        groups[] {
            error_code:i16 group_id:str group_state:str protocol_type:str protocol_data:str
            members[] {
                member_id:str group_instance_id:str?@4=null client_id:str client_host:str
                member_metadata:bytes member_assignment:bytes }
            authorized_operations:i32@3=-2147483648 }
    """),
    Api("ListGroups", 16, 0, 4, 3, """
        states_filter:str[]@4
    """, """
        throttle_time_ms:i32@1 error_code:i16
        groups[] { group_id:str protocol_type:str group_state:str@4 }
    """),
    Api("SaslHandshake", 17, 0, 1, _NEVER, """
        mechanism:str
    """, """
        error_code:i16 mechanisms:str[]
    """),
    Api("ApiVersions", 18, 0, 3, 3, """
        client_software_name:str@3 client_software_version:str@3
    """, """
        error_code:i16 api_keys[] { api_key:i16 min_version:i16 max_version:i16 }
        throttle_time_ms:i32@1
    """),
    Api("CreateTopics", 19, 2, 6, 5, """
        topics[] {
            name:str num_partitions:i32 replication_factor:i16
            assignments[] { partition_index:i32 broker_ids:i32[] }
            configs[] { name:str value:str? } }
        timeout_ms:i32=60000 validate_only:bool
    """, """
        throttle_time_ms:i32
        topics[] {
            name:str error_code:i16 error_message:str?=null
            num_partitions:i32@5=-1 replication_factor:i16@5=-1
            configs[]?@5 {
                name:str value:str? read_only:bool config_source:i8=-1 is_sensitive:bool } }
    """),
    Api("DeleteTopics", 20, 1, 5, 4, """
        topic_names:str[] timeout_ms:i32
    """, """
        throttle_time_ms:i32 responses[] { name:str error_code:i16 error_message:str?@5=null }
    """),
    Api("DeleteRecords", 21, 0, 2, 2, """
        topics[] { name:str partitions[] { partition_index:i32 offset:i64 } } timeout_ms:i32
    """, """
        throttle_time_ms:i32
        topics[] { name:str partitions[] { partition_index:i32 low_watermark:i64 error_code:i16 } }
    """),
    Api("InitProducerId", 22, 0, 4, 2, """
        transactional_id:str?=null transaction_timeout_ms:i32
        producer_id:i64@3=-1 producer_epoch:i16@3=-1
    """, """
        throttle_time_ms:i32 error_code:i16 producer_id:i64=-1 producer_epoch:i16
    """),
    Api("DescribeConfigs", 32, 1, 4, 4, """
        resources[] { resource_type:i8 resource_name:str configuration_keys:str[]? }
        include_synonyms:bool include_documentation:bool@3
    """, """
        throttle_time_ms:i32
        results[] {
            error_code:i16 error_message:str?=null resource_type:i8 resource_name:str
            configs[] {
                name:str value:str? read_only:bool config_source:i8=-1 is_sensitive:bool
                synonyms[] { name:str value:str? source:i8 }
                config_type:i8@3 documentation:str?@3 } }
    """),
    Api("AlterConfigs", 33, 0, 2, 2, """
        resources[] { resource_type:i8 resource_name:str configs[] { name:str value:str? } }
        validate_only:bool
    """, """
        throttle_time_ms:i32
        responses[] { error_code:i16 error_message:str?=null resource_type:i8 resource_name:str }
    """),
    Api("DescribeLogDirs", 35, 1, 4, 2, """
        topics[]? { topic:str partitions:i32[] }
    """, """
        throttle_time_ms:i32 error_code:i16@3
        results[] {
            error_code:i16 log_dir:str
            topics[] { name:str partitions[] {
                partition_index:i32 partition_size:i64 offset_lag:i64 is_future_key:bool } }
            total_bytes:i64@4=-1 usable_bytes:i64@4=-1 }
    """),
    Api("SaslAuthenticate", 36, 0, 2, 2, """
        auth_bytes:bytes
    """, """
        error_code:i16 error_message:str?=null auth_bytes:bytes session_lifetime_ms:i64@1
    """),
    Api("CreatePartitions", 37, 0, 3, 2, """
        topics[] { name:str count:i32 assignments[]? { broker_ids:i32[] } }
        timeout_ms:i32 validate_only:bool
    """, """
        throttle_time_ms:i32 results[] { name:str error_code:i16 error_message:str?=null }
    """),
    Api("DeleteGroups", 42, 0, 2, 2, """
        groups_names:str[]
    """, """
        throttle_time_ms:i32 results[] { group_id:str error_code:i16 }
    """),
    Api("IncrementalAlterConfigs", 44, 0, 1, 1, """
        resources[] {
            resource_type:i8 resource_name:str
            configs[] { name:str config_operation:i8 value:str? } }
        validate_only:bool
    """, """
        throttle_time_ms:i32
        responses[] { error_code:i16 error_message:str?=null resource_type:i8 resource_name:str }
    """),
    Api("ListPartitionReassignments", 46, 0, 0, 0, """
        timeout_ms:i32=60000 topics[]?=null { name:str partition_indexes:i32[] }
    """, """
        throttle_time_ms:i32 error_code:i16 error_message:str?=null
        topics[] { name:str partitions[] {
            partition_index:i32 replicas:i32[] adding_replicas:i32[] removing_replicas:i32[] } }
    """),
    Api("OffsetDelete", 47, 0, 0, _NEVER, """
        group_id:str topics[] { name:str partitions[] { partition_index:i32 } }
    """, """
        error_code:i16 throttle_time_ms:i32
        topics[] { name:str partitions[] { partition_index:i32 error_code:i16 } }
    """),
    Api("DescribeCluster", 60, 0, 1, 0, """
        include_cluster_authorized_operations:bool endpoint_type:i8@1=1
    """, """
        throttle_time_ms:i32 error_code:i16 error_message:str?=null endpoint_type:i8@1=1
        cluster_id:str controller_id:i32=-1
        brokers[] { broker_id:i32 host:str port:i32 rack:str?=null }
        cluster_authorized_operations:i32=-2147483648
    """),
)
# fmt: on

APIS: Final[Mapping[str, Api]] = {api.name: api for api in _ALL}
"""Every API that can be read and written, by its name."""
