"""Events of agents' runs: in order, whatever they hold, and never at the cost of the run."""

from __future__ import annotations

import logging
import multiprocessing
import socket
import threading
from typing import Any

import pytest

from crdtmem import Shared, open_calls
from crdtmem.integrations import run_events
from crdtmem.integrations.run_events import RunEvents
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


def test_closed_memory_loses_events_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    memory = Shared("memory:")
    memory.close()
    with RunEvents(memory) as events:
        events.add("call", "a", begins=1)
        events.add("result", "b", ends=1)
    lost = "1 events of agents are lost: this memory is closed (make another Shared)"
    wait_until(lambda: caplog.messages == [lost] * 2, "both warnings")


def test_unreachable_node_delays_neither_run_nor_end(caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with Shared(url, timeout_ms=200) as memory, RunEvents(memory) as events:
            for number in range(100):
                events.add("call", number)
    wait_until(lambda: sum(int(line.split()[0]) for line in caplog.messages) == 100, "warnings")
    assert len(caplog.messages) < 5


def test_events_beyond_the_queue_are_lost_with_a_warning(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_events, "_WAITING", 3)
    with Shared("memory:") as memory, RunEvents(memory) as events:
        gate = threading.Event()
        events._writer.submit(gate.wait)
        for number in range(5):
            events.add("call", number)
        gate.set()
        events.close()
        assert [event.value for event in events_of(memory)] == [0, 1, 2]
    assert caplog.messages == ["an event 'call' of an agent is lost: 3 others wait"] * 2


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
            events.close()

        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        assert ours.poll(20)
        assert ours.recv().startswith("1 events of agents are lost")
        process.join()
