"""With its application's model as the schema, no drawn shape is read as a value that it rejects."""

from __future__ import annotations

import pytest

from crdtmem import Policy
from crdtmem.api.models import schema_text
from crdtmem.crdt.schemas.keywords import checked
from tests.bench.merge_shapes import SHAPES, drawn_case
from tests.bench.merges import replay_shape


def rejected_reads(name, regions, policy):
    cases = [drawn_case(name, seed, regions) for seed in range(40)]
    reads = [value for value, _ in replay_shape(cases, policy)]
    return {seed: value for seed, value in enumerate(reads) if not SHAPES[name].is_valid(value)}


@pytest.mark.parametrize("name", SHAPES)
def test_model_describes_what_its_application_writes(name):
    case, schema = drawn_case(name, 0), checked(schema_text(SHAPES[name].model))
    assert all(schema.accepts(value) for values in [[case.first], *case.writes] for value in values)


@pytest.mark.slow
@pytest.mark.parametrize("regions", [2, 3])
@pytest.mark.parametrize("name", SHAPES)
def test_no_case_with_a_schema_reads_a_rejected_value(name, regions):
    assert rejected_reads(name, regions, Policy(schema=SHAPES[name].model)) == {}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["order with its total", "plan with a cursor"])
def test_cases_without_a_schema_read_rejected_values(name):
    assert rejected_reads(name, 2, None)
