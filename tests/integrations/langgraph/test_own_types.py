"""Checkpoints make only values of ordinary types and of those that the program names."""

from __future__ import annotations

import asyncio
import gc
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.serde.base import CipherProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph
from pydantic import BaseModel

from crdtmem import InvalidValue, Shared
from crdtmem.integrations.langgraph import CrdtSaver

CONFIG: Any = {"configurable": {"thread_id": "a"}}


@dataclass
class Booking:
    hotel: str


class Guest(BaseModel):
    name: str


class Board(Enum):
    HALF = "half"


class State(TypedDict, total=False):
    value: Any


@pytest.fixture
def memory() -> Iterator[Shared]:
    with Shared("memory:") as opened:
        yield opened


def graph_of(saver: CrdtSaver, value: Any = None) -> Any:
    """Return a graph that puts a value into its state."""
    builder = StateGraph(State).add_node("keep", lambda _: {"value": value})
    return builder.add_edge(START, "keep").compile(checkpointer=saver)


def function_call(path: Path) -> Any:
    """Return a value that names ``os.mkdir`` as its class, with a path as the argument."""
    named = make_dataclass("mkdir", ["path"])
    named.__module__ = "os"
    return named(str(path))


class Plain(CipherProtocol):
    """A cipher that leaves all text as it is."""

    def encrypt(self, plaintext: bytes) -> tuple[str, bytes]:
        return "plain", plaintext

    def decrypt(self, ciphername: str, ciphertext: bytes) -> bytes:
        return ciphertext


@pytest.mark.parametrize(
    "serde", [None, JsonPlusSerializer(), EncryptedSerializer(Plain())], ids=["default", "own", "+"]
)
def test_reading_a_checkpoint_calls_no_function_that_it_names(
    memory: Shared, tmp_path: Path, serde: Any
) -> None:
    path = tmp_path / "made"
    graph_of(CrdtSaver(memory), [function_call(path)]).invoke({}, CONFIG)
    with pytest.raises(InvalidValue, match=r"os\.mkdir.*types=\[\('os', 'mkdir'\)\]"):
        graph_of(CrdtSaver(memory, serde=serde)).invoke({}, CONFIG)
    assert not path.exists()


def test_types_that_the_program_names_are_read(memory: Shared) -> None:
    value = [Booking("Grand"), Guest(name="Ada"), Board.HALF]
    graph_of(CrdtSaver(memory), value).invoke({}, CONFIG)
    with pytest.raises(InvalidValue, match=r"Booking.*Guest.*Board"):
        CrdtSaver(memory).get_tuple(CONFIG)
    named = CrdtSaver(memory, types=[Booking, (__name__, "Guest"), Board])
    assert graph_of(named).get_state(CONFIG).values == {"value": value}
    listed = JsonPlusSerializer(allowed_msgpack_modules=[Booking])
    both = CrdtSaver(memory, types=[Guest, Board], serde=listed)
    assert graph_of(both).get_state(CONFIG).values == {"value": value}
    # LangGraph adds the types of a graph's schemas this way if LANGGRAPH_STRICT_MSGPACK is set.
    added = CrdtSaver(memory, types=[Booking]).with_allowlist([(__name__, "Guest")])
    with pytest.raises(InvalidValue, match="Board"):
        added.get_tuple(CONFIG)


class Seat(NamedTuple):
    row: int


@dataclass
class Flight:
    seats: Sequence[Seat]
    board: Board | None


class Trip(TypedDict, total=False):
    flights: dict[str, Flight]
    value: Any


@dataclass
class Marker:
    """A class of the program that no schema names, and whose constructor has an effect."""

    path: str

    def __post_init__(self) -> None:
        Path(self.path).touch()


FLIGHTS = {"out": Flight([Seat(7)], Board.HALF)}


def trip_of(saver: CrdtSaver | None, **update: Any) -> Any:
    builder = StateGraph(Trip).add_node("book", lambda _: update)
    return builder.add_edge(START, "book").compile(checkpointer=saver)


