"""Draws concurrent edits of the state that agents keep, for the suite ``merges``.

A shape has a first value, the edit that its application makes, and the application's rule for a
valid value. Each writer's values are valid. Several shapes cannot merge by any general rule, such
as an order with its total; a right result for those is a listed conflict.

Each shape also has the model that its application would give to ``Policy(schema=…)``. A model
declares a part atomic only if no general rule keeps it valid. The model of a text is ``str``.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from copy import deepcopy
from datetime import datetime
from itertools import count, pairwise
from random import Random
from string import ascii_lowercase
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BaseModel, Field

from crdtmem import Merge

type Shows = Callable[[Any], bool]
"""Returns whether a value still shows one edit."""


class Draw(Random):
    """Chance, and words that differ in each call."""

    def __init__(self, seed: str) -> None:
        super().__init__(seed)
        self.minutes = count(1)

    def word(self) -> str:
        return "".join(self.choices(ascii_lowercase, k=7))


class Shape(NamedTuple):
    """``edit`` returns the new value, and the test that a merge shows the edit."""

    first: Callable[[Draw], Any]
    edit: Callable[[Any, Draw], tuple[Any, Shows]]
    is_valid: Callable[[Any], bool]
    model: Any = str


class Message(BaseModel):
    role: Literal["user", "assistant"]
    content: str


class Contact(BaseModel):
    name: str
    notes: list[str]


class Todo(BaseModel):
    content: str
    status: Literal["pending", "completed"]


class Ticket(BaseModel):
    id: int
    title: str


class Board(BaseModel):
    todo: set[str]
    doing: set[str]
    done: set[str]


class Hit(BaseModel):
    text: str
    score: float


class Line(BaseModel):
    sku: str
    cents: int


class Order(BaseModel):
    customer: str
    currency: str
    lines: list[Line]
    total: int


class Profile(BaseModel):
    notes: list[str]
    last_seen: Annotated[datetime, Merge("max")]


class Plan(BaseModel):
    steps: list[str]
    next: int
    done: list[str]


def _distinct(names: Iterable[Any]) -> bool:
    names = [*names]
    return len({*names}) == len(names)


def _mentions(word: str) -> Shows:
    return lambda value: word in json.dumps(value)


def _words(draw: Draw, number: int) -> list[str]:
    return [draw.word() for _ in range(number)]


def _chat_turn(messages: Any, draw: Draw) -> tuple[Any, Shows]:
    lines = [draw.word(), "Are you sure?", "yes", draw.word()]
    turn = [
        {"role": ("user", "assistant")[at % 2], "content": line} for at, line in enumerate(lines)
    ]
    return messages + turn, lambda read: any(read[at : at + 4] == turn for at in range(len(read)))


def _note_on_contact(contacts: Any, draw: Draw) -> tuple[Any, Shows]:
    name, note = draw.choice("ABCDE"), draw.word()
    if name not in [contact["name"] for contact in contacts]:
        contacts.append({"name": name, "notes": []})
    next(contact for contact in contacts if contact["name"] == name)["notes"].append(note)
    return contacts, _mentions(note)


def _finish_or_plan(todos: Any, draw: Draw) -> tuple[Any, Shows]:
    if draw.random() < 0.5:
        todos.append({"content": (task := draw.word()), "status": "pending"})
        return todos, _mentions(task)
    (todo := draw.choice(todos))["status"] = "completed"
    return todos, lambda read: todo in read


def _next_ticket(tickets: Any, draw: Draw) -> tuple[Any, Shows]:
    title = draw.word()
    return [*tickets, {"id": len(tickets) + 1, "title": title}], _mentions(title)


def _move_card(board: Any, draw: Draw) -> tuple[Any, Shows]:
    card = board["todo"].pop(draw.randrange(len(board["todo"])))
    board[column := draw.choice(["doing", "done"])].append(card)
    return board, lambda read: card in read[column]


def _sell_seat(seats: Any, draw: Draw) -> tuple[Any, Shows]:
    at = draw.randrange(len(seats))
    seats[at] = state = draw.choice([s for s in ("free", "held", "sold") if s != seats[at]])
    return seats, lambda read: read[at : at + 1] == [state]


def _search(searches: Any, draw: Draw) -> tuple[Any, Shows]:
    return [*searches[1:], word := draw.word()], _mentions(word)


def _add_hit(hits: Any, draw: Draw) -> tuple[Any, Shows]:
    hits.append({"text": (text := draw.word()), "score": draw.random()})
    return sorted(hits, key=lambda hit: -hit["score"]), _mentions(text)


def _buy(order: Any, draw: Draw) -> tuple[Any, Shows]:
    order["lines"].append({"sku": (sku := draw.word()), "cents": (cents := draw.randint(1, 900))})
    return order | {"total": order["total"] + cents}, _mentions(sku)


def _visit(profile: Any, draw: Draw) -> tuple[Any, Shows]:
    profile["notes"].append(note := draw.word())
    return profile | {"last_seen": f"2027-01-09T10:{next(draw.minutes):02}:00Z"}, _mentions(note)


def _checklist(open_tasks: list[str], done: list[str]) -> str:
    return "\n".join(["## Open", *open_tasks, "", "## Done", *done, ""])


def _sections(text: str) -> list[list[str]]:
    return [
        [line for line in part.split("\n") if line[:1] == "-"] for part in text.split("## Done")
    ]


def _tick_or_add(text: Any, draw: Draw) -> tuple[Any, Shows]:
    open_tasks, done = _sections(text)
    if is_done := draw.random() < 0.5:
        done.append(task := open_tasks.pop(draw.randrange(len(open_tasks))))
    else:
        open_tasks.append(task := f"- {draw.word()}")
    return _checklist(open_tasks, done), lambda read: task in _sections(read)[is_done]


def _add_to_json(text: Any, draw: Draw) -> tuple[Any, Shows]:
    settings = json.loads(text)
    settings[draw.choice(["allow", "deny"])].append(rule := draw.word())
    return json.dumps(settings, indent=2 if "\n" in text else None), _mentions(rule)


def _parses(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError:
        return False
    return True


def _ledger(records: Iterable[Any]) -> str:
    return "".join(json.dumps(record) + "\n" for record in records)


def _update_ledger(text: Any, draw: Draw) -> tuple[Any, Shows]:
    records = {record["id"]: record for record in map(json.loads, text.splitlines())}
    number = draw.randrange(8)
    records[number] = {"id": number, "title": (title := draw.word())}
    return _ledger(records.values()), _mentions(title)


def _set_key(text: Any, draw: Draw) -> tuple[Any, Shows]:
    settings = dict(line.split(": ") for line in text.splitlines())
    settings[draw.choice("abcdefgh")] = word = draw.word()
    return "".join(f"{key}: {value}\n" for key, value in settings.items()), _mentions(word)


def _step_or_insert(plan: Any, draw: Draw) -> tuple[Any, Shows]:
    if draw.random() < 0.5:
        plan["steps"].insert(draw.randint(plan["next"], 4), step := draw.word())
        return plan, _mentions(step)
    plan["done"].append(step := plan["steps"][plan["next"]])
    return plan | {"next": plan["next"] + 1}, lambda read: step in read["done"]


def _permissions(indent: int | None) -> Callable[[Draw], str]:
    return lambda draw: json.dumps(
        {"allow": _words(draw, 2), "deny": _words(draw, 1)}, indent=indent
    )


SHAPES = {
    "chat without ids": Shape(
        lambda draw: _chat_turn([], draw)[0],
        _chat_turn,
        lambda read: all(a["role"] != b["role"] for a, b in pairwise(read)),
        list[Message],
    ),
    "contacts by name": Shape(
        lambda draw: [{"name": name, "notes": _words(draw, 1)} for name in "ABC"],
        _note_on_contact,
        lambda read: _distinct(contact["name"] for contact in read),
        Annotated[list[Contact], Merge(key="name")],
    ),
    "todos without ids": Shape(
        lambda draw: [{"content": task, "status": "pending"} for task in _words(draw, 4)],
        _finish_or_plan,
        lambda read: _distinct(todo["content"] for todo in read),
        Annotated[list[Todo], Merge(key="content")],
    ),
    "tickets with the next number": Shape(
        lambda draw: _next_ticket([], draw)[0],
        _next_ticket,
        lambda read: _distinct(ticket["id"] for ticket in read),
        Annotated[list[Ticket], Merge(key="id")],
    ),
    "board": Shape(
        lambda draw: {"todo": _words(draw, 4), "doing": [], "done": _words(draw, 1)},
        _move_card,
        lambda read: _distinct(card for column in read.values() for card in column),
        Board,
    ),
    "seats": Shape(
        lambda draw: draw.choices(["free", "sold"], k=8),
        _sell_seat,
        lambda read: len(read) == 8,
        Annotated[list[Literal["free", "held", "sold"]], Field(min_length=8, max_length=8)],
    ),
    "last five searches": Shape(
        lambda draw: _words(draw, 5),
        _search,
        lambda read: len(read) == 5,
        Annotated[list[str], Field(min_length=5, max_length=5)],
    ),
    "ranking": Shape(
        lambda draw: [{"text": draw.word(), "score": score} for score in (0.8, 0.6, 0.4, 0.2)],
        _add_hit,
        lambda read: all(a["score"] >= b["score"] for a, b in pairwise(read)),
        list[Hit],
    ),
    "order with its total": Shape(
        lambda _: {"customer": "alice", "currency": "EUR", "lines": [], "total": 0},
        _buy,
        lambda read: read["total"] == sum(line["cents"] for line in read["lines"]),
        Annotated[Order, Merge("atomic")],
    ),
    "profile with a time": Shape(
        lambda _: {"notes": [], "last_seen": "2027-01-08T09:00:00Z"},
        _visit,
        lambda read: len(read) == 2,
        Profile,
    ),
    "checklist in Markdown": Shape(
        lambda draw: _checklist(*[[f"- {task}" for task in _words(draw, n)] for n in (4, 2)]),
        _tick_or_add,
        lambda read: _distinct(filter(None, read.split("\n"))),
    ),
    "indented JSON": Shape(_permissions(2), _add_to_json, _parses),
    "JSON on one line": Shape(_permissions(None), _add_to_json, _parses),
    "JSON Lines": Shape(
        lambda draw: _ledger({"id": number, "title": draw.word()} for number in range(5)),
        _update_ledger,
        lambda read: _distinct(json.loads(line)["id"] for line in read.splitlines()),
    ),
    "YAML": Shape(
        lambda draw: "".join(f"{key}: {draw.word()}\n" for key in "abcde"),
        _set_key,
        lambda read: _distinct(line.partition(":")[0] for line in read.splitlines()),
    ),
    "plan with a cursor": Shape(
        lambda draw: {"steps": _words(draw, 4), "next": 0, "done": []},
        _step_or_insert,
        lambda read: read["done"] == read["steps"][: read["next"]],
        Annotated[Plan, Merge("atomic")],
    ),
}


class Case(NamedTuple):
    """A first value, the values that each region writes in turn, and the tests of their edits."""

    shape: Shape
    first: Any
    writes: list[list[Any]]
    edits: list[Shows]


def drawn_case(name: str, seed: int, regions: int = 2) -> Case:
    """Return a case in which each region edits once or twice."""
    shape, draw = SHAPES[name], Draw(f"{name} {seed}")
    case = Case(shape, shape.first(draw), [], [])
    for _ in range(regions):
        values, edits = [case.first], []
        for _ in range(draw.randint(1, 2)):
            value, shows = shape.edit(deepcopy(values[-1]), draw)
            values.append(value)
            edits.append(shows)
        assert all(map(shape.is_valid, values))
        case.writes.append(values[1:])
        # A region's second edit may have replaced its first.
        case.edits.extend([shows for shows in edits if shows(values[-1])])
    return case
