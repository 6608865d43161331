"""``check_laws`` merges edits of a model, and finds the merges that its application rejects."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import count
from typing import Annotated, Literal, TypedDict
from uuid import UUID, uuid4

import pytest
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, computed_field, field_validator, model_validator

from crdtmem import Merge
from crdtmem.crdt.edits import merging, reading
from crdtmem.errors import InvalidValue
from crdtmem.testing import Regions
from crdtmem.testing.laws import LawBroken, NothingChecked, check_laws

slow = pytest.mark.slow
quickly = partial(check_laws, examples=30)


class Item(BaseModel):
    sku: str
    quantity: int = Field(ge=1)
    price: Decimal = Field(gt=0)


class Basket(BaseModel):
    items: Annotated[list[Item], Merge(key="sku")]
    note: str


class Cart(Basket):
    total: Decimal

    @model_validator(mode="after")
    def adds_up(self):
        if self.total != sum(item.quantity * item.price for item in self.items):
            raise ValueError("the total is wrong")
        return self


@dataclass
class Stay:
    first: date
    last: date

    def __post_init__(self):
        if self.last < self.first:
            raise ValueError("it ends before it begins")


class Voucher(BaseModel):
    code: str
    notes: list[str]

    @field_validator("code")
    @classmethod
    def is_known(cls, code):
        assert code in ("SPRING", "WINTER"), "unknown code"
        return code


def failure_of(model, *values, **options):
    with pytest.raises(LawBroken) as caught:
        check_laws(model, *values, **options)
    return caught.value


# ------------------------------------------------------------------ the model's own validators


@slow
@pytest.mark.parametrize("seed", range(3))
def test_stored_total_fails_with_a_small_example_of_valid_values(seed):
    failure = failure_of(Cart, seed=seed)
    assert failure.law == "validity"
    assert "the total is wrong" in str(failure)
    assert 'Declare the whole value atomic, as Annotated[T, Merge("atomic")]' in str(failure)
    assert len(failure.values) == 3
    assert all(len(Cart(**value).items) <= 2 for value in failure.values)


@slow
def test_stored_total_fails_from_one_real_cart():
    tea = Item(sku="tea", quantity=2, price=Decimal("4.99"))
    assert failure_of(Cart, [Cart(items=[tea], note="", total=Decimal("9.98"))]).law == "validity"


@slow
def test_hint_cures_the_stored_total():
    report = quickly(Annotated[Cart, Merge("atomic")])
    assert report.conflicts == report.merges > 30
    assert (report.fallbacks, report.rejected) == ({}, None)


@slow
def test_hint_names_the_inner_part_whose_validator_fails():
    class Booking(TypedDict):
        guest: str
        stay: Stay

    message = " ".join(str(failure_of(Booking)).split())
    assert "it ends before it begins" in message
    assert "Declare stay atomic" in message


@slow
def test_rejected_value_with_a_conflict_is_reported():
    class Duel(BaseModel):
        game: Literal["chess"]
        has_ann_won: bool
        has_bob_won: bool
        winner: Literal["nobody", "ann", "bob"]

        @model_validator(mode="after")
        def names_its_winner(self):
            if (self.has_ann_won, self.has_bob_won) != (self.winner == "ann", self.winner == "bob"):
                raise LookupError("wrong winner")
            return self

    report = check_laws(Duel)
    assert report.rejected.read["has_ann_won"] is report.rejected.read["has_bob_won"] is True
    assert "a value is rejected: LookupError('wrong winner')" in str(report)


# ------------------------------------------------------------------ reports


@slow
def test_report_has_a_shrunk_example_of_each_part_that_falls_back():
    class Guest(BaseModel):
        name: str
        pets: list[str] = Field(max_length=1)

    class Party(BaseModel):
        guests: Annotated[list[Guest], Merge(key="name")]
        hosts: list[str] = Field(min_length=1)

    report = check_laws(Party)
    assert report.fallbacks.keys() == {"guests.*.pets", "hosts"}
    pets = report.fallbacks["guests.*.pets"]
    assert "more than 1 item" in pets.complaint
    assert pets.read == pets.edits[-1]
    assert len(pets.read["guests"]) == len(pets.read["hosts"]) == 1
    assert report.fallbacks["hosts"].base["guests"] == []
    assert f"guests.*.pets falls back to one side: {pets.complaint}\n{pets}" in str(report)


@slow
def test_json_schema_falls_back_at_its_limit():
    report = quickly({"type": "array", "items": {"type": "string"}, "maxItems": 20})
    assert "more than 20 items" in report.fallbacks[""].complaint
    assert "The whole value falls back" in str(report)


@slow
def test_sound_model_passes_alike_for_one_seed():
    report = quickly(Basket)
    assert 0 < report.conflicts < report.merges
    assert (report.fallbacks, report.rejected) == ({}, None)
    assert quickly(Basket) == report != quickly(Basket, seed=1)


@slow
def test_every_usual_kind_of_field_is_drawn():
    class Level(Enum):
        LOW, HIGH = "low", "high"

    class Cat(BaseModel):
        kind: Literal["cat"]
        lives: int = Field(gt=4, le=9)

    class Dog(BaseModel):
        kind: Literal["dog"]
        weight: float = Field(gt=0, lt=1)

    class Everything(BaseModel):
        model_config = ConfigDict(extra="forbid")
        id: UUID = Field(default_factory=uuid4)
        full_name: str = Field(alias="fullName", min_length=3)
        code: str = Field(pattern=r"^[A-Z]{2}-\d$")
        seen: Annotated[datetime, Merge("max")]
        level: Level
        pet: Annotated[Cat | Dog, Field(discriminator="kind")] | None
        position: tuple[int, str]
        tags: set[str]
        scores: dict[int, bool]
        tens: int = Field(multiple_of=10)

        @computed_field
        def initial(self) -> str:
            return self.full_name[0]

    assert check_laws(Everything, examples=60).merges > 60


@slow
def test_check_runs_beside_regions_and_in_a_coroutine():
    async def checked():
        return check_laws(list[int], examples=5)

    with Regions("eu", "us") as regions:
        regions.url("eu")
        report = check_laws(list[int], examples=5)
    assert asyncio.run(checked()) == report
    assert report.merges


# ------------------------------------------------------------------ nothing checked


def test_model_that_rejects_every_drawn_value_is_not_passed():
    with pytest.raises(NothingChecked, match=r"no merge of Voucher .*unknown code.*Pass a list"):
        check_laws(Voucher, examples=5)


def test_model_with_one_value_is_not_passed():
    with pytest.raises(NothingChecked, match="no value had two different valid edits"):
        check_laws({"const": 1}, examples=5)


@slow
def test_part_that_was_never_edited_is_not_passed():
    with pytest.raises(NothingChecked, match=r"no merge of code in Voucher .*unknown code"):
        quickly(Voucher, [{"code": "SPRING", "notes": []}])


@slow
@pytest.mark.parametrize("given", [list, st.sampled_from])
def test_values_supply_what_cannot_be_drawn(given):
    vouchers = [Voucher(code="SPRING", notes=[]), {"code": "WINTER", "notes": ["new"]}]
    assert quickly(Voucher, given(vouchers)).merges > 30


# ------------------------------------------------------------------ planted faults


@slow
def test_merge_that_ignores_the_schema_fails(monkeypatch):
    monkeypatch.setattr(merging, "describing", lambda *_: merging.UNDECLARED)
    failure = failure_of(Annotated[list[int], Field(max_length=1)], examples=30)
    assert failure.law == "validity"
    assert "must satisfy the schema" in str(failure)


@slow
def test_regions_that_read_different_values_fail(monkeypatch):
    calls, merge = count(), reading.merge
    monkeypatch.setattr(
        reading, "merge", lambda held, *more: merge(held[:: (-1) ** next(calls)], *more)
    )
    assert failure_of(dict[str, int], examples=30).law == "order"


# ------------------------------------------------------------------ arguments


@pytest.mark.parametrize(
    ("model", "given", "words"),
    [
        (Basket, {"skip": ["order"]}, "a model takes no skip"),
        (Basket, {"values": []}, "draws nothing"),
        (Basket, {"values": {"items": []}}, "values must be"),
        (Basket, {"values": [{"items": 1}]}, "which Basket rejects"),
        (Basket, {"examples": 0}, "examples must be"),
        (Regions, {}, "has no JSON Schema"),
        ({"type": "integer", "x-merge": "sum"}, {}, "declares a sum"),
    ],
)
def test_bad_argument_is_refused_with_a_hint(model, given, words):
    with pytest.raises(InvalidValue, match=words) as caught:
        check_laws(model, **given)
    assert caught.value.hint
