"""Concurrent changes of a Kafka topic's settings merge setting by setting."""

from __future__ import annotations

from typing import Any

from crdtmem.crdt.entries import Stamp, as_slot
from crdtmem.crdt.streams.fields import ATTRIBUTE
from crdtmem.crdt.streams.topic import TOPIC, settings_of, with_change_times


def fields(*values: Any) -> Any:
    entries = [(at, value, Stamp(at, at, at)) for at, value in enumerate(values, 1)]
    return {ATTRIBUTE + TOPIC: as_slot(entries)}


def test_each_setting_takes_its_latest_change() -> None:
    before = {"retention.ms": 5, "flush.ms": 1, "segment.ms": 1}
    one = with_change_times(fields(before), {"flush.ms": 9, "segment.ms": 1}, 10)
    other = with_change_times(fields(before), before | {"flush.ms": 2, "segment.bytes": 7}, 20)
    merged = {"flush.ms": 2, "segment.ms": 1, "segment.bytes": 7}
    assert settings_of(fields(one, other)) == settings_of(fields(other, one)) == merged
    later = with_change_times(fields(one, other), merged | {"flush.ms": 3}, 15)
    assert settings_of(fields(later, other)) == merged | {"flush.ms": 3}


def test_settings_without_times_count_whole() -> None:
    assert settings_of(fields({"flush.ms": 1}, {"retention.ms": 5})) == {"retention.ms": 5}
    assert settings_of(fields("no settings")) == {}