@pytest.mark.parametrize("cipher", [None, Plain()], ids=["plain", "encrypted"])
def test_classes_that_the_state_names_are_read_by_a_new_saver(memory: Shared, cipher: Any) -> None:
    def saver() -> CrdtSaver:
        return CrdtSaver(memory, serde=cipher and EncryptedSerializer(cipher))

    trip_of(saver(), flights=FLIGHTS).invoke({}, CONFIG)
    for values in (
        trip_of(saver(), value=1).invoke({}, CONFIG),
        asyncio.run(trip_of(saver(), value=1).ainvoke({}, CONFIG)),
        next(trip_of(saver()).get_state_history(CONFIG)).values,
    ):
        assert values == {"flights": FLIGHTS, "value": 1}
        assert values["flights"]["out"].seats[0].row == 7
    graph = trip_of(saver())
    assert graph.checkpointer.get_tuple(CONFIG).checkpoint["channel_values"]["flights"] == FLIGHTS


def test_classes_of_a_graph_are_read_in_a_process_with_frozen_objects(memory: Shared) -> None:
    trip_of(CrdtSaver(memory), flights=FLIGHTS).invoke({}, CONFIG)
    graph = trip_of(CrdtSaver(memory))
    gc.freeze()
    try:
        assert graph.get_state(CONFIG).values == {"flights": FLIGHTS}
    finally:
        gc.unfreeze()


def test_classes_that_only_a_subgraph_names_are_read(memory: Shared) -> None:
    def outer(**update: Any) -> Any:
        builder = StateGraph(State).add_node("inner", trip_of(None, **update))
        return builder.add_edge(START, "inner").compile(checkpointer=CrdtSaver(memory))

    outer(value=FLIGHTS).invoke({}, CONFIG)
    assert outer().get_state(CONFIG).values == {"value": FLIGHTS}


def test_classes_that_a_saver_has_written_are_read_by_it(memory: Shared) -> None:
    value = [Booking("Grand"), {7: Guest(name="Ada")}]
    graph = graph_of(CrdtSaver(memory), value)
    graph.invoke({}, CONFIG)
    assert graph.get_state(CONFIG).values == {"value": value}


def test_function_is_not_called_even_if_the_saver_has_written_its_name(
    memory: Shared, tmp_path: Path
) -> None:
    graph = graph_of(CrdtSaver(memory), function_call(tmp_path / "made"))
    graph.invoke({}, CONFIG)
    with pytest.raises(InvalidValue, match=r"os\.mkdir"):
        graph.get_state(CONFIG)
    assert not (tmp_path / "made").exists()


def test_loaded_class_that_the_graph_does_not_name_is_not_made(
    memory: Shared, tmp_path: Path
) -> None:
    path = tmp_path / "made"
    trip_of(CrdtSaver(memory), flights=FLIGHTS, value=Marker(str(path))).invoke({}, CONFIG)
    path.unlink()
    with pytest.raises(InvalidValue, match="Marker"):
        trip_of(CrdtSaver(memory)).get_state(CONFIG)
    assert not path.exists()


def test_ordinary_types_are_read_without_being_named(memory: Shared) -> None:
    value = {
        "message": AIMessage("Hello", id="1"),
        "at": datetime(2026, 1, 2, tzinfo=UTC),
        "id": uuid.UUID(int=7),
        "cost": Decimal("1.50"),
        "tags": {"a", "b"},
        "path": Path("notes"),
    }
    graph_of(CrdtSaver(memory), value).invoke({}, CONFIG)
    assert graph_of(CrdtSaver(memory)).get_state(CONFIG).values == {"value": value}


@pytest.mark.slow
def test_types_for_a_serializer_that_takes_none_are_refused(memory: Shared) -> None:
    class Own:
        def dumps_typed(self, value: Any) -> tuple[str, bytes]:
            return "text", str(value).encode()

        def loads_typed(self, data: tuple[str, bytes]) -> Any:
            return data[1].decode()

    with pytest.raises(InvalidValue, match="Own takes no types"):
        CrdtSaver(memory, serde=Own(), types=[Booking])
