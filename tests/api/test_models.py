"""A model becomes a schema that accepts what its program stores, and keeps its declarations."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum, IntEnum
from pathlib import Path
from typing import Annotated, Any, Literal, NewType, NotRequired, TypedDict
from uuid import UUID

import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    TypeAdapter,
    computed_field,
    create_model,
    field_serializer,
    model_serializer,
    model_validator,
)

from crdtmem import InvalidValue, Merge, Policy
from crdtmem.api.models import schema_text
from crdtmem.crdt.schemas.declared import Declared
from crdtmem.crdt.schemas.keywords import checked


def declared(model: Any) -> Declared:
    text = schema_text(model)
    assert text is not None
    return checked(text)


class Item(BaseModel):
    sku: str
    count: Annotated[int, Merge("max")] = Field(ge=1)


class Cart(BaseModel):
    """What a customer is about to buy."""

    items: Annotated[list[Item], Merge(key="sku")] = Field(max_length=2)
    tags: Annotated[list[str], Merge("set")] = []
    gift: Annotated[Item, Merge("atomic")] | None = None


@dataclass
class CartClass:
    items: Annotated[list[Item], Merge(key="sku"), Field(max_length=2)]
    tags: Annotated[list[str], Merge("set")]
    gift: Annotated[Item | None, Merge("atomic")] = None


class CartDict(TypedDict):
    items: Annotated[list[Item], Merge(key="sku"), Field(max_length=2)]
    tags: set[str]
    gift: NotRequired[Annotated[Item, Merge("atomic")]]


class SerializedCart(BaseModel):
    items: Annotated[list[Item], Merge(key="sku")] = Field(max_length=2)
    tags: set[str] | None = None
    gift: Annotated[Item, Merge("atomic")] | None = None

    @model_validator(mode="after")
    def check(self) -> SerializedCart:
        return self

    @field_serializer("tags")
    def in_order(self, tags: set[str] | None) -> list[str]:
        return sorted(tags or ())

    @model_serializer(mode="wrap")
    def without_none(self, handler: Any) -> dict[str, Any]:
        return {name: part for name, part in handler(self).items() if part is not None}


@pytest.mark.parametrize("model", [Cart, CartClass, CartDict, Cart | None, SerializedCart])
def test_each_kind_of_model_declares_and_checks_its_fields(model: Any) -> None:
    cart, item = declared(model), {"sku": "tea", "count": 1}
    assert (cart.how, cart.below("tags").how, cart.below("gift").how) == (None, "set", "atomic")
    items = cart.below("items")
    assert (items.key, items.items.how, items.items.below("count").how) == ("sku", None, "max")
    assert cart.accepts({"items": [item], "tags": []})
    for wrong in ([item] * 3, [{"sku": "tea"}], [item | {"count": 0}]):
        assert not cart.accepts({"items": wrong, "tags": []})


def test_serializer_that_changes_the_type_describes_the_part() -> None:
    joined = declared(Annotated[list[str], PlainSerializer(",".join, return_type=str)])
    assert (joined.accepts("a,b"), joined.accepts(["a", "b"])) == (True, False)


def test_whole_model_is_declared_atomic_without_changing_the_model() -> None:
    atomic = declared(Annotated[Cart, Merge("atomic")])
    assert (atomic.how, atomic.accepts({}), declared(Cart).how) == ("atomic", False, None)


class Cat(BaseModel):
    kind: Literal["cat"] = Field(alias="Kind")
    lives: Annotated[int, Merge("min")]


class Dog(BaseModel):
    kind: Literal["dog"] = Field(alias="Kind")
    tricks: set[str]


@pytest.mark.parametrize("union", [Cat | Dog, Annotated[Cat | Dog, Field(discriminator="kind")]])
@pytest.mark.parametrize("tag", ["kind", "Kind"])
def test_union_declares_by_the_alternative_that_a_value_is(union: Any, tag: str) -> None:
    pet, cat, dog = declared(union), {tag: "cat", "lives": 9}, {tag: "dog", "tricks": []}
    assert pet.narrowed([cat]).below("lives").how == "min"
    assert pet.narrowed([dog]).below("tricks").how == "set"
    assert pet.narrowed([cat, dog]) is None
    assert (pet.accepts(cat), pet.accepts(cat | {tag: "dog"})) == (True, False)


class Line(BaseModel):
    model_config = ConfigDict(extra="forbid")
    line_id: int = Field(alias="lineId")


class Order(BaseModel):
    model_config = ConfigDict(extra="forbid")
    order_lines: Annotated[list[Line], Merge(key="line_id")] = Field(alias="orderLines")
    note: str


@pytest.mark.parametrize("by_alias", [False, True])
def test_field_is_known_by_its_name_and_by_its_alias(by_alias: bool) -> None:
    order, name = declared(Order), "orderLines" if by_alias else "order_lines"
    value = Order(orderLines=[Line(lineId=1)], note="").model_dump(by_alias=by_alias)
    assert order.accepts(value)
    assert order.below(name).key == "line_id"
    assert not order.accepts(value | {name: "none"})
    assert not order.accepts({name: []})


class Bill(BaseModel):
    prices: list[int]

    @computed_field
    def total(self) -> int:
        return sum(self.prices)


def test_record_with_a_computed_field_is_atomic_and_may_be_stored_without_it() -> None:
    bills = declared(dict[str, Bill])
    assert (bills.how, bills.below("may").how) == (None, "atomic")
    assert bills.accepts({"may": Bill(prices=[1]).model_dump(), "june": {"prices": []}})


def test_field_that_is_said_to_be_writable_is_not_taken_for_computed() -> None:
    model = create_model("Note", text=(str, Field(json_schema_extra={"readOnly": False})))
    assert (declared(model).how, declared(model).accepts({})) == (None, False)


class Stage(Enum):
    OPEN = "open"
    DONE = "done"


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Page[T](BaseModel):
    rows: Annotated[list[T], Merge(key="sku")]


type Counts = dict[str, int]


@pytest.mark.parametrize(
    ("kind", "value", "wrong"),
    [
        (Decimal, Decimal("1.50"), []),
        (Annotated[Decimal, Field(gt=0, max_digits=5, decimal_places=2)], Decimal("1.5"), []),
        (datetime, datetime(2026, 1, 2, tzinfo=UTC), 5),
        (date, date(2026, 1, 2), 5),
        (UUID, UUID(int=7), 7),
        (Stage, Stage.DONE, "late"),
        (Level, Level.HIGH, 3),
        (tuple[int, str], (1, "a"), ["a", 1]),
        (Annotated[float, Field(multiple_of=0.1, le=1)], 0.3, 1.1),
        (Annotated[str, Field(pattern="^a", max_length=2)], "ab", "abc"),
        (dict[Annotated[str, Field(pattern="^a")], int], {"a": 1}, {"a": "1"}),
        (dict[Stage, int], {Stage.OPEN: 1}, {"late": 1}),
        (dict[int, str], {1: "a"}, {"1": 1}),
        (Page[Item], Page[Item](rows=[Item(sku="tea", count=1)]), {"rows": [{}]}),
        (Counts, {"a": 1}, {"a": None}),
        (NewType("Age", int), 1, "1"),
    ],
)
def test_type_accepts_its_json_and_refuses_other_values(kind: Any, value: Any, wrong: Any) -> None:
    stored = TypeAdapter(kind).dump_python(value, mode="json")
    assert (declared(kind).accepts(stored), declared(kind).accepts(wrong)) == (True, False)
    record = declared(create_model("Record", part=(kind, ...)))
    assert (record.accepts({"part": stored}), record.accepts({"part": wrong})) == (True, False)


def test_text_whose_pattern_is_not_checked_is_atomic() -> None:
    assert declared(Annotated[str, Field(pattern="^a")]).how == "atomic"


@pytest.mark.parametrize("kind", [datetime, date | None, Stage, Level, float, bool])
def test_ordered_type_may_declare_a_maximum(kind: Any) -> None:
    assert declared(Annotated[kind, Merge("max")]).how == "max"


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (bytes, b"\xff"),
        (bytes, "text"),
        (bytes | None, b"\xff"),
        (str | bytes, b"\xff"),
        (list[bytes], [b"\xff"]),
    ],
)
def test_bytes_are_accepted_while_the_other_fields_are_checked(kind: Any, value: Any) -> None:
    photo = declared(create_model("Photo", content=(kind, ...), width=(int, ...)))
    assert photo.accepts({"content": value, "width": 1})
    assert not photo.accepts({"content": value, "width": "1"})


@pytest.mark.parametrize(
    "name", ["pattern", "properties", "required", "readOnly", "title", "format", "type", "items"]
)
def test_field_may_have_the_name_of_a_keyword(name: str) -> None:
    default = {"properties": {"pattern": 1}, "required": ["a"]}
    fields = {name: (dict[str, int], ...), "other": (Any, Field(default, alias="Other"))}
    record = declared(create_model("Record", **fields))
    assert (record.how, record.fields) == (None, {name, "other", "Other"})
    verdicts = [record.accepts(value) for value in ({name: {"a": 1}}, {name: 1}, {})]
    assert verdicts == [True, False, False]


class Folder(BaseModel):
    folders: list[Folder]


class Team(BaseModel):
    lead: Person


class Person(BaseModel):
    team: Team | None


@pytest.mark.parametrize(("model", "name"), [(Folder, "Folder"), (list[Team], "Person|Team")])
def test_recursive_model_is_refused_by_its_name(model: Any, name: str) -> None:
    with pytest.raises(InvalidValue, match=f"is recursive: '({name})' contains itself"):
        declared(model)


class Plain:
    """A class that Pydantic knows nothing about."""


@dataclass
class Unfinished:
    part: Missing  # noqa: F821 - the mistake


@pytest.mark.parametrize(
    "given",
    [Cart(items=[]), CartClass([], []), 5, True, b"{}", [Cart], Path("cart.json"), declared, json],
    ids=lambda given: type(given).__name__,
)
def test_value_that_is_no_type_is_refused(given: Any) -> None:
    with pytest.raises(InvalidValue, match=f"not an instance of {type(given).__name__}"):
        schema_text(given)


@pytest.mark.parametrize("model", [Plain, Unfinished, list[Plain], Annotated[int, Merge]])
def test_type_without_a_json_schema_is_refused(model: Any) -> None:
    with pytest.raises(InvalidValue, match="has no JSON Schema"):
        schema_text(model)


@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        (Annotated[int, Merge("sum")], "declares a sum"),
        (Annotated[int, Merge()], "unknown merge None"),
        (Annotated[list[Item], Merge(key="id")], "key 'id', which its records lack"),
        (Annotated[list[Item], Merge("set", key="sku")], "one field's name as its key"),
        (Annotated[Decimal, Merge("max")], "have no order"),
        (Annotated[bytes, Merge("sum")], "declares a sum"),
    ],
)
def test_declaration_that_no_merge_can_follow_is_refused(kind: Any, cause: str) -> None:
    with pytest.raises(InvalidValue, match=cause):
        declared(create_model("Record", part=(kind, ...)))


def test_json_schema_has_one_text_however_it_is_spelled() -> None:
    schema = {"type": "object", "title": "Café", "required": ["a"]}
    spellings = (
        schema,
        json.dumps(schema, indent=2, ensure_ascii=False),
        Policy(schema=schema).schema,
    )
    assert len({Policy(schema=given) for given in spellings}) == 1


@pytest.mark.parametrize("schema", [{"const": b"a"}, {"const": float("nan")}, {1: 1, "a": 1}])
def test_dict_that_is_no_json_is_refused(schema: dict[Any, Any]) -> None:
    with pytest.raises(InvalidValue, match="not valid JSON"):
        Policy(schema=schema)


@pytest.mark.slow
def test_model_has_the_same_text_in_every_process() -> None:
    program = f"from {__name__} import *; print(schema_text(Order | Bill | Cat | Cart))"
    for seed in "12":
        environment = os.environ | {"PYTHONHASHSEED": seed}
        text = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
        assert text.strip() == schema_text(Order | Bill | Cat | Cart)


def test_key_is_found_under_the_alias_of_its_field() -> None:
    class Line(BaseModel):
        item_id: str = Field(alias="itemId")

    declared = checked(schema_text(Annotated[list[Line], Merge(key="item_id")]))
    assert [declared.key_in({name: "a"}) for name in ("item_id", "itemId")] == ["item_id", "itemId"]
