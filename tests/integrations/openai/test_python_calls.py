"""Bounds the Python calls of a session's calls in a long conversation: see ``python_calls``."""

from __future__ import annotations

import asyncio

import pytest

from crdtmem import Shared
from crdtmem.integrations.openai import CrdtSession
from tests.integrations.python_calls import python_calls

TURN = [{"role": "user", "content": "Where?"}, {"role": "assistant", "content": "In Rome."}]


@pytest.fixture
def calls_of():
    with Shared("memory:") as shared, asyncio.Runner() as runner:
        session = CrdtSession("chat", shared)
        runner.run(session.add_items(TURN * 250))
        yield lambda call: python_calls(lambda _: runner.run(call(session)))


def test_last_items_cost_their_number(calls_of):
    assert 10 < calls_of(lambda session: session.get_items(10)) < 1_400


def test_all_items_cost_a_few_calls_each(calls_of):
    assert 500 < calls_of(lambda session: session.get_items()) < 9_500


def test_added_items_stay_within_their_calls(calls_of):
    assert 100 < calls_of(lambda session: session.add_items(TURN)) < 1_900


def test_pop_stays_within_its_calls(calls_of):
    assert 100 < calls_of(lambda session: session.pop_item()) < 500
