"""Kafka's own console tools and Connect work against a node, unchanged."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.integrations.bridge.kafka.programs import Program, output_of, tool
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)


def test_console_tools_create_write_read_and_reset(address: str) -> None:
    topic = "team.tools.calls"

    def run(name: str, *arguments: str, given: str = "") -> str:
        return output_of(tool(f"tools.{name}", "--bootstrap-server", address, *arguments), given)

    def of_group(*arguments: str) -> list[dict[str, str]]:
        printed = run("consumer.group.ConsumerGroupCommand", "--group", "console", *arguments)
        head, *rows = [line.split() for line in printed.splitlines() if re.match("GROUP|co", line)]
        return [dict(zip(head, row, strict=True)) for row in rows]

    def consume(count: int) -> list[str]:
        options = "--group", "console", "--from-beginning", "--property", "print.key=true"
        return run(
            "consumer.ConsoleConsumer", "--topic", topic, *options, f"--max-messages={count}"
        ).splitlines()

    made = run("TopicCommand", "--create", "--topic", topic)
    assert f"Created topic {topic}." in made
    assert "PartitionCount: 4" in run("TopicCommand", "--describe", "--topic", topic)

    lines = [f"run-7\tcall {number}" for number in range(10)]
    run("ConsoleProducer", "--topic", topic, "--property", "parse.key=true", given="\n".join(lines))
    assert consume(6) == lines[:6]

    ends = dict(line.split(":")[1:] for line in run("GetOffsetShell", "--topic", topic).split())
    assert sorted(ends) == ["0", "1", "2", "3"]
    (behind,) = [row for row in of_group("--describe") if row["LAG"] not in ("0", "-")]
    assert (behind["LAG"], behind["LOG-END-OFFSET"]) == ("4", ends[behind["PARTITION"]])

    assert of_group("--all-topics", "--reset-offsets", "--to-current", "--execute")
    assert [row["LAG"] for row in of_group("--describe") if row["LAG"] not in ("0", "-")] == ["4"]
    assert len(of_group("--reset-offsets", "--to-earliest", "--topic", topic, "--execute")) == 4
    assert consume(10) == lines


def test_connect_copies_a_file_through_a_topic(address: str, tmp_path: Path) -> None:
    lines = [f"row {number}" for number in range(200)]
    source, sink = tmp_path / "source.txt", tmp_path / "sink.txt"
    source.write_text("".join([f"{line}\n" for line in lines]))
    sink.touch()
    json = "org.apache.kafka.connect.json.JsonConverter"
    files = {
        "worker": {
            "bootstrap.servers": address,
            "key.converter": json,
            "value.converter": json,
            "offset.storage.file.filename": tmp_path / "offsets",
            "listeners": "http://127.0.0.1:0",
            "plugin.discovery": "service_load",
        },
        "source": {"connector.class": "FileStreamSource", "file": source, "topic": "rows"},
        "sink": {"connector.class": "FileStreamSink", "file": sink, "topics": "rows"},
    }
    for name, settings in files.items():
        written = [f"{key}={value}\n" for key, value in {"name": name, **settings}.items()]
        (tmp_path / f"{name}.properties").write_text("".join(written))
    paths = [f"{tmp_path}/{name}.properties" for name in files]
    with Program(tmp_path, tool("connect.cli.ConnectStandalone", *paths)):
        wait_until(lambda: sink.read_text().count("\n") >= len(lines), "copy", timeout_s=300)
    assert sorted(sink.read_text().splitlines()) == sorted(lines)
