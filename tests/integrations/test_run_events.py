"""Events of agents' runs: in order, whatever they hold, and never at the cost of the run."""

from __future__ import annotations

import logging
import multiprocessing
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from crdtmem import CrdtmemError, Shared, Unreachable, open_calls
from crdtmem.client.connection import NodeConnection
from crdtmem.integrations import run_events
from crdtmem.integrations.run_events import RunEvents
from crdtmem.synchronous.reach import AdapterMemory
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until


def events_of(memory: Shared) -> list[Any]:
    return memory.run(lambda held: held.space("runs").stream("events").read()).events


def test_result_answers_its_call_with_key_and_headers() -> None:
    with Shared("memory:") as memory, RunEvents(memory) as events:
        events.add("call", {"for": "hotels"}, "run-7", begins=1, tool="search", agent="")
        events.add("call", "again", "run-8", begins=2)
        events.add("result", 3, ends=1)
        events.add("result", 4, ends=1)
        events.add("result", 5, ends="unknown")
        events.close()
        first, second, result = events_of(memory)
        assert (first.value, first.headers) == ({"for": "hotels"}, {"tool": "search"})
        assert (result.answers, result.key, result.headers) == (first.dot, "run-7", first.headers)
        waiting = memory.run(lambda held: held.space("runs").stream("events").view(open_calls))
        assert list(waiting) == [second.dot]


class Odd:
    def __str__(self) -> str:
        return "odd"


def circle() -> list[Any]:
    made: list[Any] = []
    made.append(made)
    return made


@pytest.mark.parametrize(
    ("value", "kept"),
    [
        (Odd(), "odd"),
        ({"a": [Odd()], 1: (2, None)}, {"a": ["odd"], "1": [2, None]}),
        ({(1, 2): 3}, "{(1, 2): 3}"),
        (circle(), "[[...]]"),
        ("half \ud83d", "half ?"),
        (1 << 80, str(1 << 80)),
    ],
    ids=["object", "nested", "key", "circle", "surrogate", "number"],
)
def test_objects_that_are_no_values_become_text(value: Any, kept: Any) -> None:
    with Shared("memory:") as memory:
        with RunEvents(memory) as events:
            events.add("result", value)
        assert [event.value for event in events_of(memory)] == [kept]


def test_long_value_is_cut_with_a_note() -> None:
    with Shared("memory:") as memory:
        with RunEvents(memory) as events:
            events.add("result", "ü" * 5_000_000)
            events.add("result", {"rows": ["x" * 5_000_000]})
        text, rows = events_of(memory)
        assert text.value == "ü" * 100_000
        assert text.headers == {"cut": "100,000 of 5,000,000 letters"}
        assert rows.value.startswith('{"rows": ["xxx')
        assert len(rows.value) == 100_000


def test_close_raises_once_for_events_that_a_closed_memory_has_lost() -> None:
    memory = Shared("memory:")
    memory.close()
    events = RunEvents(memory)
    events.begin_run("ann")
    events.add("call", "a", begins=1)
    events.add("result", "b", ends=1)
    with pytest.raises(CrdtmemError, match="lacks 2 events of agents: this memory is closed"):
        events.close()
    events.close()


def test_lost_events_hide_no_error_of_the_block(caplog: pytest.LogCaptureFixture) -> None:
    memory = Shared("memory:")
    memory.close()
    events = RunEvents(memory)
    events.add("call", "a")
    with pytest.raises(KeyError), events:
        raise KeyError
    assert "1 events of agents are lost" in caplog.text


def test_unreachable_node_delays_neither_run_nor_end(caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with Shared(url, timeout_ms=200) as memory:
            events = RunEvents(memory)
            for number in range(100):
                events.add("call", number)
            with pytest.raises(CrdtmemError) as lost:
                events.close()
    assert (lost.value.details["lost_events"], len(caplog.messages)) == (100, 1)


_UNCLOSED = """
import sys
from crdtmem import Shared
from crdtmem.integrations.run_events import RunEvents
RunEvents(Shared(sys.argv[1], timeout_ms=200)).add("call", 1)
"""


@pytest.mark.slow
def test_program_ends_while_its_events_wait_for_a_node() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        command = [sys.executable, "-c", _UNCLOSED, f"http://127.0.0.1:{silent.getsockname()[1]}"]
        ended = subprocess.run(command, capture_output=True, check=True, text=True, timeout=60)
    assert "1 events of agents are lost" in ended.stderr


def test_events_wait_for_the_end_of_an_outage_unless_their_user_is_erased() -> None:
    with Shared("memory:") as memory, RunEvents(memory) as events:
        with patch.object(AdapterMemory, "ask", side_effect=Unreachable("it is down")) as ask:
            for user in "ann", "bob":
                events.begin_run(user)
                events.add("call", "search", user, begins=user, user=user)
            wait_until(lambda: ask.call_count > 1, "a second attempt")
            memory.run(lambda held: held.erase("ann", reason="asked"))
        events.close()
        for user in "ann", "bob":
            events.add("result", "found", ends=user)
        events.close()
        call, result = events_of(memory)
        assert (call.key, result.key, result.answers) == ("bob", "bob", call.dot)


@pytest.mark.slow
def test_event_whose_answer_is_lost_is_published_once(tmp_path: Path) -> None:
    call, lost = NodeConnection.call, []

    async def losing(self: Any, verb: str, *given: Any, **options: Any) -> Any:
        answer = await call(self, verb, *given, **options)
        if verb == "commit" and not events._failed_attempts:
            lost.append(answer)
            raise Unreachable("the answer is lost")
        return answer

    with NodeProcess(tmp_path) as node, Shared(node.url) as memory, RunEvents(memory) as events:
        with patch.object(NodeConnection, "call", losing):
            events.add("call", "search", begins=1)
            events.add("result", "found", ends=1)
            wait_until(lambda: not events._waiting, "both events")
        first, second = events_of(memory)
        assert lost
        assert (first.kind, second.answers) == ("call", first.dot)


def test_events_beyond_the_queue_make_close_raise(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_events, "_WAITING", 3)
    with Shared("memory:") as memory, RunEvents(memory) as events:
        gate = threading.Event()
        events._writer.submit(gate.wait)
        for number in range(5):
            events.add("call", number)
        gate.set()
        with pytest.raises(CrdtmemError, match="lacks 2 events"):
            events.close()
        assert [event.value for event in events_of(memory)] == [0, 1, 2]
    assert caplog.messages == ["1 events of agents are lost: 3 others wait"] * 2


def test_forked_child_reports_lost_events() -> None:
    with Shared("memory:") as memory, RunEvents(memory) as events:
        events.add("call", 1)
        events.close()
        ours, theirs = multiprocessing.Pipe()

        def child() -> None:
            handler = logging.Handler()
            handler.emit = lambda record: theirs.send(record.getMessage())  # type: ignore[method-assign]
            logging.getLogger("crdtmem").addHandler(handler)
            events.add("call", 2)
            with pytest.raises(CrdtmemError):
                events.close()

        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        assert ours.poll(20)
        assert ours.recv().startswith("1 events of agents are lost")
        process.join()
        assert process.exitcode == 0
