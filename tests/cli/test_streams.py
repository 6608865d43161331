"""``crdtmem stream`` against a real node: publishes, replays, follows and sums up events."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from crdtmem import Context, connect_sync
from tests.cli.conftest import Outcome, Run
from tests.support.capabilities import ROOT
from tests.support.interrupts import interruptible
from tests.support.processes import NodeProcess


def test_events_are_published_replayed_and_summed_up(run: Run, node: NodeProcess) -> None:
    def ask(command: str, stream: str, *more: str) -> Outcome:
        outcome = run("stream", command, "--node", node.url, "log/runs", stream, *more)
        assert outcome.code == 0, outcome
        return outcome

    dots = [
        ask(
            "publish", "calls", '{"tool": "search"}', "--kind", "call", "--author", "ada"
        ).out.strip()
    ]
    dots.append(ask("publish", "calls", "5", "--kind", "call", "--text", "--json").json["dot"])
    ask("publish", "calls", "done", "--kind", "result", "--answers", dots[0])
    first = ask("replay", "calls", "--limit", "1", "--json").json
    (call,) = first["events"]
    assert (call["value"], call["author"], call["dot"]) == ({"tool": "search"}, "ada", dots[0])
    rest = ask("replay", "calls", "--after", first["cursor"], "--json").json
    assert [event["value"] for event in rest["events"]] == ["5", "done"]
    shown = ask("replay", "calls")
    assert [line.split()[2] for line in shown.out.splitlines()] == ["ada@here", "-@here", "-@here"]
    assert shown.err == f"cursor: {rest['cursor']}\n"
    views = ask("views", "calls", "--json").json
    assert views["kinds"] == {"call": 2, "result": 1}
    assert [event["dot"] for event in views["open_calls"]] == dots[1:]
    assert ask("groups", "calls", "--json").json == {"groups": {}}
    with connect_sync(node.url) as memory:
        reader = memory.space("log", "runs").stream("calls").subscribe("auditors")
        reader.take(1)
        reader.commit()
        cursor = str(reader.cursor)
    assert ask("groups", "calls", "--json").json == {
        "groups": {"auditors": {"behind": 2, "cursor": cursor}}
    }
    assert ask("groups", "calls").out == f"auditors  2 behind  {cursor}\n"


def test_rule_is_read_from_a_file_and_a_run_is_audited(
    run: Run, node: NodeProcess, tmp_path: Path
) -> None:
    place = ("--node", node.url, "log/audited", "calls")
    rule = tmp_path / "rule.json"
    rule.write_text('{"version": 1, "schema": {"type": "object"}, "masked": ["pin"]}')
    assert run("stream", "rule", *place, "call", str(rule)).out.startswith("c1.")
    refused = run("stream", "publish", *place, "5", "--kind", "call")
    assert (refused.code, "version 1 of the rule for 'call'" in refused.err) == (4, True)
    given = ("--kind", "call", "--key", "run-7", "--author", "ada")
    basis = run("set", "--node", node.url, "log/audited", "k", "1").out.strip()
    called = run("stream", "publish", *place, '{"pin": 1}', *given, "--basis", basis)
    run("stream", "publish", *place, "yes", "--kind", "approval", "--answers", called.out.strip())
    run("stream", "publish", *place, "{}", *given, "--undoes", called.out.strip())
    shown = run("audit", "--node", node.url, "run-7").out.splitlines()
    assert [line.split(" ", 3)[-1] for line in shown if line.startswith("20")] == [
        'call by ada@here: {"pin": "***"}', "approval by nobody@here: yes", "call by ada@here: {}"
    ]  # fmt: skip
    assert shown[1:3] == [
        "    answered by: approval by nobody@here: yes", "    undone by: call by ada@here: {}"
    ]  # fmt: skip
    assert shown[-1] == "    open: no event answers it"
    events = run("audit", "--node", node.url, "run-7", "--space", "log/audited", "--json").json
    assert events["events"][0]["headers"] == {"basis": {"context": basis, "facts": []}}
    assert "no event" in run("audit", "--node", node.url, "run-9").err
    for given, named in ((("--space", "log"), "name one"), (("run-7", "--action", "evict"), "KEY")):
        refused = run("audit", "--node", node.url, *given)
        assert (refused.code, named in refused.err) == (2, True)


@pytest.mark.slow
def test_tail_prints_events_as_they_come_until_interrupted(run: Run, node: NodeProcess) -> None:
    place = ("--node", node.url, "log/tail", "calls")
    run("stream", "publish", *place, "first")
    command = [sys.executable, "-m", "crdtmem", "stream", "tail", *place]
    with interruptible():
        tail = subprocess.Popen(
            command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
    with tail:
        assert tail.stdout is not None
        assert '"first"' in tail.stdout.readline()
        run("stream", "publish", *place, "second")
        assert '"second"' in tail.stdout.readline()
        tail.send_signal(signal.SIGINT)
        _, errors = tail.communicate()
    assert tail.returncode == 130
    assert errors.startswith("cursor: c1.")


def test_replay_of_an_unknown_stream_names_those_of_the_space(run: Run, node: NodeProcess) -> None:
    assert run("stream", "publish", "--node", node.url, "log/named", "calls", "1").code == 0
    place = ("--node", node.url, "log/named", "cals")
    replayed = run("stream", "replay", *place)
    assert (replayed.code, replayed.out) == (0, "")
    assert "the stream cals has no events; the space has calls\n" in replayed.err
    assert run("stream", "replay", *place, "--json").json["events"] == []


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("publish", "errors", "1", "--answers", "it"), "expected an event, got 'it'"),
        (("replay", "errors", "--after", str(Context({(1 << 62) + 1: 5}))), "unknown here"),
        (("replay", "errors", "--after", "soon"), "a time, context or dot, got 'soon'"),
        (("rule", "errors", "call", "none.json"), "No such file"),
    ],
)
def test_refused_command_names_the_cause(
    arguments: tuple[str, ...], words: str, run: Run, node: NodeProcess
) -> None:
    command, *rest = arguments
    refused = run("stream", command, "--node", node.url, "log/runs", *rest)
    assert refused.code != 0
    assert words in " ".join(refused.err.split())
    assert refused.out == ""


@pytest.fixture
def stream(run: Run, node: NodeProcess) -> Run:
    """Return a function that runs a command of ``crdtmem stream``, and checks its exit code."""

    def run_command(command: str, *arguments: str, code: int = 0) -> Outcome:
        outcome = run("stream", command, "--node", node.url, *arguments)
        assert outcome.code == code, outcome
        return outcome

    return run_command


def test_publish_with_a_repeated_operation_id_leaves_one_event(stream: Run) -> None:
    given = ("publish", "log/once", "calls", "1", "--json", "--operation-id")
    first, second = [stream(*given, "order-17").json for _ in range(2)]
    assert second == {**first, "repeated": True} != first
    assert len(stream("replay", "log/once", "calls", "--json").json["events"]) == 1
    stream(*given, "", code=2)


def test_consume_commits_what_it_has_printed(stream: Run) -> None:
    place = ("log/consumed", "orders")
    for number in "123":
        stream("publish", *place, number, "--key", "k")

    def consumed(*more: str) -> list[int]:
        lines = stream("consume", *place, "billing", "--json", *more).out.splitlines()
        return [json.loads(line)["value"] for line in lines]

    assert consumed("--limit", "2") == [1, 2]
    group = stream("groups", *place, "--json").json["groups"]["billing"]
    assert (group["behind"], group["consumers"]) == (1, [])
    assert consumed("--limit", "1") == [3]
    assert consumed("--idle", "0s") == []


def test_consume_rejects_an_event_whose_command_keeps_failing(stream: Run, tmp_path: Path) -> None:
    place, handled = ("log/rejected", "orders"), tmp_path / "handled"
    dots = [stream("publish", *place, one, "--key", "k").out.strip() for one in ("bad", "ok")]
    script = f"echo $EVENT_DOT >> {handled}; ! grep -q '\"bad\"'"
    terms = ("--max-attempts", "2", "--retry", "0s", "--limit", "3", "--lease", "1h")
    for command, code in ((("no such program",), 2), (("sh", "-c", script), 0)):
        stream("consume", *place, "billing", *terms, "--", *command, code=code)
    assert handled.read_text().split() == [dots[0], *dots]
    shown = stream("rejected", *place).out.splitlines()
    assert shown[1:] == [f"    {dots[0]} rejected by billing at attempt 2: sh exited with 1"]
    assert stream("rejected", *place, "--group", "other", "--json").json["events"] == []
    assert stream("groups", *place, "--json").json["groups"]["billing"]["behind"] == 0


def test_groups_are_listed_by_pages_with_consumers_and_buckets(
    stream: Run, node: NodeProcess
) -> None:
    def listed(*more: str, code: int = 0) -> list[str]:
        return stream("groups", "log/paged", "orders", *more, code=code).out.splitlines()

    with connect_sync(node.url) as memory:
        orders = memory.space("log", "paged").stream("orders")
        cursor = orders.publish(1).context
        for name in "abc":
            orders.subscribe(name, after=cursor).commit()
        with orders.subscribe("shared", shared=True, consumer="one", lease_ms=3_600_000):
            group, consumer = listed("--group", "shared")
    assert group.startswith("shared  1 behind")
    assert consumer.startswith("    one@here  buckets 0-31  lease renewed 20")
    assert [line.split()[0] for line in listed("--after", "a", "--limit", "2")] == ["b", "c"]
    assert listed("--after", "c")[1] == "    no consumer"
    assert listed("--group", "missing", code=4) == []
